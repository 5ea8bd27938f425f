"""Applies `update_max_error_rate` to rolling and canary updates. Pure.

The baseline is stored when the update starts, so it survives a leader change. The leader then tracks the new
tasks' share of the ready tasks, and evaluates only periods in which a new task was ready throughout. This
excludes the downtime of a stop-first update. Rollbacks are never evaluated. `error_rate` has the statistics.

An update also fails if the service hangs: it was completing requests, and now visitors abandon all of them.
While other requests complete, abandoned ones count only if they have displaced completed ones, because any
visitor can add them.
"""

from itertools import compress
from math import inf

from msgspec.structs import replace

from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.releases.rollback import fail_update
from manager.orchestrator.releases.state import ReleaseState
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.lifecycle.drift import is_task_unreachable
from manager.queries.lifecycle.policies import MIN_ERROR_MONITOR_PERIOD, is_checking_errors
from manager.queries.lifecycle.working_version import find_previous_version
from manager.queries.services.sites import get_allocated_site
from manager.releases.error_rate import Observation, find_regression, select_baseline
from manager.web.traffic import (
    MIN_ERRORS,
    PROPAGATION_DELAY,
    STALL_PERIOD,
    TRAFFIC_RETENTION,
    Stall,
    list_failing_paths,
    measure_stall,
)
from shoal_common.api.ingress.traffic import ErrorCheck, RequestCounts, sum_counts
from shoal_common.api.network.endpoint import CLIENT_IP
from shoal_common.api.objects import Service
from shoal_common.api.specs import SECOND
from shoal_common.api.update_codes import UpdateCode, UpdateFailure
from shoal_common.text.humanize import format_count
from shoal_common.text.percentages import format_percentage, parse_percentage

EVALUATION_INTERVAL = 2
MIN_REQUESTS = 30
"""An update that saw fewer requests is reported as not evaluated."""


def plan(service: Service, context: ReconcileContext, state: ReleaseState) -> Service | None:
    """Fail an update that has raised the HTTP error rate. Return the modified service, or None."""
    if (check := _plan_check(service, context, state)) != service.error_check:
        return replace(service, error_check=check)
    if reason := _explain_failure(service, context, state):
        return fail_update(service, UpdateFailure(UpdateCode.ERROR_RATE_EXCEEDED), reason, context)
    return None


def _plan_check(service: Service, context: ReconcileContext, state: ReleaseState) -> ErrorCheck | None:
    """Return the state that the service must store before its update can be evaluated."""
    check, now = service.error_check, context.timestamp.wall / SECOND
    if is_rolling_back(service):
        # The errors of the abandoned version must not excuse the next one.
        state.baseline_since[service.id] = now + PROPAGATION_DELAY
        return check and ErrorCheck(
            baseline_requests=check.baseline_requests, baseline_errors=check.baseline_errors
        )
    if not is_checking_errors(service) or (check and check.template_version == service.template_version):
        return check
    if check and check.template_version:
        # The replaced update never passed, so its errors are no baseline.
        return replace(check, template_version=service.template_version, is_successor=True)
    since = max(now - TRAFFIC_RETENTION, state.baseline_since.get(service.id, 0.0))
    history = [
        Observation(now - sample.end, counts)
        for sample, counts in state.traffic.iter_counts(service.id, since)
    ]
    if check:
        history.append(Observation(inf, _get_baseline(check)))
    baseline = select_baseline(history)
    return ErrorCheck(
        template_version=service.template_version,
        baseline_requests=baseline.requests,
        baseline_errors=baseline.errors,
    )


def _explain_failure(service: Service, context: ReconcileContext, state: ReleaseState) -> str:
    """Return why the update must fail, or "" if it may continue until the next evaluation."""
    limit = parse_percentage(service.extensions.update_max_error_rate)
    if limit is None or service.error_check is None or not is_checking_errors(service):
        return ""
    context.requeue_at(int(context.timestamp.monotonic) + EVALUATION_INTERVAL, service.id)
    if (stall := _measure_new_stall(service, context, state)).is_hang:
        return (
            f"because the new tasks are not responding: visitors gave up on {stall.abandoned} requests, "
            "and none completed"
        )
    if hung := _find_partial_hang(service, context, state, limit):
        return (
            f"because the new tasks are not responding: visitors gave up on {hung.errors} of the service's "
            f"{hung.requests} requests"
        )
    baseline = _get_baseline(service.error_check)
    regression = find_regression(baseline, _observe(service, context, state), limit)
    if regression is None:
        return ""
    counts = regression.counts
    before = f", up from {format_percentage(baseline.error_rate)}" if baseline.requests else ""
    paths = ", ".join(list_failing_paths(counts))
    return (
        f"because the new tasks added about {format_percentage(regression.increase)} errors (limit "
        f"{service.extensions.update_max_error_rate}): {counts.errors} of the service's {counts.requests} "
        f"requests failed with 5xx{before}{f'; failing paths: {paths}' if paths else ''}"
    )


