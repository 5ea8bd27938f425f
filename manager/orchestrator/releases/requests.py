"""The evidence that a release makes requests fail, from the responses through HTTP ingress. Pure.

A site is down if nearly all of its requests fail, on paths that have worked. The release is to blame if those
paths worked until it began, and never since it took over. `judge` records what `find_failure` returns.

Times are Unix seconds.
"""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from msgspec import Struct

from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.drift import is_task_unreachable
from manager.orchestrator.releases.outages import has_excuse, list_needed_nodes
from manager.orchestrator.releases.probation import CONFIRMATION_PERIOD
from manager.orchestrator.releases.scope import may_await_backend, may_be_upgrading_data
from manager.store.snapshot import Snapshot
from manager.web.routes import get_allocated_routes
from manager.web.traffic import MIN_ERRORS, PROPAGATION_DELAY, TrafficHistory, list_failing_paths
from shoal_common.api.ingress.traffic import RequestCounts, TrafficSample, sum_counts
from shoal_common.api.objects import Service
from shoal_common.api.services.verdicts import Failure, Severity
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.deployments import (
    DEFAULT_PROGRESS_DEADLINE,
    PATHS_FAILING,
    REQUESTS_FAILING,
    Deployment,
    DeploymentState,
    revision_id,
)
from shoal_common.api.states import Kind, TaskState, UpdateState
from shoal_common.text.percentages import RATE_OFF

REQUESTS_HANGING = "requests_hanging"
NEARLY_ALL = 0.9
MIN_SUSPICIOUS_ERRORS = 3
MIN_SUCCESSES = 10
SLOW_START_PERIOD = DEFAULT_PROGRESS_DEADLINE / SECOND
"""Seconds that errors must last if the application may still be starting, or upgrading its data."""
CODE_CACHE_PERIOD = 3.0
"""Seconds for which an application may run old files. PHP checks them every two seconds by default."""
CHECK_INTERVAL = 2.0

Reports = Sequence[tuple[TrafficSample, RequestCounts]]
"""A service's requests, oldest first."""


# -- evidence ------------------------------------------------------------------------------------------------
class Downtime(NamedTuple):
    """The time up to the latest report in which nearly all requests failed."""

    counts: RequestCounts
    seconds: float
    reported_at: float

    @property
    def is_confirmed(self) -> bool:
        # A web server sends these while the application behind it starts.
        may_be_starting = all(path.status in (502, 504) for path in self.counts.known_paths.values())
        period = SLOW_START_PERIOD if may_be_starting else CONFIRMATION_PERIOD
        return self.counts.known_errors >= MIN_ERRORS and self.seconds >= period

    @property
    def message(self) -> str:
        counts, paths = self.counts, ", ".join(list_failing_paths(self.counts))
        text = f"{counts.errors} of {counts.errors + counts.completed} requests failed with 5xx"
        return f"{text}; failing paths: {paths}" if paths else text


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


def _is_failing(counts: RequestCounts) -> bool:
    return counts.known_errors > max(0, counts.completed)


def has_recovered(snapshot: Snapshot, failure: Failure, traffic: TrafficHistory) -> bool:
    """Return True if a path that failed works again. Other successes may be only static files."""
    site = snapshot.get_by_name(Kind.SERVICE, failure.site)
    if not isinstance(site, Service) or not _is_site(site):
        return True
    reports = [*traffic.iter_counts(site.id, 0.0)]
    last = max((index for index, (_, counts) in enumerate(reports) if _is_failing(counts)), default=-1)
    paths = (path for _, counts in reports[max(0, last) :] for path in counts.known_paths.values())
    completed = sum(counts.completed for _, counts in reports[last + 1 :])
    return completed >= MIN_SUCCESSES and any(not path.failing_since for path in paths)


def is_responding(snapshot: Snapshot, failure: Failure, traffic: TrafficHistory) -> bool:
    """Return True if the site's latest requests mostly succeeded. Without a report, nothing shows that."""
    site = snapshot.get_by_name(Kind.SERVICE, failure.site)
    if not isinstance(site, Service) or not _is_site(site):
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
    return [*filter(_is_site, services)]


def _is_site(service: Service) -> bool:
    return bool(get_allocated_routes(service)) and service.extensions.web_error_threshold != RATE_OFF


# -- blame ---------------------------------------------------------------------------------------------------
def broke_known_paths(counts: RequestCounts, began_at: float, took_over_at: float) -> bool:
    """Return True if the paths worked until a release began, and not after its predecessor was gone."""
    paths = counts.known_paths.values()
    earlier = sum(path.errors for path in paths if 0 < path.failing_since < began_at)
    return 2 * earlier < counts.known_errors and all(path.worked_at < took_over_at for path in paths)


