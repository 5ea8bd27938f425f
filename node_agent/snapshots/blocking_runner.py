"""Runs blocking calls that may hang, one at a time."""

import asyncio
from collections.abc import Callable
from typing import Any

from shoal_common.aio.blocking_thread import run_in_daemon_thread
from shoal_common.aio.clock import Clock

JOB_TIMEOUT = 300.0
"""In seconds."""


class BlockingRunner:
    """Runs one blocking call at a time in a thread, and rejects new calls while one is hung."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._last_job: asyncio.Future[Any] | None = None

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` and return its result.

        Raises TimeoutError (an OSError) if it times out or the previous call is still running.
        """
        if self._last_job is not None and not self._last_job.done():
            raise TimeoutError("the storage is not responding")
        self._last_job = future = run_in_daemon_thread(work, name="snapshots")
        try:
            async with self._clock.timeout(JOB_TIMEOUT):
                await asyncio.wait({future})
        except TimeoutError:
            raise TimeoutError("the storage is not responding") from None
        return future.result()
