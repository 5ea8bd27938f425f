"""Port allocation for servers started by tests.

Binding to port 0 is only safe if the server uses the port immediately: it comes from the ephemeral range, so
a concurrent test may get it next. A manager needs two ports, `BOOTSTRAP_PORT_OFFSET` apart.
"""

import secrets
import socket

from shoal_common.rpc.bootstrap import BOOTSTRAP_PORT_OFFSET

HOST = "127.0.0.1"
NON_EPHEMERAL_PORTS = range(
    10_000, 32_768 - BOOTSTRAP_PORT_OFFSET
)  # the kernel's ephemeral port range starts at 32768
_reserved = set[int]()
"""Ports already handed out by this process, which may not be bound yet."""


def free_port(host: str = HOST) -> int:
    """Reserve a free port outside the ephemeral range, for a server that binds it later."""
    while True:
        port = secrets.choice(NON_EPHEMERAL_PORTS)
        if _try_reserve(port, host):
            return port


def free_manager_address() -> str:
    """Reserve both manager ports and return an address for `--listen-addr` or `RpcServer`."""
    while True:
        port = free_port()
        if _try_reserve(port + BOOTSTRAP_PORT_OFFSET, HOST):
            return f"{HOST}:{port}"


def _try_reserve(port: int, host: str) -> bool:
    """Reserve the port within this process. Returns False if it is in use or already reserved."""
    if port in _reserved or not _is_free(port, host):
        return False
    _reserved.add(port)
    return True


def _is_free(port: int, host: str) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((host, port))
        except OSError:
            return False
        return True
