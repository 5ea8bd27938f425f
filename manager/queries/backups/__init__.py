"""Backup policies, and which backup a restore uses."""
