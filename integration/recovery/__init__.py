"""Tests of Raft, damaged state and cluster backups."""
