"""Types for volumes, backups and snapshots."""
