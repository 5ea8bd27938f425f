"""Compose projects: builds, uploads, data placement and lifecycle."""
