"""Bidirectional message streams to a manager, used for sessions, logs and images.

Adapts gRPC's request and response iterators to a `send`/`received` interface. Tests supply their own streams.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Protocol

SEND_QUEUE_SIZE = 64
"""Messages buffered before `send` blocks."""


class MessageStream[Sent, Received](Protocol):
    """A bidirectional message stream.

    `received` ends when the peer closes the stream, and raises ShoalError if the connection fails.
    """

    async def send(self, message: Sent) -> None:
        """Send a message, blocking under backpressure. Messages are dropped once the peer has closed."""

    async def finish(self) -> None:
        """Half-close the stream. The peer receives all messages sent so far, and then closes its side."""

    def received(self) -> AsyncIterator[Received]:
        """Yield the peer's messages."""


type Exchange[Sent, Received] = Callable[[str, AsyncIterator[Sent]], AsyncIterator[Received]]
"""A streaming RPC: takes an address and a request iterator, and returns the response iterator.

Closing the response iterator cancels the call.
"""


def make_stream_opener[Sent, Received](
    exchange: Exchange[Sent, Received],
) -> Callable[[str], AbstractAsyncContextManager[MessageStream[Sent, Received]]]:
    """Return a function that opens a `MessageStream` to an address, using `exchange`."""

    @asynccontextmanager
    async def connect(address: str) -> AsyncIterator[MessageStream[Sent, Received]]:
        stream: _QueuedStream[Sent, Received] = _QueuedStream(exchange, address)
        try:
            yield stream
        finally:
            await stream.close()

    return connect


class _QueuedStream[Sent, Received]:
    """A `MessageStream` that feeds an `Exchange` from a queue."""

    def __init__(self, exchange: Exchange[Sent, Received], address: str) -> None:
        self._send_queue: asyncio.Queue[Sent | None] = asyncio.Queue(SEND_QUEUE_SIZE)
        self._is_closed = False
        self._responses = self._iter_responses(exchange(address, self._iter_requests()))

    async def send(self, message: Sent) -> None:
        if not self._is_closed:
            await self._send_queue.put(message)

    def received(self) -> AsyncIterator[Received]:
        return self._responses

    async def finish(self) -> None:
        if not self._is_closed:
            await self._send_queue.put(None)

    async def close(self) -> None:
        """Cancel the call immediately, discarding queued messages."""
        await self._responses.aclose()

    async def _iter_responses(self, responses: AsyncIterator[Received]) -> AsyncGenerator[Received]:
        try:
            async for response in responses:
                yield response
        finally:
            self._is_closed = True
            # Drain the queue to unblock senders.
            while not self._send_queue.empty():
                self._send_queue.get_nowait()
            if isinstance(responses, AsyncGenerator):
                await responses.aclose()

    async def _iter_requests(self) -> AsyncIterator[Sent]:
        while (message := await self._send_queue.get()) is not None:
            yield message
