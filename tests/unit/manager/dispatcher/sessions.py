"""A test harness with a dispatcher on virtual time and the node side of each session."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from manager.dispatcher.dispatcher import LeaderDispatcher
from manager.dispatcher.nodes import ORPHANED_AFTER
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import (
    FromNode,
    Hello,
    ManagerAddr,
    NodeHeartbeat,
    ReportedStatus,
    ToNode,
)
from shoal_common.api.changes import Change, Put
from shoal_common.api.contracts import Caller
from shoal_common.api.errors import ShoalError
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.objects import Attachment, Task
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.states import NodeState, Role, TaskState
from testkit.fakes.memory_proposer import MemoryProposer

MANAGERS = (ManagerAddr(node_id="m1", addr="10.0.0.1:2377", leader=True),)


class Line:
    """A node's end of its session."""

    def __init__(self, dispatcher: LeaderDispatcher, node_id: str, *, peer: str = "") -> None:
        self._requests: asyncio.Queue[FromNode | Exception | None] = asyncio.Queue()
        self._answers = dispatcher.session(
            Caller(node_id=node_id, role=Role.WORKER, peer=peer), self._stream()
        )
        self.heard: list[ToNode] = []
        self.error: ShoalError | None = None
        self.ended = False

    async def _stream(self) -> AsyncIterator[FromNode]:
        while (message := await self._requests.get()) is not None:
            if isinstance(message, Exception):
                raise message
            yield message

    async def run(self) -> None:
        try:
            async for message in self._answers:
                self.heard.append(message)
        except ShoalError as error:
            self.error = error
        self.ended = True
        await asyncio.Event().wait()

    def say(self, *messages: FromNode | Exception | None) -> None:
        for message in messages:
            self._requests.put_nowait(message)

    def pop_usage[Message](self, kind: type[Message]) -> list[Message]:
        """The messages of a kind so far, all messages then forgotten."""
        found = [message for message in self.heard if isinstance(message, kind)]
        self.heard.clear()
        return found


class Swarm:
    def __init__(self) -> None:
        self.clock = ManualClock()
        self.store = Store()
        self.memory = MemoryProposer(self.store, self.clock)
        self.proposer: object = self.memory
        self.managers = MANAGERS
        self.sessions = 0
        self.elsewhere: dict[str, float] = {}

    async def put(self, *changes: Change) -> None:
        await self.memory.propose(changes)

    def draw_id(self) -> str:
        self.sessions += 1
        return f"session{self.sessions}"

    def build(self, *, orphaned_after: float = ORPHANED_AFTER, me: str = "") -> LeaderDispatcher:
        return LeaderDispatcher(
            store=self.store,
            proposer=self.proposer,
            clock=self.clock,
            managers=lambda: self.managers,
            generate_id=self.draw_id,
            orphaned_after=orphaned_after,
            local_node_id=me,
            split_brain_nodes=lambda: self.elsewhere,
        )

    @asynccontextmanager
    async def dispatching(self, *nodes: str) -> AsyncIterator[list[Line]]:
        dispatcher = self.dispatcher = self.build()
        lines = [Line(dispatcher, node_id) for node_id in nodes]
        async with background(dispatcher.run, *(line.run for line in lines)):
            for line in lines:
                line.say(HELLO)
            await self.clock.advance(0.1)
            yield lines

    async def pass_time(self, seconds: float, *alive: Line) -> None:
        for _ in range(int(seconds * 2)):
            for line in alive:
                line.say(NodeHeartbeat())
            await self.clock.advance(0.5)

    def node_state(self, node_id: str) -> NodeState:
        """Return DISCONNECTED for a silent node, as the API does."""
        node = self.store.snapshot.nodes[node_id]
        return NodeState.DISCONNECTED if node.is_silent else node.status.state


HELLO = Hello(description=NodeDescription(hostname="host", feature_level=FEATURE_LEVEL), addr="10.0.0.9")


def task(task_id: str, node_id: str = "n1", *, address: str = "") -> Put:
    attachments = (Attachment(network_id="net1", address=address),) if address else ()
    status = TaskStatus(state=TaskState.ASSIGNED)
    return Put(
        object=Task(
            id=task_id, service_id="s1", template_version=2, slot=1, node_id=node_id, status=status, attachments=attachments
        )
    )  # fmt: skip


def running(task_id: str) -> ReportedStatus:
    return ReportedStatus(task_id=task_id, status=TaskStatus(state=TaskState.RUNNING, timestamp=5))
