"""Whether a site works after a release, from its responses through HTTP ingress. Pure.

This is the fact, whatever its cause. Exit codes, the history and the way back rest on it, and `requests`
decides separately whether the release is to blame. A site is down if nearly all of its requests fail, on
paths that have worked, or if they all hang. One without visitors works. Missing reports prove nothing.

Times are Unix seconds.
"""

import enum
from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from manager.queries.lifecycle.drift import is_task_unreachable
from manager.queries.nodes.silence import is_marked_away
from manager.queries.services.sites import get_allocated_routes
from manager.store.snapshot import Snapshot
from manager.web.traffic import (
    MIN_ERRORS,
    PROPAGATION_DELAY,
    REPORT_DELAY,
    SAMPLE_SECONDS,
    TrafficHistory,
    list_failing_paths,
)
from shoal_common.api.ingress.traffic import RequestCounts, TrafficSample, sum_counts
from shoal_common.api.objects import Service
from shoal_common.api.services.verdicts import Failure
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.deployments import (
    DEFAULT_PROGRESS_DEADLINE,
    REQUESTS_FAILING,
    SITE_DOWN,
    Deployment,
    DeploymentState,
    revision_id,
)
from shoal_common.api.states import Kind, TaskState
from shoal_common.text.percentages import RATE_OFF

CONFIRMATION_PERIOD = 20.0
"""Seconds that a failure must last. It outlasts the restart of a database that Shoal doesn't run."""
NEARLY_ALL = 0.9
MIN_SUSPICIOUS_ERRORS = 3
MIN_SUCCESSES = 10
SLOW_START_PERIOD = DEFAULT_PROGRESS_DEADLINE / SECOND
"""Seconds that errors must last if the application may still be starting, or upgrading its data."""
STARTING_STATUSES = (502, 504)
"""A web server sends these while the application behind it starts."""
MAINTENANCE_STATUS = 503
CODE_CACHE_PERIOD = 3.0
"""Seconds for which an application may run old files. PHP checks them every two seconds by default."""
_VISIT_PERIOD = REPORT_DELAY + SAMPLE_SECONDS
"""A site has visitors if it had a request within this time before the release."""
_QUIET_PERIOD = 3.0
"""Seconds for which a release waits for the next request of an occasional visitor."""
_LOG_DELAY = 2.0
"""Seconds within which a node has read a request's log line."""
_STEADY_VISITS, _QUIET_REPORTS = 3, 5
"""A site that had requests in three recent reports has lost its visitors only after five without any."""

Reports = Sequence[tuple[TrafficSample, RequestCounts]]
"""A service's requests, oldest first."""


class Fact(enum.Enum):
    WORKING = enum.auto()
    FAILING = enum.auto()
    UNKNOWN = enum.auto()


class Downtime(NamedTuple):
    """The time up to the latest report in which nearly all requests failed."""

    counts: RequestCounts
    seconds: float
    reported_at: float

    @property
    def is_confirmed(self) -> bool:
        may_be_starting = all(path.status in STARTING_STATUSES for path in self.counts.known_paths.values())
        period = SLOW_START_PERIOD if may_be_starting else CONFIRMATION_PERIOD
        return self.counts.known_errors >= MIN_ERRORS and self.seconds >= period

    @property
    def message(self) -> str:
        counts, paths = self.counts, ", ".join(list_failing_paths(self.counts))
        text = f"{counts.errors} of {counts.errors + counts.completed} requests failed with 5xx"
        return f"{text}; failing paths: {paths}" if paths else text


class Finding(NamedTuple):
    fact: Fact
    message: str = ""
    downtime: Downtime | None = None
    """None unless the site fails with errors, as opposed to requests that hang."""


def assess_site(
    snapshot: Snapshot, site: Service, traffic: TrafficHistory, released_at: float, ready_at: float
) -> Finding:
    """Return the fact about a release that has had all of the site's requests since `ready_at`."""
    reports = _list_reports(traffic, site, released_at)
    later = [(sample, counts) for sample, counts in reports if sample.start >= ready_at]
    if downtime := find_downtime(reports, ready_at):
        return Finding(Fact.FAILING, downtime.message, downtime)
    abandoned = sum(counts.abandoned for _, counts in later)
    if abandoned >= MIN_SUSPICIOUS_ERRORS and not any(counts.completed > 0 for _, counts in later):
        return Finding(Fact.FAILING, f"visitors gave up on {abandoned} requests, and none completed")
    if later:
        is_working = get_latest_outcome(later)
        if is_working is None:
            # Errors are counted at once, but only the log shows whether their paths have ever worked.
            counted_at = next((sample.end for sample, counts in later if counts.errors), -inf)
            is_working = traffic.updated_at >= counted_at + _LOG_DELAY
        return Finding(Fact.WORKING if is_working else Fact.UNKNOWN)
    # These reports may also count responses of the previous version.
    mixed = sum_counts(counts for sample, counts in reports if sample.end >= ready_at)
    failing_since = max((path.failing_since for path in mixed.known_paths.values()), default=0.0)
    if mixed.answered_at >= ready_at and not (failing_since or mixed.abandoned):
        return Finding(Fact.WORKING)
    is_idle = failing_since < released_at and _is_idle(snapshot, site, traffic, released_at, ready_at)
    return Finding(Fact.WORKING if is_idle else Fact.UNKNOWN)


