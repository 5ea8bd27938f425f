"""Read-ahead buffering for log streams, with detection of lines lost to rotation.

dockerd silently skips lines that are rotated out while a follower is slow. The follower therefore aborts with
`LogRotated` once dockerd may have been blocked for longer than it takes to fill one file. The caller then
reopens the log at the last line it read, which reveals whether that line still exists.

Small files can rotate twice before dockerd notices, so such logs are polled instead of followed.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from operator import attrgetter

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.text.units import parse_size
from worker.interfaces import LogLine, LogRotated

LineBatches = AsyncGenerator[Sequence[LogLine]]
MAX_READ_AHEAD_BYTES = 1 << 20
_LINE_OVERHEAD_BYTES = 200
"""Approximate memory per line, excluding its text."""
_get_text = attrgetter("line")
_MAX_LOG_BYTES_PER_SECOND = 10_000_000
"""Upper bound on dockerd's log write rate."""
MIN_ROTATION_INTERVAL = 0.1
"""In seconds. With files under 1 MB, dockerd's followers miss lines no matter how fast they read."""
_STALL_BATCH_LINES = 100
"""A batch this large implies that dockerd was blocked, because the kernel buffers a few hundred lines."""
_LOCAL_DRIVER_MAX_SIZE = "20m"


async def read_ahead(
    log: LineBatches, *, max_stall: float | None, clock: Clock, max_bytes: int = MAX_READ_AHEAD_BYTES
) -> LineBatches:
    """Read `log` in the background and yield everything that has accumulated as one batch.

    If reading stalls for more than `max_stall` seconds (None for no limit), raises LogRotated after the last
    line that was read in time.
    """
    pending = list[Sequence[LogLine]]()
    produced, consumed = WatchedValue(0), WatchedValue(0)

    async def read() -> None:
        async with aclosing(log):
            read_at = clock.monotonic()
            async for lines in log:
                previous_read_at, read_at = read_at, clock.monotonic()
                if (
                    max_stall is not None
                    and len(lines) >= _STALL_BATCH_LINES
                    and read_at - previous_read_at > max_stall
                ):
                    # The first lines were buffered by the kernel, so any gap comes after them.
                    pending.append(lines[: _STALL_BATCH_LINES // 2])
                    raise LogRotated
                pending.append(lines)
                produced.set(produced.value + _estimate_memory(lines))
                while produced.value - consumed.value > max_bytes:
                    revision = consumed.revision
                    if max_stall is None:
                        await consumed.wait_change(revision)
                    elif await wait_first(
                        partial(consumed.wait_change, revision), partial(clock.sleep, max_stall)
                    ):
                        raise LogRotated

    reader = asyncio.ensure_future(read())
    # Wake the loop below at EOF.
    reader.add_done_callback(lambda _: produced.set(produced.value))
    try:
        while True:
            # Check for EOF before draining, so that no lines are missed.
            revision, is_done = produced.revision, reader.done()
            if pending:
                lines = [line for batch in pending for line in batch]
                pending.clear()
                consumed.set(produced.value)
                yield lines
            if is_done:
                reader.result()
                return
            await produced.wait_change(revision)
    finally:
        reader.cancel()
        await asyncio.wait([reader])


def _estimate_memory(lines: Sequence[LogLine]) -> int:
    """Return the approximate memory use of `lines`, in bytes."""
    return sum(map(len, map(_get_text, lines))) + _LINE_OVERHEAD_BYTES * len(lines)


def estimate_rotation_interval(driver: str, options: Mapping[str, str]) -> float | None:
    """Return the minimum time to fill one log file, in seconds, or None if the log never rotates."""
    max_size = options.get("max-size", _LOCAL_DRIVER_MAX_SIZE if driver == "local" else "")
    if max_size in ("", "-1"):
        return None
    try:
        return parse_size(max_size, base=1000) / _MAX_LOG_BYTES_PER_SECOND
    except ValueError:
        # An unparsable size may be small, so assume fast rotation.
        return 0.0
