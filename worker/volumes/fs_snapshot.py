"""Point-in-time snapshot of a directory that is in use, without filesystem snapshot support.

    python -IS fs_snapshot.py DIRECTORY STAGING_DIR MANIFEST SINCE TIMEOUTS [FREEZER...] -- COMMAND...

Files changed after SINCE are pre-copied to STAGING_DIR, on the same filesystem. The containers' cgroups are
then frozen for a final pass, and the copies are bind-mounted over the originals in a private mount namespace.
Finally, the process execs COMMAND. When that exits, only the staged copies remain.

Other files are read in place, which keeps the freeze short and the space overhead low, but they can still
change. `find_inconsistent_paths` detects this, so that the caller can retry. It needs the MANIFEST file,
which is written after the thaw. That file must not be on the directory's disk, which may be full.

Each FREEZER is a cgroup freezer file. A watchdog process thaws the cgroups on request, if this process dies,
or if the attempt times out. TIMEOUTS lists the seconds allowed per attempt, for example `5,10,20`.
"""

import ctypes
import errno
import fcntl
import json
import os
import re
import select
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

DEFAULT_FREEZE_TIMEOUTS = (5.0, 10.0, 20.0)
"""Maximum freeze duration of each attempt, in seconds."""
FREEZE_CONFIRM_TIMEOUT = 2.0
"""Seconds to wait for a cgroup to freeze. A process blocked on network storage may never do so."""
CONVERGED_PASS_SECONDS, MAX_PRECOPY_PASSES = 0.5, 5
"""Pre-copying stops once a pass takes less than this, or after the maximum number of passes."""
MAX_FREE_SPACE_FRACTION = 0.75
"""Fraction of free space available for staging. The rest is left for the running containers."""
CTIME_GRANULARITY = 20_000_000
"""Nanoseconds by which a ctime can lag the wall clock, because the kernel uses a coarse clock."""
_CHUNK_SIZE = 1 << 20
_CLONE_NEWNS = 0x00020000
_MS_BIND, _MS_REC, _MS_SLAVE = 1 << 12, 1 << 14, 1 << 19
_FICLONE = 0x40049409

DirectoryListing = dict[str, os.stat_result]


class FreezeTimeout(Exception):
    """The cgroups were thawed before the snapshot was complete."""


def scan_changed_paths(
    directory: str, staging_dir: str, since: int, *, deadline: float = 0
) -> Iterator[tuple[str, os.stat_result]]:
    """Run find(1) and yield (relative path, stat) for entries changed after `since`, parents first.

    Skips the staging directory and entries deleted during the scan. Takes a second or two per million files.
    Raises FreezeTimeout if the deadline passes.
    """
    # If the directory is a mount point, the staging directory is inside it.
    excluded_pattern = re.sub(r"([*?\\[])", r"\\\1", os.path.dirname(staging_dir))
    since_arg = f"@{since // 10**9}.{since % 10**9:09d}"
    # Use ctime, because processes can backdate mtime.
    command = (
        "find",
        directory,
        "-path",
        excluded_pattern,
        "-prune",
        "-o",
        "-newerct",
        since_arg,
        "-printf",
        "%P\\0",
    )
    timeout = max(0.0, deadline - time.monotonic()) if deadline else None
    try:
        result = subprocess.run(command, capture_output=True, check=False, timeout=timeout)
    except subprocess.TimeoutExpired:
        raise FreezeTimeout from None
    for path in map(os.fsdecode, result.stdout.split(b"\0")[:-1]):
        with suppress(FileNotFoundError, NotADirectoryError):
            yield path, os.lstat(os.path.join(directory, path))


def read_listing(directory: str) -> DirectoryListing:
    """Return the stat result of each directory entry, keyed by name."""
    statuses: DirectoryListing = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            with suppress(FileNotFoundError):
                statuses[entry.name] = entry.stat(follow_symlinks=False)
    return statuses


# -- staging -------------------------------------------------------------------------------------------------
class StagedChanges(NamedTuple):
    """Recently changed files and directories, keyed by relative path."""

    files: Mapping[str, str]
    """The staged copy of each file."""
    directories: Mapping[str, DirectoryListing]
    """Listings of the directories whose entries changed, parents first."""


