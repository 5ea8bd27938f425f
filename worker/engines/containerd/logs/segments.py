"""On-disk log format: numbered segments, each with a data file and a timestamp index."""

import struct
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

STDOUT, STDERR = 1, 2
"""Stream IDs, as in the Docker API."""
INDEX_ENTRY = struct.Struct("<QII")
"""Unix time in nanoseconds, chunk offset and stream ID."""


MAX_SEGMENT_SIZE = 16 << 20


class LogRotation(msgspec.Struct, frozen=True, kw_only=True):
    """Log retention policy. The oldest segments beyond `segments` are deleted; 0 means unlimited."""

    segment_bytes: int = MAX_SEGMENT_SIZE
    segments: int = 0


class OutputChunk(NamedTuple):
    """A contiguous range of output with one stream and one timestamp."""

    time: int
    stream: int
    start: int
    """Byte offset in the data file. `end` is exclusive."""
    end: int


def data_file(directory: Path, number: int) -> Path:
    return directory / f"{number:08}.log"


def index_file(directory: Path, number: int) -> Path:
    return directory / f"{number:08}.times"


def list_segments(directory: Path) -> Sequence[int]:
    """Return the segment numbers, oldest first. Empty if the log does not exist."""
    try:
        return sorted(int(path.stem) for path in directory.glob("*.log") if path.stem.isdecimal())
    except OSError:
        return ()


def parse_index(index: bytes, size: int, start_offset: int = 0) -> tuple[list[OutputChunk], int]:
    """Return the chunks between offsets `start_offset` and `size`, and the number of index bytes consumed.

    Read `size` before reading the index, so that every byte up to it has an entry.
    """
    complete_size = len(index) // INDEX_ENTRY.size * INDEX_ENTRY.size
    entries = [entry for entry in INDEX_ENTRY.iter_unpack(index[:complete_size]) if entry[1] < size]
    # Each chunk ends where the next one starts.
    ends = [*(start for _, start, _ in entries[1:]), size]
    result = [
        OutputChunk(time, stream, max(start, start_offset), end)
        for (time, start, stream), end in zip(entries, ends, strict=False)
        if end > max(start, start_offset)
    ]
    return result, max(0, len(entries) - 1) * INDEX_ENTRY.size
