"""Broker that streams logs from nodes to this manager's clients.

Requests are routed through the leader, but log data bypasses it.

Clients call `subscribe`, nodes call `publish`, and `order` (on the leader) forwards requests to the nodes.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing

from manager.store.store import Store
from manager.streams.logs.selection import LogRequest
from manager.streams.logs.subscription import NodeLogStream, Subscription
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.api.assignment import Credit, LogChunk, LogStreamRequest
from shoal_common.api.contracts import Ack, Caller
from shoal_common.api.errors import Unavailable
from shoal_common.api.ids import Id, IdGenerator

LogRequestSender = Callable[[Caller, LogStreamRequest], Awaitable[Ack]]
"""Sends a log request to nodes through the leader."""


class LogBroker:
    """Implements contracts.Streams on every manager.

    `identity` is this manager's identity in calls to the leader. `addr` returns the address that nodes dial.
    """

    def __init__(
        self,
        *,
        store: Store,
        send_request: LogRequestSender,
        clock: Clock,
        generate_id: IdGenerator,
        identity: Caller,
        addr: Callable[[], str],
    ) -> None:
        self._store = store
        self._send_request = send_request
        self._clock = clock
        self._generate_id = generate_id
        self._identity = identity
        self._addr = addr
        self._subscriptions: dict[Id, Subscription] = {}

    # -- client API ------------------------------------------------------------------------------------------
    async def subscribe(self, request: LogRequest) -> AsyncGenerator[LogChunk]:
        """Yield chunks of log lines as they arrive, in the request's format.

        A chunk with `error` set describes missing output. Closing the generator stops the nodes' streams.
        """
        stream_id = self._generate_id()
        subscription = self._subscriptions[stream_id] = Subscription(stream_id, request, addr=self._addr())
        try:
            while True:
                # Read the revisions before polling, to avoid a lost wakeup.
                revision, store_revision = subscription.activity.revision, self._store.latest.revision
                snapshot = self._store.snapshot
                for node_request in subscription.poll(snapshot, at=self._clock.monotonic()):
                    await self._try_send_request(node_request)
                while (item := subscription.pop_chunk()) is not None:
                    chunk, node_stream = item
                    if chunk.content or chunk.error:
                        yield chunk
                    if node_stream is not None:
                        # Grant credit only for consumed data, so that a slow client applies backpressure to
                        # the node instead of filling memory here.
                        node_stream.record_consumed(chunk.cost)
                if subscription.is_complete(snapshot):
                    return
                await self._wait_for_event(subscription, revision, store_revision)
        finally:
            del self._subscriptions[stream_id]
            subscription.stop()

    async def _try_send_request(self, node_request: LogStreamRequest) -> None:
        """Send a request, ignoring Unavailable. The subscription retries until it succeeds or times out."""
        try:
            await self._send_request(self._identity, node_request)
        except Unavailable:
            return

    async def _wait_for_event(self, subscription: Subscription, revision: int, store_revision: int) -> None:
        delay = subscription.next_poll_delay()
        waits: list[Callable[[], Awaitable[object]]] = [
            lambda: subscription.activity.wait_change(revision),
            lambda: self._store.latest.wait_change(store_revision),
        ]
        if delay is not None:
            waits.append(lambda: self._clock.sleep(delay))
        await wait_first(*waits)

    # -- contracts.Streams -----------------------------------------------------------------------------------
    async def order(self, caller: Caller, request: LogStreamRequest) -> Ack:
        return await self._send_request(caller, request)

    async def publish(self, caller: Caller, requests: AsyncIterator[LogChunk]) -> AsyncIterator[Credit]:
        """Accept a log stream from a node, and yield flow control credit as the client reads.

        The first chunk carries the subscription ID.
        """
        reader = _ChunkReader(requests)
        try:
            first = await reader.next()
            subscription = None
            if first is not None:
                subscription = self._subscriptions.get(first.stream)
            # The client has disconnected, so stop the node's stream.
            if first is None or subscription is None:
                yield Credit(stop=True)
                return
            node_stream = subscription.register_stream(caller.node_id)
            try:
                subscription.receive_chunk(node_stream, first)
                async with aclosing(_pump_chunks(reader, subscription, node_stream)) as grants:
                    async for credit in grants:
                        yield credit
            finally:
                subscription.unregister_stream(node_stream)
        finally:
            await reader.close()


async def _pump_chunks(
    reader: _ChunkReader, subscription: Subscription, node_stream: NodeLogStream
) -> AsyncGenerator[Credit]:
    """Receive chunks and yield credit until the node's stream ends or the client disconnects."""
    while not node_stream.is_stopped:
        revision = node_stream.activity.revision
        while await reader.is_ready():
            chunk = await reader.next()
            if chunk is None:
                return
            subscription.receive_chunk(node_stream, chunk)
        if credit_bytes := node_stream.take_credit():
            yield Credit(bytes=credit_bytes)
        await wait_first(reader.wait, lambda: node_stream.activity.wait_change(revision))  # noqa: B023
    yield Credit(stop=True)


class _ChunkReader:
    """Cancellation-safe stream reader: waiting on it alongside other events never drops a chunk."""

    def __init__(self, requests: AsyncIterator[LogChunk]) -> None:
        self._requests = requests
        self._next: asyncio.Future[LogChunk | None] | None = None

    def _ensure_read(self) -> asyncio.Future[LogChunk | None]:
        if self._next is None:
            self._next = asyncio.ensure_future(self._read())
        return self._next

    async def _read(self) -> LogChunk | None:
        return await anext(self._requests, None)

    async def is_ready(self) -> bool:
        """Return True if the next chunk has already arrived.

        This is a fast path: a multi-event wait costs more than processing the chunk.
        """
        future = self._ensure_read()
        if not future.done():
            await asyncio.sleep(0)
        return future.done()

    async def wait(self) -> None:
        await asyncio.wait([self._ensure_read()])

    async def next(self) -> LogChunk | None:
        """Return the next chunk, or None at the end of the stream."""
        if not self._ensure_read().done():
            await self.wait()
        chunk = self._ensure_read().result()
        self._next = None
        return chunk

    async def close(self) -> None:
        if self._next is not None:
            self._next.cancel()
            await asyncio.wait([self._next])
            if not self._next.cancelled():
                self._next.exception()
