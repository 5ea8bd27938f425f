"""Asyncio byte stream with two-way flow control, half-close and disconnect detection.

Hijacked connections need a custom `asyncio.Protocol`, for two reasons. Each direction must close
independently (`echo x | docker run -i` closes only its write side), which asyncio's TLS transport does not
support. And a disconnect must be distinguished from a half-close, even while reading is paused. On Unix
sockets the kernel reports the difference (EPOLLHUP versus EPOLLRDHUP); see `HangupMonitor`.
"""

import asyncio
import contextlib
import errno
import os
import select
import socket
from collections.abc import Callable
from typing import Protocol, cast

READ_BUFFER_LIMIT = 256 * 1024  # buffered bytes at which reading pauses; also bounds a relay's memory use
LINGER_TIMEOUT = 2.0  # seconds that a client has to read the error response after its body is rejected


class TlsLayer(Protocol):
    """The TLS interface that `AsyncConnection` requires. Implemented by `tls.TlsCodec`."""

    handshake_done: bool

    @property
    def peer_certificate(self) -> bytes | None: ...
    def decrypt(self, ciphertext: bytes) -> bytes: ...
    def encrypt(self, plaintext: bytes) -> bytes: ...
    def shutdown(self) -> bytes: ...
    def take_output(self) -> bytes: ...
    @property
    def peer_closed(self) -> bool: ...


class PeerDisconnected(ConnectionError):
    """The peer has closed the connection."""


class HangupMonitor:
    """Detects peer disconnects on Unix sockets, even while reading is paused.

    Uses a dedicated epoll instance with an empty event mask, because EPOLLHUP is always reported.
    """

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._callbacks: dict[int, Callable[[], None]] = {}
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._epoll.fileno(), self._dispatch_events)

    def watch(self, fd: int, callback: Callable[[], None]) -> None:
        self.unwatch(fd)
        self._epoll.register(fd, 0)
        self._callbacks[fd] = callback

    def unwatch(self, fd: int) -> None:
        if self._callbacks.pop(fd, None) is not None:
            with contextlib.suppress(OSError):  # the kernel has already unregistered a closed descriptor
                self._epoll.unregister(fd)

    def close(self) -> None:
        self._loop.remove_reader(self._epoll.fileno())
        self._epoll.close()

    def _dispatch_events(self) -> None:
        for fd, _ in self._epoll.poll(0):
            callback = self._callbacks.get(fd)
            self.unwatch(fd)
            if callback is not None:
                callback()


