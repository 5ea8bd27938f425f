"""Crash-safe replacement of a volume's contents, retaining the previous contents for rollback.

New files are staged on the same filesystem, so the swap needs only renames. The volume directory is briefly
absent, during which engines will not start a container with it. If the directory is a mount point, its
entries are renamed one by one instead.

`recover` completes or rolls back a swap that a crash interrupted. Call it before any other method.
"""

import ctypes
import os
import shutil
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from shoal_common.aio.blocking_thread import run_in_daemon_thread
from shoal_common.api.specs import Mount
from shoal_common.kernel.mountinfo import find_containing_mount, read_process_mounts

WORK_DIR_NAME = ".shoal"
"""Name of the work directory inside a volume that is a mount point."""
_HOLE_SCAN_BYTES = 1 << 16
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2
_PUNCH_HOLE_FLAGS = 3
"""FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE."""


class VolumeFiles:
    """Stages, swaps and rolls back the contents of one volume. All methods block."""

    def __init__(
        self, directory: str, restore_id: str = "", rename: Callable[[Path, Path], None] = os.rename
    ) -> None:
        """`restore_id` identifies the current restore. The previous contents are retained under this ID."""
        self._rename = rename
        self.directory = Path(directory).resolve()
        self._is_mount_point = _is_mount_point(self.directory)
        if self._is_mount_point:
            self._work_dir = self.directory / WORK_DIR_NAME
        else:
            self._work_dir = self.directory.with_name(f".{self.directory.name}.shoal")
        self.staging_dir = self._work_dir / "new"
        """Holds new contents until they are swapped in."""
        self.backup_snapshot_dir = self._work_dir / "still"
        """Holds copies of files that change during a backup."""
        self.replica_snapshot_dir = self._work_dir / "still-copy"
        """Holds copies of files that change during a replica sync, which may overlap with a backup."""
        self._partial_dir = self._work_dir / "tried"
        """Holds the data received by an interrupted sync."""
        self._start_marker = self._work_dir / "begun"
        """Its mtime is the start time of the last sync."""
        self._previous_dir = self._previous_dir_for(restore_id)
        """Holds the retained contents from before the restore."""
        self._trash_dir = self._work_dir / "waste"
        """Holds replaced contents that can be deleted."""
        self._discarded_dir = self._work_dir / "forgotten"
        self._incoming_dir = self._work_dir / "coming"
        """For mount points only: holds the new contents while they are moved into the volume."""

    @property
    def garbage_paths(self) -> tuple[str, ...]:
        """Existing temporary directories that can be deleted."""
        directories = (
            self.staging_dir,
            self.backup_snapshot_dir,
            self._partial_dir,
            self._start_marker,
            self._trash_dir,
            self._discarded_dir,
        )
        return tuple(str(directory) for directory in directories if directory.exists())

    @property
    def previous_dirs(self) -> Sequence[Path]:
        """Directories with contents retained from before earlier restores."""
        return [directory for directory in self._work_dir.glob("former*") if directory.suffix != ".part"]

    @property
    def previous_dirs_by_restore(self) -> Mapping[str, Path]:
        return {directory.name.partition("-")[2]: directory for directory in self.previous_dirs}

    @property
    def is_mount_point(self) -> bool:
        """If so, the staged and the previous contents are inside the volume, where its tasks see them."""
        return self._is_mount_point

    # -- crash recovery --------------------------------------------------------------------------------------
    def recover(self) -> None:
        """Complete or roll back an interrupted swap."""
        # The incoming directory appears only after all old files are moved out, so roll forward if it exists.
        has_incoming = self._incoming_dir.exists()
        for outgoing_dir in sorted(self._work_dir.glob("*.part")):
            if has_incoming:
                self._rename(outgoing_dir, outgoing_dir.with_suffix(""))
            else:
                self._move_contents(outgoing_dir, self.directory)
        if has_incoming:
            self._move_contents(self._incoming_dir, self.directory)

        # A crash between the two renames leaves no volume directory. Restore the one that was moved last.
        if not self.directory.exists():
            candidates = [*self.previous_dirs]
            if self._trash_dir.exists():
                candidates.append(self._trash_dir)
            if candidates:
                self._rename(max(candidates, key=_read_ctime), self.directory)

    # -- staging ---------------------------------------------------------------------------------------------
    def create_staging_dir(self) -> Path:
        """Create and return an empty staging directory with the volume's owner and mode."""
        self._create_work_dir()
        self.staging_dir.mkdir()
        _copy_attributes(self.directory, self.staging_dir)
        return self.staging_dir

    def _create_work_dir(self) -> None:
        """Create the work directory, accessible only to root."""
        self._work_dir.mkdir(exist_ok=True)
        self._work_dir.chmod(0o700)

    def swap_in(self, new_dir: Path) -> None:
        """Swap `new_dir` into the volume and retain the current contents."""
        # If contents are already retained, they predate this restore and must be kept instead.
        self._exchange(new_dir, self._trash_dir if self._previous_dir.exists() else self._previous_dir)

    def clear(self) -> None:
        """Empty the volume. The current contents are retained, unless earlier contents already are."""
        empty = self.create_staging_dir()
        # The marks of uploads describe the old contents. Blank ones make the next upload start over.
        with suppress(OSError):
            for name in os.listxattr(empty):
                if name.startswith("trusted.shoal."):
                    os.setxattr(empty, name, b"")
        self.swap_in(empty)

    # -- replica sync ----------------------------------------------------------------------------------------
    def prepare_sync(self) -> Sequence[str]:
        """Create the staging directory for a sync, and return the basis directories for rsync.

        These include the data from an interrupted sync, so that it is not transferred again.
        """
        self._create_work_dir()
        self._start_marker.mkdir(exist_ok=True)
        os.utime(self._start_marker)
        if self.staging_dir.exists():
            if self._partial_dir.exists():
                shutil.rmtree(self._partial_dir)
            self._rename(self.staging_dir, self._partial_dir)
        self.create_staging_dir()
        return [str(directory) for directory in (self.directory, self._partial_dir) if directory.exists()]

    @property
    def partial_sync(self) -> tuple[str, float]:
        """The directory and start time (Unix seconds) of an interrupted sync, or ("", 0) if there is none."""
        if not self.staging_dir.exists() or not self._start_marker.exists():
            return "", 0
        return str(self.staging_dir), self._start_marker.stat().st_mtime

    def commit_sync(self) -> None:
        """Swap the staged sync into the volume, and mark the old replica for deletion."""
        # Prefer an atomic exchange. The fallback briefly leaves files or the whole directory missing.
        if self._is_mount_point or not _try_rename_exchange(self.directory, self.staging_dir):
            self._exchange(self.staging_dir, self._trash_dir)

    # -- previous contents -----------------------------------------------------------------------------------
    def undo_restore(self, reinstated_id: str = "") -> None:
        """Swap the retained contents back into the volume, if there are any.

        If this restore swapped in the contents from before the restore `reinstated_id`, they may be in no
        backup, so they are retained again.
        """
        origin = self._previous_dir_for(reinstated_id)
        displaced_dir = origin if reinstated_id and not origin.exists() else self._trash_dir
        for previous_dir in (self._previous_dir, self._previous_dir_for("")):
            if previous_dir.exists():
                self._exchange(previous_dir, displaced_dir)
                return

    def discard_previous(self) -> None:
        """Mark the retained contents for deletion, if there are any."""
        if self._previous_dir.exists():
            self._rename(self._previous_dir, self._discarded_dir)

    def restore_previous(self, restore_id: str) -> None:
        """Swap in the contents from before the restore `restore_id`.

        Raises FileNotFoundError if they are no longer retained.
        """
        if not self._previous_dir.exists():  # skip if already done
            retained = self._previous_dir_for(restore_id)
            retained.stat()  # fail before the current contents are moved away
            self._exchange(retained, self._previous_dir)

    def _previous_dir_for(self, restore_id: str) -> Path:
        return self._work_dir / (f"former-{restore_id}" if restore_id else "former")

    def remove_work_dir_if_empty(self) -> None:
        with suppress(OSError):  # a concurrent backup or sync may have filled or removed it
            self._work_dir.rmdir()

    # -- renames ---------------------------------------------------------------------------------------------
    def _exchange(self, new_dir: Path, displaced_dir: Path) -> None:
        if not self._is_mount_point:
            self._rename(self.directory, displaced_dir)
            self._rename(new_dir, self.directory)
            return
        outgoing_dir = _partial_path(displaced_dir)
        outgoing_dir.mkdir()
        _copy_attributes(self.directory, outgoing_dir)
        self._move_contents(self.directory, outgoing_dir)
        self._rename(
            new_dir, self._incoming_dir
        )  # commit point: recovery rolls back before it and forward after it
        self._rename(outgoing_dir, displaced_dir)
        self._move_contents(self._incoming_dir, self.directory)

    def _move_contents(self, source: Path, target: Path) -> None:
        """Move all remaining entries to `target`, then remove `source` unless it is the volume itself."""
        for name in os.listdir(source):
            # For a mount point, the work directory is inside the volume.
            if source / name != self._work_dir:
                self._rename(source / name, target / name)
        if source != self.directory:
            _copy_attributes(source, target)
            source.rmdir()


