"""Secrets and configs on a node: values are held in memory, and written to a tmpfs while a task uses them.

Nothing is written to disk. Each file is bind-mounted into the container individually. The tmpfs outlives the
daemon, so running containers keep their files across a daemon restart.

A bind mount does not follow a rename or replacement on the host. Hot reload therefore mounts the new file
over the old one in the container's mount namespace, which is atomic for readers. This requires root, Linux
5.12, and an engine whose processes are visible to the daemon.
"""

import asyncio
import ctypes
import logging
import os
import shutil
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from shoal_common.api.assignment import AssignedConfig, AssignedSecret, AssignedTask
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.kernel.isolated_python import build_helper_command
from shoal_common.kernel.mountinfo import find_containing_mount, read_process_mounts
from worker.interfaces import Process
from worker.tasks.container_plan import (
    HostInfo,
    InvalidTaskError,
    TaskFile,
    find_missing_files,
    render_secret_variables,
    render_task_files,
)

_MS_NOSUID, _MS_NODEV, _MNT_DETACH = 0x2, 0x4, 0x2
_log = logging.getLogger(__name__)
_SELINUX_XATTR = "security.selinux"

SwapFile = Callable[[Process, Path, str], Awaitable[None]]
"""Called with the container's process, the host file and the container path. Raises FileSwapError."""


class FileSwapError(Exception):
    """The file could not be replaced, and the container still has the old one."""


async def swap_mounted_file(process: Process, source: Path, target: str) -> None:
    """Mount `source` over `target` in a container, using a helper process that enters its namespace."""
    arguments = (str(process.pid), str(process.started), str(source), target)
    helper = await asyncio.create_subprocess_exec(
        *build_helper_command("worker.tasks.mount_helper", *arguments),
        stdin=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    _, stderr = await helper.communicate()
    if helper.returncode:
        raise FileSwapError(stderr.decode(errors="replace").strip() or f"exit status {helper.returncode}")


class TaskFileManager:
    """Manages the secret and config files of all tasks, in one subdirectory per task."""

    def __init__(
        self,
        directory: Path,
        *,
        swap: SwapFile = swap_mounted_file,
        container_root: Callable[[], tuple[int, int]] = lambda: (0, 0),
    ) -> None:
        """`container_root` returns the host UID and GID of the container's root user (see `EngineInfo`).

        File owners in the service spec are offsets from these IDs.
        """
        self._directory = directory
        self._container_root = container_root
        self._swap = swap
        self._secrets: Mapping[Id, AssignedSecret] = {}
        self._configs: Mapping[Id, AssignedConfig] = {}

    def set_assigned(
        self, secrets: Mapping[Id, AssignedSecret], configs: Mapping[Id, AssignedConfig]
    ) -> None:
        """Replace the set of secrets and configs assigned to this node."""
        self._secrets, self._configs = secrets, configs

    def find_missing(self, task: AssignedTask) -> tuple[str, ...]:
        """Return the names of the task's secrets and configs that this node has not received."""
        return find_missing_files(task, self._secrets, self._configs)

    def write(self, task: AssignedTask, host: HostInfo) -> tuple[tuple[str, str, bool], ...]:
        """Write the task's files and return a (host path, container path, read-only) tuple for each.

        Raises InvalidTaskError or TemplateError.
        """
        task_files = self._render_files(task, host)
        if not task_files:
            return ()
        directory = self._directory / task.id
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        binds = []
        for index, file in enumerate(task_files):
            path = directory / str(index)
            _write_file(path, file)
            binds.append((str(path), file.target, True))
        return tuple(binds)

    def render_variables(self, task: AssignedTask, host: HostInfo) -> Mapping[str, str]:
        """Return the task's variables that come from secrets. Raises InvalidTaskError or TemplateError."""
        return render_secret_variables(task, host, self._secrets, self._configs)

    def _render_files(self, task: AssignedTask, host: HostInfo) -> Sequence[TaskFile]:
        """Render the task's files, with owners mapped to host IDs."""
        # With `--userns=host`, IDs are not remapped.
        uses_host_userns = task.run is not None and task.run.userns == "host"
        root_uid, root_gid = (0, 0) if uses_host_userns else self._container_root()
        task_files = render_task_files(task, host, self._secrets, self._configs)
        return [replace(file, uid=file.uid + root_uid, gid=file.gid + root_gid) for file in task_files]

    def verify(self, task: AssignedTask, host: HostInfo) -> None:
        """Restore files that were deleted or modified while the daemon was down.

        Files are written in place, because the running container has them bind-mounted.
        """
        directory = self._directory / task.id
        if not directory.is_dir():
            return  # adopted from Docker Swarm, and still using Docker's files
        for index, file in enumerate(self._render_files(task, host)):
            path = directory / str(index)
            if path.exists() and path.read_bytes() == file.content:
                continue
            _log.warning("restoring modified or missing file %s of task %s", file.target, task.id)
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            _write_file(path, file)

    async def reload(self, task: AssignedTask, host: HostInfo, process: Process | None) -> None:
        """Update a running container's files to the currently assigned versions.

        Each file is replaced atomically if possible. Otherwise it is overwritten in place, and a concurrent
        reader may see partial content. Raises InvalidTaskError, TemplateError or OSError.
        """
        directory = self._directory / task.id
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        for index, file in enumerate(self._render_files(task, host)):
            path = directory / str(index)
            if not path.exists() or path.read_bytes() != file.content:
                await self._reload_file(task, process, path, file)

    async def _reload_file(
        self, task: AssignedTask, process: Process | None, path: Path, file: TaskFile
    ) -> None:
        """Replace one file atomically, falling back to an in-place overwrite."""
        new_path = path.with_suffix(".new")
        new_path.unlink(missing_ok=True)  # left over from a crash, and possibly still mounted
        _write_file(new_path, file)
        _copy_selinux_label(path, new_path)
        try:
            await self._swap_file(process, new_path, file.target)
        except FileSwapError as error:
            new_path.unlink()
            _overwrite_in_place(path, file, task, error)
        else:
            # Rename the mounted file into place, because `verify` and the next reload compare against this
            # path.
            new_path.rename(path)

    async def _swap_file(self, process: Process | None, new_path: Path, target: str) -> None:
        """Mount a new file over `target` in the container. Raises FileSwapError."""
        if process is None:
            raise FileSwapError("container processes are not visible to the daemon")
        await self._swap(process, new_path, target)

    def release(self, task_id: Id) -> None:
        """Remove the files of a terminated task."""
        shutil.rmtree(self._directory / task_id, ignore_errors=True)

    def prune(self, task_ids: Collection[Id]) -> None:
        """Remove the files of all tasks not in `task_ids`.

        Dot-prefixed entries are skipped, because the data plane stores its keys there.
        """
        if not self._directory.is_dir():
            return
        for directory in self._directory.iterdir():
            if directory.name not in task_ids and not directory.name.startswith("."):
                shutil.rmtree(directory, ignore_errors=True)


# -- files ---------------------------------------------------------------------------------------------------
def _write_file(path: Path, file: TaskFile) -> None:
    """Write a file in place without truncating it first, because a process may be reading it.

    Raises OSError with the file name if the filesystem is full.
    """
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    with open(fd, "wb", buffering=0) as out:
        remaining = memoryview(file.content)
        try:
            while remaining:  # a nearly full filesystem causes short writes
                remaining = remaining[out.write(remaining) :]
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(path)) from error
        # Truncate last, so that a concurrent reader never sees an empty file.
        out.truncate()
        # chown clears the setuid and setgid bits, so it must precede chmod.
        if (file.uid, file.gid) != (os.geteuid(), os.getegid()):
            _set_owner(fd, file)
        os.fchmod(fd, file.mode & 0o7777)


