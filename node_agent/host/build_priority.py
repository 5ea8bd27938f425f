"""Makes build steps yield to running services, and notices when the OOM killer ends one.

BuildKit's steps inherit dockerd's protection from the OOM killer, and no setting or API parameter changes
that. While a build request is open, the daemon therefore watches the directory in which BuildKit creates each
step's bundle, and finds the step's cgroup by that name. This works with any local dockerd and any client.

Before the kernel kills anything, it evicts and rereads the code of running programs, which can freeze a host
for minutes. The daemon ends that by killing the largest step itself.
"""

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import ShoalError
from shoal_common.system.background_priority import CPU_WEIGHTS, expose_to_oom_killer
from worker.engines.cgroups import find_cgroup_dir, list_cgroup_pids
from worker.engines.docker.client import EngineClient

log = logging.getLogger(__name__)

POLL_INTERVAL = 0.05
"""Seconds for which a new step may still have the engine's priority."""
MAX_POLL_INTERVAL = 0.5
THRASHING_PERIOD, THRASHING_SHARE = 5.0, 0.5
"""A host is thrashing if processes wait for memory for this share of so many seconds."""
LOW_MEMORY = 256 << 20
"""With more memory and swap available, the waits have another cause, such as a container's limit."""
MIN_VICTIM_SIZE = 64 << 20
_VMSTAT = Path("/proc/vmstat")


class BuildMonitor:
    def __init__(self, client: EngineClient, clock: Clock) -> None:
        self._client, self._clock = client, clock
        self._requests = WatchedValue(0)
        self._steps: _BuildSteps | None = None
        self._lock = asyncio.Lock()
        self._bundles: Path | None = None
        self._killed_at: float | None = None

    @asynccontextmanager
    async def track_build(self) -> AsyncIterator[None]:
        if self._bundles is None:
            with suppress(ShoalError):  # the build reports what is wrong with the engine
                root = (await self._client.request_checked("GET", "/info")).json().get("DockerRootDir")
                self._bundles = Path(root, "buildkit/executor") if root else None
        if self._steps is None and self._bundles is not None:
            self._steps = _BuildSteps(self._bundles)
        self._requests.set(self._requests.value + 1)
        try:
            yield
        finally:
            self._requests.set(self._requests.value - 1)

    async def run(self) -> None:
        while True:
            await self._requests.wait_until(lambda _: self._steps is not None)
            try:
                duration = 0.0
                while self._requests.value:
                    # On a slow host, polling must not take the CPU that the build is giving up.
                    await self._clock.sleep(min(max(POLL_INTERVAL, 10 * duration), MAX_POLL_INTERVAL))
                    started_at = self._clock.monotonic()
                    await self._poll()
                    duration = self._clock.monotonic() - started_at
            finally:
                if self._steps is not None:
                    self._steps.restore_shared_weights()
                self._steps = None

    async def measure_time_since_kill(self) -> float | None:
        """Return the seconds since a build's process was last killed for lack of memory, or None."""
        await self._poll()
        return None if self._killed_at is None else self._clock.monotonic() - self._killed_at

    async def _poll(self) -> None:
        async with self._lock:
            if self._steps is not None and await asyncio.to_thread(self._steps.poll, self._clock.monotonic()):
                log.warning("the node ran out of memory, so a build step was killed")
                self._killed_at = self._clock.monotonic()


class ThrashingDetector:
    """Compares successive readings of /proc/pressure/memory and /proc/meminfo."""

    def __init__(self) -> None:
        self._read_at = float("-inf")
        self._stalled = 0.0

    def is_due(self, now: float) -> bool:
        return now - self._read_at >= THRASHING_PERIOD

    def observe(self, now: float, pressure: str, meminfo: str) -> bool:
        """Return True if the host is out of memory, and has mostly waited for it since the last reading."""
        stalled = int(pressure.partition("total=")[2].split()[0]) / 1e6
        share = (stalled - self._stalled) / (now - self._read_at)
        self._read_at, self._stalled = now, stalled
        lines = (line for line in meminfo.splitlines() if line.startswith(("MemAvailable:", "SwapFree:")))
        return share >= THRASHING_SHARE and sum(int(line.split()[1]) for line in lines) * 1024 < LOW_MEMORY


