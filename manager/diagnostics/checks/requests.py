"""Health checks for the responses that visitors get through HTTP ingress. No I/O."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from msgspec.structs import replace

from manager.diagnostics.checks.services import suggest_rollback
from manager.diagnostics.problem import Problem, Remediation
from manager.orchestrator.policies import was_checked_for_errors
from manager.store.snapshot import Snapshot
from manager.store.update_order import is_rolling_back
from manager.web.routes import get_allocated_routes
from manager.web.traffic import (
    MIN_ABANDONED,
    MIN_ERRORS,
    PROPAGATION_DELAY,
    RECENT_PERIOD,
    TrafficHistory,
    list_failing_paths,
    measure_stall,
)
from shoal_common.api.ingress.traffic import RequestCounts, sum_counts
from shoal_common.api.objects import Service
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind, UpdateState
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


def check_requests(snapshot: Snapshot, traffic: TrafficHistory, at: int) -> Iterator[Problem]:
    """Yield a problem for each service whose requests hang or fail, and notes for unevaluated updates."""
    services = filter(get_allocated_routes, snapshot.services.values())
    for service in sorted(services, key=lambda service: service.spec.name):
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
    since = max(now - RECENT_PERIOD, serving_since / SECOND + PROPAGATION_DELAY)
    reports = [(now - sample.end, counts) for sample, counts in traffic.iter_counts(service.id, since)]

    if problem := _find_hang(service, reports, ready_tasks=len(ready_times)):
        return _add_remediation(problem, snapshot, service, at)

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
    return _add_remediation(problem, snapshot, service, at)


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


def _add_remediation(problem: Problem, snapshot: Snapshot, service: Service, at: int) -> Problem:
    if _is_recently_updated(service, at) and (rollback := suggest_rollback(snapshot, service)):
        return replace(problem, context="the service was updated within the last hour", remediation=rollback)
    name = service.spec.name
    remediation = Remediation(
        code="view_requests",
        text="View the failed requests",
        command=Suggestion("service logs --requests --tail 20", name),
        details={"service": name},
    )
    return replace(problem, remediation=remediation)
