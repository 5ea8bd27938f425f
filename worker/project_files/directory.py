"""Reads and changes a volume's files while containers use them. All methods block.

Symlinks are never followed, and a path is replaced or deleted only if it is still as it was inspected.

Uploaded versions are marked in an extended attribute, which containers cannot see. A file has its own mark,
and a directory has those of its first children. Unlike the record, marks are part of backups.
"""

import ctypes
import errno
import os
import stat
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path

from msgspec.structs import replace

from shoal_common.api.stacks.project_files import (
    HELD,
    Entry,
    get_parent,
    hash_block,
    is_database_directory,
    read_blocks,
)
from shoal_common.system.confined_paths import format_descriptor_path, open_beneath

_MARKS = "trusted.shoal.uploaded"
_ORIGIN = "trusted.shoal.origin"
"""A file's flags in one byte, followed by the checkout that uploaded it."""
_MARK_SIZE = 8
_INCOMPLETE = b"overwriting"
"""The mark of a file that an upload has begun to change in place."""
_MAX_MARKS = 256
"""ext4 has 4 KiB for all attributes of a file."""
_MAX_SYNCED_FILES = 100
"""For more files, it is faster to sync the whole filesystem once."""
_TEMPORARY_NAME = b".shoal-upload"
_ABSENT = (FileNotFoundError, NotADirectoryError)
_RACES = (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EEXIST, errno.ENOTEMPTY, errno.ETXTBSY)


class ChangedConcurrently(Exception):
    """A container changed the path after it was inspected."""


