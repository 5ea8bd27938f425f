"""Direct reader for the files of Docker's `json-file` log driver.

This is ten times faster than the API, which sends lines one at a time. All functions are blocking.
"""

import gzip
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from worker.engines.docker.logs import parse_utc_second
from worker.interfaces import LogLine

_BATCH_BYTES = 1 << 20


class _Entry(Struct, gc=False):
    """A `json-file` log record."""

    log: str = ""
    stream: str = "stdout"
    time: str = ""


_decoder = msgspec.json.Decoder(_Entry)


def list_log_files(path: Path) -> Sequence[Path]:
    """Return a log's rotated and current files, oldest first: `.2.gz`, `.1`, then `path`."""
    older = []
    for number in range(1, 10_000):
        names = (path.with_name(f"{path.name}.{number}{suffix}") for suffix in ("", ".gz"))
        file = next((name for name in names if name.exists()), None)
        if file is None:
            break
        older.append(file)
    return [*reversed(older), path]


def read_last_lines(path: Path, count: int) -> Iterator[Sequence[LogLine]]:
    """Yield at least the last `count` lines of a log, in batches. Raises OSError."""
    for file_path in list_log_files(path):
        # Rotated files are bounded in size. Only a log that never rotates can be huge.
        offset = _find_tail_offset(path, count) if file_path == path else 0
        with gzip.open(file_path) if file_path.suffix == ".gz" else file_path.open("rb") as file:
            file.seek(offset)
            while entries := file.readlines(_BATCH_BYTES):
                yield [line for entry in entries if (line := _parse_entry(entry)) is not None]


def _find_tail_offset(path: Path, count: int) -> int:
    """Return an offset that is followed by at least the last `count` lines of the file."""
    with path.open("rb") as file:
        offset = file.seek(0, os.SEEK_END)
        while offset > 0:
            end, offset = offset, max(0, offset - _BATCH_BYTES)
            file.seek(offset)
            chunk = file.read(end - offset)
            count -= chunk.count(b"\n")
            # Skip to the first newline, because the chunk may start mid-line.
            if count < 0:
                return offset + chunk.index(b"\n") + 1
    return 0


def _parse_entry(entry: bytes) -> LogLine | None:
    """Parse a record. Return None if it is corrupt, for example after a power loss."""
    try:
        record = _decoder.decode(entry)
        head, _, fraction = record.time.removesuffix("Z").partition(".")
        timestamp = parse_utc_second(head.encode()) + int(f"{fraction:0<9}")
    except msgspec.DecodeError, ValueError:
        return None
    return LogLine(
        source=2 if record.stream == "stderr" else 1, timestamp=timestamp, line=record.log.encode()
    )
