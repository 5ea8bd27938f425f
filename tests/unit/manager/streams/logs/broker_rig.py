"""A log broker on virtual time, with nodes that publish and a client that reads."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from manager.store.store import Store
from manager.streams.logs.broker import LogBroker
from manager.streams.logs.selection import LogRequest
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import LogChunk, LogStreamRequest
from shoal_common.api.changes import Change, Put
from shoal_common.api.contracts import Ack, Caller
from shoal_common.api.errors import ShoalError
from shoal_common.api.objects import Node, NodeStatus, Task
from shoal_common.api.reports import ContainerStatus, NodeDescription, TaskStatus
from shoal_common.api.states import NodeState, Role, TaskState
from testkit.fakes.memory_proposer import MemoryProposer


class Publisher:
    """A node's end of its log stream."""

    def __init__(self, broker: LogBroker, node_id: str) -> None:
        self._chunks: asyncio.Queue[LogChunk | None] = asyncio.Queue()
        self._answers = broker.publish(Caller(node_id=node_id, role=Role.WORKER), self._stream())
        self.credit = 0
        self.stopped = False
        self.over = False
        self.error: ShoalError | None = None

    async def _stream(self) -> AsyncIterator[LogChunk]:
        while (chunk := await self._chunks.get()) is not None:
            yield chunk

    async def run(self) -> None:
        try:
            async for credit in self._answers:
                self.credit += credit.bytes
                self.stopped = self.stopped or credit.stop
        except ShoalError as error:
            self.error = error
        self.over = True
        await asyncio.Event().wait()

    def say(self, task_id: str, *lines: bytes, stream: str = "x1", end: bool = False, at: int = 0) -> None:
        for line in lines:
            self._chunks.put_nowait(
                LogChunk(stream=stream, task_id=task_id, content=line, formatted=True, timestamp=at, seen=1)
            )
        if end:
            self._chunks.put_nowait(LogChunk(stream=stream, task_id=task_id, end=True))

    def put(self, chunk: LogChunk) -> None:
        self._chunks.put_nowait(chunk)

    def greet(self, *tasks: str, stream: str = "x1") -> None:
        """The stream is there, and these tasks' orders have come."""
        for task_id in ("", *tasks):
            self._chunks.put_nowait(LogChunk(stream=stream, task_id=task_id))

    def close(self) -> None:
        self._chunks.put_nowait(None)


class Client:
    def __init__(self, broker: LogBroker, request: LogRequest) -> None:
        self._chunks = broker.subscribe(request)
        self._may_read = asyncio.Semaphore(0)
        self.read_lines: list[tuple[str, bytes]] = []
        self.errors: list[str] = []
        self.over = False

    async def run(self) -> None:
        async for chunk in self._chunks:
            if chunk.error:
                self.errors.append(chunk.error)
            else:
                self.read_lines.append((chunk.task_id, chunk.content))
            await self._may_read.acquire()
        self.over = True
        await asyncio.Event().wait()

    def reads(self, count: int = 1000) -> None:
        for _ in range(count):
            self._may_read.release()

    async def leave(self) -> None:
        await self._chunks.aclose()


class Scene:
    """Two nodes; service s with a task on each, t1 on n1 and t2 on n2."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.store = Store()
        self.proposer = MemoryProposer(self.store, self.clock)
        self.attempts: list[LogStreamRequest] = []
        self.refuse: ShoalError | None = None
        self._drawn = 0
        self.broker = LogBroker(
            store=self.store,
            send_request=self.order,
            clock=self.clock,
            generate_id=self.draw_id,
            identity=Caller(node_id="m1", role=Role.MANAGER),
            addr=lambda: "10.0.0.1:2377",
        )

    def draw_id(self) -> str:
        self._drawn += 1
        return f"x{self._drawn}"

    async def order(self, caller: Caller, order: LogStreamRequest) -> Ack:
        assert caller.node_id == "m1"
        self.attempts.append(order)
        if self.refuse is not None:
            raise self.refuse
        return Ack()

    async def put(self, *changes: Change) -> None:
        await self.proposer.propose(changes)
        await self.clock.advance(0.01)

    @asynccontextmanager
    async def reading(
        self, request: LogRequest, *nodes: str
    ) -> AsyncIterator[tuple[Client, list[Publisher]]]:
        client = Client(self.broker, request)
        publishers = [Publisher(self.broker, node_id) for node_id in nodes]
        async with background(*(one.run for one in publishers), client.run):
            client.reads()
            await self.clock.advance(0.1)
            yield client, publishers


def task(task_id: str, node_id: str, state: TaskState = TaskState.RUNNING, container: str = "") -> Put:
    status = TaskStatus(state=state, container=ContainerStatus(container_id=container) if container else None)
    return Put(
        object=Task(id=task_id, service_id="s", template_version=2, slot=1, node_id=node_id, status=status)
    )


def node(node_id: str, state: NodeState = NodeState.READY) -> Put:
    return Put(
        object=Node(
            id=node_id,
            status=NodeStatus(state=state),
            description=NodeDescription(hostname=f"host-{node_id}"),
        )
    )
