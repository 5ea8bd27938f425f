"""Detects slow transfers between managers, so that a timeout measures a stall and not the speed of a link.

A write waits for its upload to the leader and for every log entry before it, as does a read on a follower.
The waiter cannot tell which bytes are its own, so any moving transfer of this process counts as progress.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Protocol
from weakref import WeakSet

LARGE_MESSAGE_BYTES = 32 * 1024
MAX_TRANSFER_SECONDS = 3600.0
"""Bounds every wait, because the transfers may be unrelated to it."""
_POLL_INTERVAL = 0.5


class TransferStream(Protocol):
    def is_sending(self) -> bool:
        """Return True if the peer is acknowledging a backlog."""

    def is_active(self) -> bool:
        """Return True if data is moving in either direction, or a large message has just passed."""


class Transfers:
    def __init__(self) -> None:
        self.streams: WeakSet[TransferStream] = WeakSet()
        self._connecting = 0

    def is_sending(self) -> bool:
        return bool(self._connecting) or any(stream.is_sending() for stream in self.streams)

    def is_active(self) -> bool:
        return bool(self._connecting) or any(stream.is_active() for stream in self.streams)

    @contextmanager
    def connecting(self) -> Iterator[None]:
        """Count the handshake that precedes a transfer as part of it."""
        self._connecting += 1
        try:
            yield
        finally:
            self._connecting -= 1

    @asynccontextmanager
    async def stall_timeout(self, seconds: float, *, only_sending: bool = False) -> AsyncIterator[None]:
        """Like `asyncio.timeout`, but the time starts again whenever a transfer is moving."""
        loop = asyncio.get_running_loop()
        limit = loop.time() + MAX_TRANSFER_SECONDS
        is_moving = self.is_sending if only_sending else self.is_active
        timer: asyncio.TimerHandle

        def poll() -> None:
            nonlocal timer
            if not timeout.expired() and is_moving():
                timeout.reschedule(min(loop.time() + seconds, limit))
            timer = loop.call_later(_POLL_INTERVAL, poll)

        async with asyncio.timeout(seconds) as timeout:
            timer = loop.call_later(_POLL_INTERVAL, poll)
            try:
                yield
            finally:
                timer.cancel()


TRANSFERS = Transfers()
"""The framed streams that carry this process's Raft messages and forwarded writes."""