class ChangeStager:
    """Incrementally copies changed files to the staging directory."""

    def __init__(self, directory: str, staging_dir: str, since: int) -> None:
        self.directory = directory
        self.staging_dir = staging_dir
        self._since = since
        self._staged_by_inode: dict[int, tuple[int, int]] = {}
        """The (size, ctime) of each file when it was staged.

        The ctime is 0 if the file may have changed since without a ctime update.
        """
        self._synced_at = 0
        """Wall-clock nanoseconds of the last sync. After it, writes through mmap update the ctime."""
        fs_stats = os.statvfs(staging_dir)
        self._available_bytes = int(fs_stats.f_bavail * fs_stats.f_frsize * MAX_FREE_SPACE_FRACTION)
        self.shortfall_bytes = 0
        """Bytes that could not be staged for lack of space."""

    def sync(self) -> None:
        """Flush the filesystem so that later mmap writes update ctimes. Call before `stage_changes`."""
        started_at = time.time_ns()
        if subprocess.run(("sync", "-f", self.directory), capture_output=True, check=False).returncode == 0:
            self._synced_at = started_at

    def stage_changes(self, *, deadline: float = 0) -> StagedChanges:
        """Stage the files that have changed since the last pass.

        `deadline` is the monotonic time of the thaw, or 0 if the cgroups are not frozen. Raises
        FreezeTimeout.
        """
        files: dict[str, str] = {}
        directories: dict[str, DirectoryListing] = {}
        self.shortfall_bytes = 0
        if self.staging_dir.startswith(f"{self.directory}/"):  # hide the staging directory from the snapshot
            directories[""] = {}
        for path, status in scan_changed_paths(
            self.directory, self.staging_dir, self._since, deadline=deadline
        ):
            _check_deadline(deadline)
            if stat.S_ISDIR(status.st_mode):
                directories[path] = {}
            elif stat.S_ISREG(status.st_mode) and (staged_path := self._stage_file(path, status, deadline)):
                files[path] = staged_path
        for path in directories:
            with suppress(FileNotFoundError, NotADirectoryError):
                directories[path] = read_listing(os.path.join(self.directory, path))
        directories.get("", {}).pop(os.path.basename(os.path.dirname(self.staging_dir)), None)
        return StagedChanges(files, directories)

    def _stage_file(self, path: str, status: os.stat_result, deadline: float) -> str:
        """Stage a file and return the copy's path, or an empty string if it is deleted or does not fit."""
        # Name the copy by inode, so that hard links share it.
        staged_path = os.path.join(self.staging_dir, str(status.st_ino))
        if self._staged_by_inode.get(status.st_ino) == (status.st_size, status.st_ctime_ns):
            return staged_path
        with suppress(FileNotFoundError), open(os.path.join(self.directory, path), "rb") as source:
            with open(os.open(staged_path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as target:
                if not _try_reflink(source.fileno(), target.fileno(), status.st_size):
                    needed_bytes = (status.st_blocks - os.fstat(target.fileno()).st_blocks) * 512
                    if needed_bytes > self._available_bytes:
                        self.shortfall_bytes += needed_bytes
                        return ""
                    self._available_bytes -= needed_bytes
                    _copy_changes(source.fileno(), target.fileno(), status.st_size, deadline)
            # Use the descriptor, because the path may refer to another file by now.
            _copy_attributes(f"/proc/self/fd/{source.fileno()}", staged_path, status)
            if status.st_nlink > 1 and not os.path.exists(f"{staged_path}.link"):
                os.link(
                    staged_path, f"{staged_path}.link"
                )  # keep st_nlink above 1, so that hard links are detected
            # Unless frozen, a process may have written through mmap without updating the ctime.
            is_stable = deadline or status.st_ctime_ns < self._synced_at - CTIME_GRANULARITY
            self._staged_by_inode[status.st_ino] = status.st_size, status.st_ctime_ns if is_stable else 0
            return staged_path
        return ""


def _check_deadline(deadline: float) -> None:
    if deadline and time.monotonic() > deadline:
        raise FreezeTimeout


def _try_reflink(source: int, target: int, size: int) -> bool:
    """Try to reflink the file, which takes no time or space. Return True on success."""
    try:
        fcntl.ioctl(target, _FICLONE, source)
    except OSError:
        return False
    os.ftruncate(target, size)
    return True


def _copy_changes(source: int, target: int, size: int, deadline: float) -> None:
    """Update the target to match the source, writing only changed chunks and preserving holes."""
    previous_size = os.fstat(target).st_size
    os.ftruncate(target, size)
    offset = 0
    while offset < size:
        start, end = _find_next_extent(source, offset, size)
        # Zero any stale data where the source now has a hole.
        for position in range(offset, min(start, previous_size), _CHUNK_SIZE):
            _write_if_different(target, bytes(min(_CHUNK_SIZE, start - position)), position)
        for position in range(start, end, _CHUNK_SIZE):
            _check_deadline(deadline)
            chunk = os.pread(source, min(_CHUNK_SIZE, end - position), position)
            if position < previous_size:
                _write_if_different(target, chunk, position)
            else:
                os.pwrite(target, chunk, position)
        offset = end


def _find_next_extent(fd: int, offset: int, size: int) -> tuple[int, int]:
    """Return the (start, end) of the next data extent, or (size, size) if only a hole remains."""
    try:
        start = os.lseek(fd, offset, os.SEEK_DATA)
        return min(start, size), min(os.lseek(fd, start, os.SEEK_HOLE), size)
    except OSError:
        return size, size


def _write_if_different(target: int, chunk: bytes, offset: int) -> None:
    if os.pread(target, len(chunk), offset) != chunk:
        os.pwrite(target, chunk, offset)


def _copy_attributes(source: str, target: str, status: os.stat_result) -> None:
    os.chown(target, status.st_uid, status.st_gid)
    shutil.copystat(source, target)
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))


