"""Visitors of the console reach a manager as long as one answers."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from node_agent.membership.console_proxy import (
    CONNECT_TIMEOUT,
    FAILURE_COOLDOWN,
    PROBE_INTERVAL,
    PROBE_TIMEOUT,
    ConsoleProxy,
)
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.memory_stream import MemoryStream, memory_stream_pair
from shoal_common.aio.supervise import scoped_task
from shoal_common.api.assignment import ManagerAddr, StreamChunk
from shoal_common.api.errors import Unavailable

M1, M2, M3 = (
    ManagerAddr(node_id=name, addr=f"{name}:2377", leader=name == "m2") for name in ("m1", "m2", "m3")
)


class Line:
    """A call of a manager, which answers each piece with the same content, after its own name."""

    def __init__(self, name: str, *, is_silent: bool, mute: set[str]) -> None:
        self._name, self._is_silent, self._mute = name, is_silent, mute
        self._end, self._other = memory_stream_pair()

    async def send(self, piece: StreamChunk) -> None:
        if piece.content and self._name not in self._mute:
            await self._other.send(self._name.encode() + b" " + piece.content)
        if piece.end:
            self._other.write_eof()

    async def finish(self) -> None:
        self._other.write_eof()

    async def received(self) -> AsyncIterator[StreamChunk]:
        if self._is_silent:
            await self._end.read()
        yield StreamChunk()
        while content := await self._end.read():
            yield StreamChunk(content=content)
        yield StreamChunk(end=True)


class Swarm:
    """Three managers, as the node `me` sees them."""

    def __init__(self, me: str = "w1") -> None:
        self.clock = ManualClock()
        self.asked: list[str] = []
        self.away: set[str] = set()
        self.silent: set[str] = set()
        self.mute: set[str] = set()
        """These connect visitors, and then say nothing."""
        self.way = ConsoleProxy(
            lambda: (M1, M2, M3),
            node_id=me,
            open_local=self.open_own,
            open_remote=self.open_line,
            clock=self.clock,
        )

    @asynccontextmanager
    async def open_own(self) -> AsyncIterator[MemoryStream]:
        self.asked.append("own")
        here, there = memory_stream_pair()
        await there.send(b"own")
        there.write_eof()
        yield here

    @asynccontextmanager
    async def open_line(self, addr: str) -> AsyncIterator[Line]:
        name = addr.partition(":")[0]
        self.asked.append(name)
        if name in self.away:
            raise Unavailable("connection refused")
        yield Line(name, is_silent=name in self.silent, mute=self.mute)

    async def visit(self) -> bytes:
        """Say something, and return the first answer."""
        browser, visitor = memory_stream_pair()
        async with scoped_task(self.way.handle_connection(visitor)):
            await browser.send(b"hello")
            await self.clock.advance(3 * CONNECT_TIMEOUT)
            browser.write_eof()
            return await browser.read()


async def test_all_nodes_prefer_the_leader() -> None:
    assert await Swarm().visit() == b"m2 hello"
    assert await Swarm(me="m1").visit() == b"m2 hello"
    assert await Swarm(me="m2").visit() == b"own"


async def test_a_manager_that_is_gone_or_hangs_is_left_out_for_a_while() -> None:
    swarm = Swarm(me="m3")
    swarm.silent.add("m2")
    assert await swarm.visit() == b"own", "its own server comes next"
    assert await swarm.visit() == b"own"
    assert swarm.asked == ["m2", "own", "own"], "the second visitor does not wait"
    swarm.silent.clear()
    await swarm.clock.advance(FAILURE_COOLDOWN)
    assert await swarm.visit() == b"m2 hello"


async def test_a_visitor_leaves_a_manager_that_hangs_with_its_connections_open() -> None:
    """A manager that only needs long for an answer keeps its visitors."""
    swarm = Swarm()
    browser, visitor = memory_stream_pair()
    async with scoped_task(swarm.way.handle_connection(visitor)) as visit:
        await browser.send(b"hello")
        assert await browser.read() == b"m2 hello"
        swarm.mute.add("m2")
        await swarm.clock.advance(60)
        assert swarm.asked == ["m2"], "nobody waits for an answer"
        await browser.send(b"a question")
        await swarm.clock.advance(60)
        assert len(swarm.asked) > 1
        assert not visit.done()
        swarm.silent.add("m2")
        await swarm.clock.advance(2 * PROBE_INTERVAL + PROBE_TIMEOUT)
        assert visit.done()


async def test_without_any_manager_the_visitor_is_turned_away() -> None:
    swarm = Swarm()
    swarm.away |= {"m1", "m2", "m3"}
    _, visitor = memory_stream_pair()
    await swarm.way.handle_connection(visitor)
    assert swarm.asked == ["m2", "m1", "m3"]
