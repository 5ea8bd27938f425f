"""Host port availability checks and reservations."""

import socket

SOCKET_TYPES = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}


def bind_port(family: socket.AddressFamily, protocol: str, host_ip: str, port: int) -> socket.socket:
    """Return a non-blocking socket that is bound to the port but not listening. Raises OSError."""
    sock = socket.socket(family, SOCKET_TYPES[protocol])
    try:
        if family == socket.AF_INET6:
            # IPv4 uses a separate socket on the same port.
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if protocol == "tcp":  # ignore a previous server's connections in TIME_WAIT
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host_ip, port))
        sock.setblocking(False)
    except OSError:
        sock.close()
        raise
    return sock


def is_local_address(host_ip: str) -> bool:
    """Return True if a socket can be bound to this IPv4 address."""
    try:
        bind_port(socket.AF_INET, "udp", host_ip, 0).close()
    except OSError:
        return False
    return True
