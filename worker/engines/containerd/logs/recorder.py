"""Log writer that drains a container's FIFOs. A container must have at most one recorder."""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from worker.engines.containerd.logs.segments import (
    INDEX_ENTRY,
    LogRotation,
    data_file,
    index_file,
    list_segments,
)

_MAX_TRANSFER_SIZE = 1 << 20
_TIMESTAMP_RESOLUTION = 1_000_000
"""Nanoseconds within which consecutive writes to one stream share a timestamp."""
_MAX_SEGMENT_OVERRUN = 64 << 10
"""Bytes by which a segment may exceed its size limit in order to end on a line boundary."""


class Recorder:
    """Appends one container's output to its log and rotates the segments."""

    def __init__(self, directory: Path, retention: LogRotation, *, now: Callable[[], int]) -> None:
        """Open the log, resuming from its last segment. Raises OSError.

        `now` returns Unix time in nanoseconds.
        """
        self._directory = directory
        self._retention = retention
        self._now = now
        self._fds: tuple[int, ...] = ()
        self._size = 0
        self._last_entry = (0, 0)
        """(stream, timestamp) of the last index entry."""
        self.dropped_bytes = 0
        """Bytes discarded because the disk was full. Dropping output avoids blocking the container."""
        self._open_segment(max(list_segments(directory), default=1))

    def drain(self, pipe: int, stream: int) -> bool:
        """Move up to 1 MiB from the FIFO to the log. Returns False if the FIFO was empty."""
        self._write_index_entry(stream)
        try:
            moved = self._splice(pipe)
        except BlockingIOError:
            return False
        except OSError:  # drop the data rather than block the container
            return self._discard(pipe)
        self._size += moved
        if self._size >= self._retention.segment_bytes and self._can_rotate():
            with suppress(OSError):  # out of space or descriptors: keep using the current segment
                self._open_segment(self._number + 1)
        return moved > 0

    def _splice(self, pipe: int) -> int:
        """Append data from the FIFO to the log, and return the byte count."""
        try:
            return os.splice(
                pipe,
                self._data_fd,
                _MAX_TRANSFER_SIZE,
                offset_dst=self._size,
                flags=os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK,
            )
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
        # Fallback for filesystems without splice support. A kill here can lose data.
        return os.pwrite(self._data_fd, os.read(pipe, _MAX_TRANSFER_SIZE), self._size)

    def close(self) -> None:
        for fd in self._fds:
            os.close(fd)
        self._fds = ()

    def _write_index_entry(self, stream: int) -> None:
        """Write an index entry for the next chunk, unless it can share the previous entry."""
        now = self._now()
        # A backward clock step also needs a new entry.
        if stream == self._last_entry[0] and 0 <= now - self._last_entry[1] < _TIMESTAMP_RESOLUTION:
            return
        with suppress(OSError):  # if the disk is full, the data inherits the previous entry's timestamp
            os.write(self._index_fd, INDEX_ENTRY.pack(now, self._size, stream))
            self._last_entry = (stream, now)

    def _discard(self, pipe: int) -> bool:
        """Read and discard data that cannot be written."""
        try:
            dropped = len(os.read(pipe, _MAX_TRANSFER_SIZE))
        except BlockingIOError:
            return False
        self.dropped_bytes += dropped
        return dropped > 0

    def _can_rotate(self) -> bool:
        """Return True at a line boundary, or if the segment has exceeded its allowed overrun."""
        if self._size >= self._retention.segment_bytes + _MAX_SEGMENT_OVERRUN:
            return True
        return os.pread(self._data_fd, 1, self._size - 1) == b"\n"

    def _open_segment(self, number: int) -> None:
        """Open a segment and delete expired ones.

        If opening raises OSError, the current segment stays open.
        """
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        flags = os.O_CREAT | os.O_CLOEXEC
        # Create the index first so that readers always find both files.
        index_fd = os.open(index_file(self._directory, number), flags | os.O_WRONLY | os.O_APPEND, 0o600)
        try:
            # splice(2) rejects O_APPEND.
            data_fd = os.open(data_file(self._directory, number), flags | os.O_RDWR, 0o600)
        except OSError:
            os.close(index_fd)
            raise
        self.close()
        self._fds = self._index_fd, self._data_fd = index_fd, data_fd
        self._number, self._size, self._last_entry = number, os.fstat(data_fd).st_size, (0, 0)
        # Truncate a torn entry left by a full disk or a crash. It would misalign all later entries.
        if torn := os.fstat(index_fd).st_size % INDEX_ENTRY.size:
            os.ftruncate(index_fd, os.fstat(index_fd).st_size - torn)
        for old in list_segments(self._directory) if self._retention.segments else ():
            if old <= number - self._retention.segments:
                data_file(self._directory, old).unlink(missing_ok=True)
                index_file(self._directory, old).unlink(missing_ok=True)
