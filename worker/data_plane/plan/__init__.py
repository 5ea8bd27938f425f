"""Computes the desired state of a node's kernel networking and DNS server.

All modules are free of I/O, so that every rule can be tested without a network. `desired.py` combines them.
"""
