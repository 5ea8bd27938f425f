"""A client reaches the node of a task, and no other: no stream is taken that was not asked for, and none is
waited for without end.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from manager.store.snapshot import EMPTY_SNAPSHOT
from manager.store.store import Store
from manager.streams.stream_broker import (
    MAX_STREAMS,
    REQUEST_RETRY_INTERVAL,
    STREAM_OPEN_TIMEOUT,
    NodeStream,
    StreamBroker,
)
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.memory_stream import memory_stream_pair
from shoal_common.api.assignment import OpenStreamRequest, StreamChunk
from shoal_common.api.changes import Change, Put
from shoal_common.api.contracts import Ack, Caller, NodePair
from shoal_common.api.errors import Forbidden, NoLeader, NotFound, ShoalError, Unavailable
from shoal_common.api.objects import Node, NodeStatus, Service, Task
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import NodeState, Role, TaskState
from shoal_common.api.storage import volume_operations as ops
from testkit.assertions import GoldenTable, mentions, raises_code
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import apply_changes, new_cluster

GOLDEN = GoldenTable("log_stream_errors")
NODE = Node(
    id="n1",
    status=NodeStatus(state=NodeState.READY),
    description=NodeDescription(hostname="w1"),
)
SERVICE = Service(id="s1", spec=ServiceSpec(name="web"))
TASK = Task(
    id="t1",
    service_id="s1",
    template_version=1,
    slot=1,
    node_id="n1",
    status=TaskStatus(state=TaskState.RUNNING),
)


class Room:
    """A manager with one node, which opens a stream when the test says so."""

    def __init__(self, *changes: Change) -> None:
        swarm = Put(object=new_cluster())
        known = [Put(object=one) for one in (SERVICE, NODE, TASK)]
        snapshot = apply_changes(EMPTY_SNAPSHOT, swarm, *known, *changes)
        self.store, self.clock = Store(snapshot), ManualClock()
        self.proposer = MemoryProposer(self.store, self.clock)
        self.attempts: list[OpenStreamRequest] = []
        self.no_leader = False
        self.drawn = 0
        self.party, self.here = memory_stream_pair()
        self.broker = StreamBroker(
            store=self.store,
            send_request=self.order,
            clock=self.clock,
            generate_id=self.draw,
            identity=Caller(node_id="m1", role=Role.MANAGER),
            addr=lambda: "m1:2377",
        )

    def draw(self) -> str:
        self.drawn += 1
        return f"x{self.drawn}"

    async def order(self, _: Caller, order: OpenStreamRequest) -> Ack:
        if self.no_leader:
            raise NoLeader
        self.attempts.append(order)
        return Ack()

    async def begin(self) -> asyncio.Future[NodeStream]:
        connecting = asyncio.ensure_future(self.broker.connect("t1", self.here))
        await self.clock.advance(0)
        return connecting

    def open(
        self, *pieces: StreamChunk, node_id: str = "n1", hold: bool = True
    ) -> AsyncIterator[StreamChunk]:
        async def requests() -> AsyncIterator[StreamChunk]:
            for piece in pieces:
                yield piece
            if hold:
                await asyncio.Event().wait()

        return self.broker.converse(Caller(node_id=node_id, role=Role.WORKER), requests())


async def refusal(of: AsyncIterator[StreamChunk]) -> ShoalError:
    with pytest.raises(ShoalError) as refused:
        await anext(of)
    return refused.value


async def test_a_client_speaks_with_the_node_that_was_told_to_answer() -> None:
    room = Room()
    connecting = await room.begin()
    assert room.attempts == [OpenStreamRequest(stream="x1", addr="m1:2377", task_id="t1")]
    answers = room.open(
        StreamChunk(stream="x1"), StreamChunk(content=b"from the node"), StreamChunk(end=True)
    )
    await room.party.send(b"from the client")
    room.party.write_eof()
    pieces = [piece async for piece in answers]
    assert b"".join(piece.content for piece in pieces) == b"from the client"
    assert sum(piece.credit for piece in pieces) == len(b"from the node")
    assert (await connecting).failure == ""
    assert await room.party.read() == b"from the node"
    assert await room.party.read() == b""


async def test_a_node_may_be_asked_for_itself() -> None:
    room = Room()
    connecting = asyncio.ensure_future(room.broker.connect("", room.here, node_id="n1"))
    await room.clock.advance(0)
    assert room.attempts == [OpenStreamRequest(stream="x1", addr="m1:2377", task_id="", node_id="n1")]
    room.party.write_eof()
    assert [piece async for piece in room.open(StreamChunk(stream="x1"), StreamChunk(end=True))][-1].end
    assert (await connecting).node_id == "n1"
    with raises_code(Unavailable, "node_unavailable", node="n9"):
        await room.broker.connect("", room.here, node_id="n9")


async def test_no_stream_is_taken_that_was_not_asked_for() -> None:
    room = Room()
    connecting = await room.begin()
    assert isinstance(await refusal(room.open(StreamChunk(stream="x2"))), NotFound)
    assert isinstance(await refusal(room.open(StreamChunk(stream="x1"), node_id="n2")), Forbidden)
    assert isinstance(await refusal(room.open(hold=False)), NotFound)
    answers = room.open(StreamChunk(stream="x1"), StreamChunk(content=b"hi"))
    assert (await anext(answers)).credit == 2
    assert (await connecting).failure == "", "one that goes on has not failed"
    assert isinstance(await refusal(room.open(StreamChunk(stream="x1"))), NotFound), (
        "one stream for each order"
    )


async def test_an_order_is_given_again_and_not_for_ever() -> None:
    room = Room()
    connecting = await room.begin()
    await room.clock.advance(REQUEST_RETRY_INTERVAL)
    assert len(room.attempts) == 2
    room.no_leader = True
    await room.clock.advance(STREAM_OPEN_TIMEOUT)
    with raises_code(Unavailable, "node_timeout", node="w1") as caught:
        await connecting
    assert mentions(str(caught.value), "does not have a leader")
    assert isinstance(await refusal(room.open(StreamChunk(stream="x1"))), NotFound), (
        "who comes late is told that nobody waits"
    )


async def test_what_the_node_refuses_is_told_with_its_name() -> None:
    room = Room()
    connecting = await room.begin()
    assert [
        piece
        async for piece in room.open(
            StreamChunk(stream="x1", error="256 conversations are open there"), hold=False
        )
    ] == []
    with raises_code(Unavailable, "node_rejected_request", node="w1") as caught:
        await connecting
    assert mentions(str(caught.value), "256 conversations are open there")


@pytest.mark.parametrize("begun", [True, False])
async def test_a_node_that_goes_down_ends_what_was_begun_and_what_was_not(begun: bool) -> None:
    room = Room()
    connecting = await room.begin()
    taking = asyncio.ensure_future(anext(room.open(StreamChunk(stream="x1")), None)) if begun else None
    if begun:
        await connecting
    await room.proposer.propose([Put(object=replace(NODE, status=NodeStatus(state=NodeState.DOWN)), base=1)])
    if taking is not None:
        assert await asyncio.wait_for(taking, 5) is None
        GOLDEN.check("exec stream interrupted", (await connecting).failure)
        assert await room.party.read() == b""
    else:
        with raises_code(Unavailable, "node_unavailable", node="w1"):
            await connecting
    with raises_code(Unavailable, "node_unavailable", node="w1") as caught:
        await room.broker.connect("t1", room.here)
    assert mentions(str(caught.value), "t1")


async def test_a_node_that_breaks_off_is_named() -> None:
    room = Room()
    connecting = await room.begin()
    assert [
        piece async for piece in room.open(StreamChunk(stream="x1"), StreamChunk(content=b"half"), hold=False)
    ] != []
    GOLDEN.check("exec stream interrupted", (await connecting).failure)


async def test_a_task_that_is_nowhere_has_no_node_to_reach() -> None:
    with raises_code(NotFound, "task_not_assigned", task="t9"):
        await Room().broker.connect("t9", memory_stream_pair()[0])


async def test_the_number_of_conversations_is_bounded_and_comes_down_again() -> None:
    room = Room()
    waiting = [await room.begin() for _ in range(MAX_STREAMS)]
    with raises_code(Unavailable, "too_many_streams", limit=512):
        await room.broker.connect("t1", room.here)
    for one in waiting:
        one.cancel()
    await asyncio.wait(waiting)
    await room.begin()


async def test_two_nodes_speak_with_each_other_until_the_leader_ends_that() -> None:
    room = Room(Put(object=replace(NODE, id="n2")))
    give, take = (
        ops.encode_request(ops.Send(name="data")),
        ops.encode_request(ops.Receive(name="data")),
    )

    async def requests() -> AsyncIterator[NodePair]:
        yield NodePair(source="n1", target="n2", source_request=give, target_request=take)
        await asyncio.Event().wait()

    answers = room.broker.between(Caller(node_id="m2", role=Role.MANAGER), requests())
    answered = asyncio.ensure_future(anext(answers))
    await room.clock.advance(0)
    target = room.open(StreamChunk(stream="x1"), StreamChunk(content=b"from the target"), node_id="n2")
    heard = asyncio.ensure_future(anext(target))
    await room.clock.advance(0)
    assert [(order.node_id, order.volume) for order in room.attempts] == [("n2", take), ("n1", give)]
    source = room.open(StreamChunk(stream="x2"), StreamChunk(content=b"from the source"))
    assert await anext(source) == StreamChunk(content=b"from the target")
    assert await heard == StreamChunk(content=b"from the source")
    assert await answered == Ack()
    ended = asyncio.ensure_future(anext(answers, None))
    await room.clock.advance(0)
    ended.cancel()
    assert [piece async for piece in target] == [piece async for piece in source] == []
