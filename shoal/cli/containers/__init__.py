"""Creating, resolving and attaching to containers."""
