"""Remembers the mount points that have held tasks' data on this host, in order to notice when one is absent.

A directory still exists while its disk or share isn't mounted, and a task would take it for empty data. Only
mount points are compared, and whether they are shares: device IDs change between boots, and a marker file
would be part of the data. A container guest, for example, has a share's mount point even if its host doesn't.
"""

import asyncio
import logging
import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from node_agent.state.durable import write_file
from shoal_common.aio.blocking_thread import run_in_daemon_thread
from shoal_common.api.errors import NotFound
from shoal_common.api.storage.filesystems import is_local_filesystem, is_shared_filesystem
from shoal_common.api.storage.sticky_paths import is_subpath, is_system_path
from shoal_common.kernel.mountinfo import MountEntry, find_containing_mount, read_process_mounts
from worker.interfaces import HostMount
from worker.volumes.host_paths import trigger_automount

_log = logging.getLogger(__name__)
_MAX_SCANNED_DIRECTORIES = 1000


def find_mount(path: str, mounts: Iterable[MountEntry]) -> MountEntry:
    """Return the mount of the filesystem that has the path. An automounter's placeholder is none."""
    return find_containing_mount(path, (mount for mount in mounts if mount.type != "autofs"))


def _has_files(path: str) -> bool | None:
    """Sockets and empty directories don't count, because a program creates them again when it starts."""
    if os.path.exists(path) and not os.path.isdir(path):
        return None
    pending = [path]
    for _ in range(_MAX_SCANNED_DIRECTORIES):
        with suppress(OSError), os.scandir(pending.pop()) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    pending.append(entry.path)
                elif entry.is_symlink() or entry.is_file():
                    return True
        if not pending:
            return False
    return True


def find_absent_mount(path: str, current: str, known: Iterable[str]) -> str:
    """Return the known mount point that would hold `path` in place of the `current` one, or ""."""
    absent = (point for point in known if len(point) > len(current) and is_subpath(path, point))
    return max(absent, key=len, default="")


class MountLedger:
    """A `worker.interfaces.HostMounts` that is stored in `file`, and in `shares.json` beside it."""

    def __init__(self, file: Path) -> None:
        self._file, self._shares_file = file, file.with_name("shares.json")
        self._known = _load(file)
        self._shares = _load(self._shares_file) & self._known
        """The known mount points that have had a shared filesystem."""
        self._saved = {self._file: frozenset(self._known), self._shares_file: frozenset(self._shares)}
        self._save_lock = asyncio.Lock()
        self._awaited: set[str] = set()
        """The absent mount points that only other nodes have had."""
        self._forgotten: set[str] = set()
        self._lookups: dict[str, asyncio.Future[tuple[str, MountEntry]]] = {}
        """The unfinished lookups, so that a hung share costs only one thread for each path."""
        self._scans: dict[str, asyncio.Future[bool | None]] = {}

    async def check(self, path: str, *, remember: bool = False, share: str = "") -> HostMount:
        if is_system_path(path):
            return HostMount()  # such mounts come and go, like /run/user/1000
        if path not in self._lookups:
            self._lookups[path] = run_in_daemon_thread(lambda: _look_up(path), name="host mounts")
            self._lookups[path].add_done_callback(lambda _: self._lookups.pop(path))
        real_path, mount = await asyncio.shield(self._lookups[path])
        current, is_shared = mount.mount_point, is_shared_filesystem(mount.type)
        if absent := find_absent_mount(real_path, current, self._known):
            return HostMount(absent=absent)
        if not is_shared and current in self._shares:
            return HostMount(absent=current, is_covered=True)
        if not is_shared and share not in self._forgotten:
            # Another node may get the same share through a filesystem of an unknown kind.
            is_covered = share == current != "/" and is_local_filesystem(mount.type)
            if is_covered or find_absent_mount(real_path, current, [share]):
                self._awaited.add(share)
                return HostMount(absent=share, is_covered=is_covered)
        is_opaque = current != "/" and not is_local_filesystem(mount.type)
        if current == "/" or not current.isprintable():
            return HostMount(is_opaque=is_opaque)
        if remember:
            self._known.add(current)
            if is_shared:
                self._shares.add(current)
            try:
                await self._save()
            except OSError as error:  # a full disk must not stop tasks, and the next one tries again
                _log.error("cannot save %s: %s", self._file, error)
        return HostMount(share=current) if is_shared else HostMount(is_opaque=is_opaque)

    async def has_files(self, path: str) -> bool | None:
        if path not in self._scans:
            self._scans[path] = run_in_daemon_thread(lambda: _has_files(path), name="host files")
            self._scans[path].add_done_callback(lambda _: self._scans.pop(path))
        return await asyncio.shield(self._scans[path])

    async def forget(self, mount_point: str) -> None:
        """Accept that paths below the mount point are on whichever filesystem has them now."""
        if mount_point not in (expected := self._known | self._awaited):
            known = ", ".join(sorted(expected)) or "none"
            raise NotFound(
                f"no task on this node has stored data on a mount at {mount_point}. Known mounts: {known}",
                kind="mount",
                name=mount_point,
            )
        self._known.discard(mount_point)
        self._shares.discard(mount_point)
        self._awaited.discard(mount_point)
        self._forgotten.add(mount_point)
        await self._save()

    async def _save(self) -> None:
        async with self._save_lock:
            for file, points in ((self._shares_file, self._shares), (self._file, self._known)):
                if (current := frozenset(points)) != self._saved[file]:
                    await asyncio.to_thread(write_file, file, _encode(current))
                    self._saved[file] = current


def _look_up(path: str) -> tuple[str, MountEntry]:
    """Return the real path and its mount."""
    trigger_automount(path)
    real_path = os.path.realpath(path)
    return real_path, find_mount(real_path, read_process_mounts())


def _encode(known: Collection[str]) -> bytes:
    return msgspec.json.encode(sorted(known))


def _load(file: Path) -> set[str]:
    try:
        return msgspec.json.decode(file.read_bytes(), type=set[str])
    except FileNotFoundError:
        return set()
    except (OSError, msgspec.DecodeError) as error:
        _log.error(
            "cannot read %s, so absent mounts go unnoticed until tasks have used them: %s", file, error
        )
        return set()
