"""The last ten minutes of HTTP ingress traffic, by service. No I/O.

The leader adds up the nodes' reports, and the other managers copy its samples. Every manager can thus answer
queries, and a new leader knows the error rates from before its election. Nothing enters the Raft log.

A period without a sample is unknown. A service that is absent from a sample had no requests. Times are Unix
seconds.
"""

import asyncio
from collections.abc import Iterable, Iterator
from math import inf
from typing import NamedTuple
from urllib.parse import quote

from msgspec.structs import replace

from manager.queries.services.sites import get_allocated_routes
from shoal_common.api.ids import Id
from shoal_common.api.ingress.traffic import (
    NodeTraffic,
    RequestCounts,
    TrafficSample,
    merge_counts,
    sum_counts,
)
from shoal_common.api.objects import Service
from shoal_common.api.specs import SECOND

SAMPLE_SECONDS = 5
TRAFFIC_RETENTION = 600
RECENT_PERIOD = 300
"""The period that `status` and `service stats` describe."""
PROPAGATION_DELAY = 2.0
"""Seconds after a task becomes ready or is deregistered in which responses may not reflect that yet."""
REPORT_DELAY = 15.0
"""Seconds within which the leader has a report with only later requests."""
MIN_ERRORS = 10
"""Fewer errors never raise a problem or fail an update."""
STALL_PERIOD = 60
"""Abandoned requests that are older no longer count."""
MIN_ABANDONED, MIN_STALL_SECONDS = 5, 9
"""A stall with fewer requests, or in fewer than three reports, may be a few impatient visitors."""
MAX_COUNTS_PER_RESPONSE = 1_000
"""Keeps a response to another manager under 1 MiB, not counting its last sample."""
_MAX_LISTED_PATHS, _MAX_PATH_LENGTH = 3, 80


class Stall(NamedTuple):
    """The requests that visitors have abandoned since a service last completed one."""

    abandoned: int = 0
    seconds: float = 0.0
    """Time from the first report of such requests to the latest."""

    @property
    def is_hang(self) -> bool:
        return self.abandoned >= MIN_ABANDONED and self.seconds >= MIN_STALL_SECONDS


def measure_stall(reports: Iterable[tuple[float, RequestCounts]]) -> Stall:
    """Measure the stall at the end of a service's reports: pairs of age and counts, oldest first."""
    stalled = list[tuple[float, int]]()
    for age, counts in reports:
        if counts.completed > 0:
            stalled.clear()
        elif counts.abandoned and age <= STALL_PERIOD:
            stalled.append((age, counts.abandoned))
    return Stall(sum(count for _, count in stalled), stalled[0][0] - stalled[-1][0]) if stalled else Stall()


class TrafficHistory:
    def __init__(self, started_at: float = 0.0) -> None:
        self._started_at = started_at
        self._samples: dict[float, TrafficSample] = {}
        self.awaited = asyncio.Event()
        """Set when a command needs newer reports. See `manager.load.traffic_sync`."""

    def record(self, report: NodeTraffic, *, now: float) -> None:
        """Add a node's report."""
        sample = self._samples.get(now // SAMPLE_SECONDS, TrafficSample(now, now))
        start = min(sample.start, now - report.age_ms / 1000)
        skew = now - (report.sent_at or now)
        services = {key: _shift_times(counts, skew) for key, counts in report.services.items()}
        self.add([TrafficSample(start, now, merge_counts(sample.services, services))])

    def add(self, samples: Iterable[TrafficSample]) -> None:
        """Store consecutive samples. They replace later ones, which a clock that ran ahead has dated."""
        for sample in samples:
            key = sample.end // SAMPLE_SECONDS
            if key != next(reversed(self._samples), None):
                oldest = key - TRAFFIC_RETENTION // SAMPLE_SECONDS
                self._samples = {other: kept for other, kept in self._samples.items() if oldest < other < key}
            self._samples[key] = sample

    @property
    def updated_at(self) -> float:
        return next((sample.end for sample in reversed(self._samples.values())), 0.0)

    @property
    def began_at(self) -> float:
        """The time before which this manager knows of no requests, because it wasn't running."""
        return min(self._started_at, next((sample.start for sample in self._samples.values()), inf))

    def count_samples(self, since: float) -> int:
        return sum(sample.start >= since for sample in self._samples.values())

    def get_page(self, after: float) -> tuple[TrafficSample, ...]:
        """Return the oldest samples that a manager lacks whose history was updated at `after`."""
        if after > self.updated_at:
            after = 0.0  # the previous leader's clock was ahead
        page, size = [], 0
        for sample in self._samples.values():
            if sample.end > after and size < MAX_COUNTS_PER_RESPONSE:
                page.append(sample)
                size += len(sample.services)
        return tuple(page)

    def iter_counts(self, service_id: Id, since: float) -> Iterator[tuple[TrafficSample, RequestCounts]]:
        """Yield the service's counts in the samples that hold nothing older than `since`, oldest first."""
        for sample in self._samples.values():
            if sample.start >= since and service_id in sample.services:
                yield sample, sample.services[service_id]

    def count(self, service_id: Id, since: float) -> RequestCounts:
        return sum_counts(counts for _, counts in self.iter_counts(service_id, since))

    def has_reserve_worked(self, service_id: Id, since: float) -> bool:
        """Return True if the reports after `since` show successes of the service's reserve, and no error."""
        counts = sum_counts(
            counts for sample, counts in self.iter_counts(service_id, -inf) if sample.end >= since
        )
        is_complete = since > self.updated_at - TRAFFIC_RETENTION + SAMPLE_SECONDS
        return is_complete and counts.reserve_successes > 0 and not counts.reserve_errors

    def measure(self, service: Service, start: float, end: float = inf) -> tuple[RequestCounts, float] | None:
        """Return the requests reported in a period and their number per second, or None if unknown."""
        if not get_allocated_routes(service):
            return None
        start = max(start, service.created_at / SECOND)
        samples = [sample for sample in self._samples.values() if start <= sample.end < end]
        if not samples:
            return None
        counts = sum_counts(
            sample.services[service.id] for sample in samples if service.id in sample.services
        )
        seconds = min(samples[-1].end - samples[0].start, end - start)
        return counts, counts.requests / max(seconds, SAMPLE_SECONDS)

    def summarize(self, service: Service, start: float, end: float) -> tuple[float, float, int] | None:
        """Like `measure`, in the form of `UsageBucket.requests`."""
        if (measured := self.measure(service, start, end)) is None:
            return None
        counts, per_second = measured
        return per_second, counts.error_rate, counts.p95[0]


def _shift_times(counts: RequestCounts, skew: float) -> RequestCounts:
    """Convert a node's times to the leader's. A small difference is the delay of the report instead."""
    if abs(skew) < PROPAGATION_DELAY:
        return counts
    paths = {
        key: replace(
            path,
            worked_at=path.worked_at + skew,
            failing_since=path.failing_since and path.failing_since + skew,
        )
        for key, path in counts.known_paths.items()
    }
    return replace(counts, known_paths=paths, answered_at=counts.answered_at and counts.answered_at + skew)


def list_failing_paths(counts: RequestCounts) -> list[str]:
    """Return the paths with the most errors. Visitors choose them, so anything like markup is encoded."""
    paths = sorted(counts.failing_paths, key=lambda path: (-counts.failing_paths[path], path))
    return [quote(path, safe="/%")[:_MAX_PATH_LENGTH] for path in paths[:_MAX_LISTED_PATHS]]
