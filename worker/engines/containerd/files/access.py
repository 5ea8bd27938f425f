"""File access for running and stopped containers. Each request runs in a helper process."""

import asyncio
import os
import stat
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from shoal_common.aio.supervise import run_shielded
from shoal_common.api.errors import InvalidArgument, NotFound
from shoal_common.kernel.isolated_python import build_helper_command
from worker.engines.containerd.client import ContainerdClient, ObjectNotFound
from worker.engines.containerd.details import ContainerDetails
from worker.engines.containerd.files import helper
from worker.engines.containerd.messages import MOUNTS, Mount, SnapshotRef
from worker.interfaces import EngineError

_CHUNK_SIZE = 256 << 10


class PathNotFound(EngineError, NotFound):
    """The container or the path does not exist."""

    code = "not_found"


class InvalidPath(EngineError, InvalidArgument):
    """The path exists but is not valid for the operation."""

    code = "invalid_path"


class PathStat(msgspec.Struct, frozen=True):
    """Metadata of a path in a container."""

    name: str
    size: int
    mode: int
    """Raw `st_mode`."""
    mtime: int
    """Unix time in nanoseconds."""
    target: str
    """Fully resolved symlink target."""


class Bind(msgspec.Struct, frozen=True, kw_only=True):
    """A host path that is bind-mounted into the container."""

    source: str
    target: str
    read_only: bool = False
    recursive: bool = msgspec.field(default=True, name="whole")
    """Include submounts (`rbind`)."""
    recursive_read_only: bool = msgspec.field(default=False, name="whole_read_only")
    """Make submounts read-only (`rro`)."""


class ImageOverlay(msgspec.Struct, frozen=True, kw_only=True):
    """A read-only overlay mount of another image's layers."""

    target: str
    options: tuple[str, ...]


class FilesystemView(msgspec.Struct, frozen=True, kw_only=True):
    """The mounts that make up a container's filesystem, as passed to the helper process."""

    mount_dir: str = msgspec.field(name="at")
    """Empty directory used as the mount point."""
    root: str = ""
    """Path of the already mounted rootfs, if the container is running."""
    mounts: tuple[Mapping[str, object], ...] = ()
    """Snapshot mounts for the rootfs, if the container is stopped."""
    binds: tuple[Bind, ...] = ()
    """Volumes and generated files. Excludes virtual filesystems such as /proc."""
    images: tuple[ImageOverlay, ...] = ()
    """Image mounts, which have no host path to bind."""
    read_only: bool = False
    """True if the rootfs is read-only."""


MODIFIED, ADDED, DELETED = range(3)
"""Docker's change kinds."""


class FileChange(NamedTuple):
    """A difference between a container and its image."""

    path: str
    kind: int
    """MODIFIED, ADDED or DELETED."""


