"""Health checks for the responses that visitors get through HTTP ingress. No I/O."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from msgspec.structs import replace

from manager.data.volumes import get_pinned_volumes
from manager.diagnostics.checks.services.services import suggest_rollback
from manager.diagnostics.checks.stacks.deployments import suggest_stack_rollback
from manager.diagnostics.problem import Problem, Remediation
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.lifecycle.dependencies import find_all_dependencies
from manager.queries.lifecycle.policies import is_updating, was_checked_for_errors
from manager.queries.lifecycle.working_version import is_rolled_out
from manager.queries.services.sites import get_allocated_routes
from manager.releases.error_rate import Observation, select_baseline
from manager.releases.facts import (
    Reports,
    broke_known_paths,
    drop_maintenance,
    find_downtime,
    find_first_attempt,
    get_drain_time,
)
from manager.store.snapshot import Snapshot
from manager.web.traffic import (
    MIN_ABANDONED,
    MIN_ERRORS,
    PROPAGATION_DELAY,
    RECENT_PERIOD,
    REPORT_DELAY,
    TRAFFIC_RETENTION,
    TrafficHistory,
    list_failing_paths,
    measure_stall,
)
from shoal_common.api.ingress.traffic import RequestCounts, sum_counts
from shoal_common.api.objects import Service
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.api.stacks.deployments import PATHS_FAILING, REQUESTS_FAILING
from shoal_common.api.states import Kind, UpdateState
from shoal_common.api.storage.volumes import MovePhase
from shoal_common.text.percentages import format_percentage, parse_percentage
from shoal_common.text.suggestion import Suggestion

DEFAULT_ERROR_THRESHOLD = "5%"
RECOVERY_PERIOD, RECOVERY_REQUESTS = 60, 50
"""The problem ends early if at least this many requests in the period stay below half the threshold."""
MIN_QUIET_PERIOD, _MAX_CHANCE = 14, 0.001
"""It also ends after three reports without errors, if that was this unlikely during the outage."""
_PARTIAL_HANG_PERIOD, _PARTIAL_HANG_SHARE = 15, 0.2
"""Some replicas hang if this share of the requests was abandoned in each of the last two periods."""
RECENT_UPDATE_PERIOD = 3600 * SECOND
_MAX_OUTAGE_PAUSE = 30
"""Seconds without an error that separate two outages."""
_MOVE_RECOVERY_PERIOD = 60
"""Seconds after a volume move in which its service may still be starting."""
_BLAMING_CODES = (REQUESTS_FAILING, PATHS_FAILING)


def check_requests(
    snapshot: Snapshot, services: Sequence[Service], traffic: TrafficHistory, at: int
) -> Iterator[Problem]:
    """Yield a problem for each service whose requests hang or fail, and notes for unevaluated updates."""
    for service in filter(get_allocated_routes, services):
        if problem := find_request_problem(snapshot, service, traffic, at):
            yield problem
        reason = service.error_check.skip_reason if service.error_check else ""
        if reason and was_checked_for_errors(service) and _is_recently_updated(service, at):
            yield Problem(
                type_key="errors-unknown",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"The error rate of {service.spec.name} was not evaluated during its update",
                reason=reason,
                is_note=True,
                details={"service": service.spec.name},
            )


def find_request_problem(
    snapshot: Snapshot, service: Service, traffic: TrafficHistory, at: int
) -> Problem | None:
    """Return the problem of a service that has ready tasks, but whose requests hang or fail."""
    threshold = parse_percentage(service.extensions.web_error_threshold or DEFAULT_ERROR_THRESHOLD)
    now, name = at / SECOND, service.spec.name
    recent = traffic.iter_counts(service.id, now - RECENT_PERIOD)
    if threshold is None or not any(counts.errors or counts.abandoned for _, counts in recent):
        return None
    # While no task is ready, the service is starting, is stopped, or has a more specific problem.
    tasks = snapshot.tasks_of(service.id).values()
    ready_times = [task.state_since for task in tasks if task.is_ready and task.is_desired]
    if not ready_times or not get_allocated_routes(service):
        return None
    serving_since, status = min(ready_times), service.update_status
    if status is not None and status.state is UpdateState.ROLLBACK_COMPLETED:
        serving_since = max(serving_since, status.completed_at)
    elif status is not None and status.state is UpdateState.COMPLETED:
        # The previous version served requests until the update's last task was ready.
        serving_since = max(
            (time for time in ready_times if time <= status.completed_at), default=serving_since
        )
    history = drop_maintenance([*traffic.iter_counts(service.id, 0.0)])
    serving_since = max(serving_since, _get_repair_time(snapshot, service, history))
    since = max(now - RECENT_PERIOD, serving_since / SECOND + PROPAGATION_DELAY)
    reports = [(now - sample.end, counts) for sample, counts in traffic.iter_counts(service.id, since)]

    if problem := _find_hang(service, reports, ready_tasks=len(ready_times)):
        return _add_remediation(problem, snapshot, service, at, history)

    counts = sum_counts(counts for _, counts in reports)
    if counts.errors < MIN_ERRORS or counts.error_rate < threshold or _has_outage_ended(reports):
        return None
    latest = traffic.count(
        service.id, max(now - RECOVERY_PERIOD, max(ready_times) / SECOND + PROPAGATION_DELAY)
    )
    if latest.requests >= RECOVERY_REQUESTS and latest.error_rate <= threshold / 2:
        return None
    paths = list_failing_paths(counts)
    reason = f"{counts.errors} of the last {counts.requests} responses had a 5xx status"
    problem = Problem(
        type_key="http-errors",
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=f"{format_percentage(counts.error_rate)} of the requests to {name} are failing",
        reason=f"{reason}; failing paths: {', '.join(paths)}" if paths else reason,
        details={"service": name, "requests": counts.requests, "errors": counts.errors, "paths": paths},
    )
    return _add_remediation(problem, snapshot, service, at, history)


def _get_repair_time(snapshot: Snapshot, service: Service, history: Reports) -> int:
    """Return when a deployment ended the service's downtime, perhaps without replacing its tasks, or 0."""
    revision = snapshot.current_revision(service.spec.labels.get(STACK_LABEL, ""))
    if revision is None or find_downtime(history):
        return 0
    deployment = snapshot.deployments[revision.id]
    before = [(sample, counts) for sample, counts in history if sample.end * SECOND <= deployment.created_at]
    return deployment.finished_at if find_downtime(before) else 0


