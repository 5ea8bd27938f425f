"""Proxies web console connections from this node's ingress proxy to a responsive manager.

Every node prefers the leader, so that a user's requests usually reach the same server, which holds the
30-second undo buffer for removed objects. If the leader does not respond, any other manager is used.
"""

import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from math import inf

from shoal_common.aio.byte_stream import ByteStream, relay
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.api.assignment import ManagerAddr, StreamChunk
from shoal_common.api.errors import ShoalError, Unavailable
from shoal_common.api.ids import Id
from worker.message_stream import MessageStream

CONNECT_TIMEOUT = 1.0
"""Seconds to wait for a manager before trying the next one."""
FAILURE_COOLDOWN = 10.0
"""Seconds for which an unresponsive manager is tried last."""
PROBE_INTERVAL = 1.0
"""Seconds that a response may be pending before the manager is probed for liveness."""
PROBE_TIMEOUT = 3.0
"""Seconds to wait for a liveness probe.

Longer than CONNECT_TIMEOUT: a new client can fail over, but a request in flight on a busy manager would be
lost.
"""
CLOSE_TIMEOUT = 2.0
"""Seconds to wait for the manager to close its side of the stream."""
log = logging.getLogger(__name__)

ConsoleStream = MessageStream[StreamChunk, StreamChunk]


class ConsoleProxy:
    """Selects a manager for each console connection and forwards the traffic."""

    def __init__(
        self,
        managers: Callable[[], Sequence[ManagerAddr]],
        *,
        node_id: Id,
        open_local: Callable[[], AbstractAsyncContextManager[ByteStream]],
        open_remote: Callable[[str], AbstractAsyncContextManager[ConsoleStream]],
        clock: Clock,
    ) -> None:
        """`open_local` connects to this node's console server, if the node is a manager. `open_remote` opens
        a stream to the manager at an address.
        """
        self._managers = managers
        self._node_id = node_id
        self._open_local = open_local
        self._open_remote = open_remote
        self._clock = clock
        self._cooldown_until: dict[Id, float] = {}
        """Monotonic time until which each unresponsive manager is tried last."""

    async def handle_connection(self, client: ByteStream) -> None:
        """Proxy a client connection to a manager until either side closes it."""
        for manager in self._rank_managers():
            async with AsyncExitStack() as stack:
                try:
                    if manager.node_id == self._node_id:
                        server = await stack.enter_async_context(self._open_local())
                        forward = partial(_copy_bidirectional, client, server)
                    else:
                        stream = await stack.enter_async_context(self._open_remote(manager.addr))
                        forward = partial(self._relay, client, manager, stream, await self._handshake(stream))
                except (ShoalError, OSError) as error:  # OSError includes TimeoutError
                    self._cooldown_until[manager.node_id] = self._clock.monotonic() + FAILURE_COOLDOWN
                    log.info(
                        "cannot reach the console on manager %s: %s",
                        manager.addr,
                        str(error) or "no response",
                    )
                    continue
                self._cooldown_until.pop(manager.node_id, None)
                # No failover past this point: the manager may already have received part of a request.
                await forward()
                return
        log.warning("no manager is available to serve the console")

    def _rank_managers(self) -> list[ManagerAddr]:
        """Return the managers in order of preference: the leader, then this node, unresponsive ones last."""
        now = self._clock.monotonic()

        def rank(manager: ManagerAddr) -> tuple[bool, bool, bool]:
            in_cooldown = self._cooldown_until.get(manager.node_id, 0.0) > now
            return in_cooldown, not manager.leader, manager.node_id != self._node_id

        return sorted(self._managers(), key=rank)

    async def _handshake(
        self, stream: ConsoleStream, timeout: float = CONNECT_TIMEOUT
    ) -> AsyncIterator[StreamChunk]:
        """Wait for the manager to accept the stream, and return its incoming chunks.

        Raises TimeoutError or ShoalError.
        """
        await stream.send(StreamChunk())  # the RPC only starts with its first message
        received = stream.received()
        async with self._clock.timeout(timeout):
            if await anext(received, None) is None:
                raise Unavailable("connection closed by peer", code="stream_interrupted")
        return received

    async def _relay(
        self,
        client: ByteStream,
        manager: ManagerAddr,
        stream: ConsoleStream,
        received: AsyncIterator[StreamChunk],
    ) -> None:
        """Forward data in both directions until either side closes or the manager hangs."""
        pending_since = inf

        async def send(chunk: StreamChunk) -> None:
            nonlocal pending_since
            # Empty chunks are flow control or half-close, and get no response.
            if chunk.content:
                pending_since = min(pending_since, self._clock.monotonic())
            await stream.send(chunk)

        async def responses() -> AsyncIterator[StreamChunk]:
            nonlocal pending_since
            async for chunk in received:
                if chunk.content:
                    pending_since = inf
                yield chunk

        async def finish() -> None:
            await stream.finish()
            await self._clock.sleep(CLOSE_TIMEOUT)

        async def wait_unresponsive() -> None:
            """Wait until a response is overdue and the manager also fails a liveness probe."""
            # A slow response alone is not a failure: log streams, for example, can be idle for a long time.
            while self._clock.monotonic() - pending_since < PROBE_INTERVAL or await self._probe(manager):
                await self._clock.sleep(PROBE_INTERVAL)

        async def forward() -> None:
            await relay(client, send=send, received=responses(), finish=finish, clock=self._clock)

        try:
            await wait_first(forward, wait_unresponsive)
        except ShoalError as error:
            log.info("lost the console connection to manager %s: %s", manager.addr, error)

    async def _probe(self, manager: ManagerAddr) -> bool:
        try:
            async with self._open_remote(manager.addr) as stream:
                await self._handshake(stream, PROBE_TIMEOUT)
        except ShoalError, OSError:
            self._cooldown_until[manager.node_id] = self._clock.monotonic() + FAILURE_COOLDOWN
            return False
        return True


async def _copy_bidirectional(client: ByteStream, server: ByteStream) -> None:
    """Copy data in both directions until either side closes."""
    await wait_first(partial(_copy, client, server), partial(_copy, server, client))


async def _copy(source: ByteStream, sink: ByteStream) -> None:
    while content := await source.read():
        await sink.send(content)