# -- cgroup freezing -----------------------------------------------------------------------------------------
@contextmanager
def freeze_cgroups(freezers: Sequence[str], timeout: float) -> Iterator[float]:
    """Freeze the cgroups for the duration of the block, and yield the thaw deadline.

    Raises FreezeTimeout if the watchdog thawed them first, or OSError if they cannot be frozen.
    """
    with _lock_freezers(freezers), _freeze_with_watchdog(freezers, timeout) as deadline:
        yield deadline


@contextmanager
def _lock_freezers(freezers: Sequence[str]) -> Iterator[None]:
    """Lock the freezer files, so that a concurrent snapshot cannot thaw the cgroups early.

    The watchdog inherits the locks, so they are held until the thaw.
    """
    with ExitStack() as stack:
        for freezer in sorted(freezers):
            with suppress(OSError):  # the container has exited
                fcntl.flock(stack.enter_context(open(freezer)), fcntl.LOCK_EX)
        yield


@contextmanager
def _freeze_with_watchdog(freezers: Sequence[str], timeout: float) -> Iterator[float]:
    """Freeze the cgroups during the block, after forking a watchdog that thaws them."""
    targets = [freezer for freezer in freezers if not is_frozen(freezer)]  # leave paused containers alone
    (release_read_fd, release_write_fd), (ready_read_fd, ready_write_fd) = os.pipe(), os.pipe()
    started_at, timed_out = time.monotonic(), False  # taken before the watchdog starts its timer
    watchdog_pid = os.fork()
    if not watchdog_pid:
        # Close the write end, or the watchdog would not see EOF when its parent dies.
        os.close(release_write_fd)
        os.close(ready_read_fd)
        _run_watchdog(targets, release_read_fd, ready_write_fd, timeout)
    os.close(release_read_fd)
    os.close(ready_write_fd)
    try:
        # Freeze nothing until the watchdog is ready. From then on, it survives if this process is killed.
        with open(ready_read_fd, "rb") as ready:
            if not ready.read(1):
                raise OSError("cannot freeze containers: the thaw watchdog failed to start")
        while True:
            _freeze(targets)
            if time.monotonic() >= started_at + timeout:
                # If the host itself stalled, the watchdog may have exited before the freeze.
                _thaw(targets)
                raise FreezeTimeout
            if all(map(is_frozen, targets)):
                break
            if time.monotonic() > started_at + FREEZE_CONFIRM_TIMEOUT:
                raise OSError("timed out waiting for containers to freeze")
            time.sleep(0.001)
        yield started_at + timeout
    finally:
        os.close(release_write_fd)
        timed_out = os.waitpid(watchdog_pid, 0)[1] != 0
    if timed_out:
        raise FreezeTimeout


