"""Nodes' addresses, silence and maintenance."""
