"""HTTP ingress request counts, as nodes report them and managers evaluate them."""

from collections import Counter
from collections.abc import Iterable, Mapping

from msgspec import Struct

from shoal_common.api.ids import Id
from shoal_common.api.values import Value

MAX_FAILING_PATHS = 5


class RequestCounts(Struct, frozen=True, gc=False, array_like=True):
    """A service's responses in some period."""

    requests: int = 0
    errors: int = 0
    """5xx responses. 4xx responses are not errors, because any visitor can cause them."""
    within: Mapping[int, int] = {}
    """Cumulative latency histogram, keyed by upper bound in milliseconds."""
    failing_paths: Mapping[str, int] = {}
    """The paths with the most errors. The numbers are only good for ranking."""
    local: int = 0
    """Responses below 500 from the proxy itself, such as redirects to HTTPS."""
    abandoned: int = 0
    """Requests whose clients gave up waiting for a task. They had no response, and are not in `requests`."""

    @property
    def completed(self) -> int:
        """Responses from tasks, other than errors."""
        return self.requests - self.errors - self.local

    @property
    def error_rate(self) -> float:
        return self.errors / self.requests if self.requests else 0.0

    @property
    def p95(self) -> tuple[int, bool]:
        """The lowest bound that covers 95% of the requests and True, or else the highest bound and False."""
        bounds = [bound for bound, count in self.within.items() if count >= 0.95 * self.requests]
        return (min(bounds), True) if bounds else (max(self.within, default=0), False)


class NodeTraffic(Struct, frozen=True, gc=False, array_like=True):
    """The requests that an ingress node has served since its last report. Idle services are omitted."""

    age_ms: int
    """Time since the start of the period."""
    services: Mapping[Id, RequestCounts] = {}


class TrafficSample(Struct, frozen=True, gc=False, array_like=True):
    """The sum of the reports that the leader received within a few seconds. Times are Unix seconds."""

    start: float
    """No counted response is older."""
    end: float
    """Arrival of the last report."""
    services: Mapping[Id, RequestCounts] = {}


class ErrorCheck(Value, frozen=True, kw_only=True):
    """Stored state of an update that has a maximum error rate."""

    template_version: int = 0
    """The version under evaluation, or 0 once the update has ended."""
    is_successor: bool = False
    """True if the update replaced an unfinished one, and took over its baseline."""
    baseline_requests: int = 0
    baseline_errors: int = 0
    skip_reason: str = ""
    """Why the update completed without an evaluation."""


def sum_counts(parts: Iterable[RequestCounts]) -> RequestCounts:
    requests = errors = local = abandoned = 0
    within, paths = Counter[int](), Counter[str]()
    for part in parts:
        requests += part.requests
        errors += part.errors
        local += part.local
        abandoned += part.abandoned
        within.update(part.within)
        paths.update(part.failing_paths)
    return RequestCounts(
        requests, errors, dict(within), dict(paths.most_common(MAX_FAILING_PATHS)), local, abandoned
    )


def merge_counts(old: Mapping[Id, RequestCounts], new: Mapping[Id, RequestCounts]) -> dict[Id, RequestCounts]:
    return {**old, **new, **{id_: sum_counts((old[id_], new[id_])) for id_ in new if id_ in old}}
