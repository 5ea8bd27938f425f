"""Events of containerd are received again after any interruption."""

import asyncio
import errno
from collections.abc import AsyncGenerator
from typing import Any, cast

import pytest

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from worker.engines.containerd.client import ContainerdClient
from worker.engines.containerd.events import EventMonitor
from worker.engines.containerd.messages import PUBLISH, Envelope, Method
from worker.engines.containerd.messages import Any as Packed
from worker.interfaces import SUBSCRIBED_EVENT, EngineError, EngineEvent


class Bus:
    """A containerd that passes on what is published."""

    namespace = "test"

    def __init__(self) -> None:
        self._said: asyncio.Queue[Envelope] = asyncio.Queue()

    async def fetch_version(self) -> str:
        return "1.7"

    def make_unavailable_error(self, cause: str) -> EngineError:
        return EngineError(cause)

    async def call(self, method: Method[Any, Any], asked: Any) -> None:
        assert method == PUBLISH
        self._said.put_nowait(Envelope(topic=asked.topic, event=Packed()))

    async def stream(self, *_: object) -> AsyncGenerator[Envelope]:
        while True:
            yield await self._said.get()


async def test_a_fault_of_this_host_ends_no_daemon() -> None:
    looks = iter([OSError(errno.EMFILE, "Too many open files"), None])

    async def look() -> None:
        if (fault := next(looks)) is not None:
            raise fault

    async def hear(event: EngineEvent) -> EngineEvent:
        return event

    clock = ManualClock()
    events = EventMonitor(cast("ContainerdClient", Bus()), clock, on_subscribed=look, on_event=hear)
    async with background(events.run):
        listening = asyncio.ensure_future(anext(events.listen()))
        for _ in range(20):
            await clock.advance(0.1)
        assert (await listening).kind == SUBSCRIBED_EVENT


async def test_one_that_is_away_for_long_is_not_named_all_the_time(caplog: pytest.LogCaptureFixture) -> None:
    class Away(Bus):
        async def call(self, *_: object) -> None:
            raise self.make_unavailable_error("containerd does not answer")

    async def never(*_: object) -> None:
        raise AssertionError

    clock = ManualClock()
    async with background(
        EventMonitor(cast("ContainerdClient", Away()), clock, on_subscribed=never, on_event=never).run
    ):
        for _ in range(100):
            await clock.advance(0.5)
    [record] = caplog.records
    assert record.message.endswith("containerd does not answer")
