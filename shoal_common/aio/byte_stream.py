"""Full-duplex byte streams tunneled over a streaming RPC.

Both ends run `relay`, which copies data between a local stream and the RPC. Each direction can be closed
independently. Credit-based flow control bounds the memory buffered for a slow reader.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple, Protocol

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import cancel_and_wait, wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import StreamChunk
from shoal_common.api.errors import TooLarge, Unavailable

DEFAULT_WINDOW_SIZE = 1 << 20
"""Initial send credit, in bytes. Both ends must agree on this value."""
CHUNK_SIZE = 64 * 1024
MAX_CHUNK_SIZE = 512 * 1024
"""Maximum bytes per chunk. Large chunks amortize the fixed per-message cost."""


class FlowControl(NamedTuple):
    """Flow control parameters, which both ends must agree on."""

    window: int = DEFAULT_WINDOW_SIZE
    """Initial send credit, in bytes."""


INTERACTIVE_FLOW = FlowControl()
BULK_FLOW = FlowControl(window=4 << 20)
"""Flow control for large one-way transfers, such as images."""
LINGER_TIMEOUT = 2.0
"""Seconds allowed to forward the remaining data after the local peer disconnects."""


class ByteStream(Protocol):
    """Full-duplex byte stream that supports half-close."""

    async def read(self) -> bytes:
        """Return at least one byte, or empty bytes at EOF."""
        ...

    async def send(self, data: bytes) -> None:
        """Send data, blocking on backpressure. Raises ConnectionError if the peer has disconnected."""
        ...

    def write_eof(self) -> None: ...

    def on_peer_close(self, callback: Callable[[], None] | None) -> None:
        """Set a one-shot callback for when the peer disconnects, or clear it with None.

        The callback runs immediately if the peer has already disconnected.
        """
        ...

    def close(self) -> None:
        """Flush pending data and close both directions."""
        ...


class StreamInterrupted(Unavailable):
    """The remote stream ended prematurely."""

    code = "stream_interrupted"


class SendWindow:
    """Flow control window that tracks the remaining send credit, in bytes."""

    def __init__(self, window: int = DEFAULT_WINDOW_SIZE) -> None:
        self._size = window
        self._available = WatchedValue(window)

    def grant(self, count: int) -> None:
        self._available.set(self._available.value + count)

    async def acquire(self, count: int) -> None:
        """Wait for any credit, then consume `count` bytes of it.

        The balance may go negative, so that a chunk larger than the window can still be sent.
        """
        await self._available.wait_until(lambda available: available > 0)
        self._available.set(self._available.value - count)

    async def acquire_up_to(self, count: int) -> int:
        """Consume up to `count` bytes of credit and return the amount consumed.

        Waits for `count` bytes or a sixteenth of the window, to avoid sending many small chunks.
        """
        while self._available.value < min(count, max(CHUNK_SIZE, self._size // 16)):
            await self._available.wait_change(self._available.revision)
        acquired = min(count, self._available.value)
        self._available.set(self._available.value - acquired)
        return acquired

    async def wait_drained(self) -> None:
        """Wait, without a timeout, until the peer has acknowledged all data."""
        await self._available.wait_until(lambda available: available >= self._size)


# -- Relay between a stream and an RPC -----------------------------------------------------------------------
async def relay(
    stream: ByteStream,
    *,
    send: Callable[[StreamChunk], Awaitable[None]],
    received: AsyncIterator[StreamChunk],
    finish: Callable[[], Awaitable[None]],
    clock: Clock,
    flush_timeout: float = float("inf"),
    flow: FlowControl = INTERACTIVE_FLOW,
    linger_timeout: float = LINGER_TIMEOUT,
    send_window: SendWindow | None = None,
    await_delivery: bool = False,
) -> None:
    """Copy data between `stream` and an RPC until both directions reach EOF or either end disconnects.

    - `finish` is called once all data is sent, and returns when the RPC can be closed.
    - `flush_timeout`: seconds allowed to deliver buffered data locally after the RPC ends.
    - `linger_timeout`: seconds allowed to send the remaining data after the local peer disconnects.
    - `send_window`: an unused window, for a `finish` that waits for it to drain.
    - `await_delivery`: after both EOFs, wait until the remote peer has read all data or either end
      disconnects.

    Raises StreamInterrupted if the remote stream ends prematurely.
    """
    stream_relay = _Relay(stream, send, clock, flow, send_window or SendWindow(flow.window))
    await stream_relay.run(received, finish, flush_timeout, linger_timeout, await_delivery=await_delivery)


class _Relay:
    def __init__(
        self,
        stream: ByteStream,
        send: Callable[[StreamChunk], Awaitable[None]],
        clock: Clock,
        flow: FlowControl,
        send_window: SendWindow,
    ) -> None:
        self._stream = stream
        self._flow = flow
        self._clock = clock
        self._send = send
        self._send_window = send_window
        self._inbound: asyncio.Queue[bytes] = asyncio.Queue()  # bounded by the credit granted to the peer
        self._buffered_bytes = 0
        self._received_eof = False

    async def run(
        self,
        received: AsyncIterator[StreamChunk],
        finish: Callable[[], Awaitable[None]],
        flush_timeout: float,
        linger_timeout: float,
        *,
        await_delivery: bool,
    ) -> None:
        disconnected = asyncio.Event()
        send_task, deliver_task = (
            asyncio.ensure_future(self._send_loop()),
            asyncio.ensure_future(self._deliver_loop()),
        )

        async def finish_after_eof() -> None:
            await asyncio.wait([send_task, deliver_task])
            if await_delivery:
                await self._send_window.wait_drained()
            await finish()

        async def finish_after_disconnect() -> None:
            """Treat a local disconnect as EOF, and forward the remaining data."""
            await disconnected.wait()
            await wait_first(lambda: asyncio.wait([send_task]), lambda: self._sleep(linger_timeout))
            await finish()

        async def receive_and_flush() -> None:
            await self._receive_loop(received)
            # The RPC has ended, but the local reader may still be draining the buffer.
            await wait_first(lambda: asyncio.wait([deliver_task]), lambda: self._sleep(flush_timeout))

        self._stream.on_peer_close(disconnected.set)
        try:
            await wait_first(finish_after_eof, finish_after_disconnect, receive_and_flush)
        finally:
            self._stream.on_peer_close(None)
            await cancel_and_wait(send_task, deliver_task)
        # Propagate a failure in either direction.
        for direction in (send_task, deliver_task):
            if not direction.cancelled():
                direction.result()

    async def _sleep(self, seconds: float) -> None:
        if seconds == float("inf"):
            await asyncio.Event().wait()
        else:
            await self._clock.sleep(seconds)

    async def _send_loop(self) -> None:
        while content := await self._stream.read():
            while content:
                count = await self._send_window.acquire_up_to(min(len(content), MAX_CHUNK_SIZE))
                await self._send(StreamChunk(content=content[:count]))
                content = content[count:]
        await self._send(StreamChunk(end=True))

    async def _receive_loop(self, received: AsyncIterator[StreamChunk]) -> None:
        async for chunk in received:
            if chunk.credit > 0:
                self._send_window.grant(chunk.credit)
            if chunk.error:
                raise StreamInterrupted(chunk.error)
            # The peer keeps granting credit after its EOF.
            if self._received_eof:
                continue
            if chunk.content:
                self._buffered_bytes += len(chunk.content)
                if self._buffered_bytes > self._flow.window:
                    raise TooLarge("peer exceeded the flow control window", code="flow_control_violation")
                self._inbound.put_nowait(chunk.content)
            if chunk.end:
                self._received_eof = True
                self._inbound.put_nowait(b"")
        if not self._received_eof:
            raise StreamInterrupted("stream closed unexpectedly")

    async def _deliver_loop(self) -> None:
        """Write received data to the local stream. A peer that has stopped reading may still send."""
        with suppress(ConnectionError):
            while content := await self._inbound.get():
                await self._stream.send(content)
                # Grant credit only for consumed data, so that a slow reader applies backpressure.
                self._buffered_bytes -= len(content)
                await self._send(StreamChunk(credit=len(content)))
            self._stream.write_eof()
