"""Framed RPC transport for node sessions, per-write traffic between managers, and bulk byte streams.

It runs directly on TLS and uses less CPU than gRPC. Each stream is a connection to a manager's bootstrap port
that serves one contract method. It starts as an HTTP upgrade request with a client certificate. Both sides
then send length-prefixed frames:

- Client streaming: requests, in order, until the connection closes.
- Bidirectional streaming: an empty frame ends each direction, and the manager then sends a `Reply`. The
  stream can be reused for the next call.
- Unary: alternating request and `Reply` frames.

Sessions also use keepalive pings. Ping and pong are reserved length values without a body.

If the manager is too old, rejects the upgrade or has the port closed, the client falls back to gRPC, which
also reports the reason for a rejection. See `framed_client` and `framed_server`.
"""

import socket
import struct

import msgspec
from msgspec import Struct

from cluster.api.contracts import ControlAPI, Conversations, Dispatcher, RaftPeer
from cluster.http.connection import AsyncConnection
from cluster.http.protocol import RemoteProtocolError
from cluster.rpc.bootstrap import ErrorResponse
from cluster.rpc.tls import MAX_MESSAGE

SESSION_METHOD = Dispatcher.session
FRAMED_METHODS = (SESSION_METHOD, RaftPeer.exchange, ControlAPI.execute, Conversations.converse)
"""Methods for which clients prefer the framed transport (docs/adr/0008-framed-transport.md)."""
UPGRADE_PROTOCOL = "shoal-lane"
DEFAULT_TCP_TIMEOUT = 2
"""Seconds before the kernel drops the connection to a dead peer. Comparable to the gRPC keepalive."""

_LENGTH = struct.Struct(">I")
_PING, _PONG = 0xFFFF_FFFF, 0xFFFF_FFFE


class Reply(Struct, array_like=True, gc=False):
    """Result or error of a call."""

    result: msgspec.Raw = msgspec.Raw(b"\xc0")
    error: ErrorResponse | None = None


class FramedStream:
    """One end of a framed connection. `write`, `done_writing` and `cancel` mirror gRPC's call interface."""

    def __init__(self, connection: AsyncConnection, *, tcp_timeout: int = DEFAULT_TCP_TIMEOUT) -> None:
        self._connection = connection
        self._has_read = False
        # Treat EOF from the peer as a full close.
        connection.allow_half_close = False
        connection.on_peer_close(_ignore_disconnect)  # disconnects are only detected if a callback is set
        if not connection.is_unix:
            _enable_tcp_keepalive(connection.sock, tcp_timeout)

    @property
    def is_open(self) -> bool:
        # On a Unix socket, EOF alone does not count as a disconnect.
        return not (self._connection.disconnected or self._connection.eof)

    def poll_activity(self) -> bool:
        """Return True if any data arrived since the previous poll."""
        # Includes data that is buffered but unread.
        has_activity, self._has_read = self._has_read or bool(self._connection.buffer), False
        return has_activity

    async def write(self, body: bytes, *, with_ping: bool = False) -> None:
        """Send a frame, with backpressure. Raises ConnectionError if the peer has disconnected.

        `with_ping` piggybacks a ping, which costs the peer less than a separate write.
        """
        ping_frame = _LENGTH.pack(_PING) if with_ping else b""
        self._connection.write(ping_frame + _LENGTH.pack(len(body)) + body)
        await self._connection.drain()

    async def done_writing(self) -> None:
        self._connection.write_eof()

    def end_stream(self) -> None:
        """Send the end-of-stream marker (an empty frame) without blocking."""
        self._write_header(0)

    def ping(self) -> None:
        """Send a ping without waiting for the pong."""
        self._write_header(_PING)

    def _write_header(self, value: int) -> None:
        if self.is_open:  # otherwise the next read reports the disconnect
            self._connection.write(_LENGTH.pack(value))

    async def read(self) -> bytes | None:
        """Return the next frame body, or None if the peer has disconnected.

        Raises RemoteProtocolError for an oversized frame.
        """
        buffer = self._connection.buffer
        while (end := self._find_frame_end(buffer)) is None or len(buffer) < end:
            if not await self._connection.fill():
                return None
        self._has_read = True
        # The memoryview avoids a second copy.
        body = bytes(memoryview(buffer)[_LENGTH.size : end])
        del buffer[:end]
        return body

    def _find_frame_end(self, buffer: bytearray) -> int | None:
        """Return the end offset of the next frame, or None if its header is incomplete.

        Consumes any leading pings and pongs, and responds to the pings.
        """
        while len(buffer) >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(buffer)
            if length not in (_PING, _PONG):
                if length > MAX_MESSAGE:
                    raise RemoteProtocolError(f"frame too large: {length} bytes")
                return _LENGTH.size + int(length)
            self._has_read = True
            del buffer[: _LENGTH.size]
            if length == _PING:
                self._write_header(_PONG)
        return None

    def cancel(self) -> None:
        self._connection.abort()


def _ignore_disconnect() -> None:
    """No-op callback. The next read or write reports the disconnect."""


def _enable_tcp_keepalive(sock: socket.socket, timeout: int) -> None:
    """Make the kernel close the connection once the peer is unreachable for `timeout` seconds."""
    # Keepalive covers idle connections. TCP_USER_TIMEOUT covers unacknowledged data.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, timeout // 2)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, timeout // 2)
    # Also bounds the keepalive probes, so TCP_KEEPCNT is not needed.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout * 1000)
