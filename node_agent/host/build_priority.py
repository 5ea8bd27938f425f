"""Makes build steps yield to running services, and notices when the OOM killer ends one.

BuildKit's steps inherit dockerd's protection from the OOM killer, and no setting or API parameter changes
that. While a build request is open, the daemon therefore watches the directory in which BuildKit creates each
step's bundle, and finds the step's cgroup by that name. This works with any local dockerd and any client.
"""

import asyncio
import logging
import os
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
                while self._requests.value:
                    await self._clock.sleep(POLL_INTERVAL)
                    await self._poll()
            finally:
                if self._steps is not None:
                    self._steps.restore_shared_weights()
                self._steps = None

    async def measure_time_since_kill(self) -> float | None:
        """Return the seconds since the OOM killer last ended a process of a build, or None."""
        await self._poll()
        return None if self._killed_at is None else self._clock.monotonic() - self._killed_at

    async def _poll(self) -> None:
        async with self._lock:
            if self._steps is not None and await asyncio.to_thread(self._steps.poll):
                log.warning("the node ran out of memory, and the kernel killed a build step")
                self._killed_at = self._clock.monotonic()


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
        """Lower the priority of new steps. Return True if one has lost a process to the OOM killer."""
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
        return was_killed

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
