"""Limits how many containers an engine creates or starts at once.

An engine mounts a volume inside these calls, which then last as long as the volume's server is silent. Such
calls must not use up the limit, so one that involves remote storage gives up its slot after a while, and goes
on outside the limit. Other calls never do, because an overloaded engine would then get even more of them.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakValueDictionary

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import scoped_task

REMOTE_SLOT_TIMEOUT = 3.0
"""Seconds for which a call that involves remote storage keeps its slot."""


class EngineSlots:
    def __init__(self, limit: int, clock: Clock) -> None:
        self._limit = limit
        self._clock = clock
        self._slots = asyncio.Semaphore(limit)
        self._queues = WeakValueDictionary[tuple[str, ...], asyncio.Semaphore]()
        """The same limit for each storage, so that a hundred replicas don't each take a turn in a slot."""

    @asynccontextmanager
    async def hold(self, remote_storage: tuple[str, ...]) -> AsyncIterator[None]:
        """Wait for a slot. `remote_storage` identifies what the call may wait for, if anything."""
        if not remote_storage:
            async with self._slots:
                yield
            return
        queue = self._queues.setdefault(remote_storage, asyncio.Semaphore(self._limit))
        async with queue, AsyncExitStack() as slot:
            await slot.enter_async_context(self._slots)
            async with scoped_task(self._release_later(slot)):
                yield

    async def _release_later(self, slot: AsyncExitStack) -> None:
        await self._clock.sleep(REMOTE_SLOT_TIMEOUT)
        await slot.aclose()