class VolumeDirectory:
    """Implements `merge.VolumeView`."""

    def __init__(self, root: str, container_root: tuple[int, int] = (0, 0)) -> None:
        """`container_root` is the host's UID and GID for root in a container."""
        self._root, (self._uid, self._gid) = root, container_root
        self._versions: dict[bytes, tuple[int, ...]] = {}
        self._written = 0
        self.inspected: dict[bytes, Entry] = {}
        """The regular files that `inspect` has found."""

    # -- reading ---------------------------------------------------------------------------------------------
    def inspect(self, path: bytes, max_size: int = 0) -> Entry | None:
        with suppress(*_ABSENT), open_beneath(self._root, path) as descriptor:
            status = os.fstat(descriptor)
            self._versions.setdefault(path, _get_version(status))
            common = (stat.S_IMODE(status.st_mode), status.st_uid - self._uid, status.st_gid - self._gid)
            if stat.S_ISREG(status.st_mode):
                blocks = _read_file(descriptor, status.st_size if status.st_size <= max_size else 0)
                entry = Entry(
                    path, "file", *common, status.st_size, content=b"".join(map(hash_block, blocks))
                )
                self.inspected[path] = entry
                return entry
            if stat.S_ISLNK(status.st_mode):
                return Entry(path, "link", *common, content=os.readlink(b"", dir_fd=descriptor))
            return Entry(path, "directory" if stat.S_ISDIR(status.st_mode) else "other", *common)
        return None

    def read(self, entry: Entry) -> Iterator[bytes]:
        with suppress(*_ABSENT), open_beneath(self._root, entry.path) as descriptor:
            yield from _read_file(descriptor, entry.size)

    def list_children(self, path: bytes) -> Collection[bytes]:
        with suppress(*_ABSENT), open_beneath(self._root, path) as descriptor:
            names = os.listdir(os.fsencode(format_descriptor_path(descriptor)))
            return [os.path.join(path, name) for name in names]
        return ()

    def is_database(self, path: bytes) -> bool:
        with suppress(*_ABSENT), open_beneath(self._root, path) as descriptor:
            return stat.S_ISDIR(os.fstat(descriptor).st_mode) and is_database_directory(
                lambda name: _stat(descriptor, name),
                lambda: os.listdir(os.fsencode(format_descriptor_path(descriptor))),
            )
        return False

    # -- marks -----------------------------------------------------------------------------------------------
    def is_marked(self, entry: Entry) -> bool:
        mark, own = _compute_mark(entry), self._read_marks(entry.path) or b""
        return mark in own or own == _INCOMPLETE or mark in (self._read_marks(get_parent(entry.path)) or b"")

    def is_incomplete(self, path: bytes) -> bool:
        return self._read_marks(path) == _INCOMPLETE

    def iter_uploaded(self) -> Iterator[tuple[Entry, str]]:
        """Search the volume for the files that are still as uploaded. Yield each with its checkout."""
        pending = [b""]
        while pending:
            path = pending.pop()
            entry = self.inspect(path)
            if entry is not None and entry.kind == "directory":
                pending += self.list_children(path)
            elif entry is not None and self._read_marks(path):
                entry = self.inspect(path, entry.size)
                origin = self._read_marks(path, _ORIGIN) or b"\0"
                if entry is not None and self.is_marked(entry):
                    yield replace(entry, flags=origin[0]), origin[1:].decode(errors="replace")

    def mark_origin(self, entry: Entry, checkout: str) -> None:
        with suppress(OSError), open_beneath(self._root, entry.path) as descriptor:
            os.setxattr(
                format_descriptor_path(descriptor), _ORIGIN, bytes([entry.flags & 0xFF]) + checkout.encode()
            )

    def has_all_marks(self, directory: bytes) -> bool:
        marks = self._read_marks(directory)
        return marks is not None and len(marks) < _MAX_MARKS * _MARK_SIZE

    def is_from_archive(self, path: bytes) -> bool:
        with suppress(*_ABSENT), open_beneath(self._root, path) as descriptor:
            return os.fstat(descriptor).st_mtime_ns % 10**9 == 0
        return False

    def _read_marks(self, path: bytes, name: str = _MARKS) -> bytes | None:
        with suppress(OSError), open_beneath(self._root, path) as descriptor:
            return os.getxattr(format_descriptor_path(descriptor), name)
        return None

    def mark_children(self, path: bytes, children: Iterable[Entry]) -> None:
        """Does nothing on a filesystem without extended attributes."""
        with suppress(OSError), open_beneath(self._root, path) as descriptor:
            if stat.S_ISDIR(os.fstat(descriptor).st_mode):
                marks = b"".join(map(_compute_mark, islice(children, _MAX_MARKS)))
                os.setxattr(format_descriptor_path(descriptor), _MARKS, marks)

    # -- writing ---------------------------------------------------------------------------------------------
    def remove(self, path: bytes) -> None:
        with self._open(get_parent(path)) as parent:
            self._clear(parent, path)

    def write(self, entry: Entry, data: Iterable[bytes]) -> None:
        """Create or replace a path. Readers of a file see either version completely."""
        name = os.path.basename(entry.path)
        with self._open(get_parent(entry.path)) as parent:
            if entry.kind == "directory":
                if entry.path:
                    self._clear(parent, entry.path)
                    os.mkdir(name, 0o700, dir_fd=parent)
                self.set_metadata(entry)
                return
            try:
                self._write_temporary(parent, entry, data)
                status = self._check_unchanged(entry.path, _stat(parent, name))
                if status is not None and stat.S_ISDIR(status.st_mode):
                    os.rmdir(name, dir_fd=parent)
                os.rename(_TEMPORARY_NAME, name, src_dir_fd=parent, dst_dir_fd=parent)
            except BaseException:
                with suppress(OSError):
                    os.unlink(_TEMPORARY_NAME, dir_fd=parent)
                raise

    def overwrite(self, entry: Entry, data: Iterable[bytes]) -> None:
        """Change an inspected file in place. A container that mounts just this file would miss a new one."""
        with self._open(entry.path) as descriptor:
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode):
                raise ChangedConcurrently
            self._check_unchanged(entry.path, status)
            path = format_descriptor_path(descriptor)
            _begin_overwrite(path, status.st_size, entry.size)
            self._fill(os.open(path, os.O_WRONLY), entry, data)

    def set_metadata(self, entry: Entry) -> None:
        with self._open(entry.path) as descriptor:
            if stat.S_IFMT(os.fstat(descriptor).st_mode) in (stat.S_IFREG, stat.S_IFDIR):
                self._set_access(format_descriptor_path(descriptor), entry)

    def _write_temporary(self, parent: int, entry: Entry, data: Iterable[bytes]) -> None:
        with suppress(FileNotFoundError):
            os.unlink(_TEMPORARY_NAME, dir_fd=parent)  # left by a crash
        if entry.kind == "link":
            os.symlink(entry.content, _TEMPORARY_NAME, dir_fd=parent)
            owner = (entry.uid + self._uid, entry.gid + self._gid)
            os.chown(_TEMPORARY_NAME, *owner, dir_fd=parent, follow_symlinks=False)
        else:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            self._fill(os.open(_TEMPORARY_NAME, flags, 0o600, dir_fd=parent), entry, data)

    def _fill(self, descriptor: int, entry: Entry, data: Iterable[bytes]) -> None:
        with open(descriptor, "wb") as file:
            file.writelines(data)
            file.truncate()
            self._set_access(descriptor, entry)
            # An edit keeps the current time, because caches and reloaders look for a later one.
            if entry.path not in self._versions:
                os.utime(descriptor, (entry.mtime, entry.mtime))
            if not entry.flags & HELD:  # a database is never replaced
                with suppress(OSError):
                    os.setxattr(descriptor, _MARKS, _compute_mark(entry))
            self._written += 1
            if self._written <= _MAX_SYNCED_FILES:
                os.fsync(descriptor)

    def flush(self) -> None:
        """Make the contents of all written files durable."""
        if self._written > _MAX_SYNCED_FILES:
            _sync(Path(self._root), whole_filesystem=True)

    def _set_access(self, file: int | str, entry: Entry) -> None:
        os.chown(file, entry.uid + self._uid, entry.gid + self._gid)
        os.chmod(file, entry.mode)

    def _clear(self, parent: int, path: bytes) -> None:
        name = os.path.basename(path)
        if (status := self._check_unchanged(path, _stat(parent, name))) is not None:
            (os.rmdir if stat.S_ISDIR(status.st_mode) else os.unlink)(name, dir_fd=parent)

    def _check_unchanged(self, path: bytes, status: os.stat_result | None) -> os.stat_result | None:
        if self._versions.get(path) != (None if status is None else _get_version(status)):
            raise ChangedConcurrently
        return status

    @contextmanager
    def _open(self, path: bytes) -> Iterator[int]:
        try:
            with open_beneath(self._root, path) as descriptor:
                yield descriptor
        except OSError as error:
            if error.errno in _RACES:
                raise ChangedConcurrently from error
            raise