# -- requests ------------------------------------------------------------------------------------------------
class FileAccess:
    """Stat, archive, export and diff operations on container filesystems."""

    def __init__(
        self,
        client: ContainerdClient,
        mount_dir: Path,
        *,
        snapshotter: str,
        find_roots: Callable[[str], list[str]],
    ) -> None:
        """`mount_dir` is the mount point that each helper uses in its private mount namespace.

        `find_roots` returns the host paths at which a container's rootfs is mounted.
        """
        self._client = client
        self._mount_dir = mount_dir
        self._snapshotter = snapshotter
        self._find_roots = find_roots

    async def stat(self, container: ContainerDetails, path: str) -> PathStat:
        """Return a path's metadata. Raises PathNotFound, InvalidPath or EngineError."""
        async with aclosing(self._stream_output(container, "look", path)) as output:
            return msgspec.json.decode(await anext(output), type=PathStat)

    async def read(self, container: ContainerDetails, path: str) -> tuple[PathStat, AsyncGenerator[bytes]]:
        """Return a path's metadata and a tar stream of its content. Raises the same errors as `stat`."""
        chunks = self._stream_output(container, "read", path)
        return msgspec.json.decode(await anext(chunks), type=PathStat), chunks

    async def export(self, container: ContainerDetails) -> AsyncGenerator[bytes]:
        """Stream the container's rootfs as a tar archive, excluding volumes."""
        async for chunk in self._stream_output(container, "export"):
            yield chunk

    async def write(
        self,
        container: ContainerDetails,
        path: str,
        archive: AsyncIterator[bytes],
        *,
        no_overwrite_dir_non_dir: bool,
        copy_uid_gid: bool,
    ) -> None:
        """Extract a tar archive into a directory. Raises the same errors as `stat`.

        `no_overwrite_dir_non_dir` forbids replacing a directory with a file, or vice versa. `copy_uid_gid`
        makes the container's user the owner of all entries.
        """
        user = container.spec["process"]["user"] if copy_uid_gid else {}
        owner = f"{user['uid']}:{user['gid']}" if user.get("uid") or user.get("gid") else ""
        async with self._run_helper(
            container, "write", path, "yes" if no_overwrite_dir_non_dir else "", owner
        ) as process:
            assert process.stdin is not None
            with suppress(BrokenPipeError, ConnectionResetError):  # the helper's error is raised on exit
                async for chunk in archive:
                    process.stdin.write(chunk)
                    await process.stdin.drain()
            # The helper reads until EOF.
            process.stdin.close()

    async def diff(self, container: ContainerDetails) -> list[FileChange]:
        """Return the container's changes relative to its image."""
        return await asyncio.to_thread(
            diff_filesystem, await self._fetch_snapshot_mounts(container), container.spec
        )

    async def _stream_output(self, container: ContainerDetails, *args: str) -> AsyncGenerator[bytes]:
        """Yield the helper's output. Except for `export`, the first chunk is the JSON stat line."""
        async with self._run_helper(container, *args) as process:
            assert process.stdout is not None
            if line := b"" if args[0] == "export" else await process.stdout.readline():
                yield line
            while chunk := await process.stdout.read(_CHUNK_SIZE):
                yield chunk

    @asynccontextmanager
    async def _run_helper(self, container: ContainerDetails, *args: str) -> AsyncIterator[Process]:
        """Run the helper process for the duration of the block.

        Helper errors are raised when the block completes. Exiting the block early kills the helper.
        """
        view = msgspec.json.encode(await self._fetch_view(container, is_export=args[0] == "export")).decode()
        self._mount_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        argv = build_helper_command(helper.__name__, view, *args)
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=PIPE, stdout=PIPE, stderr=PIPE, limit=_CHUNK_SIZE
        )
        try:
            yield process
            # Drain any unread output so that the helper doesn't block.
            _, errors = await process.communicate()
            _raise_for_exit_code(
                process.returncode or 0, errors.decode(errors="replace"), container.state.name, args
            )
        finally:
            if process.returncode is None:
                process.kill()
                await run_shielded(process.wait())

    async def _fetch_view(self, container: ContainerDetails, *, is_export: bool) -> FilesystemView:
        """Describe the container's mounts. A running container's live rootfs is reused."""
        mount_dir, spec = (
            str(self._mount_dir),
            {**container.spec, "mounts": ()} if is_export else container.spec,
        )
        if not container.state.running:
            return build_filesystem_view(
                spec, mount_dir=mount_dir, mounts=await self._fetch_snapshot_mounts(container)
            )
        if not (roots := self._find_roots(container.state.id)):
            raise EngineError(
                f"cannot access the filesystem of container {container.state.name}: containerd runs in a "
                "separate mount namespace"
            )
        return build_filesystem_view(spec, mount_dir=mount_dir, root=roots[0])

    async def _fetch_snapshot_mounts(self, container: ContainerDetails) -> Sequence[Mount]:
        """Fetch the rootfs mounts from the snapshotter. Raises PathNotFound if the snapshot is missing."""
        try:
            return (
                await self._client.call(
                    MOUNTS, SnapshotRef(snapshotter=self._snapshotter, key=container.state.id)
                )
            ).mounts
        except ObjectNotFound as error:
            raise PathNotFound(f"No such container: {container.state.name}") from error