def is_awaiting_requests(service: Service, context: ReconcileContext, state: ReleaseState) -> bool:
    """Return True if it is too early for a result. A resumed update may have no task left to monitor."""
    if not is_checking_errors(service):
        return False
    # The clock of an earlier leader may have been ahead.
    if abs(context.timestamp.wall - service.update_started_at) < MIN_ERROR_MONITOR_PERIOD:
        return True
    # Wait for a stall that has just begun, but don't let a trickle of abandoned requests hold the update.
    recent = state.traffic.count(service.id, context.timestamp.wall / SECOND - STALL_PERIOD)
    return recent.completed > 0 and _measure_new_stall(service, context, state).abandoned > 0


def finish_check(service: Service, context: ReconcileContext, state: ReleaseState) -> ErrorCheck | None:
    """Return the state to store with the completed update or rollback."""
    if not is_checking_errors(service):
        return service.error_check if is_rolling_back(service) else None
    observed = _observe(service, context, state)
    requests = sum(item.counts.requests for item in observed)
    if state.traffic.updated_at * SECOND <= service.update_started_at:
        return ErrorCheck(skip_reason="no ingress node reported its requests")
    if measure_stall((item.age, item.counts) for item in observed).is_hang:
        return ErrorCheck(skip_reason="no request completed, but too few had before the update")
    return ErrorCheck(skip_reason=format_count(requests, "request") if requests < MIN_REQUESTS else "")


def _measure_new_stall(service: Service, context: ReconcileContext, state: ReleaseState) -> Stall:
    """Return the service's stall, if it has replaced steady responses.

    Otherwise, the service was hanging already, or is idle apart from someone who abandons a slow page.
    """
    stall = measure_stall((item.age, item.counts) for item in _observe(service, context, state))
    since = service.update_started_at / SECOND - STALL_PERIOD
    if stall.abandoned and state.traffic.count(service.id, since).completed >= MIN_ERRORS:
        return stall
    return Stall()


def _find_partial_hang(
    service: Service, context: ReconcileContext, state: ReleaseState, limit: float
) -> RequestCounts | None:
    """Return the recent requests, with the abandoned ones as errors, if those exceed the limit."""
    observed = [item for item in _observe(service, context, state) if item.age <= STALL_PERIOD]
    if sum(item.counts.abandoned for item in observed) < MIN_ERRORS:
        return None
    now, started_at = context.timestamp.wall / SECOND, service.update_started_at / SECOND
    earlier = [
        Observation(now - sample.end, counts)
        for sample, counts in state.traffic.iter_counts(service.id, started_at - STALL_PERIOD)
        if sample.end <= started_at
    ]
    if len(earlier) < 2 or len(observed) < 2:
        return None
    (was_completed, was_abandoned), (completed, abandoned) = _get_rates(earlier), _get_rates(observed)
    if was_completed - completed < (abandoned - was_abandoned) / 2:
        return None
    baseline = _count_abandoned(sum_counts(item.counts for item in earlier))
    regression = find_regression(
        baseline, [item._replace(counts=_count_abandoned(item.counts)) for item in observed], limit
    )
    return None if regression is None else regression.counts


def _get_rates(reports: list[Observation]) -> tuple[float, float]:
    """Return the completed and abandoned requests per second since the first report."""
    counts, seconds = (
        sum_counts(item.counts for item in reports[1:]),
        max(reports[0].age - reports[-1].age, 1.0),
    )
    return counts.completed / seconds, counts.abandoned / seconds


def _count_abandoned(counts: RequestCounts) -> RequestCounts:
    return RequestCounts(counts.completed + counts.abandoned, counts.abandoned)


def _get_baseline(check: ErrorCheck) -> RequestCounts:
    return RequestCounts(check.baseline_requests, check.baseline_errors)


def _observe(service: Service, context: ReconcileContext, state: ReleaseState) -> list[Observation]:
    """Return the requests that new tasks took part in, each period with their highest share in it."""
    now = context.timestamp.wall / SECOND
    changes = state.track_share(service, now, _get_share(service, context))
    periods = list(zip(changes, [*(at for at, _ in changes[1:]), inf], strict=True))
    observed = []
    for sample, counts in state.traffic.iter_counts(service.id, now - TRAFFIC_RETENTION):
        start = sample.start - PROPAGATION_DELAY
        shares = [share for (since, share), until in periods if since <= sample.end and until > start]
        if shares and all(shares):
            observed.append(Observation(now - sample.end, counts, max(shares)))
    return observed


def _get_share(service: Service, context: ReconcileContext) -> float:
    ready = [
        task
        for task in context.list_desired_tasks(service)
        if task.is_ready and not is_task_unreachable(context.snapshot, task)
    ]
    is_new = [context.is_up_to_date(task, service) for task in ready]
    if service.error_check and service.error_check.is_successor:
        stable = find_previous_version(context.snapshot, service) or service
        if not all(
            new or context.is_up_to_date(task, stable) for task, new in zip(ready, is_new, strict=True)
        ):
            return 0.0  # the errors may come from the replaced update
    if not any(is_new):
        return 0.0
    site, options = get_allocated_site(service), service.extensions
    if (site and site.sticky) or options.endpoint_prefer_local or options.endpoint_affinity == CLIENT_IP:
        return 1.0  # one task may get all requests
    return context.count_tasks(compress(ready, is_new)) / context.count_tasks(ready)
