"""Rolls back a service whose new version fails its probation, if its failure action is `rollback`. Pure.

The monitor period catches a version that fails at once. The probation covers the rest of the update and the
minute after it. `late_failures` has the rule.
"""

from msgspec.structs import replace

from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.late_failures import MAX_PROBATION, Probation, Release
from manager.orchestrator.update import fail_update, get_failure_action
from manager.orchestrator.update_deadline import MAX_CAUSE_LENGTH
from manager.orchestrator.working_version import PROBATION_PERIOD, has_failed_early
from manager.store.references import ROLLBACK
from manager.store.update_order import get_update_config
from shoal_common.api.objects import Service
from shoal_common.api.specs import SECOND
from shoal_common.api.states import UpdateState
from shoal_common.api.update_codes import UpdateFailure


def plan(service: Service, context: ReconcileContext) -> bool:
    """Fail an update whose version has failed its probation. Return True if the service was modified."""
    status, now = service.update_status, context.timestamp.monotonic
    probation = _get_probation(service, context)
    if status is None or probation is None:
        return False
    release = Release(
        began_at=status.started_at,
        finished_at=status.completed_at,
        rolls_back=True,
        max_failure_ratio=get_update_config(service).max_failure_ratio,
    )
    failure = context.judge.observe(service, release, probation)
    if failure is None:
        context.requeue_at(probation.get_wake_time(now), service.id)
        return False
    reason = f"because {' '.join(failure.message.split())[:MAX_CAUSE_LENGTH]}"
    context.put_service(fail_update(service, UpdateFailure(failure.code), reason, context))
    return True


def _get_probation(service: Service, context: ReconcileContext) -> Probation | None:
    """Return the service's probation, starting it if necessary, or None if it has none or has passed it."""
    status, now, probations = service.update_status, context.timestamp.monotonic, context.volatile.probations
    if status is None or not can_roll_back(service):
        probations.pop(service.id, None)
        return None
    is_updating = status.state is UpdateState.UPDATING
    # The clock of an earlier leader may have been ahead.
    age = 0.0 if is_updating else abs(context.timestamp.wall - status.completed_at) / SECOND
    if age >= MAX_PROBATION or not (is_updating or status.state is UpdateState.COMPLETED):
        probations.pop(service.id, None)
        return None
    started_at, probation = probations.get(service.id, (0, None))
    if started_at != status.started_at:
        probation = None
        # An earlier leader may have been about to reach a verdict.
        if age < PROBATION_PERIOD or has_failed_early(context.snapshot, service):
            probation = Probation(started_at=now, last_incident_at=now)
    if probation is not None and is_updating:
        probation.started_at = probation.last_incident_at = now
    if probation is not None and probation.ends_at <= now:
        probation = None
    probations[service.id] = (status.started_at, probation)
    return probation


def can_roll_back(service: Service) -> bool:
    """Return True if the service rolls back on failure, to a version that differs by more than a restart."""
    previous, template = service.previous_spec, service.spec.task_template
    if previous is None or service.job_status is not None or get_failure_action(service) != ROLLBACK:
        return False
    is_same = replace(previous.task_template, force_update=template.force_update) == template
    return not is_same or (service.previous_extensions or service.extensions) != service.extensions
