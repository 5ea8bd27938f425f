"""Storage of the HTTP ingress request log, which does not depend on the retention of task logs.

Each service has its own directory and size limit, so a flood of requests evicts only that service's lines.
Timestamps increase strictly, so that one timestamp is enough to resume reading.
"""

import asyncio
import heapq
import logging
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from operator import itemgetter
from pathlib import Path

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import LogRange
from shoal_common.api.ids import Id
from shoal_common.api.services.log_retention import LogLimits, LogOrigin
from shoal_common.api.specs import SECOND
from shoal_common.formats.docker_logs import STDERR, STDOUT
from worker.interfaces import LogLine, RequestBatch
from worker.logs.retention_files import BlockHeader, LogFileStore, StoredLine

MAX_SERVICE_BYTES, MAX_NODE_BYTES, MAX_AGE = 10_000_000, 200_000_000, 7 * 86_400
_ALL_SERVICES = "all"
"""The directory for gaps that can affect any service."""
_PRUNE_INTERVAL = 3600.0
_READ_BATCH_LINES = 2000
_TAIL_WINDOWS = (60, 3600, 86_400)
"""Seconds in which to look for the last lines, before reading the whole log."""
_log = logging.getLogger(__name__)


class RequestLogs:
    """This node's request logs. Requests are stdout lines, and gaps are stderr lines."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self._directory = directory
        self._clock = clock
        self._stores: dict[Id, LogFileStore] = {}
        self._limits = LogLimits(size=MAX_SERVICE_BYTES, seconds=MAX_AGE)
        self._lock = asyncio.Lock()
        self._stored_until = WatchedValue(0)
        """Timestamp of the last line that this daemon has written."""
        self._recent_gaps: dict[Id, int] = {}
        self._write_failure: StoredLine | None = None
        """A gap that could not be written yet."""

    async def run(self, read_requests: Callable[[], Awaitable[RequestBatch]]) -> None:
        """Store new lines and delete old ones until canceled."""
        async with background(self._prune_periodically):
            while True:
                await self.add(await read_requests())

    async def _prune_periodically(self) -> None:
        while True:
            async with self._lock:
                await asyncio.to_thread(self._prune)
            await self._clock.sleep(_PRUNE_INTERVAL)

    def _prune(self) -> None:
        """Divide the node's limit among the services, and enforce it."""
        with suppress(OSError):
            directories = list(self._directory.iterdir())
            size = min(MAX_SERVICE_BYTES, MAX_NODE_BYTES // max(1, len(directories)))
            self._limits = LogLimits(size=size, seconds=MAX_AGE)
            for directory in directories:
                store = self._stores.setdefault(directory.name, LogFileStore(directory))
                store.prune(self._limits, now=self._clock.wall() / SECOND)
                if not any(directory.iterdir()):
                    directory.rmdir()
                    del self._stores[directory.name]

    async def add(self, batch: RequestBatch) -> None:
        """Store a batch. If the disk is full, its lines become a gap."""
        entries = sorted((at, key, STDOUT, text) for key, lines in batch.lines.items() for at, text in lines)
        gaps = dict.fromkeys(batch.skipped, "the log's rate limit was reached")
        if batch.has_overflowed:
            gaps[_ALL_SERVICES] = "the proxy's log buffer was full"
        now = self._clock.wall()
        self._recent_gaps = {key: at for key, at in self._recent_gaps.items() if now - at < 60 * SECOND}
        for key in gaps.keys() - self._recent_gaps.keys():
            self._recent_gaps[key] = now
            entries.append(
                (now, key, STDERR, f"requests may be missing here and in the next minute: {gaps[key]}")
            )
        if not entries:
            return
        by_service, timestamp = dict[Id, list[StoredLine]](), self._stored_until.value
        for at, key, source, text in entries:
            timestamp = max(at, timestamp + 1)
            by_service.setdefault(key, []).append((source, timestamp, f"{text}\n".encode()))
        async with self._lock:
            try:
                if self._write_failure is not None:
                    await asyncio.to_thread(self._write, {_ALL_SERVICES: [self._write_failure]})
                    self._write_failure = None
                await asyncio.to_thread(self._write, by_service)
            except OSError as error:
                if self._write_failure is None:
                    _log.warning("cannot write the request log: %s", error)
                    timestamp += 1
                    text = f"requests are missing from here: cannot write the log: {error.strerror}\n"
                    self._write_failure = STDERR, timestamp, text.encode()
            self._stored_until.set(timestamp)

    def _write(self, by_service: Mapping[Id, Sequence[StoredLine]]) -> None:
        has_new_service = not by_service.keys() <= self._stores.keys()
        for key, lines in by_service.items():
            store = self._stores.setdefault(key, LogFileStore(self._directory / key))
            first, last = lines[0][1], lines[-1][1]
            block = BlockHeader(LogOrigin("", key, "requests"), "", first, first, last)
            store.append(block, lines, self._limits, now=self._clock.wall() / SECOND)
        if has_new_service:
            self._prune()

    async def query(self, service_ids: Sequence[Id], log_range: LogRange) -> AsyncGenerator[list[LogLine]]:
        """Yield the services' lines in batches, oldest first."""
        since, tail = log_range.since, log_range.tail
        sources = {STDOUT: log_range.stdout, STDERR: log_range.stderr}
        while True:
            # Stop before any batch that is still being written, because its files are not updated in order.
            async with self._lock:
                revision = self._stored_until.revision
                end = self._stored_until.value or self._clock.wall()
            until = min(end, log_range.until or end)
            if tail >= 0:
                since, tail = await asyncio.to_thread(self._find_tail, service_ids, since, until, tail), -1
            lines = self._scan(service_ids, since, until)
            while batch := await asyncio.to_thread(list[StoredLine], islice(lines, _READ_BATCH_LINES)):
                since = batch[-1][1] + 1
                yield [
                    LogLine(source=source, timestamp=at, line=text)
                    for source, at, text in batch
                    if sources[source]
                ]
            if not log_range.follow or 0 < log_range.until <= end:
                return
            await self._stored_until.wait_change(revision)

    def _find_tail(self, service_ids: Sequence[Id], since: int, until: int, count: int) -> int:
        """Return the time from which the range has at most `count` requests."""
        for start in (*(until - seconds * SECOND for seconds in _TAIL_WINDOWS), since):
            lines = self._scan(service_ids, max(start, since), until)
            timestamps = (at for source, at, _ in lines if source == STDOUT)
            last = deque(timestamps, maxlen=count + 1)
            if len(last) > count:
                return last[0] + 1
        return since

    def _scan(self, service_ids: Sequence[Id], since: int, until: int) -> Iterator[StoredLine]:
        def read(key: Id) -> Iterator[StoredLine]:
            for _, lines in LogFileStore(self._directory / key).read_blocks(key, since=since, until=until):
                yield from lines

        unwritten = [self._write_failure] if self._write_failure else []
        merged = heapq.merge(*map(read, (*service_ids, _ALL_SERVICES)), unwritten, key=itemgetter(1))
        return (line for line in merged if since <= line[1] <= until)