def _assess_site(
    context: ReconcileContext, deployment: Deployment, site: Service, reports: Reports, since: float
) -> tuple[str, Severity, str] | None:
    """Return the code, severity and description of what has been failing since the release, if anything."""
    if not any(counts.known_errors or counts.abandoned for _, counts in reports):
        return None  # the usual case, which needs no look at the tasks
    snapshot, first = context.snapshot, find_first_attempt(context.snapshot, deployment)
    began_at, ready_at = first.created_at / SECOND, get_ready_time(snapshot, deployment)
    changed = (site, *_list_changed(snapshot, deployment))
    took_over_at = max(ready_at, *(get_drain_time(snapshot, item, deployment.created_at) for item in changed))
    downtime = find_downtime(reports, max(since, ready_at))
    # The totals cover the paths that the nodes did not list.
    previous = snapshot.deployments.get(revision_id(first.stack, first.number - 1))
    before = [(sample, counts) for sample, counts in reports if sample.end <= began_at]
    was_down = find_downtime(before, 0.0 if previous is None else previous.finished_at / SECOND)
    served = (counts for sample, counts in reports if sample.start >= took_over_at and not counts.errors)
    has_worked = sum(counts.completed for counts in served) >= MIN_SUCCESSES
    if (
        downtime
        and broke_known_paths(downtime.counts, began_at, took_over_at)
        and not (was_down or has_worked)
    ):
        if _is_confirmed(context, deployment, site, downtime):
            return REQUESTS_FAILING, Severity.CONFIRMED, downtime.message
        return REQUESTS_FAILING, Severity.SUSPECTED, "nearly all requests failed"
    total = sum_counts(counts for sample, counts in reports if sample.start >= ready_at)
    if total.abandoned >= MIN_SUSPICIOUS_ERRORS and total.completed <= 0:
        return REQUESTS_HANGING, Severity.SUSPECTED, "no request completed"
    paths = (path for path in total.known_paths.values() if path.failing_since >= max(since, began_at))
    if sum(path.errors for path in paths if path.worked_at < took_over_at) >= MIN_SUSPICIOUS_ERRORS:
        return PATHS_FAILING, Severity.OBSERVED, "paths that had worked began to fail"
    return None


def find_first_attempt(snapshot: Snapshot, deployment: Deployment) -> Deployment:
    """Return the earliest of the unsuccessful releases that this one was meant to fix, or else itself."""
    target = find_restored(snapshot, deployment)
    if target is not None and target.state is DeploymentState.SUCCESSFUL:
        return deployment  # if that version fails too, the cause lies elsewhere
    while (previous := snapshot.deployments.get(revision_id(deployment.stack, deployment.number - 1))) and (
        previous.code == REQUESTS_FAILING or previous.state is DeploymentState.SUPERSEDED
    ):
        deployment = previous
    return deployment


def find_restored(snapshot: Snapshot, deployment: Deployment) -> Deployment | None:
    revision = snapshot.revisions.get(deployment.id)
    return snapshot.deployments.get(
        revision_id(deployment.stack, revision.options.rollback_to if revision else 0)
    )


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


# -- the judge's input ---------------------------------------------------------------------------------------
class RequestWatch(Struct, kw_only=True):
    """What this leader has observed of one release's requests."""

    finished_at: int
    """Distinguishes the release from an earlier one with the same ID."""
    due_at: float = 0.0
    """Monotonic time of the next evaluation."""
    excused_until: float = 0.0
    failure: Failure | None = None


def describe_update(service: Service) -> Deployment | None:
    """Describe a completed update as a deployment of one service, which began when its way back ended."""
    status, previous = service.update_status, service.previous_spec
    if status is None or status.state is not UpdateState.COMPLETED or previous is None:
        return None
    times = (past.at for past in service.history if past.spec.task_template == previous.task_template)
    return Deployment(
        id=service.id,
        created_at=next(times, status.started_at),
        finished_at=status.completed_at,
        services={service.spec.name: service.id},
    )


def find_failure(
    context: ReconcileContext, deployment: Deployment, traffic: TrafficHistory, watch: RequestWatch
) -> Failure | None:
    """Return the worst failure of the requests that began with the release."""
    snapshot, found = context.snapshot, []
    revision, changed = snapshot.revisions.get(deployment.id), _list_changed(snapshot, deployment)
    for site in list_sites(snapshot, deployment.stack) if revision else filter(_is_site, changed):
        reports = [*traffic.iter_counts(site.id, 0.0)]
        if (finding := _assess_site(context, deployment, site, reports, watch.excused_until)) is None:
            continue
        code, severity, text = finding
        if has_excuse(snapshot, site, deployment.created_at):
            watch.excused_until = context.timestamp.wall / SECOND
            if code == PATHS_FAILING:
                continue
            # An outage prevents the blame, but doesn't show that the release works.
            severity = Severity.SUSPECTED
        message = f"after the rollout, {text}"
        found.append(Failure(code=code, message=message, severity=severity, site=site.spec.name))
    return max(found, key=lambda failure: (failure.code != PATHS_FAILING, failure.severity), default=None)


def _is_confirmed(
    context: ReconcileContext, deployment: Deployment, site: Service, downtime: Downtime
) -> bool:
    snapshot, revision = context.snapshot, context.snapshot.revisions.get(deployment.id)
    if not downtime.is_confirmed or (
        revision is not None
        and downtime.seconds < SLOW_START_PERIOD
        and (may_be_upgrading_data(snapshot, revision) or may_await_backend(snapshot, revision, site))
    ):
        return False
    # A lost node is marked as down only after several heartbeats.
    since = context.timestamp.monotonic - downtime.seconds
    return all(context.has_heartbeat(node, since) for node in list_needed_nodes(snapshot, site))


def _list_changed(snapshot: Snapshot, deployment: Deployment) -> list[Service]:
    return [*filter(None, map(snapshot.services.get, deployment.services.values()))]
