"""Benchmarks of volumes, restores, image distribution and logs."""