def sync_files(paths: Sequence[Path]) -> None:
    """Make new files durable."""
    if len(paths) > _MAX_SYNCED_FILES:
        _sync(paths[0], whole_filesystem=True)
        return
    for path in (*paths, *{path.parent for path in paths}):
        _sync(path, whole_filesystem=False)


def _sync(path: Path, *, whole_filesystem: bool) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        if not whole_filesystem:
            os.fsync(descriptor)
        elif ctypes.CDLL(None, use_errno=True).syncfs(descriptor):
            raise OSError(code := ctypes.get_errno(), os.strerror(code))
    finally:
        os.close(descriptor)


def _begin_overwrite(path: str, old_size: int, size: int) -> None:
    """Mark the file as incomplete. On a full disk, fail while it still has its old content."""
    with open(path, "r+b") as file:
        old_mark = b""
        with suppress(OSError):
            old_mark = os.getxattr(path, _MARKS)
        with suppress(OSError):
            os.setxattr(path, _MARKS, _INCOMPLETE)
        try:
            if size:
                os.posix_fallocate(file.fileno(), 0, size)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                file.truncate(old_size)
                with suppress(OSError):
                    os.setxattr(path, _MARKS, old_mark)
                raise


def _stat(parent: int, name: bytes) -> os.stat_result | None:
    with suppress(FileNotFoundError):
        return os.lstat(name, dir_fd=parent)
    return None


def _get_version(status: os.stat_result) -> tuple[int, ...]:
    if stat.S_ISDIR(status.st_mode):
        return (status.st_ino,)  # only an empty directory can be removed
    return status.st_ino, status.st_mode, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _read_file(descriptor: int, size: int) -> Iterator[bytes]:
    if size and stat.S_ISREG(os.fstat(descriptor).st_mode):
        with open(format_descriptor_path(descriptor), "rb") as file:
            yield from read_blocks(file, size)


def _compute_mark(entry: Entry) -> bytes:
    version = b"%b\0%b %d %b" % (entry.path, entry.kind.encode(), entry.size, entry.content)
    return hash_block(version)[:_MARK_SIZE]
