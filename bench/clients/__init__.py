"""Benchmarks of the CLI, the Docker CLI, Compose projects and the console."""
