"""Benchmark event loop stalls in a manager with 100,000 tasks.

    python -m bench.consensus.stall [--tasks 100000] [--rounds 3]

Covers three phases: creating and scheduling tasks while taking snapshots, a new member installing a snapshot,
and leader startup. Uses the real Raft driver, store, task controllers and LMDB with fsync; workers never
report. The new member shares the event loop with the snapshot sender, so that phase includes both. A fourth
phase reelects a complete manager whose tasks are running, and lasts until it has sampled usage and resynced.
A stall as long as the 600 ms election timeout would cause a loss of leadership. Prints a histogram and writes
bench/results/stall.json.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import uvloop
from msgspec.structs import replace

from bench.report import Measurement, publish_results
from manager.allocator.controller import Allocator
from manager.dispatcher.dispatcher import LeaderDispatcher
from manager.loops.leader_loop import RESYNC_INTERVAL, Controller, LeaderLoop
from manager.orchestrator.controller import Orchestrator
from manager.raft.bootstrap import bootstrap
from manager.raft.config import RaftConfig
from manager.raft.core.configuration import Member as RaftMember
from manager.raft.core.configuration import MemberId
from manager.raft.driver import Raft
from manager.raft.open_storage import open_storage
from manager.raft.proposer import RaftProposer, StoreMachine
from manager.scheduler.controller import Scheduler
from manager.store.store import Store
from node_agent.process.system import tune_gc
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Change, Put, TaskChange
from shoal_common.api.cluster_spec import ClusterSpec, DispatcherConfig
from shoal_common.api.objects import Service
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import ContainerSpec, ReplicatedMode, ServiceMode, ServiceSpec, TaskSpec
from shoal_common.api.states import TaskState
from testkit.fakes.memory_raft import MemoryNetwork
from testkit.scale.scale_rig import StandaloneLeader
from testkit.snapshots import new_cluster
from testkit.virtual_nodes import generate_id, propose_in_batches, ready_node_changes

NODES, SERVICES = 1_000, 100
ELECTION_TIMEOUT_MS = 600
BUCKETS_MS = (10, 20, 50, 100, 200, 400, ELECTION_TIMEOUT_MS)
SNAPSHOT_ENTRIES = (
    150  # entries hold hundreds of changes each, so this triggers several snapshots as the state grows
)
HOUR = 3_600_000_000_000
CLOCK = SystemClock()


class StallProbe:
    """Records event loop lag as the overshoot of repeated 5 ms sleeps."""

    def __init__(self) -> None:
        self.stalls: list[float] = []

    async def run(self) -> None:
        while True:
            due = time.monotonic() + 0.005
            await asyncio.sleep(0.005)
            self.stalls.append((time.monotonic() - due) * 1000)


class Member:
    """The store, log storage and Raft driver of one manager."""

    def __init__(
        self,
        name: str,
        directory: Path,
        network: MemoryNetwork,
        *,
        should_bootstrap: bool,
        config: RaftConfig | None = None,
    ) -> None:
        self.store = Store()
        self.storage = open_storage(directory / name, key=bytes(32), cluster="bench")
        if should_bootstrap:
            bootstrap(self.storage, [RaftMember(id=MemberId(name), address=name)])
        self.raft = Raft(
            MemberId(name), name, storage=self.storage, machine=StoreMachine(self.store), transport=network.transport_of(MemberId(name)),
            rng=Random(1), config=config or RaftConfig(snapshot_entries=SNAPSHOT_ENTRIES),
        )  # fmt: skip
        network.listen(name, self.raft.receive)
        self.proposer = RaftProposer(self.raft, self.store, CLOCK)

    def build_leader_loops(self) -> tuple[Callable[[], object], ...]:
        """Return the run functions of the dispatcher, allocator, scheduler and orchestrator."""
        dispatcher = LeaderDispatcher(
            store=self.store, proposer=self.proposer, clock=CLOCK, managers=tuple, generate_id=generate_id
        )
        controllers: tuple[Controller[Any], ...] = (
            Allocator(),
            Scheduler(CLOCK),
            Orchestrator(CLOCK, generate_id),
        )
        return (
            dispatcher.run,
            *(LeaderLoop(controller, self.store, self.proposer, CLOCK).run for controller in controllers),
        )

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self.store.latest.wait_change(self.store.latest.revision)


@asynccontextmanager
async def record_stalls(phase: str, stalls_by_phase: dict[str, list[float]]) -> AsyncIterator[None]:
    probe = StallProbe()
    start = time.monotonic()
    async with background(probe.run):
        yield
    stalls_by_phase[phase] = probe.stalls
    print(f"{phase:<28}{time.monotonic() - start:>7.1f} s", flush=True)


def build_nodes() -> list[Change]:
    cluster_spec = ClusterSpec(dispatcher=DispatcherConfig(heartbeat_period=HOUR))
    return [
        Put(object=new_cluster(id=generate_id(), spec=cluster_spec)),
        *ready_node_changes(generate_id() for _ in range(NODES)),
    ]


def build_services(tasks: int) -> list[Change]:
    mode = ServiceMode(replicated=ReplicatedMode(replicas=tasks // SERVICES))
    template = TaskSpec(container_spec=ContainerSpec(image="image"))
    return [
        Put(
            object=Service(
                id=generate_id(),
                spec=ServiceSpec(name=f"service-{number}", mode=mode, task_template=template),
            )
        )
        for number in range(SERVICES)
    ]


async def measure(directory: Path, tasks: int) -> dict[str, list[float]]:
    """Return the stall durations in ms, keyed by phase."""
    stalls_by_phase: dict[str, list[float]] = {}
    network = MemoryNetwork()
    leader, joiner = (
        Member("a", directory, network, should_bootstrap=True),
        Member("b", directory, network, should_bootstrap=False),
    )
    tune_gc()
    async with background(leader.raft.run):
        async for leadership in leader.raft.leadership.values():
            if leadership.is_established:
                break
        await leader.proposer.propose(build_nodes())
        async with record_stalls("make and place", stalls_by_phase), background(*leader.build_leader_loops()):  # type: ignore[arg-type]
            await leader.proposer.propose(build_services(tasks))
            await leader.wait_until(
                lambda: len(leader.store.snapshot.tasks_by_state(TaskState.ASSIGNED)) == tasks
            )
        async with record_stalls("a new member reads it", stalls_by_phase), background(joiner.raft.run):
            await leader.raft.add_member(MemberId("b"), "b", learner=False)
            await joiner.wait_until(lambda: joiner.store.snapshot.version >= leader.store.snapshot.version)
            await asyncio.sleep(1)
        assert joiner.store.snapshot.tasks == leader.store.snapshot.tasks
        assert joiner.raft.status().snapshot_index > 0
        async with (
            record_stalls("a leader starts", stalls_by_phase),
            background(*leader.build_leader_loops()),  # type: ignore[arg-type]
        ):
            await asyncio.sleep(5)
    leader.storage.close()
    joiner.storage.close()
    return stalls_by_phase


async def measure_reelection(directory: Path, tasks: int) -> dict[str, list[float]]:
    """Return the stall durations in ms of a new leader with all of its loops. See `measure`."""
    stalls_by_phase: dict[str, list[float]] = {}
    leader = StandaloneLeader(directory)
    store, proposer = leader.store, leader.proposer
    tune_gc()
    async with leader.leading():
        await asyncio.sleep(1)  # the leader's first passes may write the cluster
        cluster = store.snapshot.cluster
        assert cluster is not None
        spec = replace(cluster.spec, dispatcher=DispatcherConfig(heartbeat_period=HOUR))
        await proposer.propose([Put(object=replace(cluster, spec=spec), base=cluster.version)])
        await propose_in_batches(proposer, ready_node_changes(generate_id() for _ in range(NODES)))
        await proposer.propose(build_services(tasks))
        await store.latest.wait_until(lambda state: len(state.tasks_by_state(TaskState.ASSIGNED)) == tasks)
        running = TaskStatus(state=TaskState.RUNNING, ready=True)
        reports = (TaskChange(id=task_id, status=running) for task_id in store.snapshot.tasks)
        await propose_in_batches(proposer, reports, batch=500)
        await asyncio.sleep(2)  # let the controllers finish with the reports
        term = leader.raft.leadership.value.term
        async with record_stalls("a complete leader starts", stalls_by_phase):
            leader.raft.step_down(reason="benchmark")
            await leader.raft.leadership.wait_until(lambda new: new.is_established and new.term > term)
            await asyncio.sleep(RESYNC_INTERVAL + 5)
    return stalls_by_phase


def summarize_stalls(rounds: list[dict[str, list[float]]]) -> list[Measurement]:
    """Print a stall histogram across all rounds, and return each round's worst stall per phase."""
    print(
        f"\n{'stalls of the loop, in ms':<28}"
        + "".join(f"{f'<= {bound}':>9}" for bound in BUCKETS_MS)
        + f"{'more':>8}{'worst':>9}"
    )
    for phase in rounds[0]:
        stalls = [stall for result in rounds for stall in result[phase]]
        bucket_counts = [
            sum(low < stall <= high for stall in stalls)
            for low, high in zip((-1, *BUCKETS_MS), (*BUCKETS_MS, 1e9), strict=False)
        ]
        print(f"{phase:<28}" + "".join(f"{count:>9}" for count in bucket_counts) + f"{max(stalls):>8.0f}")
    return [
        Measurement(
            f"stall.worst_ms: {phase}",
            "ms",
            [max(result[phase]) for result in rounds],
            target=f"< {ELECTION_TIMEOUT_MS} (election timeout)",
        )
        for phase in rounds[0]
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tasks", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    rounds = []
    for _ in range(args.rounds):
        with tempfile.TemporaryDirectory(prefix="shoal-bench-stall-", dir="/var/tmp") as directory:
            stalls = uvloop.run(measure(Path(directory), args.tasks))
            rounds.append(stalls | uvloop.run(measure_reelection(Path(directory), args.tasks)))
    publish_results("stall", summarize_stalls(rounds))


if __name__ == "__main__":
    main()
