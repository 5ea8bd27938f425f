"""Benchmark scheduler throughput on simulated clusters.

    python -m bench.scalability.scheduler [--quick]

Runs the real scheduler loop and encodes, decodes and applies entries, without Raft or disk I/O. The baseline
is swarmkit's benchmark on a similar machine. Prints a table, writes bench/results/scheduler.json, and plots
the cost per task against the number of assigned tasks in scheduler.svg.
"""

import argparse
import asyncio
import gc
import itertools
import statistics
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from bench.charts import render_polyline, render_svg, render_y_axis
from bench.report import RESULTS, Measurement, publish_results, wait_for_idle_cpu
from manager.loops.leader_loop import LeaderLoop
from manager.scheduler.controller import Scheduler
from manager.store.store import Store
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Change, Put
from shoal_common.api.objects import Service, Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import ContainerSpec, Reservations, Resources, ServiceSpec, TaskSpec
from shoal_common.api.states import TaskState
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster
from testkit.virtual_nodes import generate_id, propose_in_batches, ready_node_changes


class Scenario:
    """A simulated cluster with ready nodes, services and pending tasks."""

    def __init__(self, *, nodes: int, services: int, tasks: int, reserve: int = 0) -> None:
        self.nodes = nodes
        self.services = services
        self.tasks = tasks
        self._reserve = reserve

    def generate_cluster(self) -> Iterator[Change]:
        yield Put(object=new_cluster(id=generate_id()))
        yield from ready_node_changes(generate_id() for _ in range(self.nodes))
        reserved = (
            Resources(reservations=Reservations(nano_cpus=self._reserve, memory_bytes=self._reserve))
            if self._reserve
            else None
        )
        for number in range(self.services):
            template = TaskSpec(container_spec=ContainerSpec(image=f"image-{number}"), resources=reserved)
            yield Put(
                object=Service(
                    id=generate_id(), spec=ServiceSpec(name=f"service-{number}", task_template=template)
                )
            )

    def generate_pending_tasks(self, store: Store) -> Iterator[Change]:
        services = sorted(store.snapshot.services.values(), key=lambda service: service.id)
        for number in range(self.tasks):
            service = services[number % len(services)]
            yield Put(
                object=Task(
                    id=generate_id(),
                    service_id=service.id,
                    template_version=service.template_version,
                    slot=number // len(services) + 1,
                    status=TaskStatus(state=TaskState.PENDING, timestamp=1),
                )
            )


class Timing(NamedTuple):
    """Wall-clock and CPU time to schedule all tasks."""

    seconds: float
    cpu_seconds: float


async def measure(scenario: Scenario, on_progress: Callable[[int, float], None] | None = None) -> Timing:
    """Run the scheduler until every task is assigned, and return the time taken."""
    store = Store()
    proposer = MemoryProposer(store, SystemClock())
    await propose_in_batches(proposer, scenario.generate_cluster())
    await propose_in_batches(proposer, scenario.generate_pending_tasks(store))
    gc.freeze()
    gc.set_threshold(100_000, 50, 1_000_000)  # avoid full collections, as the daemon does
    wait_for_idle_cpu(timeout=20)
    start, cpu_start = time.perf_counter(), time.process_time()
    async with background(LeaderLoop(Scheduler(SystemClock()), store, proposer, SystemClock()).run):
        revision = store.latest.revision
        while pending := len(store.snapshot.tasks_by_state(TaskState.PENDING)):
            if on_progress is not None:
                on_progress(scenario.tasks - pending, time.process_time() - cpu_start)
            revision = await store.latest.wait_change(revision)
    return Timing(time.perf_counter() - start, time.process_time() - cpu_start)


CASES = (
    ("scheduler.grouped_1kn_100kt", Scenario(nodes=1_000, services=10, tasks=100_000), 10_100, 30_000, 3),
    ("scheduler.oneoff_1kn_10kt", Scenario(nodes=1_000, services=10_000, tasks=10_000), 5_600, 17_000, 5),
    ("scheduler.oneoff_100kn_1kt", Scenario(nodes=100_000, services=1_000, tasks=1_000), 33, 1_000, 3),
    (
        "scheduler.grouped_reserving_1kn_100kt",
        Scenario(nodes=1_000, services=10, tasks=100_000, reserve=1 << 20),
        None,
        30_000,
        1,
    ),
    (
        "scheduler.oneoff_reserving_1kn_10kt",
        Scenario(nodes=1_000, services=10_000, tasks=10_000, reserve=1 << 20),
        None,
        17_000,
        1,
    ),
)


async def run(*, quick: bool) -> list[Measurement]:
    """Measure tasks scheduled per second and per CPU second. The latter is less sensitive to other load."""
    measurements = []
    for metric, scenario, peer, target, repeats in CASES:
        timings = [await measure(scenario) for _ in range(1 if quick else repeats)]
        peers = () if peer is None else (float(peer),)
        measurements.append(
            Measurement(
                metric,
                "tasks/s",
                [scenario.tasks / timing.seconds for timing in timings],
                peers,
                f">= {target:,}",
            )
        )
        measurements.append(
            Measurement(
                f"{metric}_cpu", "tasks/cpu-s", [scenario.tasks / timing.cpu_seconds for timing in timings]
            )
        )
    (RESULTS / "scheduler.svg").write_text(await measure_cost_curve())
    return measurements


async def measure_cost_curve() -> str:
    """Schedule 100,000 tasks and return an SVG chart of the CPU cost per task, in 1% steps.

    The cost must not grow with the number of assigned tasks.
    """
    scenario = Scenario(nodes=1_000, services=10, tasks=100_000)
    checkpoints: list[tuple[int, float]] = [(0, 0.0)]

    def record_progress(placed: int, seconds: float) -> None:
        if placed >= len(checkpoints) * scenario.tasks // 100:
            checkpoints.append((placed, seconds))

    await measure(scenario, record_progress)
    costs = [
        (cpu_after - cpu_before) * 1e6 / (placed - placed_before)
        for (placed_before, cpu_before), (placed, cpu_after) in itertools.pairwise(checkpoints)
    ]
    first, last = (statistics.median(window) for window in (costs[:10], costs[-10:]))
    caption = (
        f"processor time a task, in µs, by tasks already placed: 0 to {scenario.tasks:,} of {scenario.services} "
        f"services on {scenario.nodes:,} nodes; "
        f"the first point also sorts all that wait; median of the first tenth {first:.0f}, of the last "
        f"{last:.0f}"
    )
    print(f"\n{caption}")
    y_max = max(costs)
    return render_svg(caption, [*render_y_axis(y_max), render_polyline(costs, y_max, "#1f6f8b")])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="one run of each")
    args = parser.parse_args()
    publish_results("scheduler", asyncio.run(run(quick=args.quick)))


if __name__ == "__main__":
    main()
