"""HTTP ingress request counts, as nodes report them and managers evaluate them."""

from collections import Counter
from collections.abc import Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.values import Value

MAX_FAILING_PATHS = 5


class PathFailures(Struct, frozen=True, gc=False, array_like=True):
    """The tasks' 5xx responses on a path that has succeeded before. Times are Unix seconds."""

    errors: int = 0
    status: int = 0
    """The status of the latest error."""
    worked_at: float = 0.0
    failing_since: float = 0.0
    """The first error since the last success, or 0 if the path has recovered."""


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
    known_paths: Mapping[int, PathFailures] = {}
    """The known paths with the most errors, by checksum."""
    reserve_successes: int = 0
    reserve_errors: int = 0
    """The responses below 400, and the 5xx responses, while the service's reserve had the traffic."""
    answered_at: float = 0.0
    """The start of the latest request that a task answered with 2xx or 3xx, to within a few seconds."""

    @property
    def known_errors(self) -> int:
        return sum(path.errors for path in self.known_paths.values())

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
    sent_at: float = 0.0
    """The node's time, against which the leader corrects the times in the counts."""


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
    requests = errors = local = abandoned = successes = failures = 0
    answered_at = 0.0
    within, paths, known = Counter[int](), Counter[str](), dict[int, PathFailures]()
    for part in parts:
        requests += part.requests
        errors += part.errors
        local += part.local
        abandoned += part.abandoned
        successes += part.reserve_successes
        failures += part.reserve_errors
        answered_at = max(answered_at, part.answered_at)
        within.update(part.within)
        paths.update(part.failing_paths)
        for key, path in part.known_paths.items():
            known[key] = _add_failures(known[key], path) if key in known else path
    failing = dict(paths.most_common(MAX_FAILING_PATHS))
    return RequestCounts(
        requests,
        errors,
        dict(within),
        failing,
        local,
        abandoned,
        select_worst_paths(known),
        successes,
        failures,
        answered_at,
    )


def _add_failures(old: PathFailures, new: PathFailures) -> PathFailures:
    since = min(filter(None, (old.failing_since, new.failing_since)), default=0.0)
    worked_at = max(old.worked_at, new.worked_at)
    if worked_at > since:  # it recovered in between
        since = max(old.failing_since, new.failing_since) if new.failing_since else 0.0
    return PathFailures(old.errors + new.errors, new.status, worked_at, since)


def select_worst_paths(paths: Mapping[int, PathFailures]) -> dict[int, PathFailures]:
    return dict(sorted(paths.items(), key=lambda item: -item[1].errors)[:MAX_FAILING_PATHS])


def merge_counts(old: Mapping[Id, RequestCounts], new: Mapping[Id, RequestCounts]) -> dict[Id, RequestCounts]:
    return {**old, **new, **{id_: _append(old[id_], new[id_]) for id_ in new if id_ in old}}


def _append(old: RequestCounts, new: RequestCounts) -> RequestCounts:
    """Add a later report. A node reports a path's recovery only once, so the sum must keep it."""
    total = sum_counts((old, new))
    recovered = {key for key, path in new.known_paths.items() if not path.failing_since}
    paths = {
        key: replace(path, failing_since=0.0) if key in recovered else path
        for key, path in total.known_paths.items()
    }
    return replace(total, known_paths=paths)
