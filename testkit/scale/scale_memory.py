"""Simulated workers that run in the leader's process without TLS, cheap enough to isolate the leader's cost.

They receive the same messages as the workers in `scale_process`, but report each task as running as soon as
it is assigned.
"""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random

from msgspec.structs import replace

from shoal_common.aio.supervise import background
from shoal_common.api.assignment import (
    Assignments,
    Endpoints,
    EndpointsApplied,
    FromNode,
    Hello,
    NodeHeartbeat,
    ReportedStatus,
    Statuses,
    Welcome,
)
from shoal_common.api.contracts import Caller
from shoal_common.api.ids import Id
from shoal_common.api.reports import TaskStatus
from shoal_common.api.states import Role, TaskState
from testkit.scale.scale_process import SessionStats
from testkit.scale.scale_rig import StandaloneLeader
from testkit.virtual_nodes import make_node_description

TICK = 0.02
"""Seconds between batches of heartbeats and status reports."""


class MemoryNode:
    def __init__(self, leader: StandaloneLeader, node_id: Id, seen: SessionStats) -> None:
        self._leader, self._id, self._seen = leader, node_id, seen
        self._outbox: asyncio.Queue[FromNode] = asyncio.Queue()
        self._sequence = 0
        self.states: dict[Id, TaskState] = {}

    def report_status(self, task_id: Id, state: TaskState) -> None:
        self.states[task_id] = state
        self._sequence += 1
        timestamp = time.time_ns()
        status = TaskStatus(state=state, timestamp=timestamp, message=f"at {timestamp}")
        reported = ReportedStatus(task_id=task_id, status=status)
        self._outbox.put_nowait(Statuses(sequence=self._sequence, statuses=(reported,)))

    def send_heartbeat(self) -> None:
        self._seen.beats += 1
        self._outbox.put_nowait(NodeHeartbeat())

    async def run(self) -> None:
        description = replace(make_node_description(0), hostname=self._id)
        self._outbox.put_nowait(Hello(description=description, addr="127.0.0.1"))
        caller = Caller(node_id=self._id, role=Role.WORKER)
        async for message in self._leader.manager.gateway.session(caller, self._iter_outbox()):
            match message:
                case Welcome():
                    self._seen.welcomes += 1
                    self._seen.connected += 1
                case Endpoints(update=update, more=False):
                    self._seen.updates += 1
                    if update.awaited:
                        self._outbox.put_nowait(EndpointsApplied(version=update.version))
                case Assignments():
                    self._apply_assignments(message)
                case _:
                    pass

    async def _iter_outbox(self) -> AsyncIterator[FromNode]:
        while True:
            yield await self._outbox.get()

    def _apply_assignments(self, message: Assignments) -> None:
        for task in message.tasks:
            current_state = self.states.get(task.id)
            if current_state is None:
                self.report_status(task.id, TaskState.RUNNING)
            elif task.desired_state >= TaskState.SHUTDOWN and current_state is TaskState.RUNNING:
                self.report_status(task.id, TaskState.SHUTDOWN)
        for task_id in message.removed_tasks:
            self.states.pop(task_id, None)


class MemoryWorkers:
    """In-process workers that accept the same commands as the worker process in `scale_rig`."""

    def __init__(self, nodes: Sequence[MemoryNode], seen: SessionStats) -> None:
        self._nodes, self._seen = nodes, seen
        self._rates = {"report": 0.0, "fail": 0.0}

    async def tell(self, line: str) -> None:
        verb, rate = line.split()
        self._rates[verb] = float(rate)

    async def seen(self) -> SessionStats:
        return replace(self._seen)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            for node in self._nodes:
                group.create_task(node.run())
            group.create_task(self._generate_load())

    async def _generate_load(self) -> None:
        """Send heartbeats and status reports at the configured rates."""
        heartbeat_nodes, report_nodes, rng = (
            itertools.cycle(self._nodes),
            itertools.cycle(self._nodes),
            Random(2),
        )
        due = {"beat": 0.0, "report": 0.0, "fail": 0.0}
        last = time.monotonic()
        while True:
            await asyncio.sleep(TICK)
            now = time.monotonic()
            for verb, rate in (("beat", float(len(self._nodes))), *self._rates.items()):
                due[verb] += rate * (now - last)
            last = now
            for _ in range(int(due["beat"])):
                next(heartbeat_nodes).send_heartbeat()
            for verb, state in (("report", TaskState.RUNNING), ("fail", TaskState.FAILED)):
                for _ in range(int(due[verb])):
                    self._report_random_task(report_nodes, rng, state)
            due = {verb: count % 1 for verb, count in due.items()}

    def _report_random_task(
        self, report_nodes: itertools.cycle[MemoryNode], rng: Random, state: TaskState
    ) -> None:
        """Report `state` for a random running task on the next node that has one."""
        for node in itertools.islice(report_nodes, len(self._nodes)):
            running = [
                task_id
                for task_id, current_state in node.states.items()
                if current_state is TaskState.RUNNING
            ]
            if running:
                self._seen.injected_statuses += 1
                node.report_status(rng.choice(running), state)
                return


@asynccontextmanager
async def memory_workers(leader: StandaloneLeader, node_ids: Sequence[Id]) -> AsyncIterator[MemoryWorkers]:
    """Run workers for these nodes, which must already be in the leader's store."""
    seen = SessionStats()
    nodes = [MemoryNode(leader, node_id, seen) for node_id in node_ids]
    workers = MemoryWorkers(nodes, seen)
    async with background(workers.run):
        yield workers