def _find_hang(
    service: Service, reports: Sequence[tuple[float, RequestCounts]], *, ready_tasks: int
) -> Problem | None:
    """Return the problem of a service that completes no requests, or of which some replicas complete none."""
    name, stall = service.spec.name, measure_stall(reports)
    periods = [
        sum_counts(counts for age, counts in reports if start <= age < start + _PARTIAL_HANG_PERIOD)
        for start in (0, _PARTIAL_HANG_PERIOD)
    ]
    if stall.is_hang:
        abandoned, title = stall.abandoned, f"{name} is not responding to requests"
        reason = f"visitors gave up waiting for the last {abandoned} requests, and none completed"
    elif ready_tasks > 1 and all(map(_is_often_abandoned, periods)):
        counts = sum_counts(periods)
        abandoned, title = counts.abandoned, f"{name} is not responding to some requests"
        reason = (
            f"visitors gave up waiting for {abandoned} of the last {abandoned + counts.completed} requests"
        )
    else:
        return None
    return Problem(
        type_key="http-hangs",
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=title,
        reason=reason,
        details={"service": name, "abandoned": abandoned},
    )


def _is_often_abandoned(counts: RequestCounts) -> bool:
    return counts.abandoned >= max(MIN_ABANDONED, _PARTIAL_HANG_SHARE * (counts.abandoned + counts.completed))


def _has_outage_ended(reports: Sequence[tuple[float, RequestCounts]]) -> bool:
    """Return True if the errors have stopped for longer, and for more requests, than chance would explain."""
    failing = [age for age, counts in reports if counts.errors]
    outage = sum_counts(counts for age, counts in reports if failing[-1] <= age <= failing[0])
    completed = sum(counts.completed for age, counts in reports if age < failing[-1])
    longest_pause = max((earlier - later for earlier, later in pairwise(failing)), default=0.0)
    return (
        failing[-1] - reports[-1][0] >= max(MIN_QUIET_PERIOD, 2 * longest_pause)
        and completed >= MIN_ERRORS
        and (1 - outage.error_rate) ** completed < _MAX_CHANCE
    )


def _is_recently_updated(service: Service, at: int) -> bool:
    status = service.update_status
    if status is None or is_rolling_back(service) or status.state is UpdateState.ROLLBACK_COMPLETED:
        return False
    return not status.completed_at or at - status.completed_at < RECENT_UPDATE_PERIOD


def _has_later_release(snapshot: Snapshot, service: Service, since: int) -> bool:
    """Return True if the stack's latest change came after this time, and was only to other services."""
    for revision in reversed(snapshot.revisions_of(service.spec.labels.get(STACK_LABEL, ""))):
        summary = revision.summary
        if changed := {*summary.created, *summary.updated, *summary.removed, *summary.files}:
            return revision.created_at > since and service.spec.name not in changed
    return False


