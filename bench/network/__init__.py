"""Benchmarks of the data plane: load balancing, DNS, encryption and HTTP ingress."""
