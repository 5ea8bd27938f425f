"""Container log reader with `since` and `tail` support. Safe to use while the log is being written."""

import os
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from shoal_common.formats.docker_logs import SYSTEM_ERROR
from worker.engines.containerd.logs.segments import (
    OutputChunk,
    data_file,
    index_file,
    list_segments,
    parse_index,
)
from worker.interfaces import LogLine

MAX_LINE_SIZE = 16 << 10
"""Longer lines are split into partial lines of this size. Only the last ends with a newline."""


class LineSplitter:
    """Splits the output of one stream into lines, as Docker does."""

    def __init__(self, stream: int, *, skip_partial_line: bool = False) -> None:
        """If `skip_partial_line` is set, the input may start mid-line and is discarded up to the first
        newline.
        """
        self._stream = stream
        self._buffer = b""
        self._time = 0
        self._skipping = skip_partial_line

    def feed(self, time: int, data: bytes) -> Iterator[LogLine]:
        """Append data and yield the completed lines."""
        if self._skipping:
            _, newline, data = data.partition(b"\n")
            self._skipping = not newline
        self._time = time
        *complete_lines, self._buffer = (self._buffer + data).split(b"\n")
        for line in complete_lines:
            yield from self._split_long_line(line + b"\n")
        if len(self._buffer) >= MAX_LINE_SIZE:
            # Emit only full-size parts, because the rest of the line may still arrive.
            boundary = len(self._buffer) // MAX_LINE_SIZE * MAX_LINE_SIZE
            overflow, self._buffer = self._buffer[:boundary], self._buffer[boundary:]
            yield from self._split_long_line(overflow)

    def flush(self) -> Iterator[LogLine]:
        """Yield the unterminated last line, if any."""
        rest, self._buffer = self._buffer, b""
        if rest:
            yield LogLine(source=self._stream, timestamp=self._time, line=rest)

    def _split_long_line(self, text: bytes) -> Iterator[LogLine]:
        """Yield a line in parts of at most MAX_LINE_SIZE bytes."""
        for start in range(0, len(text), MAX_LINE_SIZE):
            yield LogLine(source=self._stream, timestamp=self._time, line=text[start : start + MAX_LINE_SIZE])


class RawSplitter:
    """Unbuffered alternative to `LineSplitter` for interactive sessions, where prompts lack a newline."""

    def __init__(self, stream: int) -> None:
        self._stream = stream

    def feed(self, time: int, data: bytes) -> Iterator[LogLine]:
        """Yield the data immediately, without waiting for a newline."""
        yield LogLine(source=self._stream, timestamp=time, line=data)

    def flush(self) -> Iterator[LogLine]:
        """Yield nothing, because no data is buffered."""
        return iter(())


class StartPosition(NamedTuple):
    """The log position at which reading starts."""

    segment: int = 0
    offset: int = 0
    partial_streams: frozenset[int] = frozenset()
    """Streams that start in the middle of a line, which must be skipped."""


# -- seeking -------------------------------------------------------------------------------------------------
def find_start_position(
    reversed_chunks: Iterable[tuple[int, OutputChunk]],
    count_lines: Callable[[OutputChunk], int],
    *,
    streams: Collection[int],
    tail: int,
    since: int,
) -> StartPosition:
    """Scan backward for the start of the requested lines.

    `reversed_chunks` yields (segment, chunk), newest first. `tail` is the number of lines, or -1 for all.
    Lines older than `since` are excluded.

    The first requested line may start in an earlier chunk, so the scan continues to the previous newline in
    each stream, but for at most one more segment.
    """
    unresolved, start, boundary_segment = set(streams), (0, 0), 0
    for segment, chunk in reversed_chunks:
        is_before_range = tail == 0 or chunk.time < since
        if is_before_range:
            boundary_segment = boundary_segment or segment
            if segment < boundary_segment - 1:
                break
        # Before the range, only streams whose first line may start earlier are relevant.
        if chunk.stream not in (unresolved if is_before_range else streams):
            continue
        start = (segment, chunk.start)
        lines = count_lines(chunk)
        if is_before_range and lines:
            unresolved.discard(chunk.stream)
            if not unresolved:
                break
        if tail > 0:
            tail = max(0, tail - lines)
    return StartPosition(*start, frozenset(streams) - unresolved)


ROTATION_GAP_MESSAGE = b"lines are missing here: the log was rotated before they were read\n"
"""Inserted into the output when unread lines were lost to rotation."""
_READ_BATCH_SIZE = 256 << 10
"""Approximate number of bytes processed per `read` call."""


