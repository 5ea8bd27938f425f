"""An event loop whose clock jumps: when nothing can run, time passes to the next timer at once.

No test waits, none is late.
"""

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from typing import Any

from shoal_common.aio.clock import ManualClock


class _Selector(selectors.SelectSelector):
    """Asked to wait for some time, it lets that time pass on the loop's clock instead."""

    def __init__(self, pass_time: Callable[[float], None]) -> None:
        super().__init__()
        self._pass_time = pass_time

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if not ready:
            if timeout is None:
                raise RuntimeError("everybody waits, and nothing will ever happen")
            self._pass_time(timeout)
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """Starts at second 1000."""

    def __init__(self) -> None:
        self._now = 1000.0
        super().__init__(_Selector(self._pass))

    def time(self) -> float:
        return self._now

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        """Run the function without a thread, which virtual time would not wait for."""

        async def call() -> T:
            return func(*args)

        return self.create_task(call())

    def _pass(self, seconds: float) -> None:
        self._now += max(seconds, 1e-6)


def run[T](main: Coroutine[Any, Any, T], *, at_most: float = 600.0) -> T:
    """Run on virtual time; fail if it takes longer than `at_most` seconds of it."""

    async def bounded() -> T:
        async with asyncio.timeout(at_most):
            return await main

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(bounded())


class LoopClock:
    """A `Clock` on the running loop's time. `rate` models drift, and `offset` shifts only the wall clock."""

    def __init__(self, rate: float = 1.0, offset: float = 0.0) -> None:
        self.rate = rate
        self.offset = offset

    def monotonic(self) -> float:
        return asyncio.get_running_loop().time() * self.rate

    def wall(self) -> int:
        return 1_700_000_000_000_000_000 + int((asyncio.get_running_loop().time() + self.offset) * 1e9)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds / self.rate)

    def timeout(self, seconds: float) -> asyncio.Timeout:
        return asyncio.timeout(seconds / self.rate)


class SkippingClock(ManualClock):
    """Goes on to the next timer as soon as no task can run. Not for code that uses threads or sockets."""

    async def _run_ready_tasks(self) -> None:
        ready = asyncio.get_running_loop()._ready
        for _ in range(20):
            if not ready:
                return
            await asyncio.sleep(0)
