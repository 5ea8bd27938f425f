"""Turns a Git commit into a manifest, in two subprocesses of the daemon: `render`, then `prepare`."""