def _is_idle(
    snapshot: Snapshot, site: Service, traffic: TrafficHistory, released_at: float, ready_at: float
) -> bool:
    """Return True if the site lacks reports because it has no visitors, and not because they were lost."""
    if site.created_at / SECOND >= released_at:
        return True  # none of its paths has ever worked
    since = max(released_at - _VISIT_PERIOD, site.created_at / SECOND)
    visits = sum(sample.end >= since for sample, _ in traffic.iter_counts(site.id, 0.0))
    if not visits and traffic.began_at <= since:
        # Visitors may have arrived since the last report, unless no node reports at all.
        return not since < traffic.updated_at < ready_at - PROPAGATION_DELAY
    nodes = [node for node in snapshot.nodes.values() if node.updated_at / SECOND >= since]
    if any(map(is_marked_away, nodes)):
        return False  # it may be the one that has the visitors
    if visits < _STEADY_VISITS and traffic.began_at <= since:
        return traffic.updated_at >= ready_at + _QUIET_PERIOD
    returned_at = max((node.updated_at / SECOND for node in nodes), default=0.0)
    return traffic.count_samples(max(ready_at, returned_at)) >= _QUIET_REPORTS


def _list_reports(traffic: TrafficHistory, site: Service, released_at: float) -> Reports:
    """Return the site's reports, without its 503 responses if those predate the release."""
    reports = [*traffic.iter_counts(site.id, 0.0)]
    later = (counts for sample, counts in reports if sample.end >= released_at)
    is_old = any(has_earlier_maintenance(counts, released_at) for counts in later)
    return drop_maintenance(reports) if is_old else reports


def has_earlier_maintenance(counts: RequestCounts, released_at: float) -> bool:
    """Return True if a path has been responding with 503 since before the release."""
    paths = counts.known_paths.values()
    return any(path.status == MAINTENANCE_STATUS and 0 < path.failing_since < released_at for path in paths)


def drop_maintenance(reports: Reports) -> Reports:
    """Return the reports without the paths that respond with 503, which an application does on purpose."""

    def drop(counts: RequestCounts) -> RequestCounts:
        paths = {key: path for key, path in counts.known_paths.items() if path.status != MAINTENANCE_STATUS}
        return replace(counts, known_paths=paths)

    return [(sample, drop(counts) if counts.known_paths else counts) for sample, counts in reports]


def find_downtime(reports: Reports, since: float = 0.0) -> Downtime | None:
    """Return the downtime that the reports end with, as far as it lies after `since`."""
    reports = [
        (sample, counts)
        for sample, counts in reports
        if sample.start >= since and (counts.known_errors or counts.completed > 0)
    ]
    if not reports or not _is_failing(reports[-1][1]):
        return None
    start, errors, completed = len(reports), 0, 0
    for index, (_, counts) in reversed([*enumerate(reports)]):
        errors, completed = errors + counts.errors, completed + counts.completed
        if counts.known_errors and errors >= NEARLY_ALL * (errors + completed):
            start = index
    total, last = sum_counts(counts for _, counts in reports[start:]), reports[-1][0]
    if total.known_errors < MIN_SUSPICIOUS_ERRORS or not _is_failing(total):
        return None
    began_at = min(path.failing_since or inf for path in total.known_paths.values())
    # A report can arrive long after its last error, so only its start is certain.
    return Downtime(total, last.start - max(since, began_at), last.end)


def has_downtime_ended(reports: Reports) -> bool:
    """Return True if the reports have a downtime, followed by successes and no further errors."""
    end = max((index + 1 for index, (_, counts) in enumerate(reports) if _is_failing(counts)), default=0)
    # The next report can have the downtime's last errors.
    is_clean = not any(counts.errors or counts.abandoned for _, counts in reports[end + 1 :])
    return is_clean and get_latest_outcome(reports) is True and find_downtime(reports[:end]) is not None


