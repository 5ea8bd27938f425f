"""Proxies browser connections from other nodes to the console server on this manager.

Every node serves the console's hostname and forwards its traffic to an available manager.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, suppress

from shoal_common.aio.byte_stream import ByteStream, relay
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import scoped_task
from shoal_common.api.assignment import StreamChunk
from shoal_common.api.contracts import Caller
from shoal_common.api.errors import ShoalError, Unavailable

OpenConsole = Callable[[], AbstractAsyncContextManager[ByteStream]]
"""Opens a stream to the local console server. Raises Unavailable if it is not running."""


def open_missing_console() -> AbstractAsyncContextManager[ByteStream]:
    """`OpenConsole` implementation for managers without a console. Always raises Unavailable."""
    raise Unavailable("the console is not running on this manager", code="console_unavailable")


class ConsoleProxy:
    """Implements contracts.Console on every manager."""

    def __init__(self, open_console: OpenConsole, clock: Clock) -> None:
        self._open_console = open_console
        self._clock = clock

    async def visit(self, _: Caller, requests: AsyncIterator[StreamChunk]) -> AsyncIterator[StreamChunk]:
        """Relay one browser connection to the console server.

        An initial empty chunk confirms the connection. Until then, the node can still try another manager.
        Nodes marked down are also served, since they may only appear down from this manager.
        """
        async with self._open_console() as console:
            yield StreamChunk()
            responses: asyncio.Queue[StreamChunk | None] = (
                asyncio.Queue()
            )  # bounded by the node's flow-control credit
            async with scoped_task(self._relay(console, requests, responses)):
                while (chunk := await responses.get()) is not None:
                    yield chunk

    async def _relay(
        self,
        console: ByteStream,
        requests: AsyncIterator[StreamChunk],
        responses: asyncio.Queue[StreamChunk | None],
    ) -> None:
        async def send(chunk: StreamChunk) -> None:
            responses.put_nowait(chunk)

        async def finish() -> None:
            # End of stream is signaled below, so that errors are covered too.
            return

        try:
            with suppress(ShoalError):  # the node disconnected
                await relay(console, send=send, received=requests, finish=finish, clock=self._clock)
        finally:
            responses.put_nowait(None)
