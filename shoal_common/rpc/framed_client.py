"""Client side of the framed transport. See `framed_transport` for the protocol."""

import asyncio
import ssl
import weakref
from collections.abc import AsyncIterator, Callable

import msgspec

from shoal_common.http.client import encode_request, read_response_head
from shoal_common.http.connection import AsyncConnection
from shoal_common.http.dial import connect, resolve_host
from shoal_common.http.protocol import RemoteProtocolError
from shoal_common.rpc.bootstrap import error_from_response, get_bootstrap_address
from shoal_common.rpc.framed_transport import TRANSFER_METHODS, UPGRADE_PROTOCOL, FramedStream, Reply
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.keepalive import Keepalive
from shoal_common.rpc.methods import describe_method
from shoal_common.rpc.tls import load_identity
from shoal_common.rpc.transfers import TRANSFERS

OPEN_TIMEOUT = 1.0
"""Seconds allowed to connect and upgrade."""
BULK_OPEN_TIMEOUT = 5.0
"""The same for a large transfer. It allows for lost packets, because gRPC would hide the progress."""
FRAMED_RETRY_INTERVAL = 60.0
"""Seconds before retrying the framed transport after a failure. The manager may have been upgraded."""
STREAM_IDLE_TIMEOUT = 20.0
"""Seconds to keep an idle stream open for reuse."""

_decode_reply = msgspec.msgpack.Decoder(Reply).decode


class BidiCall:
    """Client side of a bidirectional streaming call, with the write interface of a gRPC call."""

    def __init__(
        self,
        stream: FramedStream,
        release: Callable[[FramedStream], None],
        *,
        keepalive: Keepalive | None = None,
    ) -> None:
        """`release` takes the stream back after a completed call. Long-lived calls pass `keepalive`."""
        self._stream, self._release, self._keepalive = stream, release, keepalive
        self._send_closed = self._reply_received = False

    async def write(self, body: bytes) -> None:
        await self._stream.write(body, with_ping=self._keepalive is not None and self._keepalive.claim_ping())

    async def done_writing(self) -> None:
        self._send_closed = True
        self._stream.end_stream()

    async def read_responses(self) -> AsyncIterator[bytes]:
        """Yield encoded responses. Raises the manager's error, or ConnectionError if the stream fails."""
        try:
            while body := await self._stream.read():
                yield body
            # An empty frame ends the responses and must be followed by a `Reply`.
            reply = None if body is None else await self._stream.read()
        except RemoteProtocolError as error:
            raise ConnectionError(f"protocol error: {error}") from error
        if reply is None:
            timed_out = self._keepalive is not None and self._keepalive.timed_out
            if timed_out:
                raise ConnectionAbortedError("keepalive timed out")
            raise ConnectionResetError("connection closed by peer")
        self._reply_received = True
        _raise_for_error(_decode_reply(reply))

    def cancel(self) -> None:
        if self._keepalive is not None:
            self._keepalive.stop()
        # A stream with unread responses cannot be reused.
        if not self._reply_received:
            self._stream.cancel()
            return
        # The manager drains the requests before it serves the next call.
        if not self._send_closed:
            self._stream.end_stream()
        self._release(self._stream)


