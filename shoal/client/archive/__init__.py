"""Tar archives for copying and uploading files."""
