"""Encoding of task log lines as chunks for a manager. No I/O; `publisher` reads and sends.

A chunk holds many lines in the exact format that the client reads, so managers forward it without parsing.
Engines split lines over 16 KB into fragments. These are reassembled here, before they can interleave with
other tasks' output.

Each chunk carries a cursor: the last line's timestamp and the number of lines with that timestamp. The cursor
is used to resume after an engine, daemon or connection failure, and to detect log rotation in between.
"""

from collections import deque
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from shoal_common.aio.byte_stream import DEFAULT_WINDOW_SIZE
from shoal_common.api.assignment import LogChunk, LogFormat
from shoal_common.api.ids import Id
from shoal_common.formats.docker_logs import SYSTEM_ERROR, pack_frame_header
from shoal_common.text.timestamps import format_log_timestamp
from worker.interfaces import LogLine

MAX_LINE_BYTES = DEFAULT_WINDOW_SIZE // 2
"""Longer lines are sent in fragments of at least this size."""
TARGET_CHUNK_BYTES = 256 << 10
ROTATION_GAP_MESSAGE = b"lines may be missing here: the log was rotated before they were read\n"
"""Sent to the client when lines were probably lost."""


# -- resuming ------------------------------------------------------------------------------------------------
class LogCursor(NamedTuple):
    """A read position in a log."""

    since: int = 0
    """Timestamp of the last line read, in nanoseconds, or 0 at the start of the log."""
    seen: int = 0
    """Number of lines read with that timestamp, or 0 if unknown."""

    def advance(self, lines: Sequence[LogLine]) -> LogCursor:
        """Return the cursor positioned after `lines`."""
        last_timestamp = line_count = 0
        # Only lines with the last timestamp matter, so scan backward.
        for line in reversed(lines):
            if line.source == SYSTEM_ERROR or not line.timestamp:
                continue
            last_timestamp = last_timestamp or line.timestamp
            if line.timestamp != last_timestamp:
                return LogCursor(last_timestamp, line_count)
            line_count += 1
        if not last_timestamp:
            return self
        # If the timestamp has not changed, add to the previous count.
        return LogCursor(
            last_timestamp, line_count + self.seen if last_timestamp == self.since else line_count
        )


_START_CURSOR = LogCursor()


class ResumeFilter:
    """Drops already delivered lines after a log is reopened at `cursor.since`."""

    def __init__(self, cursor: LogCursor) -> None:
        self._cursor = cursor
        self._skip_count = cursor.seen
        self.has_gap = False
        """True if the last line read has been rotated away, so later lines may be missing too."""

    def skip_delivered(self, lines: Sequence[LogLine]) -> Sequence[LogLine]:
        """Return the lines that the client has not yet received."""
        if not self._cursor.since:
            return lines
        for index, line in enumerate(lines):
            if line.timestamp == self._cursor.since and self._skip_count:
                self._skip_count -= 1
            elif line.timestamp >= self._cursor.since:
                # No line had the cursor's timestamp: the log was rotated past it.
                self.has_gap = 0 < self._cursor.seen == self._skip_count
                self._cursor = LogCursor()
                return lines[index:]
        return ()


# -- line reassembly -----------------------------------------------------------------------------------------
class AssembledLine(NamedTuple):
    """A log line reassembled from its fragments."""

    line: LogLine
    consumed: int
    """Number of input lines that are fully assembled, and can be skipped on resume."""


class LineAssembler:
    """Reassembles log lines that the engine split into fragments."""

    def __init__(self) -> None:
        self._fragments: dict[int, list[LogLine]] = {}
        """Fragments of incomplete lines, keyed by source stream."""

    def add(self, lines: Sequence[LogLine]) -> Sequence[AssembledLine]:
        """Return the lines that are now complete or have reached `MAX_LINE_BYTES`."""
        complete, consumed = list[AssembledLine](), 0
        for index, line in enumerate(lines, 1):
            assembled: LogLine | None = line
            if line.source in self._fragments or not line.line.endswith(b"\n"):
                assembled = self._add_fragment(line)
            # Resuming after this line is safe only if no earlier fragment is still buffered.
            if not self._fragments:
                consumed = index
            if assembled is not None:
                complete.append(AssembledLine(assembled, consumed))
        return complete

    def flush(self) -> Sequence[AssembledLine]:
        """Return the incomplete lines still buffered at the end of the log."""
        fragments, self._fragments = self._fragments, {}
        return [AssembledLine(_join_fragments(line_fragments), 0) for line_fragments in fragments.values()]

    def _add_fragment(self, line: LogLine) -> LogLine | None:
        """Buffer a fragment, and return the line if it is now complete."""
        fragments = self._fragments.setdefault(line.source, [])
        fragments.append(line)
        if (
            not line.line.endswith(b"\n")
            and sum(len(fragment.line) for fragment in fragments) < MAX_LINE_BYTES
        ):
            return None
        return _join_fragments(self._fragments.pop(line.source))


