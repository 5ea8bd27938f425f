"""Benchmark a manager's per-task cost: memory, and Raft log bytes up to ASSIGNED and up to RUNNING.

    python -m bench.scalability.scale [--services 1000] [--tasks 100] [--nodes 1000]

Runs the real leader controllers on an in-memory store. Log size is computed per entry, including keys and
authentication tags. Workers report every state transition separately, as they do with a slow engine. Writes
bench/results/scale.json.
"""

import argparse
import asyncio
import gc
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from bench.report import Measurement, publish_results
from manager.allocator.controller import Allocator
from manager.loops.leader_loop import Controller, LeaderLoop
from manager.orchestrator.controller import Orchestrator
from manager.raft.core.entries import Command
from manager.raft.encryption import NONCE_SIZE
from manager.scheduler.controller import Scheduler
from manager.store.store import Store
from node_agent.process.system import tune_gc
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Change, ChangeSet, Put, TaskChange, encode_entry
from shoal_common.api.ids import Id
from shoal_common.api.reports import TaskStatus
from shoal_common.api.states import TaskState
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster
from testkit.virtual_nodes import (
    generate_id,
    propose_in_batches,
    read_rss_bytes,
    ready_node_changes,
    rng,
    service_changes,
)
from worker.interfaces import ContainerState
from worker.tasks.actions import Report
from worker.tasks.record import TaskRecord, build_task_status

ENTRY_OVERHEAD = 9 + 8 + NONCE_SIZE + 16
"""On-disk overhead per log entry, in bytes: key, term, nonce and authentication tag."""
STATUS_BATCH_SIZE = 500
"""Number of status reports that the dispatcher commits per batch."""
STATUS_REPORTS = (
    Report(state=TaskState.ACCEPTED, message="accepted"),
    Report(state=TaskState.PREPARING, message="preparing"),
    Report(state=TaskState.READY, message="prepared"),
    Report(state=TaskState.STARTING, message="starting"),
    Report(state=TaskState.RUNNING, message="started"),
)
clock = SystemClock()


class ByteCountingProposer:
    """Proposer wrapper that counts the on-disk log size of its proposals."""

    def __init__(self, proposer: MemoryProposer) -> None:
        self._proposer = proposer
        self.bytes = 0

    async def propose(self, changes: Sequence[Change]) -> int:
        index = await self._proposer.propose(changes)
        payload = encode_entry(ChangeSet(at=clock.wall(), changes=tuple(changes)))
        self.bytes += ENTRY_OVERHEAD + len(
            msgspec.msgpack.encode(Command(index=index, term=1, payload=payload))
        )
        return index


async def measure(count: int, *, tasks: int, nodes: int) -> list[Measurement]:
    store = Store()
    proposer = ByteCountingProposer(MemoryProposer(store, clock))
    await proposer.propose([Put(object=new_cluster(id=generate_id()))])
    await propose_in_batches(proposer, ready_node_changes(generate_id() for _ in range(nodes)))
    await propose_in_batches(proposer, service_changes(count, tasks=tasks))
    tune_gc()
    total, initial_memory, proposer.bytes = count * tasks, read_rss_bytes(), 0
    controllers: tuple[Controller[Any], ...] = (
        Orchestrator(clock, generate_id),
        Allocator(),
        Scheduler(clock),
    )
    async with background(
        *(LeaderLoop(controller, store, proposer, clock).run for controller in controllers)
    ):
        async for snapshot in store.snapshots():
            if len(snapshot.tasks_by_state(TaskState.ASSIGNED)) == total:
                break
        assigned_bytes = proposer.bytes
        for report in STATUS_REPORTS:
            await propose_in_batches(
                proposer,
                generate_status_changes(sorted(store.snapshot.tasks), report),
                batch=STATUS_BATCH_SIZE,
            )
    gc.collect()
    return [
        Measurement("scale.log_to_assigned", "B/task", [assigned_bytes / total], target="<= 600"),
        Measurement("scale.log_to_running", "B/task", [proposer.bytes / total], target="<= 1,200"),
        Measurement(
            "scale.memory", "B/task", [(read_rss_bytes() - initial_memory) / total], target="<= 3,072"
        ),
    ]


def generate_status_changes(task_ids: Sequence[Id], report: Report) -> Iterator[Change]:
    """Yield a status change for each task, as a worker would report it."""
    for task_id in task_ids:
        container = ContainerState(
            id=rng.randbytes(32).hex(), running=report.state >= TaskState.STARTING, pid=rng.randrange(1 << 22)
        )
        record = TaskRecord(
            task_id=task_id,
            status=TaskStatus(),
            container_id=container.id if report.state >= TaskState.READY else "",
        )
        yield TaskChange(id=task_id, status=build_task_status(report, record, container, now=clock.wall()))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--services", type=int, default=1_000)
    parser.add_argument("--tasks", type=int, default=100, help="of each service")
    parser.add_argument("--nodes", type=int, default=1_000)
    args = parser.parse_args()
    publish_results("scale", asyncio.run(measure(args.services, tasks=args.tasks, nodes=args.nodes)))


if __name__ == "__main__":
    main()
