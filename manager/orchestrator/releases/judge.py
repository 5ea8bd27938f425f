"""Rolls back a service whose new version fails its probation, if its failure action is `rollback`. Pure.

The monitor period catches a version that fails at once. The probation covers the rest of the update and the
minute after it. `late_failures` detects the failure, and `rollback_trial` checks that a rollback would help.
A stack that rolls back on failure uses the same trials. Services of the same build roll back together.
"""

from functools import partial

from msgspec.structs import replace

from manager.orchestrator import rollback_trial
from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.downgrades import explain_downgrade
from manager.orchestrator.releases.probation import (
    MAX_PROBATION,
    RECHECK_INTERVAL,
    Failure,
    Probation,
    Release,
)
from manager.orchestrator.releases.scope import (
    get_stack_revision,
    has_same_build,
    is_past_migration,
    list_followers,
    was_restored,
)
from manager.orchestrator.releases.update_deadline import MAX_CAUSE_LENGTH
from manager.orchestrator.slots import is_slot_occupied
from manager.orchestrator.update import (
    fail_update,
    get_failure_action,
    iter_rollback_blockers,
    roll_back,
    with_update_failure,
)
from manager.orchestrator.working_version import PROBATION_PERIOD, describe_exit, has_failed_early
from manager.queries.availability.update_order import get_update_config, is_rolling_back
from manager.queries.services.references import ROLLBACK
from manager.queries.services.rollback_decisions import get_decision, get_outcome, is_trying_previous
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.features import ROLLBACK_DECISIONS
from shoal_common.api.objects import Service
from shoal_common.api.services.progress import ProgressCode
from shoal_common.api.services.rollback_decisions import RollbackDecision, RollbackOutcome
from shoal_common.api.specs import SECOND, START_FIRST
from shoal_common.api.stacks.deployments import Deployment, DeploymentState
from shoal_common.api.states import Kind, TaskState, UpdateState
from shoal_common.api.update_codes import UpdateFailure

MIN_REQUESTS = 10
"""With fewer requests, the time for which a release had a ready task shows whether it serves."""
_DEPLOYMENT_POLL_INTERVAL = 5.0


def plan(service: Service, context: ReconcileContext) -> bool:
    """Act on a version that fails its probation. Return True if the service was modified."""
    snapshot, status, now = context.snapshot, service.update_status, context.timestamp.monotonic
    probation = _get_probation(service, context)
    trial = get_decision(service) if is_trying_previous(service) else None
    if status is None or probation is None:
        if trial is not None:
            _abandon_trial(service, trial, RollbackOutcome.INCONCLUSIVE, context)
        return trial is not None
    release = Release(
        began_at=status.started_at,
        finished_at=status.completed_at,
        rolls_back=True,
        max_failure_ratio=get_update_config(service).max_failure_ratio,
        can_try=partial(rollback_trial.can_try, snapshot, service),
    )
    failure = context.judge.observe(service, release, probation)
    is_waiting = trial is not None or probation.ends_at <= now
    context.requeue_at(now + RECHECK_INTERVAL if is_waiting else probation.get_wake_time(now), service.id)
    if trial is not None:
        return _advance_trial(service, trial, probation, context)
    if now < probation.ignores_until:
        probation.forget_failures()
        return False
    return failure is not None and _handle_failure(service, failure, probation, context)


