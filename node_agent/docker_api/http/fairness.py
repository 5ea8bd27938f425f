"""Fair scheduling of large requests on the event loop.

Each large request blocks the loop for milliseconds, so a burst of hundreds would starve small requests.
"""

import asyncio
import heapq
from itertools import count
from typing import Protocol

LARGE_REQUEST_BYTES = 64 * 1024
"""Head or body size at which a request must queue."""
_IDLE_ITERATIONS = 4
"""Event loop iterations between large requests, enough to serve a small one."""


class FairQueueClient(Protocol):
    """A client connection."""

    bytes_processed: int


class FairQueue:
    """Admits one large request at a time, favoring the client with the fewest bytes processed."""

    def __init__(self) -> None:
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        self._sequence = count()
        self._is_busy = False

    async def wait(self, size: int, client: FairQueueClient) -> None:
        """Wait for permission to process `size` bytes without yielding."""
        if size >= LARGE_REQUEST_BYTES and self._is_busy:
            waiter = asyncio.get_running_loop().create_future()
            # The sequence number breaks ties in FIFO order. Futures are not comparable.
            heapq.heappush(self._waiters, (client.bytes_processed, next(self._sequence), waiter))
            await waiter
        elif size >= LARGE_REQUEST_BYTES:
            self._is_busy = True
            self._schedule_next(_IDLE_ITERATIONS)
        client.bytes_processed += size

    def _schedule_next(self, iterations: int) -> None:
        """Admit the next large request after `iterations` more event loop iterations."""
        loop = asyncio.get_running_loop()
        if iterations:
            loop.call_soon(self._schedule_next, iterations - 1)
        else:
            loop.call_soon(self._admit_next)

    def _admit_next(self) -> None:
        while self._waiters:
            *_, waiter = heapq.heappop(self._waiters)
            if not waiter.done():  # skip waiters whose clients disconnected
                waiter.set_result(None)
                self._schedule_next(_IDLE_ITERATIONS)
                return
        self._is_busy = False
