"""A single HTTP request-response exchange on a client connection.

`RequestBody` streams the request body. `Exchange` writes the response, and uses `keep_alive` to decide
whether the connection can be reused.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from types import TracebackType

import msgspec

from node_agent.docker_api.http.fairness import FairQueue
from node_agent.docker_api.http.keep_alive import MAX_DISCARD_BYTES, KeepAliveState, find_close_reason
from node_agent.docker_api.http.messages import error_body
from shoal_common.api.errors import ShoalError
from shoal_common.api.truncate import truncate_message
from shoal_common.http.bodies import CONTINUE_RESPONSE, check_content_length, read_body_chunk, read_full_body
from shoal_common.http.connection import READ_BUFFER_LIMIT, AsyncConnection, PeerDisconnected
from shoal_common.http.protocol import (
    FixedLength,
    Framing,
    RemoteProtocolError,
    RequestHead,
    UntilEof,
    encode_chunk,
    encode_head,
    get_reason_phrase,
    get_request_framing,
)
from shoal_common.http.relay import relay_body

BODY_READ_TIMEOUT = 120.0
"""Seconds by which a body that a handler reads may fall behind `MIN_BODY_RATE` bytes per second."""
MIN_BODY_RATE = 8 * 1024
BODY_DISCARD_TIMEOUT = 60.0
"""Seconds allowed for discarding an unread body before the next request."""
HIJACK_PATH_SUFFIXES = ("/attach", "/start", "/session", "/grpc")
"""Suffixes of the paths whose responses may hijack the connection."""
_BODY_DESCRIPTION = "the request body"


class cancel_on_disconnect:  # noqa: N801 - lowercase like asyncio.timeout
    """Context manager that cancels its block and raises `PeerDisconnected` when the peer disconnects."""

    def __init__(self, connection: AsyncConnection) -> None:
        self._connection = connection
        self._disconnected = False

    async def __aenter__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        # The cancellation count distinguishes our cancellation from external ones.
        self._task, self._cancelling = task, task.cancelling()
        self._connection.on_peer_close(self._on_disconnect)

    def _on_disconnect(self) -> None:
        self._disconnected = True
        self._task.cancel()

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._connection.on_peer_close(None)
        # External cancellations must propagate.
        if (
            self._disconnected
            and self._task.uncancel() <= self._cancelling
            and error_type is asyncio.CancelledError
        ):
            raise PeerDisconnected from error


class RequestBody:
    """Request body that is read incrementally from the connection. Implements `messages.Body`."""

    def __init__(
        self, connection: AsyncConnection, framing: Framing, *, expects_continue: bool, fair_queue: FairQueue
    ) -> None:
        self._connection, self._expects_continue, self._fair_queue = connection, expects_continue, fair_queue
        self.framing = framing
        self.cached: bytes | None = None
        """Result of `read`, retained in case the request is later proxied to an engine."""

    @property
    def done(self) -> bool:
        """True if the body has been fully consumed."""
        return self.framing.done

    @property
    def awaits_continue(self) -> bool:
        """True if the client is still waiting for 100 Continue.

        After any other status, it may or may not send the body.
        """
        return self._expects_continue and not self.done

    async def read_chunk(self) -> bytes:
        """Return the next chunk, or b"" at the end of the body."""
        self._send_continue()
        return await read_body_chunk(self._connection, self.framing)

    def _send_continue(self) -> None:
        """Send 100 Continue if the client is waiting for it."""
        # If body data has already arrived, the client is not waiting.
        if self._expects_continue and not self.done and not self._connection.buffer:
            self._expects_continue = False
            self._connection.write(CONTINUE_RESPONSE)

    def make_forwarder(self) -> Callable[[AsyncConnection], Awaitable[None]]:
        """Return a function that forwards the raw body to another connection.

        Chunked bodies are not parsed, so the client connection cannot be reused afterward.
        """
        framing = self.framing if isinstance(self.framing, FixedLength) else UntilEof()
        self.framing = framing

        async def forward(sink: AsyncConnection) -> None:
            self._send_continue()
            await relay_body(self._connection, sink, framing)
            # The final chunk is not detected, so propagate the client's EOF to the engine.
            if isinstance(framing, UntilEof):
                sink.write_eof()

        return forward

    async def stream(self) -> AsyncIterator[bytes]:
        """Yield the body as it arrives."""
        while data := await self.read_chunk():
            yield data

    async def read(self, max_bytes: int) -> bytes:
        """Return the full body. Large bodies wait in the fair queue. Raises TooLarge."""
        check_content_length(self.framing, max_bytes=max_bytes, description=_BODY_DESCRIPTION)
        body = self.consume_buffered()
        if body is None:
            body = await self._read_with_timeout(max_bytes)
        # Decoding a large body blocks the event loop, so admit one at a time.
        await self._fair_queue.wait(len(body), self._connection)
        # On a second call the body is already consumed, so return the first result.
        self.cached = body if self.cached is None else self.cached
        return self.cached

    def consume_buffered(self) -> bytes | None:
        """Return the full body if it is already buffered, as small bodies usually are, else None."""
        if not isinstance(self.framing, FixedLength) or self.framing.remaining > len(self._connection.buffer):
            return None
        return self.framing.consume(self._connection.buffer, eof=False)

    async def _read_with_timeout(self, max_bytes: int) -> bytes:
        async def read_chunk() -> bytes:
            chunk = await self.read_chunk()
            latest = asyncio.get_running_loop().time() + BODY_READ_TIMEOUT
            timeout.reschedule(min((timeout.when() or 0) + len(chunk) / MIN_BODY_RATE, latest))
            return chunk

        try:
            async with asyncio.timeout(BODY_READ_TIMEOUT) as timeout:
                return await read_full_body(read_chunk, max_bytes=max_bytes, description=_BODY_DESCRIPTION)
        except TimeoutError:
            raise RemoteProtocolError(
                "timed out reading the request body: it arrives too slowly", 408
            ) from None

    async def discard(self, max_bytes: int) -> bool:
        """Discard the rest of the body, up to `max_bytes`. Returns True if it was fully consumed."""
        while not self.done and max_bytes > 0:
            max_bytes -= len(await self.read_chunk())
        return self.done


class Exchange:
    """Response writer for one request.

    Call `respond`, or `start`, `send` and `finish`. Call `hijack` to take over the connection instead.
    """

    def __init__(
        self,
        connection: AsyncConnection,
        head: RequestHead,
        *,
        common_headers: tuple[tuple[str, str], ...],
        fair_queue: FairQueue,
    ) -> None:
        self.connection, self.head = connection, head
        self.upgrade_protocol = _get_upgrade_protocol(head)
        """Empty if the client requested no upgrade."""
        self.body = RequestBody(
            connection,
            get_request_framing(head.headers),
            expects_continue=head.minor == 1 and "100-continue" in head.headers.get_tokens("expect"),
            fair_queue=fair_queue,
        )
        self.is_well_formed = True
        """False once the request is found to be invalid HTTP/1.1."""
        self.started = False
        """True once the response head is sent, after which the status cannot change."""
        self.encode_error: Callable[[ShoalError], bytes] | None = None
        """See `StreamingResponse.encode_error`."""
        self._should_close = True
        """Decided by `keep_alive` when the head is written."""
        self._common_headers, self._fair_queue = common_headers, fair_queue
        self._chunked = self._close_delimited = False
        self._bodiless = head.method == "HEAD"
        # Only hijacking clients may half-close. For other TCP clients, EOF means a disconnect.
        connection.allow_half_close = bool(self.upgrade_protocol) or head.target.partition("?")[0].endswith(
            HIJACK_PATH_SUFFIXES
        )

    def respond(
        self, status: int, body: bytes, *, content_type: str, fields: Iterable[tuple[str, str]] = ()
    ) -> None:
        """Send a complete response."""
        head = [*self._common_headers, *fields]
        # These statuses never have a body (RFC 9110, section 15).
        if status not in {204, 304}:
            head += [("Content-Type", content_type), ("Content-Length", str(len(body)))]
        self._write_head(status, get_reason_phrase(status), head, b"" if self._bodiless else body)

    def send_error(self, status: int, error: ShoalError) -> None:
        """Send a Docker-style error response, truncating long quoted values in the message.

        If a response with `encode_error` has started, the error ends that response instead.
        """
        if self.encode_error is not None:
            self.connection.write(self._frame(self.encode_error(error)))
            self.finish()
            return
        body = msgspec.json.encode({**error_body(error), "message": truncate_message(str(error))}) + b"\n"
        self.respond(status, body, content_type="application/json")

    def start(
        self,
        status: int,
        fields: Iterable[tuple[str, str]],
        *,
        reason: str = "",
        length: int | None = None,
        initial_data: bytes = b"",
        is_prechunked: bool = False,
    ) -> None:
        """Send the response head. `length` is the size of the body that follows, if known.

        `initial_data` is sent together with the head. With `is_prechunked`, the caller writes a chunk-encoded
        body directly to the connection and then closes it.
        """
        head = [*self._common_headers, *fields]
        # Body framing: see RFC 9112, section 6.
        if status < 200 or status in {204, 304}:
            self._bodiless = True
        elif length is not None:
            head.append(("Content-Length", str(length)))
        elif self.head.minor == 0:
            self._close_delimited = True
        else:
            self._chunked, self._close_delimited = not (self._bodiless or is_prechunked), is_prechunked
            head.append(("Transfer-Encoding", "chunked"))
        self._write_head(status, reason or get_reason_phrase(status), head, self._frame(initial_data))

    async def send(self, data: bytes) -> None:
        """Send body data, with backpressure."""
        if data and not self._bodiless:
            self.connection.write(self._frame(data))
            await self.connection.drain()

    def _frame(self, data: bytes) -> bytes:
        """Apply the response's transfer encoding to `data`."""
        if self._bodiless:
            return b""
        # An empty chunk would terminate the body.
        return encode_chunk(data) if self._chunked and data else data

    async def send_large_body(self, body: bytes) -> None:
        """Send a large body in slices, so that it does not starve other clients."""
        for start in range(0, len(body), READ_BUFFER_LIMIT):
            data = body[start : start + READ_BUFFER_LIMIT]
            await self._fair_queue.wait(len(data), self.connection)
            await self.send(data)

    def finish(self) -> None:
        """Terminate the response body."""
        self.encode_error = None
        if self._chunked:
            self.connection.write(encode_chunk(b""))

    def hijack(self, status: int, fields: Iterable[tuple[str, str]], *, reason: str = "") -> AsyncConnection:
        """Send the response head and hand the raw connection to the caller."""
        self._mark_started(is_hijacked=True)
        # From now on, EOF from the client only closes its input stream.
        self.connection.allow_half_close = True
        self.connection.write(encode_head(f"HTTP/1.1 {status} {reason or get_reason_phrase(status)}", fields))
        return self.connection

    async def drain_request(self) -> bool:
        """Discard any unread request body. Returns True if the connection can be reused."""
        if self.body.done:
            return not self._should_close
        try:
            async with asyncio.timeout(BODY_DISCARD_TIMEOUT):
                if not self._should_close and await self.body.discard(MAX_DISCARD_BYTES):
                    return True
        except RemoteProtocolError:  # the response is already sent, so the error cannot be reported
            return False
        # Closing immediately would send a reset, and the client could lose the response.
        await self.connection.linger()
        return False

    def _write_head(self, status: int, reason: str, fields: list[tuple[str, str]], body: bytes) -> None:
        """Write the head and any available body data in a single write, to save a packet."""
        self._mark_started()
        if self._should_close:
            fields.append(("Connection", "close"))
        elif self.head.minor == 0:
            # HTTP/1.0 requires an explicit keep-alive.
            fields.append(("Connection", "keep-alive"))
        self.connection.write(encode_head(f"HTTP/1.1 {status} {reason}", fields) + body)

    def _mark_started(self, *, is_hijacked: bool = False) -> None:
        """Mark the response as started, and decide whether to close the connection after it."""
        state = KeepAliveState(
            is_requested=self.head.keep_alive,
            is_well_formed=self.is_well_formed,
            awaits_continue=self.body.awaits_continue,
            body_remaining=self.body.framing.remaining if isinstance(self.body.framing, FixedLength) else 0,
            is_forwarded_raw=isinstance(self.body.framing, UntilEof),
            is_close_delimited=self._close_delimited,
            is_hijacked=is_hijacked,
        )
        self.started, self._should_close = True, bool(find_close_reason(state))


def _get_upgrade_protocol(head: RequestHead) -> str:
    if "upgrade" not in head.headers.get_tokens("connection"):
        return ""
    return head.headers.get("upgrade")
