"""Makes build steps yield to running services, and notices when the OOM killer ends one.

BuildKit's steps inherit dockerd's protection from the OOM killer, and no setting or API parameter changes
that. While a build request is open, the daemon therefore watches the directory in which BuildKit creates each
step's bundle, and finds the step's cgroup by that name. This works with any local dockerd and any client.

Before the kernel kills anything, it evicts and rereads the code of running programs, which can freeze a host
for minutes, including this daemon. The daemon therefore kills the largest step just before that point. A
cgroup limit would also shrink the heaps of Java and Node.js, and so break builds that fit.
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
RESERVED_SHARE, MAX_RESERVED_MEMORY = 1 / 16, 64 << 20
"""The memory that builds must leave for the code of running programs."""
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
            if self._steps is not None and await asyncio.to_thread(self._steps.poll):
                log.warning("the node ran out of memory, so a build step was killed")
                self._killed_at = self._clock.monotonic()


def is_out_of_memory(meminfo: str) -> bool:
    """Return True if /proc/meminfo shows less than the reserve, counting free swap."""
    sizes = {name: int(size) << 10 for name, size, *_ in map(str.split, meminfo.splitlines())}
    reserve = min(RESERVED_SHARE * sizes.get("MemTotal:", 0), MAX_RESERVED_MEMORY)
    return sizes.get("MemAvailable:", reserve) + sizes.get("SwapFree:", 0) < reserve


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

    def poll(self) -> bool:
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
        return was_killed or self._prevent_thrashing()

    def _prevent_thrashing(self) -> bool:
        """Kill the largest step if the host is out of memory, and return True if so."""
        if not self._cgroups or not is_out_of_memory(_read_text(Path("/proc/meminfo"))):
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
    return sum(int(line.split()[1]) for line in _read_text(file).splitlines() if line.startswith("oom_kill "))


def _read_text(file: Path) -> str:
    with suppress(OSError):
        return file.read_text()
    return ""


def _list_directories(parent: Path) -> set[str]:
    with suppress(OSError), os.scandir(parent) as entries:
        return {entry.name for entry in entries if entry.is_dir()}
    return set()
