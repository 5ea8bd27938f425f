"""A node tells what is in use between two looks, by all and by each task, once for each time that it
looked.
"""

import os
from collections.abc import Mapping
from pathlib import Path

from node_agent.host.usage_meter import (
    RELAY_IDLE_TIMEOUT,
    SAMPLE_INTERVAL,
    UsageMeter,
    parse_cpu_time,
    parse_used_memory,
)
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import NodeUsage, TaskUsage

TICK = 1_000_000_000 // os.sysconf("SC_CLK_TCK")
MEMINFO = "MemTotal:       1000 kB\nMemFree:        200 kB\nMemAvailable:   400 kB\nBuffers: 1 kB\n"


class Host:
    """A /proc and a hierarchy of version 2 in a folder."""

    def __init__(self, folder: Path) -> None:
        self.proc, self.groups = folder / "proc", folder / "groups"
        (self.proc / "self").mkdir(parents=True)
        (self.proc / "self/mountinfo").write_text(f"30 23 0:26 / {self.groups} rw - cgroup2 cgroup2 rw\n")
        (self.proc / "meminfo").write_text(MEMINFO)
        self.run_phase(0)
        self.running: dict[str, tuple[str, int]] = {}

    def run_phase(self, ticks: int) -> None:
        """All processors have been busy for so long."""
        (self.proc / "stat").write_text(f"cpu  {ticks} 0 0 77 5 0 0 9 0 0\ncpu0 1 2 3\n")

    def run(self, task_id: str, pid: int, *, used: int, memory: int) -> None:
        """The task's container has used so many microseconds."""
        self.running[task_id] = (f"container{pid}", pid)
        (self.proc / str(pid)).mkdir(exist_ok=True)
        (self.proc / str(pid) / "cgroup").write_text(f"0::/container{pid}\n")
        group = self.groups / f"container{pid}"
        group.mkdir(parents=True, exist_ok=True)
        (group / "cpu.stat").write_text(f"usage_usec {used}\n")
        (group / "memory.current").write_text(f"{memory}\n")
        (group / "memory.stat").write_text("anon 1\ninactive_file 0\n")


async def test_processors_are_counted_between_two_looks(tmp_path: Path) -> None:
    host, clock = Host(tmp_path), ManualClock()
    host.run("t1", 7, used=1_000_000, memory=100)
    meter = UsageMeter(lambda: host.running, clock, proc=host.proc)
    async with background(meter.run):
        await clock.advance(0)
        assert meter.pop_usage() is None, "one look says nothing of a time"
        host.run_phase(10)
        host.run("t1", 7, used=3_500_000, memory=200)
        host.run("t2", 8, used=5, memory=300)
        await clock.advance(SAMPLE_INTERVAL)
        used = round(10 * TICK / SAMPLE_INTERVAL)
        assert meter.pop_usage() == NodeUsage(
            nano_cpus=used, memory_bytes=600 * 1024, tasks=(TaskUsage("t1", 500_000_000, 200),)
        )
        assert meter.pop_usage() is None, "it is told once"
        del host.running["t1"]
        await clock.advance(SAMPLE_INTERVAL)
        assert meter.pop_usage() == NodeUsage(
            nano_cpus=0, memory_bytes=600 * 1024, tasks=(TaskUsage("t2", 0, 300),)
        )


async def test_what_a_relay_passes_on_is_counted_between_two_looks(tmp_path: Path) -> None:
    host, clock = Host(tmp_path), ManualClock()
    passed = {("n1", "n2"): 5000}

    async def passed_on() -> Mapping[tuple[str, str], int]:
        return dict(passed)

    meter = UsageMeter(lambda: host.running, clock, fetch_relayed_bytes=passed_on, proc=host.proc)
    async with background(meter.run):
        seen = []
        for size in (5000, 10_000, 100):
            passed["n1", "n2"] = size
            await clock.advance(SAMPLE_INTERVAL)
            usage = meter.pop_usage()
            assert usage is not None
            seen.append([traffic.bytes_per_second for traffic in usage.relayed])
    assert seen == [[], [1000], [0]], "our rules were removed, and the count began anew"


async def test_a_short_transfer_is_listed_until_the_pair_has_been_idle_for_long(tmp_path: Path) -> None:
    host, clock, passed = Host(tmp_path), ManualClock(), {}

    async def passed_on() -> Mapping[tuple[str, str], int]:
        return dict(passed)

    meter = UsageMeter(lambda: host.running, clock, fetch_relayed_bytes=passed_on, proc=host.proc)
    async with background(meter.run):
        await clock.advance(SAMPLE_INTERVAL)
        passed["n1", "n2"] = 5000
        await clock.advance(SAMPLE_INTERVAL)
        assert [traffic.bytes_per_second for traffic in meter.pop_usage().relayed] == [1000]
        await clock.advance(RELAY_IDLE_TIMEOUT)
        assert meter.pop_usage().relayed == ()


async def test_a_task_that_cannot_be_looked_at_keeps_nobody_else_from_it(tmp_path: Path) -> None:
    host, clock = Host(tmp_path), ManualClock()
    host.run("t1", 7, used=0, memory=100)
    host.running["gone"] = ("container9", 9)
    meter = UsageMeter(lambda: host.running, clock, proc=host.proc)
    assert await meter.measure() is None
    await clock.advance(1)
    measured = await meter.measure()
    assert measured is not None
    assert [task.task_id for task in measured.tasks] == ["t1"]


async def test_a_kernel_that_words_it_otherwise_costs_the_figures_and_not_the_node(tmp_path: Path) -> None:
    host, clock = Host(tmp_path), ManualClock()
    meter = UsageMeter(lambda: host.running, clock, proc=host.proc)
    async with background(meter.run):
        (host.proc / "meminfo").write_text("Mem: some\n")
        await clock.advance(2 * SAMPLE_INTERVAL)
        assert meter.pop_usage() is None
        (host.proc / "meminfo").write_text(MEMINFO)
        await clock.advance(SAMPLE_INTERVAL)
        assert meter.pop_usage() is not None


def test_waiting_for_a_disk_or_for_the_hypervisor_is_no_work() -> None:
    assert parse_cpu_time("cpu  1 2 3 100 200 4 5 300 6 7\n") == 15 * TICK


def test_what_the_kernel_would_give_back_is_not_in_use() -> None:
    assert parse_used_memory(MEMINFO) == 600 * 1024
