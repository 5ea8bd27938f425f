"""The CLI's HTTP connection to the daemon: the shared synchronous client, raising CLI errors."""

import select
import socket

from shoal.client.errors import CliError
from shoal_common.http import sync_client
from shoal_common.http.sync_client import Response

__all__ = ["Connection", "HttpError", "Response", "connect_unix"]


class HttpError(CliError):
    """The daemon's response is malformed or truncated. Usually the daemon is restarting."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"lost connection to the Shoal daemon: {reason}. Was it restarted?")
        self.reason = reason


class Connection(sync_client.Connection):
    """A connection that reports protocol errors as HttpError."""

    def __init__(self, sock: socket.socket, *, read_ahead: bool = True) -> None:
        super().__init__(sock, HttpError, read_ahead=read_ahead)

    def is_closed_by_peer(self) -> bool:
        """Return True if an idle connection has become readable."""
        poller = select.poll()
        poller.register(self._sock, select.POLLIN)
        return bool(poller.poll(0))


def connect_unix(path: str, timeout: float | None) -> socket.socket:
    # `socket.create_connection` only supports TCP.
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.settimeout(timeout)
        sock.connect(path)
    except OSError:
        sock.close()
        raise
    return sock
