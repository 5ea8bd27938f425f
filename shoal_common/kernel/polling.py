"""Blocking wait for a descriptor. Unlike select(2), poll(2) accepts descriptors above 1023."""

import select


def wait_readable(fd: int, timeout: float) -> bool:
    """Return True once the descriptor is readable, or False after `timeout` seconds."""
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    return bool(poller.poll(max(0.0, timeout) * 1000))