def _handle_failure(
    service: Service, failure: Failure, probation: Probation, context: ReconcileContext
) -> bool:
    earlier = get_decision(service)
    decision = RollbackDecision(
        version=service.state_version,
        outcome=RollbackOutcome.TRYING,
        at=context.timestamp.wall,
        code=str(failure.code),
        message=_shorten(failure.message),
        trials=0 if earlier is None else earlier.trials,
    )
    if is_past_migration(context.snapshot, service) and _serves_most_requests(
        service, failure, probation, context
    ):
        probation.forget_failures()
        if get_outcome(service) is RollbackOutcome.KEPT or _is_excused(service, context):
            return False
        context.put_service(
            replace(service, rollback_decision=replace(decision, outcome=RollbackOutcome.KEPT))
        )
        return True
    if failure.trial_slot is None:
        return _roll_back(service, decision, context)
    is_empty = not is_slot_occupied(context.snapshot.tasks_of_slot(*failure.trial_slot), context)
    if is_empty and not context.should_release_resources(service):
        # The release's restart had to wait for a dependency. A trial task would now take its place.
        probation.forget_failures()
        return False
    previous = rollback_trial.get_trial_version(context.snapshot, service)
    if decision.trials >= rollback_trial.MAX_TRIALS or context.get_wait_reason(previous):
        probation.forget_failures()  # the previous version has failed too, or could not start either
        return False
    if not rollback_trial.has_same_checks(service, previous) and _is_excused(service, context):
        probation.forget_failures()
        return False
    task_id = context.create_task(previous, failure.trial_slot, TaskState.RUNNING)
    period = rollback_trial.get_trial_period(service, failure, probation)
    decision = replace(decision, trials=decision.trials + 1, task_id=task_id, period=period)
    context.put_service(replace(service, rollback_decision=decision))
    return True


def _is_excused(service: Service, context: ReconcileContext) -> bool:
    return bool(context.judge.outages.find_excuse(service, service.update_started_at))


def _serves_most_requests(
    service: Service, failure: Failure, probation: Probation, context: ReconcileContext
) -> bool:
    now = context.timestamp.monotonic
    counts = context.volatile.traffic.count(
        service.id, context.timestamp.wall / SECOND - (now - failure.since)
    )
    total = counts.completed + counts.errors + counts.abandoned
    return (
        2 * counts.completed > total
        if total >= MIN_REQUESTS
        else probation.has_mostly_served(failure.since, now)
    )


def _roll_back(service: Service, decision: RollbackDecision, context: ReconcileContext) -> bool:
    """Roll the service back, unless only its stack does so. Return True if the service was modified."""
    if not can_roll_back(service):
        return False
    context.put_service(
        fail_update(service, UpdateFailure(decision.code), f"because {decision.message}", context)
    )
    return True


def _shorten(text: str) -> str:
    return " ".join(text.split())[:MAX_CAUSE_LENGTH]


# -- trials --------------------------------------------------------------------------------------------------
def _advance_trial(
    service: Service, trial: RollbackDecision, probation: Probation, context: ReconcileContext
) -> bool:
    if trial.outcome is RollbackOutcome.CONFIRMED:
        return False  # the deployment controller takes over
    now, outcome = context.timestamp.monotonic, rollback_trial.evaluate(service, trial, probation, context)
    if outcome is RollbackOutcome.TRYING:
        return False
    if outcome is RollbackOutcome.CONFIRMED:
        if not _roll_back(service, trial, context):
            context.put_service(replace(service, rollback_decision=replace(trial, outcome=outcome)))
        return True
    if outcome is not RollbackOutcome.INCONCLUSIVE:
        probation.forget_failures()
    if outcome is RollbackOutcome.PREVIOUS_FAILS:
        probation.ignores_until = now + rollback_trial.RETRY_DELAY
    probation.last_incident_at = now
    _abandon_trial(service, trial, outcome, context)
    return True


def _abandon_trial(
    service: Service, trial: RollbackDecision, outcome: RollbackOutcome, context: ReconcileContext
) -> None:
    if (task := context.snapshot.tasks.get(trial.task_id)) is not None:
        context.set_desired_state(task, TaskState.REMOVE)
        trial = replace(trial, error=_shorten(describe_exit(task)))
    context.put_service(
        replace(service, rollback_decision=replace(trial, outcome=outcome, at=context.timestamp.wall))
    )


def is_judged_by_trial(snapshot: Snapshot, service: Service, probation: Probation) -> bool:
    """Return True if the deployment must leave the verdict on the service's failure to a trial."""
    status = service.update_status
    return (
        status is not None
        and status.state in (UpdateState.UPDATING, UpdateState.COMPLETED)
        and not was_restored(snapshot, service)
        and not get_update_config(service).max_failure_ratio
        and _find_deployment(snapshot, service) is not None
        and rollback_trial.can_try(snapshot, service, min(probation.suspects or probation.restarts))
    )


