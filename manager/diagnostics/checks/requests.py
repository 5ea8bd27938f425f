"""Health checks for the responses that visitors get through HTTP ingress. No I/O."""

from collections.abc import Iterator

from cluster.api.objects import Service
from cluster.api.specs import SECOND
from cluster.api.states import Kind, UpdateState
from cluster.api.traffic import RequestCounts
from cluster.text.percentages import format_percentage, parse_percentage
from manager.diagnostics.checks.problem import Problem, Remediation
from manager.diagnostics.checks.services import suggest_rollback
from manager.orchestrator.policies import was_checked_for_errors
from manager.store.snapshot import Snapshot
from manager.store.update_order import is_rolling_back
from manager.web.routes import get_allocated_routes
from manager.web.traffic import (
    MIN_ERRORS,
    PROPAGATION_DELAY,
    RECENT_PERIOD,
    TrafficHistory,
    list_failing_paths,
)

DEFAULT_ERROR_THRESHOLD = "5%"
RECOVERY_PERIOD, RECOVERY_REQUESTS = 60, 50
"""The problem ends early if at least this many requests in the period stay below half the threshold."""
RECENT_UPDATE_PERIOD = 3600 * SECOND


def check_requests(snapshot: Snapshot, traffic: TrafficHistory, at: int) -> Iterator[Problem]:
    """Yield a problem for each service with many 5xx responses, and a note for each unevaluated update."""
    services = filter(get_allocated_routes, snapshot.services.values())
    for service in sorted(services, key=lambda service: service.spec.name):
        if counts := _count_if_failing(snapshot, service, traffic, at / SECOND):
            yield _error_rate_problem(snapshot, service, counts, at)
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


def _count_if_failing(
    snapshot: Snapshot, service: Service, traffic: TrafficHistory, now: float
) -> RequestCounts | None:
    threshold = parse_percentage(service.extensions.web_error_threshold or DEFAULT_ERROR_THRESHOLD)
    errors = sum(counts.errors for _, counts in traffic.iter_counts(service.id, now - RECENT_PERIOD))
    if threshold is None or errors < MIN_ERRORS:
        return None
    # While no task is ready, the service is starting, is stopped, or has a more specific problem.
    tasks = snapshot.tasks_of(service.id).values()
    ready_times = [task.state_since for task in tasks if task.is_ready and task.is_desired]
    if not ready_times:
        return None
    serving_since, status = min(ready_times), service.update_status
    if status is not None and status.state is UpdateState.ROLLBACK_COMPLETED:
        serving_since = max(serving_since, status.completed_at)
    counts = traffic.count(service.id, max(now - RECENT_PERIOD, serving_since / SECOND + PROPAGATION_DELAY))
    latest = traffic.count(
        service.id, max(now - RECOVERY_PERIOD, max(ready_times) / SECOND + PROPAGATION_DELAY)
    )
    if latest.requests >= RECOVERY_REQUESTS and latest.error_rate <= threshold / 2:
        return None
    return counts if counts.errors >= MIN_ERRORS and counts.error_rate >= threshold else None


def _is_recently_updated(service: Service, at: int) -> bool:
    status = service.update_status
    if status is None or is_rolling_back(service) or status.state is UpdateState.ROLLBACK_COMPLETED:
        return False
    return not status.completed_at or at - status.completed_at < RECENT_UPDATE_PERIOD


def _error_rate_problem(snapshot: Snapshot, service: Service, counts: RequestCounts, at: int) -> Problem:
    name, paths = service.spec.name, list_failing_paths(counts)
    reason = f"{counts.errors} of the last {counts.requests} responses had a 5xx status"
    rollback = suggest_rollback(snapshot, service) if _is_recently_updated(service, at) else None
    return Problem(
        type_key="http-errors",
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=f"{format_percentage(counts.error_rate)} of the requests to {name} are failing",
        reason=f"{reason}; failing paths: {', '.join(paths)}" if paths else reason,
        context="the service was updated within the last hour" if rollback else "",
        remediation=rollback
        or Remediation(
            code="view_requests",
            text="View the failed requests",
            command=f"shoal service logs --requests --tail 20 {name}",
            details={"service": name},
        ),
        details={"service": name, "requests": counts.requests, "errors": counts.errors, "paths": paths},
    )
