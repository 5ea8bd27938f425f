"""Runs every project command and flag with Docker Compose and with Shoal, and compares the effects."""
