"""Benchmarks of the CPU time and memory that a node uses, and of the forecasts of its usage."""