def _find_deployment(snapshot: Snapshot, service: Service) -> Deployment | None:
    """Return the unfinished deployment of the service's release, if a trial can predict its rollback."""
    revision = get_stack_revision(snapshot, service)
    if revision is None or revision.version != service.state_version or service.job_status is not None:
        return None
    deployment = snapshot.deployments[revision.id]
    if deployment.state is not DeploymentState.RUNNING and service.id not in deployment.probation:
        return None
    if not revision.options.rollback_on_failure:
        return deployment if can_roll_back(service) else None
    if get_update_config(service).order != START_FIRST or revision.summary.files or revision.summary.removed:
        return None
    # The stack's rollback would also restore other services, whose new versions may be what breaks this one.
    others = (snapshot.get_by_name(Kind.SERVICE, name) for name in revision.summary.updated)
    is_alone = all(
        other.job_status is not None or has_same_build(other, service)
        for other in others
        if isinstance(other, Service)
    )
    return deployment if is_alone else None


# -- services of the same build ------------------------------------------------------------------------------
def roll_back_followers(context: ReconcileContext) -> None:
    """Add the services of the same build to each rollback of this pass, so that they commit together."""
    snapshot = context.snapshot
    if snapshot.feature_level < ROLLBACK_DECISIONS.level:
        return
    written, failed = {}, []
    for change in context.changes:
        if isinstance(change, Put) and isinstance(service := change.object, Service):
            written[service.id] = change
            if is_rolling_back(service) and not is_rolling_back(snapshot.services[service.id]):
                failed.append(service.id)
    done = set(failed)
    for key in failed:
        reason = f"with {snapshot.services[key].spec.name}, which has the same build and failed"
        for other in list_followers(snapshot, snapshot.services[key]):
            if other.id in done or any(iter_rollback_blockers(snapshot, other)):
                continue
            if explain_downgrade(snapshot, other, other.previous_spec, [snapshot.services[key]]):
                continue
            done.add(other.id)
            if other.id in written:
                context.changes.remove(written[other.id])
            decision = RollbackDecision(version=other.state_version, outcome=RollbackOutcome.FOLLOWED)
            restored = roll_back(replace(other, rollback_decision=decision), reason, context)
            context.put_service(
                with_update_failure(restored, UpdateFailure(ProgressCode.ROLLED_BACK), snapshot)
            )


# -- probation -----------------------------------------------------------------------------------------------
def _get_probation(service: Service, context: ReconcileContext) -> Probation | None:
    """Return the service's probation, starting it if necessary, or None if it has none or has passed it."""
    status, now, probations = service.update_status, context.timestamp.monotonic, context.volatile.probations
    is_live = status is not None and status.state in (UpdateState.UPDATING, UpdateState.COMPLETED)
    deployment = _find_deployment(context.snapshot, service) if is_live else None
    if (
        status is None
        or not is_live
        or (deployment is None and not can_roll_back(service))
        or was_restored(context.snapshot, service)
    ):
        probations.pop(service.id, None)
        return None
    is_updating = status.state is UpdateState.UPDATING
    # The deployment's probation begins only once its slowest service is healthy.
    is_awaited = deployment is not None and deployment.state is DeploymentState.SUCCESSFUL
    if deployment is not None and not is_awaited:
        context.requeue_at(now + _DEPLOYMENT_POLL_INTERVAL, service.id)
    is_needed = is_awaited or is_trying_previous(service)
    # The clock of an earlier leader may have been ahead.
    age = 0.0 if is_updating else abs(context.timestamp.wall - status.completed_at) / SECOND
    if age >= MAX_PROBATION and not is_needed:
        probations.pop(service.id, None)
        return None
    started_at, probation = probations.get(service.id, (0, None))
    if started_at != status.started_at or (is_needed and probation is None):
        probation = None
        # An earlier leader may have been about to reach a verdict.
        if is_needed or age < PROBATION_PERIOD or has_failed_early(context.snapshot, service):
            probation = Probation(started_at=now, last_incident_at=now)
    if probation is not None and is_updating and not is_trying_previous(service):
        probation.started_at = probation.last_incident_at = now
    if probation is not None and probation.ends_at <= now and not is_needed:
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
