"""Benchmarks of managers with many nodes, tasks or requests."""