def _is_failing(counts: RequestCounts) -> bool:
    return counts.known_errors > max(0, counts.completed)


def has_recovered(snapshot: Snapshot, failure: Failure, traffic: TrafficHistory) -> bool:
    """Return True if a path that failed works again. Other successes may be only static files."""
    site = snapshot.get_by_name(Kind.SERVICE, failure.site)
    if not isinstance(site, Service) or not is_site(site):
        return True
    reports = [*traffic.iter_counts(site.id, 0.0)]
    last = max((index for index, (_, counts) in enumerate(reports) if _is_failing(counts)), default=-1)
    paths = (path for _, counts in reports[max(0, last) :] for path in counts.known_paths.values())
    completed = sum(counts.completed for _, counts in reports[last + 1 :])
    return completed >= MIN_SUCCESSES and any(not path.failing_since for path in paths)


def is_responding(snapshot: Snapshot, failure: Failure, traffic: TrafficHistory) -> bool:
    """Return True if the site's latest requests mostly succeeded. Without a report, nothing shows that."""
    site = snapshot.get_by_name(Kind.SERVICE, failure.site)
    if not isinstance(site, Service) or not is_site(site):
        return True
    return get_latest_outcome([*traffic.iter_counts(site.id, 0.0)]) is True


def get_latest_outcome(reports: Reports) -> bool | None:
    """Return whether the latest requests that count have mostly succeeded, or None if there are none."""
    for _, counts in reversed(reports):
        if counts.completed > 0 or counts.known_errors or counts.abandoned:
            return counts.completed > 0 and not _is_failing(counts)
    return None


def list_sites(snapshot: Snapshot, stack: str) -> list[Service]:
    """Return the services whose requests count. An unchanged one may be a proxy for a changed one."""
    services = sorted(snapshot.services_of_stack(stack).values(), key=lambda service: service.spec.name)
    return [*filter(is_site, services)]


def is_site(service: Service) -> bool:
    return bool(get_allocated_routes(service)) and service.extensions.web_error_threshold != RATE_OFF


def get_ready_time(snapshot: Snapshot, deployment: Deployment) -> float:
    """Return the time from which new connections reached only the release."""
    if (revision := snapshot.revisions.get(deployment.id)) and revision.summary.files:
        return deployment.finished_at / SECOND + CODE_CACHE_PERIOD
    tasks = (
        task
        for key in deployment.services.values()
        for task in snapshot.select_tasks(key, lambda task: task.is_desired)
    )
    ready_at = max((task.state_since for task in tasks), default=0)
    # A change such as a reloaded config replaces no task.
    is_replaced = deployment.created_at < ready_at < deployment.finished_at
    return (ready_at if is_replaced else deployment.finished_at) / SECOND + PROPAGATION_DELAY


def broke_known_paths(counts: RequestCounts, began_at: float, took_over_at: float = inf) -> bool:
    """Return True if the paths worked until a release began, and not after its predecessor was gone."""
    paths = counts.known_paths.values()
    earlier = sum(path.errors for path in paths if 0 < path.failing_since < began_at)
    return 2 * earlier < counts.known_errors and all(path.worked_at < took_over_at for path in paths)


def find_first_attempt(snapshot: Snapshot, deployment: Deployment) -> Deployment:
    """Return the earliest of the unsuccessful releases that this one was meant to fix, or else itself."""
    revision = snapshot.revisions.get(deployment.id)
    restored = 0 if revision is None else revision.options.rollback_to
    target = snapshot.deployments.get(revision_id(deployment.stack, restored))
    if target is not None and target.state is DeploymentState.SUCCESSFUL:
        return deployment  # if that version fails too, the cause lies elsewhere
    while (previous := snapshot.deployments.get(revision_id(deployment.stack, deployment.number - 1))) and (
        previous.code == REQUESTS_FAILING
        or (previous.state is DeploymentState.SUPERSEDED and previous.code != SITE_DOWN)
    ):
        deployment = previous
    return deployment


def get_drain_time(snapshot: Snapshot, service: Service, released_at: int) -> float:
    """Return the time until which the replaced tasks could respond on their open connections, or 0."""
    times = (
        inf if task.state is TaskState.RUNNING else task.state_since / SECOND
        for task in snapshot.tasks_of(service.id).values()
        if task.created_at < released_at
        and not (
            task.is_desired or task.is_reserve or task.was_reserve or is_task_unreachable(snapshot, task)
        )
    )
    return max(times, default=0.0)
