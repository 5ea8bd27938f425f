"""Simulated workers for `bench.scalability.rollouts`, with real sessions over TLS.

Tasks take the steps of a real node: prepared, started, ready, drained and stopped.
Each line on stdin sets the seconds per step, and is answered with counters.
"""

import asyncio
import gc
import json
import logging
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cached_property
from pathlib import Path

import msgspec

from node_agent.manager_client import make_stream_dialer
from shoal_common.aio.byte_stream import ByteStream
from shoal_common.aio.memory_stream import memory_stream_pair
from shoal_common.api.assignment import AssignedTask, Assignments, OpenStreamRequest
from shoal_common.api.errors import Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.images.images import ImageOffer
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.states import TaskState
from shoal_common.rpc import loop
from shoal_common.rpc.identity import Identity
from testkit.scale.scale_process import (
    CONNECT_BATCH_SIZE,
    SessionStats,
    SimulatedNode,
    SimulatedTasks,
    clock,
    rng,
)
from testkit.virtual_nodes import make_node_description
from worker.engine_proxy import StreamRequestHandler
from worker.reporter import StatusReporter


class SteppingTasks(SimulatedTasks):
    step_seconds = 0.0
    reached = Counter[str]()
    """The number of tasks on all nodes that have reached each state."""

    def __init__(self, reporter: StatusReporter, stats: SessionStats) -> None:
        super().__init__(reporter, stats)
        self._assigned: dict[Id, AssignedTask] = {}
        self._busy: set[Id] = set()
        self._settled_version = 0

    def assign(self, message: Assignments) -> None:
        for task in message.tasks:
            if not task.state.is_terminal:
                self._assigned[task.id] = task
                self._step(task)
        for task_id in message.removed_tasks:
            self._assigned.pop(task_id, None)
            self._tasks.pop(task_id, None)
            self._reporter.forget(task_id)
        if not message.more:
            self.assignment_version = message.version

    def mark_endpoints_settled(self, version: int) -> None:
        self._settled_version = version
        for task in self._assigned.values():
            if task.desired_state >= TaskState.SHUTDOWN:
                self._step(task)

    def _step(self, task: AssignedTask) -> None:
        status = self._tasks.get(task.id, TaskStatus())
        if task.id in self._busy or status.state.is_terminal:
            return
        if task.desired_state >= TaskState.SHUTDOWN:
            if task.endpoint_version > self._settled_version:
                return
            state = TaskState.SHUTDOWN
        elif task.desired_state is TaskState.COMPLETE and status.state is TaskState.RUNNING:
            state = TaskState.COMPLETE
        else:
            state = min(task.desired_state, TaskState.RUNNING)
            if state <= status.state and status.ready:
                return
        is_opening = status.state < state is TaskState.RUNNING and bool(
            task.listen_ports and self.step_seconds
        )
        following = TaskStatus(
            state=state,
            timestamp=time.time_ns(),
            message=state.api_name,
            container=status.container or ContainerStatus(container_id=rng.randbytes(32).hex(), pid=7),
            ready=not is_opening,
            open_ports=task.listen_ports if state >= TaskState.RUNNING and not is_opening else (),
        )
        self._busy.add(task.id)
        asyncio.get_running_loop().call_later(
            self.step_seconds * (0.5 + rng.random()), self._report, task.id, following
        )

    def _report(self, task_id: Id, status: TaskStatus) -> None:
        self._busy.discard(task_id)
        if task := self._assigned.get(task_id):
            self.reached[status.state.api_name] += status.ready
            self._set_status(task_id, status)
            self._step(task)


class AnsweringNode(SimulatedNode):
    """Has every image, and refuses all other streams. Without an answer, commands would wait for it."""

    @cached_property
    def streams(self) -> StreamRequestHandler:
        return StreamRequestHandler(
            find_container=lambda _: None,
            open_engine_api=_refuse,
            open_image=_offer_image,
            open_volume=_refuse,
            open_port=_refuse,
            open_stream=make_stream_dialer(self.pool),
            clock=clock,
        )

    def on_stream_request(self, request: OpenStreamRequest) -> None:
        self.streams.submit(request)


@asynccontextmanager
async def _offer_image(*_: object) -> AsyncIterator[ByteStream]:
    ours, theirs = memory_stream_pair()
    await ours.send(msgspec.json.encode(ImageOffer(id=f"sha256:{'0' * 64}")) + b"\n")
    ours.close()
    yield theirs


@asynccontextmanager
async def _refuse(*_: object) -> AsyncIterator[ByteStream]:
    raise Unavailable("the node is simulated")
    yield


async def _serve(address: str, path: str) -> None:
    stats, nodes, sessions = SessionStats(), [], list[asyncio.Task[None]]()
    for number, identity in enumerate(msgspec.msgpack.decode(Path(path).read_bytes(), type=list[Identity])):
        own_address = f"10.100.{number // 250}.{1 + number % 250}"
        node = AnsweringNode(
            make_node_description(number),
            address,
            identity,
            stats,
            tasks_factory=SteppingTasks,
            own_address=own_address,
        )
        nodes.append(node)
        sessions += map(asyncio.create_task, (node.session.run(), node.streams.run()))
        if number % CONNECT_BATCH_SIZE == 0:
            await node.session.manager.wait_until(bool)
    # A full collection would pause every node at once.
    gc.freeze()
    gc.set_threshold(50_000, 10, 1_000_000)
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while line := await reader.readline():
        SteppingTasks.step_seconds = float(line)
        connected = sum(node.session.manager.value is not None for node in nodes)
        print(
            json.dumps({**SteppingTasks.reached, "connected": connected, "updates": stats.updates}),
            flush=True,
        )


def run() -> None:
    logging.disable(logging.WARNING)  # every node would report each election
    loop.run(_serve(*sys.argv[1:]))
