"""A log is read while its lines are on their way, and a follower that is too slow for a rotation is told
so.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

import pytest

from shoal_common.aio.clock import ManualClock
from worker.engines.docker.read_ahead import estimate_rotation_interval, read_ahead
from worker.interfaces import EngineUnavailable, LogLine, LogRotated

LINE = LogLine(source=1, timestamp=1, line=b"x" * 800)
"""A thousand bytes, with what it takes beside its text."""


class Log:
    def __init__(self, count: int, *, breaks: bool = False) -> None:
        self.read = 0
        self.closed = False
        self._count, self._breaks = count, breaks

    async def lines(self) -> AsyncGenerator[Sequence[LogLine]]:
        try:
            while self.read < self._count:
                self.read += 1
                yield [LINE]
                await asyncio.sleep(0)
            if self._breaks:
                raise EngineUnavailable("gone")
        finally:
            self.closed = True


async def test_what_came_meanwhile_comes_together() -> None:
    log, clock = Log(10), ManualClock()
    found = []
    async for lines in read_ahead(log.lines(), max_stall=None, clock=clock):
        found.append(len(lines))
        await clock.advance(1)
    assert (sum(found), len(found) < 4) == (10, True)


async def test_a_slow_reader_makes_the_log_wait() -> None:
    log, clock = Log(10), ManualClock()
    async with aclosing(read_ahead(log.lines(), max_stall=None, clock=clock, max_bytes=2500)) as lines:
        assert len(await anext(lines)) == 1
        await clock.advance(1000)
        assert log.read == 4
        assert sum([len(some) async for some in lines]) == 9
    assert log.closed


async def test_a_log_that_rotates_waits_no_longer_than_a_rotation_takes() -> None:
    log, clock = Log(10), ManualClock()
    async with aclosing(read_ahead(log.lines(), max_stall=0.5, clock=clock, max_bytes=2500)) as lines:
        await anext(lines)
        await clock.advance(1)
        assert (log.closed, len(await anext(lines))) == (True, 3)
        with pytest.raises(LogRotated):
            await anext(lines)


@pytest.mark.parametrize(
    ("late", "count", "is_behind"), [(0.6, 100, True), (0.6, 99, False), (0.4, 100, False)]
)
async def test_a_log_that_was_left_waiting_is_not_trusted(late: float, count: int, is_behind: bool) -> None:
    """The whole process may have stood still: dockerd has skipped then what it could not say."""
    clock = ManualClock()

    async def log() -> AsyncGenerator[Sequence[LogLine]]:
        yield [LINE]
        await clock.sleep(late)
        yield [LINE] * count

    async with aclosing(read_ahead(log(), max_stall=0.5, clock=clock)) as lines:
        await anext(lines)
        await clock.advance(1)
        assert len(await anext(lines)) == (50 if is_behind else count)
        with pytest.raises(LogRotated if is_behind else StopAsyncIteration):
            await anext(lines)


async def test_an_engine_that_breaks_off_is_told_after_its_last_line() -> None:
    lines = read_ahead(Log(3, breaks=True).lines(), max_stall=None, clock=ManualClock())
    found = 0
    while found < 3:
        found += len(await anext(lines))
    with pytest.raises(EngineUnavailable):
        await anext(lines)


@pytest.mark.parametrize(
    ("driver", "options", "seconds"),
    [
        ("json-file", {}, None),
        ("json-file", {"max-size": "-1"}, None),
        ("json-file", {"max-size": "10m"}, 1.0),
        ("json-file", {"max-size": "100k"}, 0.01),
        ("local", {}, 2.0),
        ("local", {"max-size": "odd"}, 0.0),
    ],
)
def test_a_rotation_takes_as_long_as_its_files_are_large(
    driver: str, options: dict[str, str], seconds: float | None
) -> None:
    assert estimate_rotation_interval(driver, options) == seconds
