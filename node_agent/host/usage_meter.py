"""Sampling of CPU and memory usage per node and per task, and of relayed traffic.

Samples are read from the kernel every few seconds and sent to the managers with the next heartbeat.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from shoal_common.aio.clock import Clock, align_interval
from shoal_common.api.assignment import NodeUsage, RelayedTraffic, TaskUsage
from shoal_common.api.ids import Id
from worker.engines.cgroups import CgroupMount, CgroupUsageReader, open_usage_reader, parse_cgroup_mounts

log = logging.getLogger(__name__)

SAMPLE_INTERVAL = 5.0
"""Seconds. `bench/resources/usage.py` measures the overhead."""
RELAY_IDLE_TIMEOUT = 600.0
"""Seconds without traffic after which a relayed pair is no longer reported."""
BATCH_SIZE = 50
"""Number of tasks to sample before yielding to the event loop."""
_CLOCK_TICKS = os.sysconf("SC_CLK_TCK")


RunningContainer = tuple[str, int]
"""(container ID, PID)."""


class CounterSample(NamedTuple):
    """A cumulative counter (CPU nanoseconds or bytes) and its sample time in seconds."""

    used: int
    at: float

    def rate(self, previous: CounterSample | None) -> int | None:
        """Return the per-second rate since `previous`, or None if there is no earlier sample."""
        if previous is None or self.at <= previous.at:
            return None
        # Clamp in case the counter was reset.
        return max(0, round((self.used - previous.used) / (self.at - previous.at)))


async def _no_relayed_traffic() -> Mapping[tuple[Id, Id], int]:
    return {}


class UsageMeter:
    """Periodic usage sampler. `pop_usage` returns the latest sample for a heartbeat."""

    def __init__(
        self,
        get_running: Callable[[], Mapping[Id, RunningContainer]],
        clock: Clock,
        *,
        fetch_relayed_bytes: Callable[[], Awaitable[Mapping[tuple[Id, Id], int]]] = _no_relayed_traffic,
        on_oom_kills: Callable[[Id, int], None] = lambda _task_id, _count: None,
        on_readings: Callable[[Mapping[Id, tuple[int, int]]], None] = lambda _readings: None,
        proc: Path = Path("/proc"),
    ) -> None:
        """`fetch_relayed_bytes` returns the cumulative bytes relayed for each pair of nodes. `on_oom_kills`
        gets each sample of a task that has lost processes for lack of memory. `on_readings` gets the total
        CPU time and the memory of all running tasks.
        """
        self._on_readings = on_readings
        self._on_oom_kills = on_oom_kills
        self._get_running = get_running
        self._clock = clock
        self._fetch_relayed_bytes = fetch_relayed_bytes
        self._relay_samples: Mapping[tuple[Id, Id], CounterSample] = {}
        self._relayed_at: float | None = None
        self._last_traffic: dict[tuple[Id, Id], float] = {}
        self._proc = proc
        self._reading = asyncio.Lock()
        self._cgroup_mounts: Mapping[str, CgroupMount] | None = None
        self._cgroups: dict[tuple[Id, RunningContainer], CgroupUsageReader | None] = {}
        self._task_samples: dict[Id, CounterSample] = {}
        self._node_sample: CounterSample | None = None
        self._unreported: NodeUsage | None = None

    def pop_usage(self) -> NodeUsage | None:
        """Return the latest sample, or None if there is no new one since the last call."""
        usage, self._unreported = self._unreported, None
        return usage

    async def run(self) -> None:
        """Sample until canceled."""
        try:
            while True:
                try:
                    self._unreported = await self.measure() or self._unreported
                except (OSError, ValueError, LookupError) as error:
                    # Usage reporting is best effort.
                    log.debug("failed to measure node resource usage: %r", error)
                await self._clock.sleep(align_interval(self._clock.monotonic(), SAMPLE_INTERVAL))
        finally:
            for cgroup in self._cgroups.values():
                _close(cgroup)

    async def measure(self) -> NodeUsage | None:
        """Take one sample. Returns None on the first call, because a rate needs two samples."""
        previous, self._task_samples = self._task_samples, {}
        tasks = []
        for task_id, (cpu, memory, oom_kills) in (await self.read_tasks()).items():
            self._task_samples[task_id] = cpu
            if (rate := cpu.rate(previous.get(task_id))) is not None:
                tasks.append(TaskUsage(task_id, rate, memory, oom_kills))
        previous_node = self._node_sample
        self._node_sample = CounterSample(
            parse_cpu_time((self._proc / "stat").read_text()), self._clock.monotonic()
        )
        nano_cpus = self._node_sample.rate(previous_node)
        if nano_cpus is None:
            return None
        return NodeUsage(
            nano_cpus=nano_cpus,
            memory_bytes=parse_used_memory((self._proc / "meminfo").read_text()),
            tasks=tuple(tasks),
            relayed=await self._measure_relayed(),
        )

    async def read_tasks(self) -> dict[Id, tuple[CounterSample, int, int]]:
        """Read each running task's CPU time, memory and OOM kills, and call the callbacks."""
        readings = {}
        # A scrape can overlap with a sample, and the callbacks must get their readings in order.
        async with self._reading:
            self._sync_cgroups(self._get_running())
            for count, ((task_id, _), cgroup) in enumerate(list(self._cgroups.items()), 1):
                if cgroup is not None and (reading := self._read_task(task_id, cgroup)) is not None:
                    readings[task_id] = reading
                if count % BATCH_SIZE == 0:
                    await asyncio.sleep(0)
            self._on_readings({key: (cpu.used, memory) for key, (cpu, memory, _) in readings.items()})
        return readings

    async def _measure_relayed(self) -> tuple[RelayedTraffic, ...]:
        previous, sampled_at = self._relay_samples, self._clock.monotonic()
        self._relay_samples = {
            pair: CounterSample(size, sampled_at)
            for pair, size in (await self._fetch_relayed_bytes()).items()
        }
        relayed = []
        for pair, sample in sorted(self._relay_samples.items()):
            # Assume that a new pair started at 0, so that short transfers are not missed.
            start = None if self._relayed_at is None else CounterSample(0, self._relayed_at)
            rate = sample.rate(previous.get(pair, start))
            if pair not in previous or previous[pair].used != sample.used:
                self._last_traffic[pair] = sampled_at
            if rate is not None and sampled_at - self._last_traffic[pair] < RELAY_IDLE_TIMEOUT:
                relayed.append(RelayedTraffic(nodes=pair, bytes_per_second=rate))
        self._relayed_at = sampled_at
        return tuple(relayed)

    def _sync_cgroups(self, running: Mapping[Id, RunningContainer]) -> None:
        """Open the cgroups of new containers and close those of exited containers."""
        # Cgroup mounts don't change at runtime.
        if self._cgroup_mounts is None:
            self._cgroup_mounts = parse_cgroup_mounts(
                (self._proc / "self/mountinfo").read_text(errors="replace")
            )
        for key in self._cgroups.keys() - running.items():
            _close(self._cgroups.pop(key))
        for task_id, (container_id, pid) in running.items():
            if (key := (task_id, (container_id, pid))) not in self._cgroups:
                self._cgroups[key] = open_usage_reader(
                    pid, container_id, self._cgroup_mounts, proc=self._proc
                )

    def _read_task(self, task_id: Id, cgroup: CgroupUsageReader) -> tuple[CounterSample, int, int] | None:
        try:
            cpu_time, memory = cgroup.read()
        except OSError, ValueError:
            return None  # the container has exited
        if cgroup.oom_kills:
            self._on_oom_kills(task_id, cgroup.oom_kills)
        return CounterSample(cpu_time, self._clock.monotonic()), memory, cgroup.oom_kills


def _close(cgroup: CgroupUsageReader | None) -> None:
    if cgroup is not None:
        cgroup.close()


# -- /proc parsing -------------------------------------------------------------------------------------------
def parse_cpu_time(stat: str) -> int:
    """Return the total busy CPU time in nanoseconds from /proc/stat content."""
    # The skipped fields are idle and iowait.
    user, nice, system, _, _, interrupts, soft_interrupts = map(int, stat.split(maxsplit=8)[1:8])
    return (user + nice + system + interrupts + soft_interrupts) * (1_000_000_000 // _CLOCK_TICKS)


def parse_used_memory(meminfo: str) -> int:
    """Return MemTotal minus MemAvailable, in bytes, from /proc/meminfo content."""
    kilobytes = {
        name: int(value.split()[0])
        for name, _, value in (line.partition(":") for line in meminfo.splitlines()[:3])
    }
    return 1024 * (kilobytes["MemTotal"] - kilobytes["MemAvailable"])
