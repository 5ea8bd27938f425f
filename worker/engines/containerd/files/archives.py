"""Tar archive creation and extraction, compatible with dockerd.

Uses only the standard library; see `helper`. User and group names are never resolved, because the lookup
could load code from the container.
"""

import os
import shutil
import stat
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, BinaryIO

_BUFFER_SIZE = 1 << 20
_TAR_TYPES = {
    stat.S_IFREG: tarfile.REGTYPE,
    stat.S_IFDIR: tarfile.DIRTYPE,
    stat.S_IFLNK: tarfile.SYMTYPE,
    stat.S_IFIFO: tarfile.FIFOTYPE,
    stat.S_IFCHR: tarfile.CHRTYPE,
    stat.S_IFBLK: tarfile.BLKTYPE,
}
"""Sockets are not archived."""


class CannotReplace(OSError):
    """Extraction would replace a directory with a file, or vice versa."""


class BadArchive(ValueError):
    """The input is not a valid tar archive, or an entry escapes the destination."""


# -- archiving -----------------------------------------------------------------------------------------------
def write_tree(path: str, name: str, out: IO[bytes]) -> None:
    """Write `path` recursively to a tar stream as `name`. If `name` is empty, write only its contents."""
    links: dict[tuple[int, int], str] = {}
    with tarfile.open(fileobj=out, mode="w|", format=tarfile.GNU_FORMAT, bufsize=_BUFFER_SIZE) as archive:
        for source_path, archive_name in _walk(path, name):
            with suppress(FileNotFoundError):  # removed concurrently
                _add_entry(archive, source_path, archive_name, links)


def _walk(path: str, name: str) -> Iterator[tuple[str, str]]:
    """Yield (path, archive name) for `path` and its descendants, in sorted order."""
    if name:
        yield path, name
    if not stat.S_ISDIR(os.lstat(path).st_mode):
        return
    with os.scandir(path) as directory:
        # List eagerly so that the directory is not held open while its files are streamed.
        entries = sorted(directory, key=lambda entry: entry.name)
    for entry in entries:
        archive_name = f"{name.rstrip('/')}/{entry.name}" if name else entry.name
        if entry.is_dir(follow_symlinks=False):
            with suppress(FileNotFoundError, NotADirectoryError):
                yield from _walk(entry.path, archive_name)
        else:
            yield entry.path, archive_name


def _add_entry(archive: tarfile.TarFile, path: str, name: str, links: dict[tuple[int, int], str]) -> None:
    """Add one entry. Additional names for the same inode are stored as hard links."""
    status = os.lstat(path)
    kind = _TAR_TYPES.get(stat.S_IFMT(status.st_mode))
    if kind is None:
        return
    entry = tarfile.TarInfo(name)
    entry.type, entry.mode, entry.mtime = kind, stat.S_IMODE(status.st_mode), int(status.st_mtime)
    entry.uid, entry.gid = status.st_uid, status.st_gid
    if kind == tarfile.SYMTYPE:
        entry.linkname = os.readlink(path)
    elif kind in (tarfile.CHRTYPE, tarfile.BLKTYPE):
        entry.devmajor, entry.devminor = os.major(status.st_rdev), os.minor(status.st_rdev)
    elif kind == tarfile.REGTYPE:
        if (
            status.st_nlink > 1
            and (first_name := links.setdefault((status.st_dev, status.st_ino), name)) != name
        ):
            entry.type, entry.linkname = tarfile.LNKTYPE, first_name
        else:
            _add_file(archive, entry, path)
            return
    archive.addfile(entry)


def _add_file(archive: tarfile.TarFile, entry: tarfile.TarInfo, path: str) -> None:
    """Add a regular file and its content. Does not follow a symlink swapped in since the stat."""
    # O_NONBLOCK guards against a FIFO being swapped in.
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        entry.size = os.fstat(file.fileno()).st_size
        archive.addfile(entry, _ZeroPaddedReader(file))  # type: ignore[arg-type]


class _ZeroPaddedReader:
    """File wrapper that tolerates concurrent truncation."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def read(self, size: int) -> bytes:
        """Return exactly `size` bytes, padded with zeros, because the tar header has already been written."""
        return self._file.read(size).ljust(size, b"\0")


# -- extraction ----------------------------------------------------------------------------------------------
def extract(
    archive: IO[bytes],
    destination: str,
    *,
    no_overwrite_dir_non_dir: bool = False,
    owner: tuple[int, int] | None = None,
) -> None:
    """Extract an archive into a directory that symlinks cannot escape.

    An empty `destination` means the process's root. `no_overwrite_dir_non_dir` forbids replacing a directory
    with a file, or vice versa. `owner` overrides the ownership of all entries. Raises CannotReplace,
    BadArchive or OSError.
    """
    directories: list[tarfile.TarInfo] = []
    try:
        # By default, tarfile ignores chown and chmod failures.
        with tarfile.open(fileobj=archive, mode="r|*", errorlevel=2) as tar:
            tar.extraction_filter = _passthrough_filter
            for entry in tar:
                if owner is not None:
                    entry.uid, entry.gid = owner
                _extract_entry(tar, entry, destination, no_overwrite_dir_non_dir=no_overwrite_dir_non_dir)
                directories += [entry] if entry.isdir() else []
    except tarfile.TarError as error:
        if str(error) != "empty file":
            raise BadArchive(f"invalid or truncated tar archive: {error}") from error
    for directory in reversed(directories):  # extracting children changed the mtimes
        os.utime(f"{destination}/{directory.name}", (directory.mtime, directory.mtime))


def _passthrough_filter(entry: tarfile.TarInfo, _: str) -> tarfile.TarInfo:
    """Preserve ownership, modes and links. This is safe because the process is chrooted."""
    return entry


def _extract_entry(
    archive: tarfile.TarFile, entry: tarfile.TarInfo, destination: str, *, no_overwrite_dir_non_dir: bool
) -> None:
    """Extract one entry, replacing any existing file. Directories are merged."""
    if ".." in entry.name.split("/"):
        raise BadArchive(f'invalid entry name "{entry.name}"')
    entry.name = entry.name.strip("/") or "."
    path = f"{destination}/{entry.name}"
    try:
        existing = os.lstat(path)
    except FileNotFoundError:
        os.makedirs(os.path.realpath(os.path.dirname(path)), exist_ok=True)
    else:
        is_directory = stat.S_ISDIR(existing.st_mode)
        if no_overwrite_dir_non_dir and is_directory != entry.isdir():
            old, new = ("directory", "non-directory") if is_directory else ("non-directory", "directory")
            raise CannotReplace(f'cannot overwrite {old} "{entry.name}" with {new}')
        # Unlink first so that extraction never writes through a symlink.
        if not is_directory:
            os.unlink(path)
        elif not entry.isdir():
            shutil.rmtree(path)
    archive.extract(entry, destination or "/", numeric_owner=True)
