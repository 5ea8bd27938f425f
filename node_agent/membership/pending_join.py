"""A `docker swarm join` whose managers don't respond continues in the background, as in Swarm.

The request is kept only in memory, so a daemon restart ends it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import ShoalError
from shoal_common.api.operations.membership import JoinRequest

log = logging.getLogger(__name__)

RETRY_DELAY = 2.0
PENDING_TIMEOUT = 600.0


class PendingJoin:
    """Repeats a join when a manager responds. Waits without the membership lock, so `leave` isn't delayed."""

    def __init__(
        self,
        join: Callable[[JoinRequest], Awaitable[Sequence[str]]],
        probe: Callable[[Sequence[str]], Awaitable[None]],
        membership_lock: asyncio.Lock,
        clock: Clock,
    ) -> None:
        self._join, self._probe, self._lock, self._clock = join, probe, membership_lock, clock
        self._request: WatchedValue[JoinRequest | None] = WatchedValue(None)
        self.error = ""
        """Why the pending join has not succeeded yet."""

    @property
    def is_active(self) -> bool:
        return self._request.value is not None

    def start(self, request: JoinRequest, error: str) -> None:
        self._request.set(request)
        self.error = error

    def cancel(self) -> None:
        self._request.set(None)
        self.error = ""

    async def run(self) -> None:
        async for request in self._request.values():
            if request is None:
                continue
            await wait_first(
                partial(self._request.wait_change, self._request.revision),
                partial(self._wait_for_manager, request),
                partial(self._clock.sleep, PENDING_TIMEOUT),
            )
            async with self._lock:
                if self._request.value is request:
                    await self._finish(request)

    async def _wait_for_manager(self, request: JoinRequest) -> None:
        while True:
            await self._clock.sleep(RETRY_DELAY)
            try:
                return await self._probe(request.remote_addrs)
            except ShoalError as error:
                log.debug("the join is still pending: %s", error)

    async def _finish(self, request: JoinRequest) -> None:
        try:
            for warning in await self._join(request):
                log.warning("%s", warning)
        except ShoalError as error:
            log.error("failed to join the swarm: %s", error)
        finally:
            self.cancel()
