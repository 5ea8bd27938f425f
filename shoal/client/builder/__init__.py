"""Build contexts, BuildKit sessions and build progress."""
