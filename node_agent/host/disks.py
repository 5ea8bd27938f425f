"""Free space and writability checks for the filesystems that a node uses."""

import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from shoal_common.api.values import Value

MIN_FREE_BYTES = 1 << 28
"""Below this, image pulls fail and a manager's Raft log may stall."""


class Disk(Value, frozen=True, kw_only=True):
    """Usage of a filesystem that this node writes to."""

    path: str
    total: int
    free: int
    """Available bytes."""
    used: int = 0
    """Bytes. With reserved blocks, this is less than `total` minus `free`."""
    inodes: int
    inodes_free: int
    read_only: bool = False
    """Typically set by the kernel after a disk error."""

    @property
    def usage(self) -> float:
        """Fraction of the usable space that is in use, as `df` reports it."""
        return self.used / (self.used + self.free) if self.used else 0.0

    @property
    def inodes_used(self) -> float:
        """Fraction of inodes in use, or 0 if the filesystem does not report inodes."""
        return 1 - self.inodes_free / self.inodes if self.inodes else 0.0

    @property
    def is_full(self) -> bool:
        return self.free < MIN_FREE_BYTES or self.inodes_used > 0.99


def stat_disks(paths: Iterable[Path]) -> Iterator[Disk]:
    """Yield the filesystem of each existing path, without duplicates."""
    seen = set()
    for path in paths:
        with suppress(OSError):
            stats, device = os.statvfs(path), os.stat(path).st_dev
            if device in seen:
                continue
            seen.add(device)
            yield Disk(
                path=str(path),
                total=stats.f_blocks * stats.f_frsize,
                free=stats.f_bavail * stats.f_frsize,
                used=(stats.f_blocks - stats.f_bfree) * stats.f_frsize,
                inodes=stats.f_files,
                inodes_free=stats.f_favail,
                read_only=bool(stats.f_flag & os.ST_RDONLY),
            )


def probe_write_error(path: Path) -> str:
    """Test that a directory is writable. Returns the error message, or an empty string on success.

    Uses an unnamed temporary file, so nothing is left behind.
    """
    try:
        with tempfile.TemporaryFile(dir=path) as file:
            file.write(bytes(4096))
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        return error.strerror or str(error)
    return ""
