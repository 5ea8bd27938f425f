"""Injectable clocks: the system clock for daemons and a manual clock for tests."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Protocol

_EARLY_WAKEUP_TOLERANCE = 0.01
"""Fraction of a step by which a timer may fire early without being scheduled for the same step again."""


class Clock(Protocol):
    def monotonic(self) -> float:
        """Return monotonic time in seconds, for measuring durations."""
        ...

    def wall(self) -> int:
        """Return Unix time in nanoseconds. Intended for display, not for decisions."""
        ...

    async def sleep(self, seconds: float) -> None: ...

    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        """Return a context manager that raises TimeoutError after `seconds`.

        Unlike racing against `sleep`, this needs no extra task and timer.
        """
        ...


def align_interval(now: float, interval: float) -> float:
    """Return a poll interval, shortened so that it ends on a whole second of the monotonic time `now`.

    Waking an idle process costs more than most polls do, so they share their wakeups. An interval below one
    second is aligned to its own multiples. Not for minimum delays, or for heartbeats, which many nodes must
    not send at once.
    """
    step = min(interval, 1.0)
    return (now + interval + step * _EARLY_WAKEUP_TOLERANCE) // step * step - now


class SystemClock:
    """Clock backed by the operating system."""

    def monotonic(self) -> float:
        return time.monotonic()

    def wall(self) -> int:
        return time.time_ns()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def timeout(self, seconds: float) -> AbstractAsyncContextManager[object]:
        return asyncio.timeout(seconds)


class ManualClock:
    """Virtual clock for tests. `advance` wakes sleepers in deadline order."""

    def __init__(self, *, now: float = 1000.0, wall: int = 1_700_000_000_000_000_000) -> None:
        self._now = now
        self._wall = wall
        self._sleepers: list[tuple[float, int, asyncio.Future[None]]] = []
        self._sequence = 0

    def monotonic(self) -> float:
        return self._now

    def wall(self) -> int:
        return self._wall

    def stall(self, seconds: float) -> None:
        """Let time pass while nothing runs, as in a suspended process. Does not wake sleepers."""
        self._set_time(self._now + seconds)

    def set_wall(self, wall: int) -> None:
        """Step the wall clock, as an operator or NTP would. Does not wake sleepers."""
        self._wall = wall

    async def sleep(self, seconds: float) -> None:
        if seconds <= 0:
            await asyncio.sleep(0)
            return
        await self._schedule_timer(seconds)

    @asynccontextmanager
    async def timeout(self, seconds: float) -> AsyncIterator[object]:
        # asyncio.timeout does the cancellation. It is rescheduled to expire immediately when the virtual
        # timer fires.
        async with asyncio.timeout(None if seconds > 0 else 0) as timeout:
            timer = self._schedule_timer(seconds)
            is_active = True

            def expire(_: object) -> None:
                if is_active:  # the timer can fire while the block is exiting
                    timeout.reschedule(asyncio.get_running_loop().time())

            timer.add_done_callback(expire)
            try:
                yield timeout
            finally:
                is_active = False
                timer.remove_done_callback(expire)

    def _schedule_timer(self, seconds: float) -> asyncio.Future[None]:
        # The sequence number keeps timers with equal deadlines in FIFO order.
        self._sequence += 1
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sleepers.append((self._now + seconds, self._sequence, future))
        return future

    async def advance(self, seconds: float) -> None:
        """Advance virtual time and run the tasks that become due."""
        target_time = self._now + seconds
        await self._run_ready_tasks()
        while True:
            # Rescan after each timer, because the woken task may have scheduled another.
            due = [sleeper for sleeper in self._sleepers if sleeper[0] <= target_time]
            if not due:
                break
            sleeper = min(due)
            self._sleepers.remove(sleeper)
            when, _, future = sleeper
            self._set_time(max(when, self._now))
            if not future.done():
                future.set_result(None)
            await self._run_ready_tasks()
        self._set_time(target_time)
        await self._run_ready_tasks()

    def _set_time(self, when: float) -> None:
        self._wall += int((when - self._now) * 1e9)
        self._now = when

    async def _run_ready_tasks(self) -> None:
        """Yield to the event loop so that runnable tasks finish before virtual time advances."""
        # Each loop iteration can wake further tasks.
        for _ in range(25):
            await asyncio.sleep(0)
