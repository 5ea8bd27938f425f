"""Parsers for Docker Engine API log streams.

Without a TTY the stream is multiplexed into frames: stream number, three zero bytes, length, message. With a
TTY it is raw text. Timestamps are always requested, so every message starts with one.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache

from shoal_common.api.assignment import LogRange
from shoal_common.text.timestamps import format_unix_timestamp, parse_rfc3339
from worker.interfaces import LogLine

ATTRIBUTE_OPTIONS = frozenset({"env", "env-regex", "labels", "labels-regex", "tag"})
"""The log options that add attributes to each line."""
_HEADER_SIZE = 8
_TIMESTAMP = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d{1,9})?(?:Z|[+-]\d\d:\d\d)) ?")
"""RFC 3339 timestamp at the start of a line."""
_MAX_TTY_LINE_LENGTH = 64 * 1024


# -- stream formats ------------------------------------------------------------------------------------------
def pop_frames(buffer: bytearray) -> Iterator[tuple[int, bytes]]:
    """Remove complete frames from the front of the buffer and yield (stream number, message) for each."""
    while len(buffer) >= _HEADER_SIZE:
        end = _HEADER_SIZE + int.from_bytes(buffer[4:_HEADER_SIZE], "big")
        if len(buffer) < end:
            return
        source, message = buffer[0], bytes(buffer[_HEADER_SIZE:end])
        del buffer[:end]
        yield source, message


class MultiplexedLogParser:
    """Incremental parser for multiplexed (non-TTY) log streams."""

    def __init__(self) -> None:
        self._buffer = b""

    def feed(self, data: bytes) -> list[LogLine]:
        """Buffer `data` and return the lines that it completes."""
        content, offset, complete = self._buffer + data, 0, []
        size = len(content)
        while (start := offset + _HEADER_SIZE) <= size:
            end = start + int.from_bytes(content[offset + 4 : start])
            if end > size:
                break
            complete.append(_parse_line(content[offset] or 1, content[start:end]))
            offset = end
        self._buffer = content[offset:]
        return complete

    def flush(self) -> list[LogLine]:
        """Return no lines at EOF, because a partial frame is unusable."""
        return []


class TtyLogParser:
    """Incremental parser for raw (TTY) log streams. All output is attributed to stdout."""

    def __init__(self) -> None:
        self._buffer = b""

    def feed(self, data: bytes) -> list[LogLine]:
        """Buffer `data` and return the lines that it completes. Overlong lines are split."""
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        complete = [_parse_line(1, line + b"\n") for line in lines]
        while len(self._buffer) > _MAX_TTY_LINE_LENGTH:
            chunk, self._buffer = self._buffer[:_MAX_TTY_LINE_LENGTH], self._buffer[_MAX_TTY_LINE_LENGTH:]
            complete.append(_parse_line(1, chunk))
        return complete

    def flush(self) -> list[LogLine]:
        """Return the final unterminated line, if any."""
        return [_parse_line(1, self._buffer)] if self._buffer else []


# -- timestamps ----------------------------------------------------------------------------------------------
def _parse_line(source: int, message: bytes) -> LogLine:
    """Split a message into its timestamp and text."""
    # Fast path for Docker's format. A regex is too slow for a million lines per second.
    if message[29:31] == b"Z ":
        try:
            timestamp = parse_utc_second(message[:19]) + int(message[20:29])
            return LogLine(source=source, timestamp=timestamp, line=message[31:])
        except ValueError:  # `suppress` would take a third of the time
            pass
    match = _TIMESTAMP.match(message)
    if match is not None:
        # Long lines are split at arbitrary points, so container output can resemble a timestamp.
        with suppress(ValueError):
            return LogLine(
                source=source, timestamp=parse_rfc3339(match[1].decode()), line=message[match.end() :]
            )
    return LogLine(source=source, timestamp=0, line=message)


@lru_cache(maxsize=256)
def parse_utc_second(text: bytes) -> int:
    """Parse a UTC time with whole seconds into Unix nanoseconds. Raises ValueError."""
    return parse_rfc3339(text.decode())


# -- requests ------------------------------------------------------------------------------------------------
def build_log_query(log_range: LogRange) -> dict[str, str]:
    """Return the query parameters for `GET /containers/ID/logs`."""
    query = {
        "follow": str(int(log_range.follow)),
        "stdout": str(int(log_range.stdout)),
        "stderr": str(int(log_range.stderr)),
        "timestamps": "1",
        "tail": "all" if log_range.tail < 0 else str(log_range.tail),
    }
    if log_range.since:
        query["since"] = format_unix_timestamp(log_range.since)
    if log_range.until:
        query["until"] = format_unix_timestamp(log_range.until)
    return query
