"""Helpers for local files, environment variables and patterns."""
