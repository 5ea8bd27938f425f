"""Inspection, creation and removal of host paths for bind mounts.

`shoal up` inspects paths on every node, because tasks must run where their files are. After the files move to
another node, the stale copy remains until a user removes it.

A path may be on a hung network filesystem, so the I/O runs in a separate thread that the caller abandons on
timeout.
"""

import asyncio
import os
import posixpath
import shutil
import stat
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

from msgspec.structs import replace

from shoal_common.aio import blocking_thread
from shoal_common.api.errors import InvalidArgument, Unavailable
from shoal_common.api.stacks.project_data import HostPathInfo
from shoal_common.api.storage.filesystems import is_shared_filesystem
from shoal_common.kernel.mountinfo import MountEntry, find_containing_mount, read_process_mounts
from shoal_common.text.timestamps import format_unix_timestamp
from worker.interfaces import VolumeStore
from worker.subprocesses import spawn_subprocess

MAX_FILES_FOR_SIZE = 5_000
"""Maximum number of files scanned to size a directory. Takes well under a second."""
MAX_FILES_FOR_CTIME = 100_000
"""The higher scan limit used when the caller needs the latest change time."""
FILESYSTEM_TIMEOUT = 5.0
"""In seconds."""


async def inspect_host_paths(
    paths: Sequence[str], ctime_paths: Collection[str] = (), unscanned: Collection[str] = ()
) -> dict[str, HostPathInfo]:
    """Return each path's type, size and change time.

    More files are scanned under `ctime_paths`, for a more accurate change time, and none under `unscanned`.
    Raises InvalidArgument, or Unavailable on a filesystem error or timeout.
    """
    for path in paths:
        _validate_path(path)

    def inspect_all() -> dict[str, HostPathInfo]:
        for path in paths:
            trigger_automount(path)
        mounts = read_process_mounts()
        limits = dict.fromkeys(ctime_paths, MAX_FILES_FOR_CTIME) | dict.fromkeys(unscanned, 0)
        return {path: _inspect_path(path, mounts, limits.get(path, MAX_FILES_FOR_SIZE)) for path in paths}

    try:
        return await asyncio.wait_for(
            blocking_thread.run_in_daemon_thread(inspect_all, name="host files"), FILESYSTEM_TIMEOUT
        )
    except TimeoutError as error:
        raise Unavailable(
            f"filesystem did not respond within {FILESYSTEM_TIMEOUT:g} s: {', '.join(paths)}",
            code="filesystem_timeout",
        ) from error


def trigger_automount(path: str) -> None:
    """Make an idle automount appear in the mount table, which must be read afterwards. May block."""
    with suppress(OSError):
        os.stat(f"{path}/.")  # without the dot, an automounter would not mount the directory itself


async def ensure_host_directory(path: str) -> None:
    """Create a directory if it is missing, as Docker does for a bind mount."""
    _validate_path(path)
    try:
        await asyncio.wait_for(
            blocking_thread.run_in_daemon_thread(lambda: os.makedirs(path, exist_ok=True), name="host files"),
            FILESYSTEM_TIMEOUT,
        )
    except TimeoutError as timeout_error:
        raise Unavailable(
            f"cannot create {path}: filesystem did not respond within {FILESYSTEM_TIMEOUT:g} s",
            code="filesystem_timeout",
            path=path,
        ) from timeout_error
    except OSError as error:
        raise InvalidArgument(
            f"cannot create {path}: {error.strerror}", code="path_create_failed", path=path
        ) from error


def ensure_host_file(path: str) -> None:
    """Create an empty file and its parent directories if they are missing."""
    _validate_path(path)
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "ab"):
        pass


async def has_files(store: VolumeStore, name: str) -> bool:
    """Return False only if the volume is known to be missing or empty."""
    if (volume := await store.find(name)) is None:
        return False
    try:
        info = await asyncio.to_thread(_scan_directory, volume.path, 1)
    except OSError:
        return True
    return info.has_data


