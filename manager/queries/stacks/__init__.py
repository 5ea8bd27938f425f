"""A stack's stored file and revisions."""
