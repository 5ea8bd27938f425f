"""Readers and writers for third-party file and message formats."""