def _overwrite_in_place(path: Path, file: TaskFile, task: AssignedTask, reason: FileSwapError) -> None:
    """Overwrite a mounted file. Raises InvalidTaskError if the container mounts a different one."""
    if not path.exists():  # adopted from Docker Swarm, which stores its files elsewhere
        raise InvalidTaskError(f"cannot replace {file.target} in the running task: {reason}") from reason
    _log.warning(
        "cannot atomically replace file %s of task %s, overwriting it instead: %s",
        file.target,
        task.id,
        reason,
    )
    _write_file(path, file)


def _copy_selinux_label(old_path: Path, new_path: Path) -> None:
    """Copy the old file's SELinux label, without which the container may be denied access."""
    with suppress(OSError):
        os.setxattr(new_path, _SELINUX_XATTR, os.getxattr(old_path, _SELINUX_XATTR))


def _set_owner(fd: int, file: TaskFile) -> None:
    """Set the file's owner. Raises InvalidTaskError if permission is denied."""
    try:
        os.fchown(fd, file.uid, file.gid)
    except PermissionError as error:
        raise InvalidTaskError(
            f"cannot change the owner of {file.target} to {file.uid}:{file.gid}: {error.strerror}. Run "
            "shoald as root"
        ) from error


# -- tmpfs ---------------------------------------------------------------------------------------------------
class TmpfsUnavailable(ShoalError):
    """The secrets directory is on disk, and mounting a tmpfs on it failed."""

    code = "tmpfs_unavailable"


def ensure_tmpfs(directory: Path) -> None:
    """Mount a tmpfs on `directory` unless one is already mounted. Raises TmpfsUnavailable.

    The mount is not `noexec`, because a config may be a container's entrypoint. Without mount privileges, any
    memory-backed directory is accepted.
    """
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    if directory.resolve().is_mount() and is_memory_backed(directory):
        return
    libc = ctypes.CDLL(None, use_errno=True)
    options = b"mode=0700"
    if libc.mount(b"tmpfs", os.fsencode(directory), b"tmpfs", _MS_NOSUID | _MS_NODEV, options) == 0:
        return
    error_number = ctypes.get_errno()
    if not is_memory_backed(directory):
        raise TmpfsUnavailable(
            f"cannot mount a tmpfs for secrets on {directory}: {os.strerror(error_number)}. Secrets must "
            "not be written to disk. Run shoald as root, or set --exec-root to a memory-backed directory"
        )


def remove_tmpfs(directory: Path) -> None:
    """Unmount and remove the secrets directory after the node has left the cluster.

    Existing bind mounts remain valid until their containers exit.
    """
    if directory.is_mount():
        ctypes.CDLL(None, use_errno=True).umount2(os.fsencode(directory), _MNT_DETACH)
    shutil.rmtree(directory, ignore_errors=True)


def is_memory_backed(directory: Path) -> bool:
    """Return True if the directory is on tmpfs or ramfs."""
    return find_containing_mount(str(directory.resolve()), read_process_mounts()).type in ("tmpfs", "ramfs")