def _run_watchdog(freezers: Sequence[str], release_read_fd: int, ready_write_fd: int, timeout: float) -> None:
    """Watchdog process: thaw the cgroups on release, parent death or timeout, then exit.

    It runs in a separate session, ignores termination signals, and is exempt from the OOM killer.
    """
    timed_out = True
    try:
        os.setsid()
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(signum, signal.SIG_IGN)
        _try_write("/proc/self/oom_score_adj", "-1000")
        os.write(ready_write_fd, b"1")
        os.close(ready_write_fd)
        timed_out = not select.select([release_read_fd], [], [], timeout)[0]
    finally:
        _thaw(freezers)
        # `sys.exit` would run the parent's cleanup handlers.
        os._exit(timed_out)


def _freeze(freezers: Sequence[str]) -> None:
    """Request a freeze of the cgroups.

    Call repeatedly until they are frozen, because cgroup v1 can miss a process that is being forked.
    """
    for freezer in freezers:
        _try_write(freezer, "1" if _is_cgroup_v2(freezer) else "FROZEN")


def _thaw(freezers: Sequence[str]) -> None:
    for freezer in freezers:
        _try_write(freezer, "0" if _is_cgroup_v2(freezer) else "THAWED")


def _is_cgroup_v2(freezer: str) -> bool:
    return freezer.endswith("cgroup.freeze")


def is_frozen(freezer: str) -> bool:
    try:
        if _is_cgroup_v2(freezer):
            with open(os.path.join(os.path.dirname(freezer), "cgroup.events")) as events:
                return "frozen 1" in events.read()
        with open(freezer) as state:
            return state.read().strip() == "FROZEN"
    except OSError:
        return True  # the container has exited


def _try_write(path: str, text: str) -> None:
    with suppress(OSError), open(path, "w") as file:
        file.write(text)


# -- snapshot mounts -----------------------------------------------------------------------------------------
class MountNamespace:
    """A private mount namespace for this process and the command that it execs."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._host_namespace_fd = os.open("/proc/self/ns/mnt", os.O_RDONLY | os.O_CLOEXEC)

    def reset(self) -> None:
        """Enter a fresh copy of the host's mount namespace, dropping earlier mounts. Raises OSError."""
        # setns resets the working directory to the root.
        cwd = os.getcwd()
        self._check_result(self._libc.setns(self._host_namespace_fd, _CLONE_NEWNS))
        self._check_result(self._libc.unshare(_CLONE_NEWNS))
        # Let unmounts on the host propagate into this namespace.
        self._check_result(self._libc.mount(None, b"/", None, _MS_REC | _MS_SLAVE, None))
        os.chdir(cwd)

    def bind_mount(self, target: str, source: str) -> None:
        """Bind-mount `source` over `target`. Raises OSError."""
        flags = _MS_BIND | _MS_REC
        self._check_result(self._libc.mount(os.fsencode(source), os.fsencode(target), None, flags, None))

    def _check_result(self, result: int) -> None:
        if result:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def mount_snapshot(
    namespace: MountNamespace, directory: str, staging_dir: str, changes: StagedChanges
) -> Mapping[str, int]:
    """Bind-mount the staged files and directory listings over the originals.

    Returns the inode numbers of the unchanged subdirectories mounted in place, keyed by path.
    """
    # Once mounted over, the original directories are reachable only through these descriptors.
    original_fds = {path: _open_directory(os.path.join(directory, path)) for path in changes.directories}
    staging_fd = _open_directory(staging_dir)
    unchanged_dirs = {}
    listings_dir = tempfile.mkdtemp(dir=f"/proc/self/fd/{staging_fd}")
    for index, (path, entries) in enumerate(changes.directories.items()):
        source, listing_dir = f"/proc/self/fd/{original_fds[path]}", os.path.join(listings_dir, str(index))
        os.mkdir(listing_dir)
        for name, status in entries.items():
            _create_mount_point(os.path.join(source, name), os.path.join(listing_dir, name), status)
        _copy_attributes(source, listing_dir, os.stat(source))
        namespace.bind_mount(os.path.join(directory, path), listing_dir)

        # Mount unchanged entries from the original directory.
        for name, status in entries.items():
            entry_path = os.path.join(path, name)
            is_copied = entry_path in changes.files or entry_path in changes.directories
            # `_create_mount_point` has already copied symlinks and skipped sockets.
            if is_copied or stat.S_ISLNK(status.st_mode) or stat.S_ISSOCK(status.st_mode):
                continue
            namespace.bind_mount(os.path.join(directory, entry_path), os.path.join(source, name))
            if stat.S_ISDIR(status.st_mode):
                unchanged_dirs[entry_path] = status.st_ino

    for path, staged_path in changes.files.items():
        namespace.bind_mount(
            os.path.join(directory, path), f"/proc/self/fd/{staging_fd}/{os.path.basename(staged_path)}"
        )
    for fd in (staging_fd, *original_fds.values()):
        os.close(fd)
    return unchanged_dirs


