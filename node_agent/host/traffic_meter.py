"""Turns the ingress proxy's request totals into the differences that heartbeats carry."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from msgspec.structs import replace

from node_agent.host.usage_meter import SAMPLE_INTERVAL
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.api.ids import Id
from shoal_common.api.ingress.traffic import (
    NodeTraffic,
    PathFailures,
    RequestCounts,
    merge_counts,
    select_worst_paths,
)
from shoal_common.api.specs import SECOND
from worker.data_plane.web.metrics import SiteMetrics

log = logging.getLogger(__name__)

MAX_REPORT_AGE = 120.0
"""Seconds after which unreported requests are dropped, because they would be mistaken for recent ones."""


class TrafficMeter:
    def __init__(self, fetch_totals: Callable[[], Awaitable[Mapping[Id, SiteMetrics]]], clock: Clock) -> None:
        self._fetch_totals, self._clock = fetch_totals, clock
        self._totals: Mapping[Id, SiteMetrics] = {}
        self._measured_at = self._unreported_since = clock.monotonic()
        self._unreported: Mapping[Id, RequestCounts] | None = None
        self._lock = asyncio.Lock()

    def pop_traffic(self) -> NodeTraffic | None:
        """Return the requests since the last call, or None if nothing was measured."""
        services, self._unreported = self._unreported, None
        if services is None:
            return None
        age_ms = round(1000 * (self._clock.monotonic() - self._unreported_since))
        return NodeTraffic(age_ms, services, self._clock.wall() / SECOND)

    async def run(self) -> None:
        while True:
            await self._clock.sleep(align_interval(self._clock.monotonic(), SAMPLE_INTERVAL))
            await self.measure()

    async def measure(self) -> None:
        try:
            async with self._lock:
                await self._add_changes()
        except Exception:  # metrics must not stop the worker
            log.exception("failed to read the HTTP ingress counters")

    async def _add_changes(self) -> None:
        now = self._clock.monotonic()
        previous, self._totals = self._totals, await self._fetch_totals()
        # The proxy outlives the daemon, so a service's first totals can be of any age.
        if measured := previous.keys() & self._totals.keys():
            if self._unreported is None or now - self._unreported_since > MAX_REPORT_AGE:
                self._unreported, self._unreported_since = {}, self._measured_at
            changed = (id_ for id_ in measured if self._totals[id_] != previous[id_])
            changes = {id_: _subtract(self._totals[id_], previous[id_]) for id_ in changed}
            active = {
                id_: counts
                for id_, counts in changes.items()
                if counts.requests or counts.abandoned or counts.known_paths or counts.answered_at
            }
            self._unreported = merge_counts(self._unreported, active)
        self._measured_at = now


def _subtract(new: SiteMetrics, old: SiteMetrics) -> RequestCounts:
    if any(new.responses.get(status, 0) < count for status, count in old.responses.items()):
        old = SiteMetrics(abandoned=old.abandoned, known_paths=old.known_paths)  # the counters were reset
    errors = new.responses.get("5xx", 0) - old.responses.get("5xx", 0)
    return RequestCounts(
        requests=sum(new.responses.values()) - sum(old.responses.values()),
        errors=errors,
        within={
            round(1000 * bound): max(0, count - old.latency_buckets.get(bound, 0))
            for bound, count in new.latency_buckets.items()
        },
        failing_paths=new.failing_paths if errors else {},
        local=max(0, new.local_responses - old.local_responses),
        abandoned=max(0, new.abandoned - old.abandoned),
        known_paths=_subtract_paths(new, old),
        reserve_successes=max(0, new.reserve_responses[0] - old.reserve_responses[0]),
        reserve_errors=max(0, new.reserve_responses[1] - old.reserve_responses[1]),
        answered_at=new.answered_at if new.answered_at != old.answered_at else 0.0,
    )


def _subtract_paths(new: SiteMetrics, old: SiteMetrics) -> dict[int, PathFailures]:
    """Return the paths that have failed or recovered."""
    changed = {}
    for key, path in new.known_paths.items():
        before = old.known_paths.get(key, PathFailures())
        if (path.errors, path.failing_since) != (before.errors, before.failing_since):
            changed[key] = replace(path, errors=max(0, path.errors - before.errors))
    return select_worst_paths(changed)