class _Segment:
    """An open log segment. It remains readable after rotation deletes its files."""

    def __init__(self, directory: Path, number: int) -> None:
        """Open the segment. Raises FileNotFoundError."""
        self.number = number
        self._data_fd = os.open(data_file(directory, number), os.O_RDONLY | os.O_CLOEXEC)
        try:
            self._index_fd = os.open(index_file(directory, number), os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            os.close(self._data_fd)
            raise
        self._index_offset = 0

    @property
    def size(self) -> int:
        """Current size of the data file in bytes."""
        return os.fstat(self._data_fd).st_size

    def read_chunks(self, start_offset: int = 0) -> Sequence[OutputChunk]:
        """Return the chunks after the byte offset `start_offset`.

        The offset must not decrease between calls, because earlier index entries are not reread.
        """
        size = self.size  # before the index, so that the entries cover all of these bytes
        chunks, consumed = parse_index(
            os.pread(
                self._index_fd, os.fstat(self._index_fd).st_size - self._index_offset, self._index_offset
            ),
            size,
            start_offset,
        )
        self._index_offset += consumed
        return chunks

    def read_data(self, chunk: OutputChunk) -> bytes:
        return os.pread(self._data_fd, chunk.end - chunk.start, chunk.start)

    def close(self) -> None:
        for fd in (self._data_fd, self._index_fd):
            os.close(fd)


# -- sequential reading --------------------------------------------------------------------------------------
class LogReader:
    """Incremental log reader. Call `read` until it returns None, then poll it for new lines."""

    def __init__(
        self,
        directory: Path,
        *,
        streams: Collection[int],
        since: int = 0,
        tail: int = -1,
        split_lines: bool = True,
    ) -> None:
        """Position the reader so that it returns at least the last `tail` lines.

        If `split_lines` is False, chunks are returned as written.
        """
        self._directory = directory
        self._since = since
        self._segment: _Segment | None = None
        self._pending: list[OutputChunk] = []
        start = StartPosition()
        if tail >= 0 or since:
            start = find_start_position(
                self._iter_chunks_reversed(), self._count_lines, streams=streams, tail=tail, since=since
            )
        self._splitters: dict[int, LineSplitter | RawSplitter] = {
            stream: LineSplitter(stream, skip_partial_line=stream in start.partial_streams)
            if split_lines
            else RawSplitter(stream)
            for stream in streams
        }
        # The backward scan may have left a different segment open.
        self._open_segment(start.segment)
        self._offset = start.offset
        self._time = 0
        """Timestamp of the last chunk read."""
        self._has_gap = False
        """True if unread segments were rotated away and the gap has not been reported yet."""

    def has_more(self) -> bool:
        """Return True if there may be unread data. Cheap enough for polling."""
        if self._segment is None:
            return bool(list_segments(self._directory))
        return self._offset < self._segment.size or self._is_segment_complete()

    def read(self) -> Sequence[LogLine] | None:
        """Return the next batch of lines, or None at the end of the log. A batch can be empty mid-line."""
        if self._segment is None and not self._open_segment(0):
            return None
        bytes_read, lines = 0, list[LogLine]()
        while bytes_read < _READ_BATCH_SIZE:
            chunk = self._next_chunk()
            if chunk is None:
                return lines if bytes_read else None
            if self._has_gap:
                self._has_gap = False
                lines += [
                    *self.flush(),
                    LogLine(source=SYSTEM_ERROR, timestamp=self._time, line=ROTATION_GAP_MESSAGE),
                ]
            bytes_read, self._time = bytes_read + chunk.end - chunk.start, chunk.time
            if chunk.stream in self._splitters and self._segment is not None:
                lines += self._filter_since(
                    self._splitters[chunk.stream].feed(chunk.time, self._segment.read_data(chunk))
                )
        return lines

    def read_last(self, count: int, *, include_partial: bool) -> list[LogLine]:
        """Read to the end and return the last `count` lines, optionally including unterminated ones."""
        last: deque[LogLine] = deque(maxlen=count)
        while (lines := self.read()) is not None:
            last += lines
        last += self.flush() if include_partial else ()
        return list(last)

    def flush(self) -> Sequence[LogLine]:
        """Return each stream's unterminated last line."""
        return [
            line for splitter in self._splitters.values() for line in self._filter_since(splitter.flush())
        ]

    def close(self) -> None:
        if self._segment is not None:
            self._segment.close()
            self._segment = None

    def _filter_since(self, lines: Iterator[LogLine]) -> Iterator[LogLine]:
        return (line for line in lines if line.timestamp >= self._since)

    def _next_chunk(self) -> OutputChunk | None:
        """Return the next chunk, advancing to the next segment if the current one is exhausted."""
        while not self._pending:
            if self._segment is None:
                return None
            is_complete = self._is_segment_complete()  # must precede reading the chunks
            self._pending = list(reversed(self._segment.read_chunks(self._offset)))
            if not self._pending and not (is_complete and self._open_segment(self._segment.number + 1)):
                return None
        chunk = self._pending.pop()
        self._offset = chunk.end
        return chunk

    def _is_segment_complete(self) -> bool:
        """Return True if any later segment exists. The immediate successor may already be rotated away."""
        return (
            self._segment is not None
            and max(list_segments(self._directory), default=0) > self._segment.number
        )

    def _open_segment(self, number: int) -> bool:
        """Open the oldest segment numbered `number` or higher. Returns False if there is none."""
        for candidate in list_segments(self._directory):
            if candidate >= number:
                with suppress(FileNotFoundError):  # rotated away concurrently
                    self._switch_segment(_Segment(self._directory, candidate))
                    self._has_gap = candidate > number > 0
                    return True
        return False

    def _switch_segment(self, segment: _Segment) -> None:
        self.close()
        self._segment, self._offset = segment, 0

    # -- seeking ---------------------------------------------------------------------------------------------
    def _iter_chunks_reversed(self) -> Iterator[tuple[int, OutputChunk]]:
        """Yield (segment number, chunk), newest first, with the chunk's segment open."""
        for number in reversed(list_segments(self._directory)):
            with suppress(FileNotFoundError):
                self._switch_segment(_Segment(self._directory, number))
                yield from (
                    (number, chunk)
                    for chunk in reversed(self._segment.read_chunks() if self._segment is not None else ())
                )

    def _count_lines(self, chunk: OutputChunk) -> int:
        """Count the newlines in a chunk."""
        return 0 if self._segment is None else self._segment.read_data(chunk).count(b"\n")
