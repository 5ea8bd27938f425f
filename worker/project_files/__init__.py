"""Stores the files that a Compose project uploads: writable trees in volumes, and the others in images."""