def _began_with_update(snapshot: Snapshot, service: Service, history: Reports, at: int) -> bool:
    """Return True if the first requests after the update failed far more often than those before."""
    status = service.update_status
    if status is None or not _is_recently_updated(service, at):
        return False
    if not (status.completed_at or is_rolled_out(snapshot, service)):
        return False  # until the new version has all traffic, the errors may be the old one's
    if _has_later_release(snapshot, service, status.started_at):
        return False  # as with a probation, that release may be what broke the service
    began_at, ended_at = status.started_at / SECOND, (status.completed_at or at) / SECOND
    # A reserve doesn't drain. It loses its traffic when the last new task is ready.
    times = [task.state_since for task in snapshot.select_tasks(service.id, lambda task: task.is_desired)]
    ready_at = max(times, default=0) / SECOND
    if began_at < ready_at < ended_at:
        ended_at = min(ended_at, ready_at + PROPAGATION_DELAY)
    before, first, later = list[Observation](), list[RequestCounts](), list[RequestCounts]()
    for sample, counts in history:
        # Here, a request that hangs is a failure too.
        outcomes = RequestCounts(counts.requests + counts.abandoned, counts.errors + counts.abandoned)
        if sample.end <= began_at:
            before.append(Observation(began_at - sample.end, outcomes))
        elif sample.start >= ended_at:
            later.append(counts)
            if sum(part.requests for part in first) < RECOVERY_REQUESTS:
                first.append(outcomes)
    total, baseline = sum_counts(later), select_baseline(before).error_rate
    took_over_at = get_drain_time(snapshot, service, status.started_at)
    took_over_at = max(took_over_at, ready_at if began_at < ready_at < ended_at else 0.0)
    took_over_at = (took_over_at or ended_at) + PROPAGATION_DELAY
    # If paths have stopped working altogether, their own history is the best evidence.
    if find_downtime(history) or at / SECOND - began_at > TRAFFIC_RETENTION:
        return baseline < 0.5 and broke_known_paths(total, began_at, took_over_at)
    rate = sum_counts(first).error_rate
    return rate > 2 * baseline or (not baseline and broke_known_paths(total, began_at, took_over_at))


def _find_move(snapshot: Snapshot, service: Service, history: Reports) -> str:
    """Return a volume of the service's application whose move coincides with most of its errors, or ""."""
    errors = [(sample.start, count) for sample, item in history if (count := item.errors + item.abandoned)]
    last = began_at = errors[-1][0] if errors else 0.0
    for at, _ in reversed(errors):
        began_at = at if began_at - at < _MAX_OUTAGE_PAUSE else began_at
    earlier = sum(count for at, count in errors if last - RECENT_PERIOD < at < began_at)
    if earlier > sum(count for at, count in errors if at >= began_at):
        return ""
    moved = {
        volume.id
        for volume in snapshot.volumes.values()
        if (volume.move and volume.move.phase is MovePhase.SWITCHING)
        or (volume.last_move and -REPORT_DELAY < last - volume.last_move.at / SECOND < _MOVE_RECOVERY_PERIOD)
    }
    if not moved:
        return ""
    stack = service.spec.labels.get(STACK_LABEL)
    related = [service, *find_all_dependencies(snapshot, service).values()]
    related += snapshot.services_of_stack(stack).values() if stack else ()
    tasks = (task for other in related for task in snapshot.tasks_of(other.id).values() if task.is_desired)
    return min(
        (name for task in tasks for name in get_pinned_volumes(snapshot, task) if name in moved), default=""
    )


def _add_remediation(
    problem: Problem, snapshot: Snapshot, service: Service, at: int, history: Reports
) -> Problem:
    revision = snapshot.current_revision(service.spec.labels.get(STACK_LABEL, ""))
    if revision and snapshot.deployments[revision.id].code in _BLAMING_CODES:
        first = snapshot.revisions[find_first_attempt(snapshot, snapshot.deployments[revision.id]).id]
        if snapshot.deployments[first.id].code not in _BLAMING_CODES:
            first = revision
        summary, cause = first.summary, f"the errors began with revision {first.number}"
        if changed := sorted((*summary.created, *summary.updated, *summary.removed)):
            cause += f", which changed {', '.join(changed)}"
        problem = replace(problem, context=cause)
        if rollback := suggest_stack_rollback(snapshot, revision.stack):
            return replace(problem, remediation=rollback)
    elif volume := _find_move(snapshot, service, history):
        problem = replace(problem, details={**problem.details, "volume": volume})
        if problem.type_key != "http-hangs":
            return replace(problem, context=f"the requests failed while volume {volume} was being moved")
        # A hang is reported only while it lasts, so the user may have to act.
        problem = replace(problem, context=f"the move of volume {volume} may be the cause")
    elif _began_with_update(snapshot, service, history, at) and (
        rollback := suggest_rollback(snapshot, service)
    ):
        return replace(problem, context="the errors began with the service's update", remediation=rollback)
    elif is_updating(service) and not is_rolling_back(service):
        problem = replace(problem, context="its update is in progress, and may end errors of the old tasks")
    name = service.spec.name
    remediation = Remediation(
        code="view_requests",
        text="View the failed requests",
        command=Suggestion("service logs --requests --tail 20", name),
        details={"service": name},
    )
    return replace(problem, remediation=remediation)
