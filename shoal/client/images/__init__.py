"""Image references, digests and registry credentials."""
