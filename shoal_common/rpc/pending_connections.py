"""Accept loop that limits unauthenticated connections that have not yet sent a request.

Idle connections could exhaust file descriptors and lock out other clients. When an address reaches its limit,
its oldest pending connection is closed. At the total limit, new connections wait in the listen backlog, but
only briefly because pending connections time out within seconds.
"""

import asyncio
import socket
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from shoal_common.aio.accepting import accept

REQUEST_TIMEOUT = 5.0
"""Seconds allowed to receive a complete request. A handshake takes milliseconds."""
MAX_PENDING_PER_ADDRESS, MAX_PENDING_TOTAL = 128, 512
_ACCEPT_RETRY_DELAY = 0.5

ConnectionHandler = Callable[[socket.socket], Coroutine[Any, Any, None]]
"""Reads the request. Must close the connection if cancelled."""


class PendingConnections:
    def __init__(
        self,
        handler: ConnectionHandler,
        *,
        request_timeout: float = REQUEST_TIMEOUT,
        max_per_address: int = MAX_PENDING_PER_ADDRESS,
        max_total: int = MAX_PENDING_TOTAL,
    ) -> None:
        self._handler = handler
        self._request_timeout = request_timeout
        self._max_per_address = max_per_address
        self._slots = asyncio.Semaphore(max_total)
        self._pending: dict[str, list[asyncio.Task[None]]] = {}

    async def run(self, listener: socket.socket) -> None:
        """Accept connections until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                # Acquire first: connections in the backlog use no file descriptor.
                await self._slots.acquire()
                try:
                    connection, address = await accept(listener)
                except OSError:  # connection aborted, or out of file descriptors
                    self._slots.release()
                    await asyncio.sleep(_ACCEPT_RETRY_DELAY)
                    continue
                self._start_handler(group, connection, address[0] if isinstance(address, tuple) else "")

    def _start_handler(self, group: asyncio.TaskGroup, connection: socket.socket, source: str) -> None:
        pending = self._pending.setdefault(source, [])
        if len(pending) >= self._max_per_address:
            # Evict the oldest, which has had the most time to send its request.
            pending.pop(0).cancel()
        task = group.create_task(self._run_handler(connection))
        pending.append(task)
        task.add_done_callback(lambda done: self._on_handler_done(done, connection, source))

    async def _run_handler(self, connection: socket.socket) -> None:
        with suppress(TimeoutError, OSError):  # includes ssl.SSLError
            async with asyncio.timeout(self._request_timeout):
                await self._handler(connection)

    def _on_handler_done(self, task: asyncio.Task[None], connection: socket.socket, source: str) -> None:
        self._slots.release()
        if task.cancelled():
            connection.close()  # the task may never have started
        pending = self._pending.get(source, [])
        if task in pending:
            pending.remove(task)
        if not pending:
            self._pending.pop(source, None)
