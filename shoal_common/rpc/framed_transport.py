"""Framed RPC transport for node sessions, per-write traffic between managers, and bulk byte streams.

It runs directly on TLS and uses less CPU than gRPC. Each stream is a connection to a manager's bootstrap port
that serves one contract method. It starts as an HTTP upgrade request with a client certificate. Both sides
then send length-prefixed frames:

- Raft: requests, in order, until the connection closes.
- Bidirectional streaming: an empty frame ends each direction, and the manager then sends a `Reply`. The
  stream can be reused for the next call.
- Client streaming: the same, with one response.
- Unary: alternating request and `Reply` frames.

Sessions also use keepalive pings. Ping and pong are reserved length values without a body.

If the manager rejects the upgrade or has the port closed, the client falls back to gRPC, which also reports
the reason for a rejection. See `framed_client` and `framed_server`.
"""

import asyncio
import fcntl
import socket
import struct
import termios
from contextlib import suppress

import msgspec
from msgspec import Struct

from shoal_common.api.contracts import ControlAPI, Conversations, Dispatcher, LargeCommands, RaftPeer
from shoal_common.http.connection import AsyncConnection
from shoal_common.http.protocol import RemoteProtocolError
from shoal_common.rpc.bootstrap import ErrorResponse
from shoal_common.rpc.tls import MAX_MESSAGE
from shoal_common.rpc.transfers import LARGE_MESSAGE_BYTES

SESSION_METHOD = Dispatcher.session
TRANSFER_METHODS = (RaftPeer.exchange, ControlAPI.execute, LargeCommands.execute_parts)
"""Methods whose streams `shoal_common.rpc.transfers` observes."""
FRAMED_METHODS = (SESSION_METHOD, *TRANSFER_METHODS, Conversations.converse)
"""Methods for which clients prefer the framed transport (docs/adr/0008-framed-transport.md)."""
UPGRADE_PROTOCOL = "shoal-lane"
DEFAULT_TCP_TIMEOUT = 2
"""Seconds before the kernel drops the connection to a dead peer. Comparable to the gRPC keepalive."""
_TIMEOUT_ROUND_TRIPS, _MAX_TCP_TIMEOUT = 64, 20
"""Added to the timeout, because TCP doubles its wait each time that the same packet is lost."""
_MIN_UPDATE_INTERVAL = 0.05
"""Seconds between updates of the timeout. Each takes five system calls, too many for every frame."""
_BACKLOG_BYTES = 4096
_SILENCE_MS = 5000
"""Time without a packet after which a transfer no longer counts as moving."""
_TCP_INFO = struct.Struct("24xI24xII8xI")
"""The fields unacked, last_data_recv, last_ack_recv (both in ms) and rtt (in µs) of `struct tcp_info`."""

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
        self.idle_timer: asyncio.TimerHandle | None = None
        """Closes a client's stream that isn't used again."""
        # Treat EOF from the peer as a full close.
        connection.allow_half_close = False
        connection.on_peer_close(_ignore_disconnect)  # disconnects are only detected if a callback is set
        self._tcp_timeout = tcp_timeout
        self._active_until = self._next_update_at = float("-inf")
        self._update_tcp_timeout()

    def _read_tcp_info(self) -> tuple[int, ...] | None:
        if self.is_open and not self._connection.is_unix:
            with suppress(OSError, ValueError):  # closed in the meantime
                sock = self._connection.sock
                return _TCP_INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
        return None

    def _update_tcp_timeout(self) -> None:
        if info := self._read_tcp_info():
            timeout = min(self._tcp_timeout + info[-1] * _TIMEOUT_ROUND_TRIPS // 10**6, _MAX_TCP_TIMEOUT)
            _enable_tcp_keepalive(self._connection.sock, self._tcp_timeout // 2, timeout)

    def _record_large_frame(self) -> None:
        now = asyncio.get_running_loop().time()
        self._active_until = now + 1
        if now >= self._next_update_at:
            self._next_update_at = now + _MIN_UPDATE_INTERVAL
            self._update_tcp_timeout()

    def is_sending(self) -> bool:
        """See `shoal_common.rpc.transfers`. The kernel's buffer hides the progress from `write`."""
        unacked, _, since_ack, _ = self._read_tcp_info() or (0, 0, 0, 0)
        if not unacked or since_ack > _SILENCE_MS:
            return False
        queued = fcntl.ioctl(self._connection.sock.fileno(), termios.TIOCOUTQ, bytes(4))
        return bool(struct.unpack("i", queued)[0] > _BACKLOG_BYTES)

    def is_active(self) -> bool:
        if (info := self._read_tcp_info()) is None:
            return False
        _, since_data, _, _ = info
        is_receiving = bool(self._connection.buffer) and since_data <= _SILENCE_MS
        return is_receiving or asyncio.get_running_loop().time() < self._active_until or self.is_sending()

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
        if len(body) >= LARGE_MESSAGE_BYTES:
            self._record_large_frame()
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
        if end >= LARGE_MESSAGE_BYTES:
            self._record_large_frame()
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


def _enable_tcp_keepalive(sock: socket.socket, interval: int, timeout: int) -> None:
    """Make the kernel close the connection once the peer is unreachable for `timeout` seconds."""
    # Keepalive covers idle connections. TCP_USER_TIMEOUT covers unacknowledged data.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, interval)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval)
    # Also bounds the keepalive probes, so TCP_KEEPCNT is not needed.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout * 1000)
