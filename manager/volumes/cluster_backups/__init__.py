"""Backups and restores of a whole cluster. See docs/adr/0010-cluster-backups.md."""