def _raise_for_exit_code(code: int, message: str, name: str, args: Sequence[str]) -> None:
    """Raise the error for a helper exit code, with Docker's message."""
    match code:
        case 0:
            return
        case helper.EXIT_NOT_FOUND:
            raise PathNotFound(f"Could not find the file {args[1]} in container {name}")
        case helper.EXIT_CONTAINER_STOPPED:
            raise EngineError(f"container {name} exited during the operation. Try again")
        case helper.EXIT_INVALID:
            raise InvalidPath(message)
        case _:
            raise EngineError(message or f"the container filesystem helper exited with code {code}")


def is_read_only(mount: Mapping[str, Any]) -> bool:
    """Return True if an OCI mount is read-only (`ro` or `rro`). The last such option wins."""
    modes = [option for option in mount.get("options") or () if option in ("ro", "rro", "rw", "rrw")]
    return bool(modes) and modes[-1] in ("ro", "rro")


# -- filesystem layout ---------------------------------------------------------------------------------------
def build_filesystem_view(
    spec: Mapping[str, Any], *, mount_dir: str, root: str = "", mounts: Sequence[Mount] = ()
) -> FilesystemView:
    """Build the helper's view of a container from its OCI runtime spec."""
    binds, images = [], []
    for entry in spec.get("mounts") or ():
        options = entry.get("options") or ()
        if "bind" in options or "rbind" in options:
            binds.append(
                Bind(
                    source=entry["source"],
                    target=entry["destination"],
                    read_only=is_read_only(entry),
                    recursive="rbind" in options,
                    recursive_read_only="rro" in options,
                )
            )
        if entry.get("type") == "overlay":
            images.append(ImageOverlay(target=entry["destination"], options=tuple(options)))
    rootfs_mounts = [
        {"type": mount.type, "source": mount.source, "options": mount.options} for mount in mounts
    ]
    return FilesystemView(
        mount_dir=mount_dir,
        root=root,
        mounts=() if root else tuple(rootfs_mounts),
        binds=tuple(binds),
        images=tuple(images),
        read_only=bool((spec.get("root") or {}).get("readonly")),
    )


# -- diff ----------------------------------------------------------------------------------------------------
def diff_filesystem(mounts: Sequence[Mount], spec: Mapping[str, Any]) -> list[FileChange]:
    """Compare the overlay's upper directory with its lower layers and return the changes.

    Mount points listed in the OCI runtime `spec` are excluded.
    """
    options = dict(option.partition("=")[::2] for mount in mounts for option in mount.options)
    upper, lower = options.get("upperdir", ""), options.get("lowerdir", "").split(":")
    mount_points = frozenset(mount_point["destination"] for mount_point in spec.get("mounts") or ())
    return list(_diff_directory(upper, lower, "", mount_points)) if upper else []


def _diff_directory(
    upper: str, lower: Sequence[str], directory: str, mount_points: frozenset[str]
) -> Iterator[FileChange]:
    """Yield the changes under a directory. A directory counts as modified if any descendant changed."""
    for name in sorted(os.listdir(upper + directory)):
        path = f"{directory}/{name}"
        if path in mount_points:
            continue
        status, in_image = os.lstat(upper + path), _exists_in_layers(lower, path)
        if _is_whiteout(status):
            yield FileChange(path, DELETED)
            continue
        child_changes = (
            list(_diff_directory(upper, lower, path, mount_points)) if stat.S_ISDIR(status.st_mode) else []
        )
        if not in_image:
            yield FileChange(path, ADDED)
        elif child_changes or not stat.S_ISDIR(status.st_mode):
            yield FileChange(path, MODIFIED)
        yield from child_changes


def _exists_in_layers(lower: Sequence[str], path: str) -> bool:
    """Return True if the path exists in the image. The topmost layer with an entry for it wins."""
    for layer in lower:
        try:
            return not _is_whiteout(os.lstat(layer + path))
        except FileNotFoundError, NotADirectoryError:
            continue
    return False


def _is_whiteout(status: os.stat_result) -> bool:
    """Return True for an overlay whiteout, which marks a deleted file."""
    return stat.S_ISCHR(status.st_mode) and status.st_rdev == 0
