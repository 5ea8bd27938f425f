"""Connections to the daemon: contexts, HTTP and SSH."""
