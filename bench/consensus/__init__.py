"""Benchmarks of Raft, its storage, and the transports between nodes."""
