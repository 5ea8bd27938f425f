"""The watchdog that enforces `--on-disconnect stop`: its process, and the daemon's client for it."""
