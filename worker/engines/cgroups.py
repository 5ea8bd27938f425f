"""Container resource usage from cgroups (v1, v2 or hybrid)."""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from shoal_common.kernel.mountinfo import parse_mountinfo

V2 = ""
"""Controller key for the unified cgroup v2 hierarchy."""
MEMORY_STAT_REFRESH_SAMPLES = 12
"""memory.stat is slow to read, so it is reread only when total usage changes or after this many samples."""
_SHORT_READ_SIZE, _STAT_READ_SIZE = 64, 4096
"""Read sizes for single-line files and for memory.stat, which has about 60 lines."""


class CgroupMount(NamedTuple):
    """A mounted cgroup hierarchy."""

    path: str
    """Mount point."""
    root: str
    """The cgroup at the mount point. Differs from / if this process runs in a container."""


class UsagePaths(NamedTuple):
    """The cgroup files that report a container's resource usage."""

    cpu: str
    """Cumulative CPU time."""
    memory: str
    """Total memory usage."""
    memory_stat: str
    """Breakdown of memory usage."""


# -- cgroup paths --------------------------------------------------------------------------------------------
def parse_cgroup_mounts(mountinfo: str) -> Mapping[str, CgroupMount]:
    """Parse /proc/self/mountinfo into the mount of each controller."""
    by_controller: dict[str, CgroupMount] = {}
    for mount in parse_mountinfo(mountinfo):
        if mount.type == "cgroup2":
            controllers = [V2]
        elif mount.type == "cgroup":
            controllers = mount.options.split(",")
        else:
            continue
        for controller in controllers:
            # A hierarchy can be mounted more than once; the mounts are equivalent.
            by_controller.setdefault(controller, CgroupMount(mount.mount_point, mount.root))
    return by_controller


def parse_container_cgroups(text: str, container_id: str) -> Mapping[str, str]:
    """Parse /proc/PID/cgroup into the container's cgroup for each controller.

    The container's init process may be in a descendant of that cgroup.
    """
    by_controller: dict[str, str] = {}
    for line in text.splitlines():
        _, controllers, path = line.split(":", 2)
        prefix, matched_id, suffix = path.partition(container_id)
        if matched_id:
            group = prefix + matched_id + suffix.partition("/")[0]
            by_controller.update(dict.fromkeys(controllers.split(","), group))
    return by_controller


def resolve_usage_paths(
    cgroup_mounts: Mapping[str, CgroupMount], cgroup_paths: Mapping[str, str]
) -> UsagePaths | None:
    """Return the paths of a container's usage files.

    Returns None if CPU or memory accounting is disabled, or the cgroups are not visible.
    """
    cpu = next(_iter_cgroup_dirs("cpuacct", cgroup_mounts, cgroup_paths), None)
    memory = next(_iter_cgroup_dirs("memory", cgroup_mounts, cgroup_paths), None)
    if cpu is None or memory is None:
        return None
    cpu_version, cpu_dir = cpu
    memory_version, memory_dir = memory
    return UsagePaths(
        cpu=f"{cpu_dir}/{'cpu.stat' if cpu_version == V2 else 'cpuacct.usage'}",
        memory=f"{memory_dir}/{'memory.current' if memory_version == V2 else 'memory.usage_in_bytes'}",
        memory_stat=f"{memory_dir}/memory.stat",
    )


# -- block I/O -----------------------------------------------------------------------------------------------
def read_block_io(
    cgroup_mounts: Mapping[str, CgroupMount], cgroup_paths: Mapping[str, str]
) -> Mapping[str, tuple[int, int]]:
    """Return (bytes read, bytes written) keyed by MAJOR:MINOR; empty if I/O accounting is disabled.

    Raises OSError if the container no longer exists.
    """
    for controller, directory in _iter_cgroup_dirs("blkio", cgroup_mounts, cgroup_paths):
        name = "io.stat" if controller == V2 else "blkio.throttle.io_service_bytes"
        try:
            with open(f"{directory}/{name}") as file:
                return parse_block_io(file.read())
        except FileNotFoundError:
            # The controller is not enabled for the cgroup in this hierarchy.
            continue
    return {}


