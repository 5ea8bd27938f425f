"""A node calls the ordered address, once, and opens the engine of its own tasks' containers only."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from shoal_common.aio.byte_stream import DEFAULT_WINDOW_SIZE
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.memory_stream import MemoryStream, memory_stream_pair
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import NodeImageRequest, OpenStreamRequest, StreamChunk
from shoal_common.api.errors import NotFound, Unavailable
from shoal_common.api.storage import volume_operations as ops
from worker.engine_proxy import CLOSE_TIMEOUT, MAX_OPEN_STREAMS, StreamRequestHandler


class Line:
    """A call to a manager."""

    def __init__(self, addr: str) -> None:
        self.addr = addr
        self.sent: list[StreamChunk] = []
        self.is_over = False
        self.hangs_up = True
        self._coming: asyncio.Queue[StreamChunk | None] = asyncio.Queue()

    async def send(self, piece: StreamChunk) -> None:
        self.sent.append(piece)

    async def finish(self) -> None:
        if self.hangs_up:
            self.hang_up()

    def say(self, piece: StreamChunk) -> None:
        self._coming.put_nowait(piece)

    def hang_up(self) -> None:
        self._coming.put_nowait(None)

    async def received(self) -> AsyncIterator[StreamChunk]:
        while (piece := await self._coming.get()) is not None:
            yield piece


class House:
    def __init__(self) -> None:
        self.lines: list[Line] = []
        self.visits: list[tuple[str | None, MemoryStream]] = []
        self.clock = ManualClock()
        self.conversations = StreamRequestHandler(
            find_container={"t1": "c1"}.get,
            open_engine_api=self.open_engine_api,
            open_image=self.open_image,
            open_port=None,
            open_volume=lambda order: self.open_engine_api(ops.decode_request(order).name),
            open_stream=self.open_stream,
            clock=self.clock,
        )

    @asynccontextmanager
    async def open_engine_api(self, container_id: str | None) -> AsyncIterator[MemoryStream]:
        outside, inside = memory_stream_pair()
        self.visits.append((container_id, inside))
        try:
            yield outside
        finally:
            outside.close()

    @asynccontextmanager
    async def open_image(
        self, order: OpenStreamRequest, image: NodeImageRequest
    ) -> AsyncIterator[MemoryStream]:
        if image.reference == "nosuch":
            raise NotFound("it has no such image")
        async with self.open_engine_api(f"{image.action} {image.reference} for {order.stream}") as here:
            yield here

    @asynccontextmanager
    async def open_stream(self, addr: str) -> AsyncIterator[Line]:
        if addr == "nowhere":
            raise Unavailable("manager nowhere cannot be reached")
        if addr == "defect":
            raise KeyError(addr)
        line = Line(addr)
        self.lines.append(line)
        try:
            yield line
        finally:
            line.is_over = True

    async def order(self, stream: str, task_id: str = "t1", addr: str = "m1") -> None:
        self.conversations.submit(OpenStreamRequest(stream=stream, addr=addr, task_id=task_id))
        await self.clock.advance(0)


async def test_the_manager_that_asked_is_called_and_speaks_through_the_door() -> None:
    house = House()
    async with background(house.conversations.run):
        await house.order("x1")
        await house.order("x1")
        [line], [(container, engine)] = house.lines, house.visits
        assert (line.addr, container) == ("m1", "c1")
        assert line.sent == [StreamChunk(stream="x1")], "which conversation it is, before anything is said"
        line.say(StreamChunk(content=b"a question"))
        assert await engine.read() == b"a question"
        await engine.send(b"an answer")
        await house.clock.advance(0)
        assert line.sent[1:] == [StreamChunk(credit=10), StreamChunk(content=b"an answer")]
        line.hang_up()
        assert await engine.read() == b""
        await house.clock.advance(0)
        assert line.is_over


async def test_an_order_that_comes_again_begins_nothing_even_after_the_end() -> None:
    """A manager repeats it after a second. A volume that was copied meanwhile would be copied once more."""
    house = House()
    copy = OpenStreamRequest(
        stream="x1", addr="m1", task_id="", volume=ops.encode_request(ops.Receive(name="data", term=1))
    )
    async with background(house.conversations.run):
        for _ in range(2):
            house.conversations.submit(copy)
            await house.clock.advance(0)
            house.lines[0].say(StreamChunk(end=True))
            house.visits[0][1].close()
            await house.clock.advance(0)
            assert [line.is_over for line in house.lines] == [True]
        assert [what for what, _ in house.visits] == ["data"]


async def test_a_client_may_take_what_was_said_as_slowly_as_it_likes() -> None:
    """An answer whose end was cut off after some time is a log without its last lines."""
    house = House()
    async with background(house.conversations.run):
        await house.order("x1")
        [line], [(_, engine)] = house.lines, house.visits
        line.hangs_up = False
        await engine.send(b"x" * DEFAULT_WINDOW_SIZE)
        await engine.send(b"the end")
        engine.close()
        await house.clock.advance(3600)
        assert (line.sent[-1].content[:1], line.is_over) == (b"x", False)
        line.say(StreamChunk(credit=DEFAULT_WINDOW_SIZE))
        await house.clock.advance(3600)
        assert (line.sent[-2:], line.is_over) == (
            [StreamChunk(content=b"the end"), StreamChunk(end=True)],
            False,
        )
        line.say(StreamChunk(credit=7))
        await house.clock.advance(CLOSE_TIMEOUT + 1)
        assert line.is_over, "somebody who has taken all and does not hang up is not waited for"


async def test_a_task_that_is_not_here_opens_the_door_to_nothing() -> None:
    house = House()
    async with background(house.conversations.run):
        await house.order("x1", task_id="foreign")
        assert [container for container, _ in house.visits] == [""]
        house.conversations.submit(OpenStreamRequest(stream="x2", addr="m1", task_id="", node_id="n1"))
        await house.clock.advance(0)
        assert house.visits[-1][0] is None, "no task: the lists"


async def test_a_manager_out_of_reach_costs_only_its_own_conversation() -> None:
    house = House()
    async with background(house.conversations.run):
        await house.order("x1", addr="nowhere")
        await house.order("x2")
        assert [line.addr for line in house.lines] == ["m1"]


async def test_too_many_are_refused_with_the_reason() -> None:
    house = House()
    async with background(house.conversations.run):
        for number in range(MAX_OPEN_STREAMS + 1):
            await house.order(f"x{number}")
        assert len(house.visits) == MAX_OPEN_STREAMS
        [piece] = house.lines[-1].sent
        assert piece == StreamChunk(stream=f"x{MAX_OPEN_STREAMS}", error=piece.error)
        assert str(MAX_OPEN_STREAMS) in piece.error
        house.lines[0].hang_up()
        await house.clock.advance(0)
        await house.order("again")
        assert len(house.visits) == MAX_OPEN_STREAMS + 1


async def test_a_defect_in_one_conversation_ends_no_other() -> None:
    house = House()
    async with background(house.conversations.run):
        await house.order("x1")
        await house.order("x2", addr="defect")
        await house.order("x3")
        assert [line.is_over for line in house.lines] == [False, False]