def _open_directory(directory: str) -> int:
    return os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)


def _create_mount_point(source: str, target: str, status: os.stat_result) -> None:
    """Create the mount point for an entry. Copy symlinks, and skip sockets, which are not backed up."""
    if stat.S_ISDIR(status.st_mode):
        os.mkdir(target)
    elif stat.S_ISLNK(status.st_mode):
        os.symlink(os.readlink(source), target)
        os.chown(target, status.st_uid, status.st_gid, follow_symlinks=False)
        os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)
    elif not stat.S_ISSOCK(status.st_mode):
        os.close(os.open(target, os.O_CREAT | os.O_EXCL, 0o600))


# -- consistency check ---------------------------------------------------------------------------------------
class SnapshotManifest(NamedTuple):
    """Describes a snapshot, so that later changes to it can be detected."""

    at: int
    """Snapshot time, in wall-clock nanoseconds."""
    stood: float = 0
    """Freeze duration in seconds."""
    problem: str = ""
    """The reason why some changed files are not in the snapshot, if any."""
    files: Sequence[str] = ()
    """The staged files."""
    folders: Mapping[str, Mapping[str, int]] = {}
    """The staged directory listings, each mapping entry names to inode numbers."""
    kept: Mapping[str, int] = {}
    """Inode numbers of the unchanged subdirectories mounted in place."""


def read_manifest(path: str) -> SnapshotManifest:
    """Read the manifest of the last snapshot. Raises OSError or ValueError."""
    with open(path) as file:
        return SnapshotManifest(**json.load(file))


def find_inconsistent_paths(directory: str, staging_dir: str, manifest: SnapshotManifest) -> Iterator[str]:
    """Yield the relative paths that the command may have read in a state newer than the snapshot."""
    copied, since = set(manifest.files), manifest.at - CTIME_GRANULARITY
    for path, inode in manifest.kept.items():
        # The directory was replaced.
        if _read_inode(os.path.join(directory, path)) != inode:
            yield path

    created = set[str]()  # created after the snapshot, so not visible in it
    for path, status in scan_changed_paths(directory, staging_dir, since):
        parent, _, name = path.rpartition("/")
        listing = manifest.folders.get(parent)
        is_created = parent in created or (listing is not None and listing.get(name) != status.st_ino)
        if path and is_created:
            created.add(path)
        elif path not in copied and path not in manifest.folders:
            yield path or "."


def _read_inode(path: str) -> int:
    try:
        return os.lstat(path).st_ino
    except OSError:
        return 0


def build_snapshot_command(
    directory: str,
    staging_dir: str,
    manifest_path: str,
    since: int,
    freezers: Sequence[str],
    *,
    timeouts: Sequence[float] = DEFAULT_FREEZE_TIMEOUTS,
) -> Sequence[str]:
    """Return an argv prefix that runs the rest of the command in a snapshot of the directory."""
    timeouts_arg = ",".join(map(str, timeouts))
    return (
        sys.executable,
        "-IS",
        __file__,
        directory,
        staging_dir,
        manifest_path,
        str(since),
        timeouts_arg,
        *freezers,
        "--",
    )