async def find_changed_file(path: str, since: int) -> str:
    """Return the first path changed after `since` (nanoseconds), or an empty string.

    A deletion counts as a change to the parent. Uses ctime, because processes can backdate mtime.
    """
    async with spawn_subprocess(
        ("find", "-H", path, "-newerct", f"@{format_unix_timestamp(since)}", "-print", "-quit")
    ) as child:
        return os.fsdecode((await child.stdout.read()).rstrip(b"\n"))


async def measure_changed_size(path: str, since: int) -> int:
    """Return the disk usage, in bytes, of the files changed after `since` (nanoseconds)."""
    blocks_by_inode = {}
    command = (
        "find",
        "-H",
        path,
        "-xdev",
        "-type",
        "f",
        "-newerct",
        f"@{format_unix_timestamp(since)}",
        "-printf",
        "%i %b\\n",
    )
    async with spawn_subprocess(command) as child:
        async for line in child.stdout:
            inode, size = line.split()
            blocks_by_inode[inode] = int(size)  # count hard links once
    return sum(blocks_by_inode.values()) * 512


def remove_host_path(path: str) -> None:
    """Remove a file or directory tree if it exists. A mount point is emptied but not removed."""
    real_path = os.path.realpath(path)
    if os.path.isdir(real_path):
        with os.scandir(real_path) as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    shutil.rmtree(entry.path)
                else:
                    os.unlink(entry.path)
        if not os.path.ismount(real_path):
            os.rmdir(real_path)
    elif os.path.lexists(real_path):
        os.unlink(real_path)
    # Also remove the path itself if it is now a dangling symlink.
    if os.path.islink(path) and not os.path.exists(path):
        os.unlink(path)


def _validate_path(path: str) -> None:
    if not path.startswith("/") or "\0" in path or posixpath.normpath(path) != path:
        raise InvalidArgument(
            f"invalid path {path!r}: expected a normalized absolute path", code="invalid_path", path=path
        )


def _inspect_path(path: str, mounts: Sequence[MountEntry], max_files: int) -> HostPathInfo:
    """Inspect a path, scanning at most `max_files` files. Raises Unavailable if it is unreadable."""
    try:
        status = os.stat(path)
        share = resolve_network_share(os.path.realpath(path), mounts)
        if stat.S_ISDIR(status.st_mode):
            info = _scan_directory(path, max_files)
            return replace(info, share=share, changed=max(info.changed, status.st_ctime_ns))
    except FileNotFoundError, NotADirectoryError:
        return HostPathInfo()
    except OSError as error:
        raise Unavailable(
            f"cannot read {path}: {error.strerror}", code="path_unreadable", path=str(path)
        ) from error
    return HostPathInfo(kind="file", size=status.st_size, share=share, changed=status.st_ctime_ns)


def _scan_directory(root: str, max_files: int) -> HostPathInfo:
    """Return the total size of a directory's first files, and their latest ctime. Raises OSError.

    Each file counts as at least one byte, because empty marker files are data too. `lost+found` is skipped,
    because every new filesystem has one. Uses ctime, because processes can backdate mtime.
    """
    os.scandir(root).close()  # an unreadable directory would otherwise appear empty
    size = latest_ctime = 0
    files = _walk_files(root)
    for path in islice(files, max_files):
        try:
            status = os.lstat(path)
        except OSError:
            size += 1  # deleted during the scan
            continue
        size += max(1, status.st_size)
        latest_ctime = max(latest_ctime, status.st_ctime_ns)
    # A limit of zero asks not to read the directory at all.
    is_partial = not max_files or next(files, None) is not None
    return HostPathInfo(kind="folder", size=size, changed=latest_ctime, is_partial=is_partial)


def _walk_files(root: str) -> Iterator[str]:
    for directory, subdirectories, names in os.walk(root):
        if directory == root and "lost+found" in subdirectories:
            subdirectories.remove("lost+found")
        yield from (os.path.join(directory, name) for name in names)


def resolve_network_share(path: str, mounts: Iterable[MountEntry]) -> str:
    """Return a path's location on its network share, or an empty string if the path is local."""
    mount = find_containing_mount(path, mounts)
    if not is_shared_filesystem(mount.type):
        return ""
    relative_path = posixpath.relpath(path, mount.mount_point)
    return posixpath.normpath("/".join((mount.source, mount.root.strip("/"), relative_path)))