class MatchFilter:
    """Selects search matches and their context lines, like `grep -C`."""

    def __init__(self, context_lines: int) -> None:
        self._context_lines = context_lines
        self._before_context: deque[AssembledLine] = deque(maxlen=context_lines)
        self._after_remaining = 0
        """Number of context lines still to emit after the last match."""

    def select(
        self, lines: Sequence[AssembledLine], match_indexes: Collection[int]
    ) -> Sequence[AssembledLine]:
        """Return the lines at `match_indexes`, their context lines, and any error messages."""
        selected = list[AssembledLine]()
        for index, assembled in enumerate(lines):
            if index in match_indexes:
                selected += self._before_context
                self._before_context.clear()
                self._after_remaining = self._context_lines
                selected.append(assembled)
            elif assembled.line.source == SYSTEM_ERROR:
                selected.append(assembled)
            elif self._after_remaining:
                self._after_remaining -= 1
                selected.append(assembled)
            else:
                # If this line is emitted with a later batch, that batch determines the cursor.
                self._before_context.append(AssembledLine(assembled.line, 0))
        return selected


def _join_fragments(fragments: Sequence[LogLine]) -> LogLine:
    first = fragments[0]
    text = b"".join(fragment.line for fragment in fragments)
    return LogLine(source=first.source, timestamp=first.timestamp, line=text)


# -- chunk encoding ------------------------------------------------------------------------------------------


def encode_formatted_chunks(
    assembled_lines: Sequence[AssembledLine],
    *,
    stream: Id,
    task_id: Id,
    log_format: LogFormat,
    prefix: str,
    lines: Sequence[LogLine] = (),
    cursor: LogCursor = _START_CURSOR,
) -> Iterator[LogChunk]:
    """Yield multi-line chunks in the client's output format.

    `lines` is the raw input behind `assembled_lines`, and `cursor` is the position before it.
    """
    prefix_bytes = f"{prefix} ".encode() if prefix else b""
    parts, size, consumed = list[bytes](), 0, 0

    def build_chunk() -> LogChunk:
        since, seen = cursor.advance(lines[:consumed]) if consumed else _START_CURSOR
        content = b"".join(parts)
        return LogChunk(
            stream=stream, task_id=task_id, content=content, formatted=True, timestamp=since, seen=seen
        )

    for line, consumed in assembled_lines:  # noqa: B007 - read by `build_chunk`
        if line.source == SYSTEM_ERROR:
            # Errors go in separate chunks, in order with the surrounding lines.
            if parts:
                yield build_chunk()
            yield make_error_chunk(stream, task_id, line)
            parts, size = [], 0
            continue

        line_prefix = prefix_bytes
        if log_format.timestamps:
            line_prefix = f"{format_log_timestamp(line.timestamp)} ".encode() + line_prefix
        length = len(line_prefix) + len(line.line)
        # Docker clients expect a stream and length header on each line, unless the task has a TTY.
        if log_format.framed:
            parts.append(pack_frame_header(line.source, length))
        parts += line_prefix, line.line
        size += length

        if size >= TARGET_CHUNK_BYTES:
            yield build_chunk()
            parts, size = [], 0
    if parts:
        yield build_chunk()


def make_error_chunk(stream: Id, task_id: Id, line: LogLine) -> LogChunk:
    text = line.line.decode("utf-8", "replace").rstrip("\n")
    return LogChunk(stream=stream, task_id=task_id, source=2, error=text)
