"""Authentication and sessions for the console."""