class _BuildSteps:
    """The build steps that start after this object is created."""

    def __init__(self, bundles: Path) -> None:
        self._bundles = bundles
        self._ignored_names = _list_directories(bundles)
        self._ignored_pids = set(os.listdir("/proc"))
        self._cgroups: dict[str, Path] = {}
        self._exposed: set[int] = set()
        self._shared_weights: dict[Path, str] = {}
        self._host_kills = _read_oom_kills(_VMSTAT)
        self._thrashing = ThrashingDetector()

    def poll(self, now: float) -> bool:
        """Lower the priority of new steps. Return True if one has lost a process for lack of memory."""
        names = _list_directories(self._bundles) - self._ignored_names
        for name in names - self._cgroups.keys():
            self._adopt(name)
        pids = {pid for cgroup in self._cgroups.values() for pid in list_cgroup_pids(cgroup)}
        for pid in pids - self._exposed:
            expose_to_oom_killer(pid)
        self._exposed = pids

        before, self._host_kills = self._host_kills, _read_oom_kills(_VMSTAT)
        was_killed = self._host_kills > before and any(map(_may_be_victim, self._cgroups.values()))
        self._cgroups = {name: cgroup for name, cgroup in self._cgroups.items() if name in names}
        return was_killed or self._end_thrashing(now)

    def _end_thrashing(self, now: float) -> bool:
        """Kill the largest step if the host is thrashing, and return True if so."""
        if not self._cgroups or not self._thrashing.is_due(now):
            return False
        try:
            pressure, meminfo = Path("/proc/pressure/memory").read_text(), Path("/proc/meminfo").read_text()
        except OSError:
            return False  # the kernel doesn't measure pressure
        if not self._thrashing.observe(now, pressure, meminfo):
            return False
        pids = max(map(list_cgroup_pids, self._cgroups.values()), key=_measure_resident_size)
        if _measure_resident_size(pids) < MIN_VICTIM_SIZE:
            return False
        for pid in pids:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        return True

    def _adopt(self, name: str) -> None:
        """Find the step's cgroup, if its first process has started, and lower its CPU weight."""
        for pid in filter(str.isdecimal, set(os.listdir("/proc")) - self._ignored_pids):
            memory, cpu = (find_cgroup_dir(int(pid), name, controller) for controller in ("memory", "cpu"))
            if memory is not None and cpu is not None:
                self._cgroups[name] = memory
                self._lower_cpu_weight(cpu)
                return

    def _lower_cpu_weight(self, cgroup: Path) -> None:
        # A weight counts only among siblings. With the cgroupfs driver, the steps have a parent of their own.
        is_shared = cgroup.parent.name == "buildkit"
        for name, weight in CPU_WEIGHTS.items():
            file = (cgroup.parent if is_shared else cgroup) / name
            with suppress(OSError):
                if int(previous := file.read_text()) > weight:
                    file.write_text(str(weight))
                    if is_shared:
                        self._shared_weights[file] = previous

    def restore_shared_weights(self) -> None:
        for file, weight in list(self._shared_weights.items()):
            with suppress(OSError):
                file.write_text(weight)


def _measure_resident_size(pids: list[int]) -> int:
    pages = 0
    for pid in pids:
        with suppress(OSError):
            pages += int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def _may_be_victim(cgroup: Path) -> bool:
    """Return True if the cgroup counts a kill, or has just been removed along with its counter."""
    counters = (cgroup / "memory.events", cgroup / "memory.oom_control")
    return any(map(_read_oom_kills, counters)) or not cgroup.exists()


def _read_oom_kills(file: Path) -> int:
    with suppress(OSError):
        lines = file.read_text().splitlines()
        return sum(int(line.split()[1]) for line in lines if line.startswith("oom_kill "))
    return 0


def _list_directories(parent: Path) -> set[str]:
    with suppress(OSError), os.scandir(parent) as entries:
        return {entry.name for entry in entries if entry.is_dir()}
    return set()
