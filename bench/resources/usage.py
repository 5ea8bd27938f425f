"""Benchmark the overhead of collecting resource usage metrics.

    python -m bench.resources.usage [--rounds 10]

Covers a node that reads the cgroups of 100 tasks, and a leader that retains 24 hours of history for 1,000
nodes, 1,000 services and 10,000 tasks. Reports CPU usage as a percentage of one core, and the leader's
memory. The cgroups are real but empty; the kernel still maintains their counters. Writes
bench/results/usage.json.
"""

import argparse
import asyncio
import os
import tempfile
import time
import tracemalloc
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.report import Measurement, publish_results, wait_for_idle_cpu
from manager.load.collector import SAMPLE_INTERVAL
from manager.load.load_history import (
    BUCKET_SECONDS,
    BUCKETS_PER_DAY,
    BucketHistory,
    UsageAccumulator,
    UsageSampler,
)
from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.host.usage_meter import SAMPLE_INTERVAL as NODE_SAMPLE_INTERVAL
from node_agent.host.usage_meter import UsageMeter
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.time_slicing import run_at_once
from shoal_common.api.assignment import NodeUsage, TaskUsage
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import TaskState
from worker.engines.cgroups import MEMORY_STAT_REFRESH_SAMPLES, V2, parse_cgroup_mounts

TASKS = 100
CLUSTER_SIZE = 1000
NAME = "shoal-bench-usage"


@contextmanager
def temporary_cgroups(root: Path, names: Sequence[str]) -> Iterator[None]:
    """Create a cgroup for each name under a dedicated parent, and remove them on exit."""
    parent = root / NAME
    parent.mkdir()
    try:
        if (parent / "cgroup.subtree_control").exists():
            (parent / "cgroup.subtree_control").write_text("+memory")
        for name in names:
            (parent / name).mkdir()
        yield
    finally:
        for name in names:
            if (parent / name).exists():
                (parent / name).rmdir()
        parent.rmdir()


def create_fake_proc(directory: Path, names: Sequence[str], controllers: str) -> Path:
    """Create a fake /proc with one process per cgroup and symlinks to the host-wide files."""
    for file in ("self/mountinfo", "stat", "meminfo"):
        (directory / file).parent.mkdir(exist_ok=True)
        (directory / file).symlink_to(os.path.join("/proc", file))
    for number, name in enumerate(names):
        (directory / str(number)).mkdir()
        (directory / str(number) / "cgroup").write_text(f"1:{controllers}:/{NAME}/{name}\n")
    return directory


async def measure_node_cpu(directory: Path, names: Sequence[str], rounds: int) -> list[float]:
    """Return the meter's CPU usage per round, as a percentage of one core.

    Each value is averaged over enough polls to read every counter once.
    """
    running = {f"task{number}": (name, number) for number, name in enumerate(names)}
    meter = UsageMeter(lambda: running, SystemClock(), proc=directory)
    await meter.measure()
    percentages = []
    for _ in range(rounds):
        wait_for_idle_cpu()
        before = time.process_time()
        for _ in range(MEMORY_STAT_REFRESH_SAMPLES):
            last = await meter.measure()
            assert last is not None
            assert len(last.tasks) == len(names)
        percentages.append(
            100 * (time.process_time() - before) / (MEMORY_STAT_REFRESH_SAMPLES * NODE_SAMPLE_INTERVAL)
        )
    running.clear()
    await meter.measure()
    return percentages


def build_large_cluster() -> tuple[Snapshot, dict[Id, NodeUsage]]:
    """Return a cluster snapshot and the usage report of each node."""
    snapshot, running = EMPTY_SNAPSHOT, TaskStatus(state=TaskState.RUNNING)

    def make_ids(kind: str, count: int) -> list[Id]:
        return [f"{kind}{number:024}" for number in range(count)]

    nodes, services = make_ids("n", CLUSTER_SIZE), make_ids("s", CLUSTER_SIZE)
    for objects in (
        [Node(id=id_) for id_ in nodes],
        [Service(id=id_, spec=ServiceSpec(name=id_)) for id_ in services],
        [
            Task(
                id=id_,
                service_id=services[index % CLUSTER_SIZE],
                slot=index // CLUSTER_SIZE + 1,
                node_id=nodes[index % CLUSTER_SIZE],
                template_version=2,
                status=running,
            )
            for index, id_ in enumerate(make_ids("t", 10 * CLUSTER_SIZE))
        ],
    ):
        snapshot, rejection = apply_change_set(
            snapshot, snapshot.version + 1, ChangeSet(at=1, changes=tuple(Put(object=obj) for obj in objects))
        )
        assert rejection is None, rejection
    task_usage = {
        node: tuple(TaskUsage(task_id, 10**8, 1 << 28) for task_id in snapshot.tasks_on(node))
        for node in nodes
    }
    return snapshot, {
        node: NodeUsage(nano_cpus=10**9, memory_bytes=1 << 32, tasks=tasks)
        for node, tasks in task_usage.items()
    }


def measure_history(rounds: int) -> tuple[float, list[float]]:
    """Return the size of the usage history in MiB, and the per-round CPU usage as a percentage of one core."""
    (snapshot, usages), aggregator, leader_percentages, measured = (
        build_large_cluster(),
        UsageSampler(),
        list[float](),
        UsageAccumulator(0),
    )
    measured.add(run_at_once(aggregator.sample(snapshot, usages)), {})
    for _ in range(rounds):
        before = time.process_time()
        measured.add(run_at_once(aggregator.sample(snapshot, usages)), {})
        leader_percentages.append(100 * (time.process_time() - before) / SAMPLE_INTERVAL)
    tracemalloc.start()
    history, initial_memory = BucketHistory(), tracemalloc.get_traced_memory()[0]
    for timestamp in range(BUCKET_SECONDS, BUCKET_SECONDS * (BUCKETS_PER_DAY + 1), BUCKET_SECONDS):
        measured.start = timestamp
        history.add([measured.to_bucket()], now=timestamp)
    size = (tracemalloc.get_traced_memory()[0] - initial_memory) / 2**20
    tracemalloc.stop()
    return size, leader_percentages


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=10)
    rounds = parser.parse_args().rounds
    names = [f"{number:064x}" for number in range(TASKS)]
    mounted = parse_cgroup_mounts(Path("/proc/self/mountinfo").read_text())
    controllers = [controller for controller in ("cpuacct", "memory") if controller in mounted] or [V2]
    with tempfile.TemporaryDirectory(prefix=NAME) as directory, ExitStack() as stack:
        for controller in controllers:
            stack.enter_context(temporary_cgroups(Path(mounted[controller].path), names))
        percentages = asyncio.run(
            measure_node_cpu(create_fake_proc(Path(directory), names, ",".join(controllers)), names, rounds)
        )
    size, leader_percentages = measure_history(rounds)
    measurements = [
        Measurement("usage.core_percent_100_tasks", "%", percentages, target="< 0.1"),
        Measurement("usage.last_day_core_percent", "%", leader_percentages, target="< 0.5"),
        Measurement("usage.last_day_memory", "MiB", [size], target="< 5"),
    ]
    publish_results("usage", measurements)


if __name__ == "__main__":
    main()