# -- helpers -------------------------------------------------------------------------------------------------
def _try_rename_exchange(first: Path, second: Path) -> bool:
    """Atomically exchange two directories. Return False if the filesystem does not support it."""
    libc = ctypes.CDLL(None, use_errno=True)
    return not libc.renameat2(_AT_FDCWD, os.fsencode(first), _AT_FDCWD, os.fsencode(second), _RENAME_EXCHANGE)


async def recover_disks(mounts: Sequence[Mount]) -> None:
    """Recover from interrupted swaps. Uses its own thread, because a path may be on a silent file server."""

    def recover() -> None:
        for disk in find_disks_to_recover(mounts):
            disk.recover()

    if any(mount.type == "bind" for mount in mounts):
        await run_in_daemon_thread(recover, name="host files")


def find_disks_to_recover(mounts: Iterable[Mount]) -> Sequence[VolumeFiles]:
    """Return the bind-mounted disks that may have an interrupted swap.

    Ordinary directories need no recovery, because they are exchanged atomically.
    """
    directories = [mount.source for mount in mounts if mount.type == "bind"]
    return [
        VolumeFiles(directory)
        for directory in directories
        if os.path.isdir(os.path.join(directory, WORK_DIR_NAME))
    ]


def _partial_path(displaced_dir: Path) -> Path:
    return displaced_dir.with_suffix(".part")


