"""Freezes and thaws containers with the cgroup freezer, which is transparent to their processes.

The engine is not involved. A cgroup is identified by its control file: `freezer.state` in cgroup v1, or
`cgroup.freeze` in v2.
"""

import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from shoal_common.api.values import Value
from shoal_common.kernel.mountinfo import parse_mountinfo

_FREEZE_TIMEOUT = 5.0
_STATE_VALUES = {"freezer.state": ("FROZEN", "THAWED"), "cgroup.freeze": ("1", "0")}


class FreezerHierarchy(Value, frozen=True, kw_only=True):
    """A mounted cgroup hierarchy that supports freezing."""

    mount_point: str = msgspec.field(name="Folder")
    controller: str
    """Controller name in /proc/PID/cgroup. Empty for cgroup v2."""
    control_file: str = msgspec.field(name="File")


def find_freezer_hierarchy(mountinfo: str) -> FreezerHierarchy | None:
    """Find the freezer hierarchy in the contents of /proc/self/mountinfo.

    Prefers v1 if both versions are mounted, as engines do.
    """
    unified = None
    for mount in parse_mountinfo(mountinfo):
        if mount.type == "cgroup" and "freezer" in mount.options.split(","):
            return FreezerHierarchy(
                mount_point=mount.mount_point, controller="freezer", control_file="freezer.state"
            )
        if mount.type == "cgroup2" and unified is None:
            unified = FreezerHierarchy(
                mount_point=mount.mount_point, controller="", control_file="cgroup.freeze"
            )
    return unified


def get_control_file(cgroups: str, hierarchy: FreezerHierarchy) -> Path | None:
    """Return a process's freezer control file, given the contents of /proc/PID/cgroup.

    Returns None for the root cgroup, which is shared with other processes.
    """
    for line in cgroups.splitlines():
        _, controllers, group = line.split(":", 2)
        if hierarchy.controller in controllers.split(",") and group.strip("/"):
            return Path(hierarchy.mount_point, group.lstrip("/"), hierarchy.control_file)
    return None


def find_control_files(pids: Iterable[int]) -> Sequence[Path]:
    """Return the control files of the running processes, skipping cgroups that are already frozen."""
    hierarchy = find_freezer_hierarchy(Path("/proc/self/mountinfo").read_text())
    if hierarchy is None:
        return []
    files: list[Path] = []
    for pid in pids:
        with suppress(OSError):  # the process has exited
            control_file = get_control_file(Path(f"/proc/{pid}/cgroup").read_text(), hierarchy)
            if (
                control_file is not None
                and control_file.read_text().strip() == _STATE_VALUES[control_file.name][1]
            ):
                files.append(control_file)
    return files


def freeze(control_files: Iterable[Path]) -> None:
    """Freeze the cgroups and wait for completion. Gives up on processes that are stuck in disk I/O."""
    pending = list(control_files)
    deadline = time.monotonic() + _FREEZE_TIMEOUT
    while True:
        # Repeat the write, because cgroup v1 can miss a process that is being forked.
        pending = [
            control_file
            for control_file in pending
            if _write_state(control_file, 0) and not _is_frozen(control_file)
        ]
        if not pending or time.monotonic() >= deadline:
            return
        time.sleep(0.005)


def thaw(control_files: Iterable[Path]) -> None:
    for control_file in control_files:
        _write_state(control_file, 1)


def _write_state(control_file: Path, state_index: int) -> bool:
    """Write to a control file. Returns False if the cgroup no longer exists."""
    try:
        control_file.write_text(_STATE_VALUES[control_file.name][state_index])
    except OSError:
        return False
    return True


def _is_frozen(control_file: Path) -> bool:
    try:
        if control_file.name == "freezer.state":
            return control_file.read_text().strip() == "FROZEN"
        # In v2, the control file only shows the requested state.
        return "frozen 1" in (control_file.parent / "cgroup.events").read_text()
    except OSError:
        # The cgroup no longer exists.
        return True
