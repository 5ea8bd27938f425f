"""Volumes, their owners and nodes, and the databases on them."""
