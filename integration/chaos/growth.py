"""Decides whether a daemon's memory or open files grew between checkpoints. No I/O."""

from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

INTERVALS = 6
"""A run has a checkpoint before its first round, and after each of this many equal parts."""


class Usage(NamedTuple):
    resident: float
    """Anonymous resident memory in MiB, including the free space that the allocators keep."""
    malloc: float
    """MiB in use by C libraries, and by Python's allocations of more than 512 bytes."""
    blocks: float
    """The number of Python's allocations."""
    files: float


LIMITS = Usage(resident=3, malloc=1, blocks=5_000, files=6)
"""Pooled connections to and from three peers make the open files of a daemon at rest vary by six."""
UNITS = ("MiB resident", "MiB from malloc", "Python blocks", "open files")


def find_growth(checkpoints: Sequence[Usage]) -> Iterator[str]:
    """Compare the medians of the earlier and later checkpoints. The first is omitted: nothing has run yet."""
    if len(checkpoints) <= INTERVALS:
        yield f"{len(checkpoints)} checkpoints are too few to rule out growth; use a longer duration"
        return
    half = INTERVALS // 2
    for unit, limit, values in zip(UNITS, LIMITS, zip(*checkpoints, strict=True), strict=True):
        before, after = median(values[1 : 1 + half]), median(values[-half:])
        if after - before > limit:
            yield f"grew from {before:g} to {after:g} {unit}"