def parse_block_io(text: str) -> Mapping[str, tuple[int, int]]:
    """Parse lines such as `8:0 Read 4096` (cgroup v1) or `8:0 rbytes=4096 wbytes=0` (v2)."""
    counts: dict[str, dict[str, int]] = {}
    for line in text.splitlines():
        device, *fields = line.replace("=", " ").split()
        # Skip the trailing total line of cgroup v1.
        if ":" in device:
            device_counts = counts.setdefault(device, {})
            for name, count in zip(fields[::2], fields[1::2], strict=True):
                device_counts[name.lower()] = int(count)
    by_device = {}
    for device, counters in counts.items():
        read = counters.get("read", counters.get("rbytes", 0))
        written = counters.get("write", counters.get("wbytes", 0))
        by_device[device] = read, written
    return by_device


# -- cgroup membership ---------------------------------------------------------------------------------------
def warm_up_cgroup_migration() -> None:
    """Move this process into its current cgroup, so that the next cgroup migration does not block.

    After an idle period, the first migration waits for an RCU grace period. Concurrent migrations share that
    wait.
    """
    cgroup_mounts = _read_cgroup_mounts()
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, group = line.split(":", 2)
        # Co-mounted controllers share their cgroups.
        controller = controllers.partition(",")[0]
        for _, directory in _iter_cgroup_dirs(controller, cgroup_mounts, {controller: group}):
            with suppress(OSError):  # the cgroup may not be writable
                Path(directory, "cgroup.procs").write_text(str(os.getpid()))
                return


def find_cgroup_dir(pid: int, container_id: str, controller: str = "") -> Path | None:
    """Return the cgroup directory of the container that `pid` belongs to, or None if it is not visible."""
    cgroup_mounts = _read_cgroup_mounts()
    try:
        cgroup_paths = parse_container_cgroups(Path(f"/proc/{pid}/cgroup").read_text(), container_id)
    except OSError:
        return None
    for candidate in (controller,) if controller else cgroup_paths:
        for _, directory in _iter_cgroup_dirs(candidate, cgroup_mounts, cgroup_paths):
            if os.path.isdir(directory):
                return Path(directory)
    return None


def find_freezer_file(pid: int, container_id: str) -> str | None:
    """Return the freezer control file of the process's container, or None if it is not visible."""
    cgroup_mounts = _read_cgroup_mounts()
    try:
        cgroup_paths = parse_container_cgroups(Path(f"/proc/{pid}/cgroup").read_text(), container_id)
    except OSError:
        return None
    for version, directory in _iter_cgroup_dirs("freezer", cgroup_mounts, cgroup_paths):
        file = f"{directory}/{'cgroup.freeze' if version == V2 else 'freezer.state'}"
        if os.path.exists(file):
            return file
    return None


def list_cgroup_pids(directory: Path) -> list[int]:
    """Return the PIDs in a cgroup and its descendants, which exist if the container runs systemd."""
    pids: list[int] = []
    for path, _, _ in os.walk(directory):
        with suppress(OSError):  # the cgroup was removed concurrently
            pids += map(int, Path(path, "cgroup.procs").read_text().split())
    return pids


def was_oom_killed(cgroup_mounts: Mapping[str, CgroupMount], cgroup: str) -> bool:
    """Return True if the OOM killer killed a process in the cgroup. False if the cgroup no longer exists."""
    for version, directory in _iter_cgroup_dirs("memory", cgroup_mounts, {"memory": cgroup, V2: cgroup}):
        with suppress(OSError):
            return _read_oom_kills(directory, is_v2=version == V2) > 0
    return False


def has_oom_kills(pid: int, container_id: str) -> bool:
    """Like `was_oom_killed`, for the running container that `pid` belongs to."""
    try:
        cgroup_paths = parse_container_cgroups(Path(f"/proc/{pid}/cgroup").read_text(), container_id)
    except OSError:
        return False
    cgroup = cgroup_paths.get("memory") or cgroup_paths.get(V2)
    return cgroup is not None and was_oom_killed(_read_cgroup_mounts(), cgroup)


@cache
def _read_cgroup_mounts() -> Mapping[str, CgroupMount]:
    """Cached, because the mount table grows with each container, and cgroup mounts don't change."""
    return parse_cgroup_mounts(Path("/proc/self/mountinfo").read_text(errors="replace"))


