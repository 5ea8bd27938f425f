"""Atomic, durable file writes. A crash leaves either the old or the new content."""

import asyncio
import os
from pathlib import Path

from shoal_common.system.fsync import fsync_paths


class AsyncFile:
    """An optional file that is read and written in a worker thread."""

    def __init__(self, path: Path) -> None:
        self._path = path

    async def read(self) -> bytes:
        return await asyncio.to_thread(lambda: self._path.read_bytes() if self._path.exists() else b"")

    async def write(self, content: bytes) -> None:
        await asyncio.to_thread(write_file, self._path, content)


def write_file(path: Path, content: bytes, *, mode: int = 0o600) -> None:
    """Write a file atomically."""
    _write_atomically(path, content, mode=mode, owner=(-1, -1))


def rewrite_file(path: Path, content: bytes) -> None:
    """Like `write_file`, but preserves the mode and owner, and follows symlinks."""
    path = path.resolve()
    stat = path.stat()
    _write_atomically(path, content, mode=stat.st_mode & 0o7777, owner=(stat.st_uid, stat.st_gid))


def _write_atomically(path: Path, content: bytes, *, mode: int, owner: tuple[int, int]) -> None:
    """Write a temporary file, fsync it, and rename it over `path`."""
    temp_path = path.with_name(path.name + ".new")
    fd = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        remaining = memoryview(content)
        while remaining:  # a nearly full disk can cause a short write
            remaining = remaining[os.write(fd, remaining) :]
        os.fchown(fd, *owner)
        os.fchmod(fd, mode)
        os.fsync(fd)
    finally:
        os.close(fd)
    temp_path.rename(path)
    fsync_paths(path.parent)
