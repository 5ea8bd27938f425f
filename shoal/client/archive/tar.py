"""Streaming tar creation and extraction for `cp` and `build`.

An archive is never held in memory or on disk in full. `tarfile` writes to a file while HTTP needs an iterator
of chunks, so a thread writes into a pipe from which the chunks are read.

Archives from containers are untrusted. They may contain links and paths that escape the destination, so every
path is checked before it is written.
"""

import io
import os
import shutil
import stat
import tarfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import IO

from shoal.client.archive.upload import iter_chunks
from shoal.client.errors import CliError

EntryFilter = Callable[[tarfile.TarInfo], tarfile.TarInfo | None]
ProgressCallback = Callable[[int], None]
"""Called with the total size of the files extracted so far, in bytes."""


def stream_tar(
    source: str,
    name: str,
    entry_filter: EntryFilter = lambda member: member,
    extra_files: Mapping[str, bytes] = {},
) -> Iterator[bytes]:
    """Yield a tar archive of a file or directory in chunks. Raises CliError if a file cannot be read.

    `name` is the source's name in the archive; "." archives only the directory's contents. `entry_filter` can
    modify an entry, or return None to exclude it and its descendants. `extra_files` maps the names of
    additional files to their contents.
    """
    read_fd, write_fd = os.pipe()
    errors: list[OSError] = []

    def write() -> None:
        try:
            with (
                open(write_fd, "wb") as pipe,
                tarfile.open(fileobj=pipe, mode="w|", format=tarfile.GNU_FORMAT) as archive,
            ):
                archive.add(source, name, filter=entry_filter)
                for file, content in extra_files.items():
                    member = tarfile.TarInfo(file)
                    member.size = len(content)
                    archive.addfile(member, io.BytesIO(content))
        except OSError as error:  # unreadable file, or the reader closed the pipe
            errors.append(error)

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    with open(read_fd, "rb") as archive:
        yield from iter_chunks(archive)
    writer.join()
    # A broken pipe means that the daemon rejected the archive. Its response has the reason.
    if errors and not isinstance(errors[0], BrokenPipeError):
        reason = (
            errors[0].strerror or "a file was truncated while being read"
        )  # its size is already in the tar header
        raise CliError(f"cannot read {errors[0].filename or source}: {reason}") from errors[0]


def extract_tar(
    archive: IO[bytes],
    directory: str,
    name: str,
    *,
    preserve_owner: bool,
    on_progress: ProgressCallback = lambda _: None,
) -> int:
    """Extract an archive into `directory`, renaming its root entry to `name`. Returns the bytes extracted.

    Raises CliError if the archive is truncated or would write outside the directory.
    """
    try:
        return _extract(archive, directory, name, preserve_owner=preserve_owner, on_progress=on_progress)
    except tarfile.TarError as error:
        raise CliError(f"cannot read the archive: {error}") from error


def _extract(
    archive: IO[bytes], directory: str, name: str, *, preserve_owner: bool, on_progress: ProgressCallback
) -> int:
    """Extract each entry under the renamed root.

    The first entry is the requested file or directory. Its path prefix is replaced with `name` in all entries
    and hard link targets.
    """
    root: list[str] | None = None
    extracted: list[tuple[str, tarfile.TarInfo]] = []
    size = 0
    with tarfile.open(fileobj=archive, mode="r|") as tar:
        for member in tar:
            parts = _split_member_path(member.name)
            root = parts if root is None else root
            path = _resolve_safe_path(directory, name, parts[len(root) :])
            if member.islnk():
                _remove_existing(path, member)
                os.link(
                    _resolve_safe_path(directory, name, _split_member_path(member.linkname)[len(root) :]),
                    path,
                )
                continue
            _create_entry(tar, member, path)
            size += member.size
            on_progress(size)
            if preserve_owner:
                # Only root can change a file's owner.
                with suppress(PermissionError):
                    os.lchown(path, member.uid, member.gid)
            if member.issym():
                continue
            # Keep directories writable until their contents are extracted.
            os.chmod(path, member.mode & 0o7777 | (stat.S_IRWXU if member.isdir() else 0))
            extracted.append((path, member))
    # Do this last: a directory may be read-only, and creating entries changes its mtime.
    for path, member in reversed(extracted):
        if member.isdir():
            os.chmod(path, member.mode & 0o7777)
        os.utime(path, (member.mtime, member.mtime))
    return size


def _split_member_path(name: str) -> list[str]:
    """Split a path into components. Raises CliError if it contains `..`."""
    parts = [part for part in name.split("/") if part not in ("", ".")]
    if ".." in parts:
        raise CliError(f"cannot extract {name}: path escapes the archive root")
    return parts


def _resolve_safe_path(directory: str, name: str, parts: list[str]) -> str:
    """Return an entry's destination path.

    Raises CliError if a symlink, whether extracted or pre-existing, leads outside the directory.
    """
    names = [] if name == "." else [name]
    path = os.path.join(directory, *names, *parts)
    parent = os.path.dirname(path) if parts else directory
    real_parent, real_root = os.path.realpath(parent), os.path.realpath(directory)
    if os.path.commonpath((real_parent, real_root)) != real_root:
        raise CliError(f"cannot extract the archive: a symlink points to {real_parent}, outside {directory}")
    return path


def _remove_existing(path: str, member: tarfile.TarInfo) -> None:
    """Remove any existing file at `path`. Raises CliError rather than deleting a directory."""
    if not os.path.lexists(path):
        return
    if os.path.isdir(path) and not os.path.islink(path):
        raise CliError(f"cannot overwrite directory {path} with non-directory {member.name}")
    os.unlink(path)


def _create_entry(tar: tarfile.TarFile, member: tarfile.TarInfo, path: str) -> None:
    """Create one entry. FIFOs and devices occur only in archives of whole filesystems."""
    if member.isdir():
        if os.path.lexists(path) and not os.path.isdir(path):
            raise CliError(f"cannot overwrite {path} with a directory")
        os.makedirs(path, exist_ok=True)
        return
    _remove_existing(path, member)
    if member.issym():
        os.symlink(member.linkname, path)
    elif member.isfifo():
        os.mkfifo(path)
    elif member.isdev():
        tar.makedev(member, path)
    elif (content := tar.extractfile(member)) is not None:
        with content, open(path, "wb") as file:
            shutil.copyfileobj(content, file, 1 << 20)
