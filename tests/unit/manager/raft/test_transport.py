"""The Raft transport: one ordered stream for each peer, with reconnection and a bounded queue."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random

import pytest

from manager.raft.core.configuration import MemberId
from manager.raft.transport import PeerStreams
from shoal_common.aio.supervise import background
from testkit.assertions import GoldenTable
from tests.sim.virtual_time import run

GOLDEN = GoldenTable("raft_errors")
B = MemberId("b")


class Wire:
    """Where dialled connections lead.

    `broken` makes both dialling and sending fail; `stuck` makes sending wait.
    """

    def __init__(self) -> None:
        self.arrived: list[tuple[str, bytes]] = []
        self.dialled: list[str] = []
        self.closed = 0
        self.broken = False
        self.stuck: asyncio.Event | None = None
        self.hang_up: Callable[[], None] = lambda: None

    @asynccontextmanager
    async def dial(
        self, address: str, ended: Callable[[], None]
    ) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
        self.dialled.append(address)
        self.hang_up = ended
        if self.broken:
            raise ConnectionRefusedError(address)

        async def send(frame: bytes) -> None:
            if self.broken:
                raise ConnectionResetError(address)
            if self.stuck is not None:
                await self.stuck.wait()
            self.arrived.append((address, frame))

        try:
            yield send
        finally:
            self.closed += 1


def with_streams(check: Callable[[Wire, PeerStreams], Awaitable[None]], **options: float) -> None:
    async def main() -> None:
        wire = Wire()
        streams = PeerStreams(wire.dial, rng=Random(1), **options)  # type: ignore[arg-type]
        async with background(streams.run):
            await check(wire, streams)

    run(main())


def test_frames_arrive_in_order_on_one_connection() -> None:
    async def check(wire: Wire, streams: PeerStreams) -> None:
        streams.send(B, "here", [b"1", b"2"])
        streams.send(B, "here", [b"3"])
        await asyncio.sleep(0.1)
        assert wire.arrived == [("here", b"1"), ("here", b"2"), ("here", b"3")]
        assert wire.dialled == ["here"]

    with_streams(check)


def test_frames_queued_before_startup_are_delivered() -> None:
    async def main() -> None:
        wire = Wire()
        streams = PeerStreams(wire.dial, rng=Random(1))
        streams.send(B, "here", [b"early"])
        async with background(streams.run):
            await asyncio.sleep(0.1)
        assert wire.arrived == [("here", b"early")]

    run(main())


def test_broken_connection_is_reopened_and_dropped_frames_are_reported() -> None:
    async def check(wire: Wire, streams: PeerStreams) -> None:
        dropped: list[MemberId] = []
        streams.set_drop_handler(dropped.append)
        streams.send(B, "here", [b"1"])
        await asyncio.sleep(0.1)
        wire.broken = True
        streams.send(B, "here", [b"lost"])
        await asyncio.sleep(0.01)
        assert dropped == [B]
        wire.broken = False
        await asyncio.sleep(2)
        streams.send(B, "here", [b"2"])
        await asyncio.sleep(0.1)
        assert wire.arrived == [("here", b"1"), ("here", b"2")]

    with_streams(check)


def test_unreachable_peer_is_redialed_with_backoff() -> None:
    async def check(wire: Wire, streams: PeerStreams) -> None:
        wire.broken = True
        for _ in range(200):
            streams.send(B, "here", [b"heartbeat"])
            await asyncio.sleep(0.1)
        assert 15 < len(wire.dialled) < 60

    with_streams(check)


def test_queue_for_a_blocked_peer_is_bounded() -> None:
    async def check(wire: Wire, streams: PeerStreams) -> None:
        dropped: list[MemberId] = []
        streams.set_drop_handler(dropped.append)
        wire.stuck = asyncio.Event()
        for _ in range(20):
            streams.send(B, "here", [bytes(100)])
            await asyncio.sleep(0)
        assert len(dropped) >= 9
        wire.stuck.set()
        await asyncio.sleep(0.1)
        assert 10 <= len(wire.arrived) <= 11

    with_streams(check, max_queued_bytes=1000)


def test_a_peer_that_moved_is_found_at_its_new_address() -> None:
    async def check(wire: Wire, streams: PeerStreams) -> None:
        streams.send(B, "here", [b"1"])
        await asyncio.sleep(0.1)
        streams.send(B, "there", [b"2"])
        await asyncio.sleep(0.1)
        assert wire.arrived == [("here", b"1"), ("there", b"2")]
        assert wire.closed == 1

    with_streams(check)


def test_idle_connection_is_closed_and_reopened_on_demand() -> None:
    async def check(wire: Wire, streams: PeerStreams) -> None:
        streams.send(B, "here", [b"1"])
        await asyncio.sleep(20)
        assert wire.closed == 1
        streams.send(B, "here", [b"2"])
        await asyncio.sleep(0.1)
        assert len(wire.arrived) == 2

    with_streams(check, idle_seconds=10.0)


def test_idle_connection_closed_by_the_peer_loses_no_frame() -> None:
    """A peer that was restarted must hear the first request for its vote."""

    async def check(wire: Wire, streams: PeerStreams) -> None:
        dropped: list[MemberId] = []
        streams.set_drop_handler(dropped.append)
        streams.send(B, "here", [b"1"])
        await asyncio.sleep(0.1)
        wire.hang_up()
        await asyncio.sleep(0.1)
        assert (wire.closed, wire.dialled) == (1, ["here"]), "there is nothing to say yet"
        streams.send(B, "here", [b"2"])
        await asyncio.sleep(0.01)
        assert wire.arrived == [("here", b"1"), ("here", b"2")]
        assert (wire.dialled, dropped) == (["here", "here"], [])

    with_streams(check)


def test_flapping_peer_is_logged_once_as_down_and_once_as_recovered(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)

    async def heartbeats(streams: PeerStreams, seconds: int) -> None:
        for _ in range(10 * seconds):
            streams.send(B, "here", [b"heartbeat"])
            await asyncio.sleep(0.1)

    async def check(wire: Wire, streams: PeerStreams) -> None:
        for _ in range(5):  # it takes a frame and then refuses us
            wire.broken = not wire.broken
            await heartbeats(streams, 1)
        assert [record.levelname for record in caplog.records] == ["WARNING"]
        wire.broken = False
        await heartbeats(streams, 4)
        GOLDEN.check("peer down and up again", caplog.messages)

    with_streams(check)