def _read_oom_kills(directory: str, *, is_v2: bool) -> int:
    with open(f"{directory}/{'memory.events' if is_v2 else 'memory.oom_control'}") as file:
        return sum(int(line.split()[1]) for line in file if line.startswith("oom_kill "))


def _iter_cgroup_dirs(
    controller: str, cgroup_mounts: Mapping[str, CgroupMount], cgroup_paths: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    """Yield (hierarchy key, directory) for the container's cgroups that may have this controller."""
    # On a hybrid host, each controller is bound to either v1 or v2.
    for version in (controller, V2):
        if version in cgroup_mounts and version in cgroup_paths:
            mount, path = cgroup_mounts[version], cgroup_paths[version]
            # Inside a container, only a subtree of the hierarchy is mounted.
            if mount.root != "/":
                path = path.removeprefix(mount.root)
            yield version, mount.path + path


# -- usage sampling ------------------------------------------------------------------------------------------
class CgroupUsageReader:
    """Samples a container's usage from open files. Reopening them per sample is five times slower."""

    def __init__(self, paths: UsagePaths) -> None:
        """Open the usage files. Raises OSError."""
        self._fds: list[int] = []
        self._sample_count = 0
        self._memory_path = paths.memory
        self.oom_kills = 0
        """Number of processes that the OOM killer has ended, as of the last `read`."""
        self._memory_total = 0
        self._reclaimable = 0
        """The reclaimable part of `_memory_total`."""
        try:
            for path in paths:
                self._fds.append(os.open(path, os.O_RDONLY | os.O_CLOEXEC))
        except OSError:
            self.close()
            raise

    def read(self) -> tuple[int, int]:
        """Return cumulative CPU time in nanoseconds and memory usage in bytes.

        Raises OSError if the container no longer exists.
        """
        cpu_fd, memory_fd, stat_fd = self._fds
        cpu_time, memory_total = (
            parse_cpu_usage(os.pread(cpu_fd, _SHORT_READ_SIZE, 0)),
            int(os.pread(memory_fd, _SHORT_READ_SIZE, 0)),
        )
        if (
            self._sample_count % MEMORY_STAT_REFRESH_SAMPLES == 0
            or abs(memory_total - self._memory_total) > memory_total // 32
        ):
            self._memory_total, self._reclaimable = (
                memory_total,
                parse_reclaimable_memory(os.pread(stat_fd, _STAT_READ_SIZE, 0)),
            )
        directory, name = os.path.split(self._memory_path)
        with suppress(OSError):
            self.oom_kills = _read_oom_kills(directory, is_v2=name == "memory.current")
        self._sample_count += 1
        return cpu_time, max(0, memory_total - self._reclaimable)

    def close(self) -> None:
        """Close the files, which would otherwise pin a removed cgroup."""
        while self._fds:
            os.close(self._fds.pop())


def parse_cpu_usage(text: bytes) -> int:
    """Return CPU time in nanoseconds from cpuacct.usage (v1) or cpu.stat (v2)."""
    if text.startswith(b"usage_usec "):
        return 1000 * _parse_int_at(text, len(b"usage_usec "))
    return int(text)


def parse_reclaimable_memory(content: bytes) -> int:
    """Return the size of the inactive page cache in bytes. `docker stats` also excludes it from usage."""
    # In cgroup v1, only the total_ counter includes descendants.
    for name in (b"\ntotal_inactive_file ", b"\ninactive_file "):
        if (offset := content.find(name)) >= 0:
            return _parse_int_at(content, offset + len(name))
    return 0


def _parse_int_at(content: bytes, offset: int) -> int:
    """Parse the integer between `offset` and the end of the line."""
    return int(content[offset : content.index(b"\n", offset)])


def open_usage_reader(
    pid: int, container_id: str, cgroup_mounts: Mapping[str, CgroupMount], *, proc: Path
) -> CgroupUsageReader | None:
    """Return a usage reader for the container, or None if its cgroups cannot be read."""
    try:
        files = resolve_usage_paths(
            cgroup_mounts, parse_container_cgroups((proc / str(pid) / "cgroup").read_text(), container_id)
        )
        return None if files is None else CgroupUsageReader(files)
    except OSError:
        return None
