"""Turns the ingress proxy's request totals into the differences that heartbeats carry."""

import logging
from collections.abc import Awaitable, Callable, Mapping

from node_agent.host.usage_meter import SAMPLE_INTERVAL
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.api.ids import Id
from shoal_common.api.ingress.traffic import NodeTraffic, RequestCounts, merge_counts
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

    def pop_traffic(self) -> NodeTraffic | None:
        """Return the requests since the last call, or None if nothing was measured."""
        services, self._unreported = self._unreported, None
        if services is None:
            return None
        return NodeTraffic(round(1000 * (self._clock.monotonic() - self._unreported_since)), services)

    async def run(self) -> None:
        while True:
            await self._clock.sleep(align_interval(self._clock.monotonic(), SAMPLE_INTERVAL))
            try:
                await self.measure()
            except Exception:  # metrics must not stop the worker
                log.exception("failed to read the HTTP ingress counters")

    async def measure(self) -> None:
        now = self._clock.monotonic()
        previous, self._totals = self._totals, await self._fetch_totals()
        # The proxy outlives the daemon, so a service's first totals can be of any age.
        if measured := previous.keys() & self._totals.keys():
            if self._unreported is None or now - self._unreported_since > MAX_REPORT_AGE:
                self._unreported, self._unreported_since = {}, self._measured_at
            changes = {id_: _subtract(self._totals[id_], previous[id_]) for id_ in measured}
            active = {id_: counts for id_, counts in changes.items() if counts.requests or counts.abandoned}
            self._unreported = merge_counts(self._unreported, active)
        self._measured_at = now


def _subtract(new: SiteMetrics, old: SiteMetrics) -> RequestCounts:
    if any(new.responses.get(status, 0) < count for status, count in old.responses.items()):
        old = SiteMetrics(abandoned=old.abandoned)  # the counters were reset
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
    )