class FramedClient:
    """Pool of framed streams to one manager."""

    def __init__(self, address: str, identity: Identity, *, server_name: str) -> None:
        """`address` is the manager's gRPC address."""
        self._address = address
        self._identity = identity
        self._server_name = server_name
        self._context: ssl.SSLContext | None = None
        self._idle: dict[object, list[FramedStream]] = {}
        """Reusable streams, keyed by method."""
        self._retry_at: dict[object, float] = {}
        """Earliest time to retry each method after a failed attempt."""
        self._bulk_retry_at = 0.0
        self._timed_out = False
        """Whether the last attempt timed out (firewall or busy manager). If so, calls don't wait for a
        stream.
        """
        self._probe_task: asyncio.Future[None] | None = None
        """Latest background connection attempt."""
        # After a certificate renewal, the old client is dropped without `close`.
        weakref.finalize(self, _close_idle_streams, self._idle)

    async def open(self, method: Callable[..., object], *, is_bulk: bool = False) -> FramedStream | None:
        """Open a new stream, or return None if the framed transport is unavailable."""
        # Only sessions use the framed transport to the local manager.
        if self._address.startswith("unix:"):
            return None
        if is_bulk and asyncio.get_running_loop().time() >= self._bulk_retry_at:
            with TRANSFERS.connecting():
                stream = await self._try_open(method, BULK_OPEN_TIMEOUT)
            if stream is None:
                self._bulk_retry_at = self._retry_at[method]
            return stream
        return None if self._timed_out else await self._try_open(method)

    async def _try_open(
        self, method: Callable[..., object], timeout: float | None = None
    ) -> FramedStream | None:
        stream = None
        try:
            async with asyncio.timeout(timeout or OPEN_TIMEOUT):
                stream = await self._connect(method)
            self._timed_out = False
        except TimeoutError:
            self._timed_out = True
        if stream is None:
            self._retry_at[method] = asyncio.get_running_loop().time() + FRAMED_RETRY_INTERVAL
        return stream

    async def _probe(self, method: Callable[..., object]) -> None:
        stream = await self._try_open(method)
        if stream is not None:
            self._idle.setdefault(method, []).append(stream)

    async def _connect(self, method: Callable[..., object]) -> FramedStream | None:
        connection = None
        try:
            if self._context is None:
                self._context = create_client_tls_context(self._identity)
            addresses = await resolve_host(*get_bootstrap_address(self._address))
            connection = await connect(addresses, self._context, server_hostname=self._server_name)
            if await request_upgrade(connection, method, server_name=self._server_name):
                # The stream now owns the connection, so `finally` must not abort it.
                stream, connection = FramedStream(connection), None
                if method in TRANSFER_METHODS:
                    TRANSFERS.streams.add(stream)
                return stream
        except TimeoutError:
            # Subclass of OSError, but `_try_open` must distinguish a timeout from a rejection.
            raise
        except OSError, OverflowError:
            # OverflowError: the bootstrap port would exceed 65535.
            pass
        finally:
            if connection is not None:
                connection.abort()
        return None

    async def acquire(self, method: Callable[..., object], *, is_bulk: bool = False) -> FramedStream | None:
        """Return an idle or new stream, or None if the framed transport is unavailable."""
        idle = self._idle.get(method, [])
        while idle:
            stream = idle.pop()
            # The manager may have restarted since the last call.
            if stream.is_open:
                return stream
        if is_bulk:
            return await self.open(method, is_bulk=True)
        if asyncio.get_running_loop().time() < self._retry_at.get(method, 0):
            return None
        # Retry in the background, so that calls don't block on an unresponsive port.
        if self._timed_out and (self._probe_task is None or self._probe_task.done()):
            self._probe_task = asyncio.ensure_future(self._probe(method))
        return await self.open(method)

    def start_call(self, method: Callable[..., object], stream: FramedStream) -> BidiCall:
        """Start a bidirectional streaming call."""
        return BidiCall(stream, lambda used: keep_for_reuse(self._idle.setdefault(method, []), used))

    async def unary(self, method: Callable[..., object], stream: FramedStream, request: bytes) -> bytes:
        """Make a unary call and return the encoded response.

        Raises the manager's error, or OSError if the stream fails. After an OSError, the call may have taken
        effect.
        """
        try:
            await stream.write(request)
            if (reply := await stream.read()) is None:
                raise ConnectionResetError("connection closed by peer")
        except BaseException:
            stream.cancel()  # a late reply would be matched to the wrong request
            raise
        self._idle.setdefault(method, []).append(stream)
        decoded = _decode_reply(reply)
        _raise_for_error(decoded)
        return bytes(decoded.result)

    def close(self) -> None:
        if self._probe_task is not None:
            self._probe_task.cancel()
        _close_idle_streams(self._idle)


def _close_idle_streams(idle: dict[object, list[FramedStream]]) -> None:
    for streams in idle.values():
        close_streams(streams)


def close_streams(idle: list[FramedStream]) -> None:
    while idle:
        idle.pop().cancel()


def keep_for_reuse(idle: list[FramedStream], stream: FramedStream) -> None:
    """Add the stream to `idle`, and close it once it has been there for `STREAM_IDLE_TIMEOUT`."""

    def close_if_idle() -> None:
        if stream in idle:
            idle.remove(stream)
            stream.cancel()

    # The timer of an earlier call would make a node that is polled repeat its TLS handshake.
    if stream.idle_timer is not None:
        stream.idle_timer.cancel()
    idle.append(stream)
    stream.idle_timer = asyncio.get_running_loop().call_later(STREAM_IDLE_TIMEOUT, close_if_idle)


def _raise_for_error(reply: Reply) -> None:
    if reply.error is not None:
        raise error_from_response(reply.error)


def create_client_tls_context(identity: Identity) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(cadata=identity.roots)
    load_identity(context, identity)
    return context


async def request_upgrade(
    connection: AsyncConnection, method: Callable[..., object], *, server_name: str
) -> bool:
    """Request an upgrade to the framed transport for `method`, and return True if it is accepted.

    Raises ConnectionResetError if the connection closes without a response.
    """
    headers = (("Host", server_name), ("Connection", "Upgrade"), ("Upgrade", UPGRADE_PROTOCOL))
    connection.write(encode_request("GET", describe_method(method).path, headers))
    try:
        head = await read_response_head(connection, connection.fill)
    except RemoteProtocolError:
        return False
    if head is None:
        raise connection.make_closed_error()
    return head.status == 101
