"""Tests of volumes, their backups and stateful services."""
