"""Operating system helpers: SSH, Python subprocesses, ulimits and durable writes."""