class AsyncConnection(asyncio.Protocol):
    """A buffered, bidirectional connection with optional TLS.

    Read with `buffer`, `fill` and `read`; write with `write` and `drain`; shut down with `write_eof`, `close`
    or `abort`.
    """

    def __init__(
        self,
        hangups: HangupMonitor | None = None,
        *,
        on_connect: Callable[[AsyncConnection], None] | None = None,
        tls: TlsLayer | None = None,
    ) -> None:
        """`hangups` is needed only for Unix sockets."""
        self.buffer = bytearray()
        """Unread data, which readers consume from the front. Never much larger than READ_BUFFER_LIMIT."""
        self.eof = False
        """True once the peer has stopped sending. `buffer` may still contain data."""
        self.disconnected = False
        """True once the peer has disconnected; never reset. Writes then raise `PeerDisconnected`."""
        self.allow_half_close = True
        """Whether the peer may close its write side and keep reading. Set by the caller for each use.

        Over TCP, a disconnect looks like a half-close. If this is wrongly True, work is wasted on a response
        that nobody reads. If it is wrongly False, `echo x | docker run -i` loses its output.
        """
        self.is_unix = False
        self.tls_failure: tuple[str, str] | None = None
        """(peer address, reason) if the connection was closed because of a TLS error."""
        self.error: OSError | None = None
        """The TLS or network error, if the connection closed abnormally."""
        self.bytes_processed = 0
        """`fairness` gives priority to clients with a lower count."""
        self._hangups, self._on_connect, self._tls = hangups, on_connect, tls
        self._fd = -1
        self._is_watched = False
        """True while registered with `hangups`: from the first `on_disconnect` call until close."""
        self._read_waiter: asyncio.Future[None] | None = None
        """Wakes the pending `fill` call. Only one may wait at a time."""
        self._writable = asyncio.Event()
        self._writable.set()
        self._paused = False
        """True while reading is paused because `buffer` is full, which bounds memory use. `fill` resumes it.
        """
        self._write_closed = False
        self._disconnect_callback: Callable[[], None] | None = None
        self._transport = cast("asyncio.Transport", None)

    # -- asyncio.Protocol callbacks --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        sock = transport.get_extra_info("socket")
        self._fd, self.is_unix = sock.fileno(), sock.family == socket.AF_UNIX
        # A client sends its ClientHello here. A server has no output yet.
        if self._tls is not None:
            self._transport.write(self._tls.take_output())
        if self._on_connect is not None:
            self._on_connect(self)

    def data_received(self, data: bytes) -> None:
        if self._tls is not None:
            try:
                data = self._tls.decrypt(data)
            except OSError as error:  # ssl.SSLError: a missing or untrusted certificate, or not TLS
                peer = self._transport.get_extra_info("peername")
                client = str(peer[0]) if peer else "an unknown client"
                self.error = error
                self.tls_failure = (client, _describe_tls_error(error))
                # Send the pending TLS alert so that the peer learns the reason.
                self._transport.write(self._tls.take_output())
                self.close()
                return
            if output := self._tls.take_output():
                self._transport.write(output)
        self.buffer += data
        # A TLS half-close is a close_notify alert. The socket stays open for the other direction.
        if self._tls is not None and self._tls.peer_closed:
            self._handle_eof()
            return
        if len(self.buffer) >= READ_BUFFER_LIMIT and not self._paused:
            self._transport.pause_reading()
            self._paused = True
        self._wake_reader()

    def eof_received(self) -> bool:
        self._handle_eof()
        return not self.disconnected  # keep the write side open

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    def connection_lost(self, error: Exception | None) -> None:
        if self.error is None and isinstance(error, OSError):
            self.error = error
        self.eof = True
        self._handle_disconnect()

    def start_tls(self, tls: TlsLayer) -> None:
        """Upgrade the connection to TLS, after a proxy CONNECT or SMTP STARTTLS.

        Raises ConnectionError if the peer has already sent more plaintext, which would otherwise be mistaken
        for authenticated data.
        """
        if self.buffer or self.eof:
            raise ConnectionError("peer sent data or closed the connection before the TLS handshake")
        self._tls = tls
        self._transport.write(tls.take_output())

    # -- reading ---------------------------------------------------------------------------------------------

    async def wait_for_handshake(self) -> None:
        """Wait for the TLS handshake to complete. Raises OSError, including ssl.SSLError, if it fails."""
        while self.is_handshake_pending and not self.eof:
            await self._wait_for_data()
        if self.is_handshake_pending:
            raise self.make_closed_error()

    def make_closed_error(self) -> OSError:
        """Return the exception to raise for a connection that closed unexpectedly."""
        return self.error or ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))

    async def fill(self, *, timeout: float | None = None) -> bool:
        """Wait for more data in `buffer`. Return False on EOF.

        Raises TimeoutError if nothing arrives for `timeout` seconds.
        """
        if self.eof:
            return False
        initial_size = len(self.buffer)
        while len(self.buffer) == initial_size and not self.eof:
            if self._paused:  # a partial TLS record can pause reading again without adding data
                self._paused = False
                self._transport.resume_reading()
            await self._wait_for_data(timeout)
        return len(self.buffer) > initial_size

    def pause_reading(self) -> None:
        """Leave incoming data in the kernel until the next `fill`, to avoid a wakeup per small write."""
        if not self._paused and not self.eof:
            self._transport.pause_reading()
            self._paused = True

    async def _wait_for_data(self, timeout: float | None = None) -> None:
        """Wait for data or EOF. Raises TimeoutError."""
        loop = asyncio.get_running_loop()
        self._read_waiter = waiter = loop.create_future()
        if timeout is None:
            await waiter
            return
        # Hot path: runs for every engine response, and `asyncio.timeout` is ten times slower.
        timer = loop.call_later(timeout, _fail_with_timeout, waiter)
        try:
            await waiter
        finally:
            timer.cancel()

    async def read(self) -> bytes:
        """Return all buffered data, waiting for at least one byte. Return b"" on EOF."""
        if not self.buffer:
            await self.fill()
        return self.buffer.take_bytes()

    # -- writing ---------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if self.disconnected or self._write_closed:
            raise PeerDisconnected
        self._transport.write(data if self._tls is None else self._tls.encrypt(data))

    async def drain(self) -> None:
        """Wait while the transport applies backpressure."""
        if not self._writable.is_set():
            await self._writable.wait()
        if self.disconnected:
            raise PeerDisconnected

    async def send(self, data: bytes) -> None:
        """Write and drain."""
        self.write(data)
        await self.drain()

    async def flush(self) -> None:
        """Wait until all written data has been passed to the kernel."""
        # With a high-water mark of 0, `drain` waits until the buffer is empty.
        self._transport.set_write_buffer_limits(0)
        try:
            await self.drain()
        finally:
            self._transport.set_write_buffer_limits()

    def write_eof(self) -> None:
        """Half-close the connection. Reading remains possible."""
        if self.disconnected or self._write_closed:
            return
        self._write_closed = True
        if self._tls is not None:
            self._transport.write(self._tls.shutdown())
        elif self._transport.can_write_eof():
            self._transport.write_eof()

    # -- closing ---------------------------------------------------------------------------------------------

    async def linger(self) -> None:
        """Half-close, then discard input until EOF or LINGER_TIMEOUT.

        With an immediate close, a client that is still sending would lose the response.
        """
        self.write_eof()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_TIMEOUT):
                while await self.read():
                    pass

    def close(self) -> None:
        """Close the connection after flushing pending writes."""
        self._unwatch()
        if self._tls is not None and not self._write_closed and not self.disconnected:
            self._transport.write(self._tls.shutdown())
        self._write_closed = True
        self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately, discarding pending writes."""
        self._unwatch()
        self._transport.abort()

    def on_peer_close(self, callback: Callable[[], None] | None) -> None:
        """Set a one-shot disconnect callback, or clear it with None.

        The callback runs immediately if the peer has already disconnected.
        """
        self._disconnect_callback = callback
        if callback is None:
            return
        if self.disconnected or (self.eof and not self.allow_half_close and not self.is_unix):
            self._handle_disconnect()
        elif self.is_unix and self._hangups is not None and not self._is_watched:
            self._hangups.watch(self._fd, self._handle_disconnect)
            self._is_watched = True

    @property
    def is_idle(self) -> bool:
        """True if the connection is open and has no unread data.

        Polls the socket, because the event loop may not have processed an EOF yet.
        """
        if self.eof or self.disconnected or self.buffer:
            return False
        poller = select.poll()
        # EOF also sets POLLIN.
        poller.register(self._fd, select.POLLIN)
        return not poller.poll(0)

    @property
    def is_handshake_pending(self) -> bool:
        return self._tls is not None and not self._tls.handshake_done

    @property
    def peer_certificate(self) -> bytes | None:
        """The peer's certificate in DER format."""
        return None if self._tls is None else self._tls.peer_certificate

    @property
    def is_unencrypted(self) -> bool:
        """True if there is no TLS layer, so that the socket carries the payload unchanged."""
        return self._tls is None

    @property
    def is_plain_tcp(self) -> bool:
        """True for TCP without TLS."""
        return not self.is_unix and self._tls is None

    @property
    def sock(self) -> socket.socket:
        return cast("socket.socket", self._transport.get_extra_info("socket"))

    # -- internals -------------------------------------------------------------------------------------------

    def _handle_eof(self) -> None:
        self.eof = True
        self._wake_reader()
        # Over TCP, a disconnect looks like a half-close. Treat EOF as a disconnect unless half-close is
        # allowed.
        if not self.allow_half_close and not self.is_unix and self._disconnect_callback is not None:
            self._handle_disconnect()

    def _handle_disconnect(self) -> None:
        self.disconnected = True
        self._unwatch()
        self._wake_reader()
        # Unblock `drain`, which would otherwise wait forever.
        self._writable.set()
        callback, self._disconnect_callback = self._disconnect_callback, None
        if callback is not None:
            callback()

    def _unwatch(self) -> None:
        if self._is_watched and self._hangups is not None:
            self._hangups.unwatch(self._fd)
            self._is_watched = False

    def _wake_reader(self) -> None:
        waiter, self._read_waiter = self._read_waiter, None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)


def _fail_with_timeout(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_exception(TimeoutError())


def _describe_tls_error(error: OSError) -> str:
    """Return OpenSSL's reason for a TLS failure, plus any certificate verification details."""
    reason = str(getattr(error, "reason", None) or error).lower().replace("_", " ")
    detail = getattr(error, "verify_message", "")
    return f"{reason}: {detail}" if detail else reason
