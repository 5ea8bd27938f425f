"""Subprocess of `bench.scalability.leader_load` that measures one leader with many workers and prints the result as JSON.

The leader runs in this process. The workers run in a subprocess with real TLS sessions
(testkit/scale/scale_rig.py), or in this process with `--in-memory` (testkit/scale/scale_memory.py).
"""

import argparse
import asyncio
import itertools
import logging
import sys
import tempfile
import time
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from node_agent.process.system import generate_id, tune_gc
from shoal_common.api.states import NodeState, TaskState
from shoal_common.rpc import loop
from shoal_common.rpc.environment import configure_grpc_environment
from testkit.scale.scale_memory import MemoryWorkers, memory_workers
from testkit.scale.scale_process import SessionStats
from testkit.scale.scale_rig import StandaloneLeader, WorkerPoolProcess, run_worker_pool
from testkit.virtual_nodes import propose_in_batches, read_rss_bytes, ready_node_changes, service_changes

SERVICE_BATCH_SIZE = 5
"""Services started concurrently. With more, the worker subprocess would starve the leader of CPU."""


class LeaderMetrics(Struct, kw_only=True):
    beats: float
    """Cores used at one heartbeat per worker per second."""
    reports: float
    """Cores used for heartbeats plus 100 status updates per second."""
    failures: float
    """Cores used for heartbeats plus 10 task failures per second."""
    report_us: float
    """CPU microseconds per status update, excluding heartbeats."""
    return_s: float | None = None
    """Seconds until all workers have reconnected after every connection is dropped."""
    return_cpu_s: float | None = None
    """Leader CPU seconds during the reconnect."""
    lost: int | None = None
    """Number of nodes marked down during the reconnect."""
    memory_mib: float
    disk_mib: float


class PhaseStats(Struct):
    """The leader's CPU time and message counts for one phase."""

    cpu: float
    beats: int
    statuses: int


class LeaderBenchmark:
    def __init__(
        self, leader: StandaloneLeader, workers: WorkerPoolProcess | MemoryWorkers, nodes: int
    ) -> None:
        self.leader, self.workers, self.nodes, self.tasks = leader, workers, nodes, 0

    async def wait_connected(self, welcomes: int) -> SessionStats:
        while (stats := await self.workers.seen()).connected < self.nodes or stats.welcomes < welcomes:
            await asyncio.sleep(0.1)
        return stats

    async def wait_running(self, tasks: int) -> None:
        async for snapshot in self.leader.store.snapshots():
            if len(snapshot.tasks_by_state(TaskState.RUNNING)) >= tasks:
                return

    async def run_phase(self, command: str, rate: int, seconds: float) -> PhaseStats:
        """Apply `report` or `fail` load for `seconds`, then wait until the leader has processed it."""
        before, cpu = await self.workers.seen(), time.process_time()
        await self.workers.tell(f"{command} {rate}")
        await asyncio.sleep(seconds)
        await self.workers.tell(f"{command} 0")
        await asyncio.sleep(1)
        await self.wait_running(self.tasks)
        after = await self.workers.seen()
        return PhaseStats(
            time.process_time() - cpu,
            after.beats - before.beats,
            after.injected_statuses - before.injected_statuses,
        )

    async def measure_reconnect(self) -> tuple[float, float, int]:
        """Drop all connections. Return the seconds to reconnect, the CPU seconds, and the number of nodes
        marked down.
        """
        lost, start, cpu = set[str](), time.monotonic(), time.process_time()

        async def watch() -> None:
            async for snapshot in self.leader.store.snapshots():
                for node in snapshot.nodes.values():
                    if node.status.state is NodeState.DOWN and node.id != self.leader.node_id:
                        lost.add(node.id)

        watcher = asyncio.create_task(watch())
        welcomes = (await self.workers.seen()).welcomes
        await self.leader.drop_connections()
        await self.leader.listen()
        await self.wait_connected(welcomes + self.nodes)
        watcher.cancel()
        return time.monotonic() - start, time.process_time() - cpu, len(lost)


async def measure(args: argparse.Namespace, directory: Path) -> LeaderMetrics:
    tune_gc()
    leader, nodes = StandaloneLeader(directory), [generate_id() for _ in range(args.nodes)]
    async with leader.leading():
        await propose_in_batches(leader.proposer, ready_node_changes(nodes))
        if args.in_memory:
            async with memory_workers(leader, nodes) as memory_pool:
                return await measure_steady_state(
                    args, LeaderBenchmark(leader, memory_pool, args.nodes), directory
                )
        async with run_worker_pool(leader, nodes, directory) as workers:
            bench = LeaderBenchmark(leader, workers, args.nodes)
            metrics = await measure_steady_state(args, bench, directory)
            return_s, return_cpu_s, lost = await bench.measure_reconnect()
            return replace(metrics, return_s=return_s, return_cpu_s=return_cpu_s, lost=lost)


async def measure_steady_state(
    args: argparse.Namespace, bench: LeaderBenchmark, directory: Path
) -> LeaderMetrics:
    await bench.wait_connected(0)
    changes = service_changes(args.services, tasks=args.tasks)
    for number in range(0, args.services, SERVICE_BATCH_SIZE):
        await propose_in_batches(bench.leader.proposer, itertools.islice(changes, 2 * SERVICE_BATCH_SIZE))
        await bench.wait_running(min(number + SERVICE_BATCH_SIZE, args.services) * args.tasks)
    bench.tasks = args.services * args.tasks
    await asyncio.sleep(3)

    idle = await bench.run_phase("report", 0, args.seconds)
    reports = await bench.run_phase("report", 100, args.seconds)
    failures = await bench.run_phase("fail", 10, args.seconds)
    cpu_per_heartbeat = idle.cpu / idle.beats
    cpu_per_report = (reports.cpu - cpu_per_heartbeat * reports.beats) / reports.statuses
    cpu_per_failure = (failures.cpu - cpu_per_heartbeat * failures.beats) / failures.statuses
    heartbeat_cores = cpu_per_heartbeat * args.nodes
    disk_bytes = sum(file.stat().st_blocks * 512 for file in directory.rglob("*") if file.is_file())
    return LeaderMetrics(
        beats=heartbeat_cores,
        reports=heartbeat_cores + 100 * cpu_per_report,
        failures=heartbeat_cores + 10 * cpu_per_failure,
        report_us=1e6 * cpu_per_report,
        memory_mib=read_rss_bytes() / 2**20,
        disk_mib=disk_bytes / 2**20,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("nodes", "services", "tasks", "seconds"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--in-memory", action="store_true")
    args = parser.parse_args()
    configure_grpc_environment()
    logging.disable()
    with tempfile.TemporaryDirectory(prefix="shoal-bench-crowd-", dir="/var/tmp") as directory:
        metrics = loop.run(measure(args, Path(directory)))
    sys.stdout.write(msgspec.json.encode(metrics).decode() + "\n")


if __name__ == "__main__":
    main()