# -- entry point ---------------------------------------------------------------------------------------------
def main(directory: str, staging_dir: str, manifest_path: str, since: str, timeouts: str, *rest: str) -> None:
    """Take the snapshot and exec the command. If the snapshot fails, the command sees the live files."""
    separator = rest.index("--")
    freezers, command = rest[:separator], rest[separator + 1 :]
    manifest = SnapshotManifest(at=time.time_ns())
    # With nothing to freeze and no staging directory to hide, a snapshot would change nothing.
    if freezers or staging_dir.startswith(f"{directory}/"):
        namespace = MountNamespace()
        try:
            _create_staging_dir(staging_dir)
            stager = ChangeStager(directory, staging_dir, int(since))
            manifest = _take_snapshot(namespace, stager, freezers, [*map(float, timeouts.split(","))])
        except (OSError, FreezeTimeout) as error:
            # Drop any partial mounts.
            namespace.reset()
            _remove_staging_dir(staging_dir)
            is_full = isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)
            problem = (
                f"the disk of {directory} is full, so they could not be staged" if is_full else str(error)
            )
            manifest = SnapshotManifest(at=time.time_ns(), problem=problem)
        # Reset the priority, because the command's own `nice` is relative.
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    with open(manifest_path, "w") as file:
        json.dump(manifest._asdict(), file)
    os.execvp(command[0], command)


def _remove_staging_dir(staging_dir: str) -> None:
    """Free the space of unused copies, which the command would also see if the directory is a mount point."""
    shutil.rmtree(staging_dir, ignore_errors=True)
    with suppress(OSError):
        os.rmdir(os.path.dirname(staging_dir))
    time.sleep(2 * CTIME_GRANULARITY / 10**9)  # or the removal would count as a later change


def _create_staging_dir(staging_dir: str) -> None:
    """Create an empty staging directory, and its parent if needed.

    Backups and replication share the parent, and each removes it whenever it finds it empty.
    """
    shutil.rmtree(staging_dir, ignore_errors=True)  # left by an earlier attempt
    while True:
        with suppress(FileExistsError):
            os.mkdir(os.path.dirname(staging_dir), 0o700)
        with suppress(FileNotFoundError):
            os.mkdir(staging_dir)
            return


def _take_snapshot(
    namespace: MountNamespace, stager: ChangeStager, freezers: Sequence[str], timeouts: Sequence[float]
) -> SnapshotManifest:
    """Stage and mount the changed files, and return the manifest. Raises OSError or FreezeTimeout."""
    for timeout in timeouts:
        # Pre-copy at low priority. Each pass leaves less for the next.
        os.setpriority(os.PRIO_PROCESS, 0, 10)
        for _ in range(MAX_PRECOPY_PASSES):
            stager.sync()
            started_at = time.monotonic()
            stager.stage_changes()
            if time.monotonic() - started_at < CONVERGED_PASS_SECONDS:
                break

        os.setpriority(os.PRIO_PROCESS, 0, -10)  # the frozen containers wait for this pass
        # Drop mounts left by an earlier attempt.
        namespace.reset()
        started_at = time.monotonic()
        try:
            with freeze_cgroups(freezers, timeout) as deadline:
                taken_at = time.time_ns()
                changes = stager.stage_changes(deadline=deadline)
                unchanged_dirs = mount_snapshot(namespace, stager.directory, stager.staging_dir, changes)
        except FreezeTimeout:
            continue
        freeze_duration = time.monotonic() - started_at

        problem = ""
        if stager.shortfall_bytes:
            problem = f"not enough disk space to stage {stager.shortfall_bytes >> 20} MiB of changing files"
        listings = {path: _inodes_by_name(entries) for path, entries in changes.directories.items()}
        files = list(changes.files)
        return SnapshotManifest(
            at=taken_at,
            stood=freeze_duration,
            problem=problem,
            files=files,
            folders=listings,
            kept=unchanged_dirs,
        )
    raise FreezeTimeout(f"cannot snapshot the volume: too many changes to copy within {timeouts[-1]:.0f} s")


def _inodes_by_name(entries: DirectoryListing) -> Mapping[str, int]:
    return {name: status.st_ino for name, status in entries.items()}


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except OSError as error:  # callers report the first line of stderr
        sys.exit(f"cannot snapshot the volume: {error}")