def _read_ctime(directory: Path) -> int:
    """Return the time of the directory's last rename or change, in nanoseconds."""
    return directory.stat().st_ctime_ns


def _is_mount_point(directory: Path) -> bool:
    """Return True if the directory is a mount point, and so cannot be renamed."""
    if not directory.exists():
        return False
    if directory.stat().st_dev != directory.parent.stat().st_dev:
        return True
    # A bind mount from the same filesystem has the same device number.
    return find_containing_mount(str(directory), read_process_mounts()).mount_point == str(directory)


def _copy_attributes(source: Path, target: Path) -> None:
    status = source.stat()
    # chown clears some mode bits, so it must come first.
    os.chown(target, status.st_uid, status.st_gid)
    shutil.copystat(source, target)


def punch_holes(directory: Path) -> None:
    """Deallocate zero-filled ranges of the large files under `directory`."""
    libc = ctypes.CDLL(None, use_errno=True)
    zeros = bytes(_HOLE_SCAN_BYTES)
    for path in (Path(offset, name) for offset, _, names in os.walk(directory) for name in names):
        status = path.lstat()
        if not stat.S_ISREG(status.st_mode) or status.st_size < _HOLE_SCAN_BYTES:
            continue
        with path.open("r+b") as file:
            fd = file.fileno()
            for offset in range(0, status.st_size, _HOLE_SCAN_BYTES):
                if os.pread(fd, _HOLE_SCAN_BYTES, offset) == zeros:
                    # Best effort: not all filesystems support hole punching.
                    libc.fallocate(
                        fd, _PUNCH_HOLE_FLAGS, ctypes.c_int64(offset), ctypes.c_int64(_HOLE_SCAN_BYTES)
                    )
        # Punching holes updates the mtime although the content is unchanged.
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
