"""Benchmark a manager's memory and disk growth over a million small writes.

    python -m bench.consensus.growth [--writes 1000000]

Runs a single Raft member with the real driver, the store, and LMDB with fsync. 64 writers update the labels
of 500 services, recording each request ID as `service update` does. Usage is sampled every 0.1 s. Each data
point is the peak over 20,000 writes, so it includes the overlap of an old and a new snapshot. Writes
bench/results/growth.json and growth.svg.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import uvloop
from msgspec.structs import replace

from bench.charts import render_polyline, render_svg, render_y_axis
from bench.consensus.stall import Member
from bench.report import RESULTS, Measurement, publish_results
from manager.raft.config import RaftConfig
from node_agent.process import system
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, RecordRequest
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.specs import ContainerSpec, ReplicatedMode, ServiceMode, ServiceSpec, TaskSpec
from testkit.fakes.memory_raft import MemoryNetwork
from testkit.virtual_nodes import read_rss_bytes

SERVICES, WRITERS = 500, 64
WRITES_PER_POINT = 20_000
SAMPLE_INTERVAL = 0.1
MEMORY_COLOR, DISK_COLOR = "#1f6f8b", "#c0392b"


class UsageSampler:
    """Records peak memory and disk usage in MiB per `WRITES_PER_POINT` writes."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.writes = 0
        self.memory: list[float] = []
        self.disk: list[float] = []

    async def run(self) -> None:
        while True:
            self.sample()
            await asyncio.sleep(SAMPLE_INTERVAL)

    def sample(self) -> None:
        for points, usage in (
            (self.memory, read_rss_bytes() / 2**20),
            (self.disk, read_disk_usage_mib(self._directory)),
        ):
            points.extend([0.0] * (self.writes // WRITES_PER_POINT + 1 - len(points)))
            points[-1] = max(points[-1], usage)


def read_disk_usage_mib(directory: Path) -> float:
    """Return the allocated size of a directory tree, excluding holes. Tolerates concurrent deletion."""
    total = 0
    for file in directory.rglob("*"):
        try:
            total += file.stat().st_blocks * 512
        except FileNotFoundError:
            continue
    return total / 2**20


async def run_writer(member: Member, sampler: UsageSampler, service_ids: Sequence[Id], writes: int) -> None:
    while sampler.writes < writes:
        for service_id in service_ids:
            service = member.store.snapshot.services[service_id]
            spec = replace(service.spec, labels={"write": str(sampler.writes)})
            change = Put(
                object=replace(service, spec=spec, previous_spec=service.spec, history=()),
                base=service.version,
            )
            await member.proposer.propose(
                [change, RecordRequest(request_id=system.generate_id(), object_id=service_id)]
            )
            sampler.writes += 1


async def measure(directory: Path, writes: int) -> UsageSampler:
    member = Member("a", directory, MemoryNetwork(), should_bootstrap=True, config=RaftConfig())
    sampler = UsageSampler(directory)
    system.tune_gc()
    start = time.monotonic()
    async with background(member.raft.run):
        async for leadership in member.raft.leadership.values():
            if leadership.is_established:
                break
        ids = [system.generate_id() for _ in range(SERVICES)]
        mode, template = (
            ServiceMode(replicated=ReplicatedMode(replicas=0)),
            TaskSpec(container_spec=ContainerSpec(image="image")),
        )
        for number, service_id in enumerate(ids):
            spec = ServiceSpec(name=f"service-{number}", mode=mode, task_template=template)
            await member.proposer.propose([Put(object=Service(id=service_id, spec=spec))])
        async with background(sampler.run), asyncio.TaskGroup() as writers:
            for number in range(WRITERS):
                writers.create_task(run_writer(member, sampler, ids[number::WRITERS], writes))
    member.storage.close()
    print(f"{sampler.writes} writes in {time.monotonic() - start:.0f} s")
    return sampler


def render_chart(sampler: UsageSampler) -> str:
    y_max = max(*sampler.memory, *sampler.disk)
    caption = (
        f"{sampler.writes:,} small writes from left to right: MiB of memory (blue), MiB of log and "
        "snapshots on disk (red)"
    )
    return render_svg(
        caption,
        (
            *render_y_axis(y_max),
            render_polyline(sampler.memory, y_max, MEMORY_COLOR),
            render_polyline(sampler.disk, y_max, DISK_COLOR),
        ),
    )


def build_measurements(sampler: UsageSampler) -> list[Measurement]:
    """Compare peak usage in the first and last tenth of the run.

    The first tenth fills the bounded structures: request IDs, histories, and the log up to its first
    snapshots. Usage should be flat afterwards.
    """
    rows = []
    for name, points in (("rss", sampler.memory), ("disk", sampler.disk)):
        tenth = max(1, len(points) // 10)
        early, late = max(points[:tenth]), max(points[-tenth:])
        rows += [
            Measurement(f"growth.{name}_first_tenth_mib", "MiB", [early]),
            Measurement(f"growth.{name}_last_tenth_mib", "MiB", [late]),
            Measurement(f"growth.{name}_last_to_first", "", [late / early], target="<= 1.2"),
        ]
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--writes", type=int, default=1_000_000)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="shoal-bench-growth-", dir="/var/tmp") as directory:
        sampler = uvloop.run(measure(Path(directory), args.writes))
    publish_results("growth", build_measurements(sampler))
    (RESULTS / "growth.svg").write_text(render_chart(sampler))


if __name__ == "__main__":
    main()
