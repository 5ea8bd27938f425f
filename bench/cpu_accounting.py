"""Cgroup-based CPU accounting for daemons, their child processes and containers, plus daemon memory usage."""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from testkit.waits import wait_until
from worker.engines.cgroups import V2, parse_cgroup_mounts, parse_cpu_usage

_MOUNTS = parse_cgroup_mounts(Path("/proc/self/mountinfo").read_text())
_CONTROLLER = "cpuacct" if "cpuacct" in _MOUNTS else V2
_USAGE_FILE = "cpu.stat" if _CONTROLLER == V2 else "cpuacct.usage"


class BenchmarkCgroup:
    """A cgroup created by the benchmark for resource accounting."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.procs_file = directory / "cgroup.procs"

    def add_processes(self, pids: Iterable[int]) -> None:
        """Move processes into the cgroup. Their future children inherit it, except for containers."""
        for pid in pids:
            self.procs_file.write_text(str(pid))

    def read_cpu_seconds(self) -> float:
        return _read_cpu_seconds(self._directory)

    def read_memory_mib(self, field: str = "Pss") -> float:
        """Return the total memory of the cgroup's processes. With PSS, shared pages count once."""
        kib = 0
        for pid in self.procs_file.read_text().split():
            with suppress(OSError):  # the process exited
                lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
                kib += next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:"))
        return kib / 1024


@contextmanager
def temporary_cgroup(name: str) -> Iterator[BenchmarkCgroup]:
    parent = Path(_MOUNTS[_CONTROLLER].path)
    directory = parent / f"shoal-bench-{name}-{os.getpid()}"
    directory.mkdir()
    try:
        yield BenchmarkCgroup(directory)
    finally:
        wait_until(lambda: _try_remove_cgroup(directory, parent), what=f"{directory} is empty")


@contextmanager
def limit_cpu(pid: int, cores: float) -> Iterator[None]:
    """Limit a process to a share of a core."""
    controller, quota_file = ("cpu", "cpu.cfs_quota_us") if "cpu" in _MOUNTS else (V2, "cpu.max")
    parent = Path(_MOUNTS[controller].path)
    directory = parent / f"shoal-bench-limit-{pid}"
    directory.mkdir()
    try:
        (directory / quota_file).write_text(str(round(cores * 100_000)))
        BenchmarkCgroup(directory).add_processes([pid])
        yield
    finally:
        wait_until(lambda: _try_remove_cgroup(directory, parent), what=f"{directory} is empty")


def _try_remove_cgroup(directory: Path, parent: Path) -> bool:
    """Move the remaining processes to `parent` and remove the cgroup. Return True on success."""
    try:
        for pid in (directory / "cgroup.procs").read_text().split():
            (parent / "cgroup.procs").write_text(pid)
        directory.rmdir()
    except OSError:  # raced with a process exiting or starting
        return False
    return True


def read_container_cpu_seconds(pid: int) -> float:
    """Return a container's total CPU seconds, given the PID of its init process."""
    for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if _CONTROLLER in controllers.split(","):
            return _read_cpu_seconds(Path(_MOUNTS[_CONTROLLER].path + path))
    raise RuntimeError(f"process {pid} is in no group that counts processor time")


def _read_cpu_seconds(directory: Path) -> float:
    return parse_cpu_usage((directory / _USAGE_FILE).read_bytes()) / 1e9
