"""Benchmarks of what clients notice during failures, pauses, updates and drains."""
