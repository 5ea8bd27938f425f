"""Rollback trials: a late rollback requires that the previous version works while the release fails. Pure.

A start-first service can run both versions at once, so nobody has to guess what a failure depends on. The
spec stays on the release, whose tasks are restarted as usual, and one task of the previous version joins a
failing slot. It takes traffic once it is ready. A rollback keeps that task, and any other outcome removes it.

The number of trials is stored with the service. A new leader only starts the timers again.
"""

from msgspec.structs import replace

from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.drift import (
    get_eviction_reason,
    is_task_unschedulable,
    list_equivalent_versions,
)
from manager.orchestrator.releases.probation import Failure, Probation
from manager.orchestrator.releases.update_deadline import get_progress_timeout
from manager.orchestrator.update import iter_rollback_blockers
from manager.orchestrator.working_version import (
    PROBATION_PERIOD,
    find_previous_version,
    has_crashed,
    is_routine_exit,
)
from manager.queries.availability.update_order import should_start_first
from manager.queries.nodes.silence import is_on_silent_node
from manager.queries.services.rollback_decisions import get_decision, is_trying_previous
from manager.queries.services.sidecars import find_sidecars
from manager.store.indexes import Slot
from manager.store.snapshot import Snapshot
from shoal_common.api.features import ROLLBACK_DECISIONS
from shoal_common.api.objects import Service, Task, UpdateStatus
from shoal_common.api.services.exit_reasons import ENDED_BY_ITSELF
from shoal_common.api.services.progress import ProgressCode
from shoal_common.api.services.rollback_decisions import RollbackDecision, RollbackOutcome
from shoal_common.api.specs import SECOND
from shoal_common.api.states import UpdateState

MAX_TRIALS = 3
"""For each release. A faulty release needs a second one if an outage spoils the first."""
RETRY_DELAY = 20.0
"""Seconds for which failures are ignored after the previous version has failed too."""
SETTLE_TIME = 3.0
"""Seconds by which the two versions may differ in noticing the same event."""
_PROBE_TIME, _HEALTH_INTERVAL = 5 * SECOND, 30 * SECOND
"""How long an unready and an unhealthy task take to notice a recovery, with the default settings."""


def can_try(snapshot: Snapshot, service: Service, slot: Slot) -> bool:
    """Return True if a trial decides about the failures of the slot."""
    if is_trying_previous(service):
        return True
    if snapshot.feature_level < ROLLBACK_DECISIONS.level or not should_start_first(
        snapshot, service, *slot[1:]
    ):
        return False
    if (decision := get_decision(service)) is not None:
        # A release that fails again after each of its recoveries has had its chances.
        keeps_failing = decision.outcome is RollbackOutcome.RECOVERED and decision.trials >= MAX_TRIALS
        if keeps_failing or decision.outcome is RollbackOutcome.INCONCLUSIVE:
            return False
    if service.canaries is not None or service.extensions.companion_of or find_sidecars(snapshot, service.id):
        return False
    previous, versions = find_previous_version(snapshot, service), list_equivalent_versions(snapshot, service)
    return (
        previous is not None
        and previous.template_version not in versions
        and not snapshot.templates[service.id, previous.template_version].stateful
        and should_start_first(snapshot, previous, *slot[1:])
        and all(
            task.template_version in versions for task in snapshot.tasks_of_slot(*slot) if task.is_desired
        )
        and not any(iter_rollback_blockers(snapshot, service))
    )


def get_trial_version(snapshot: Snapshot, service: Service) -> Service:
    """Return the service as a rollback would run it, without waiting for migrations. Requires `can_try`."""
    previous = find_previous_version(snapshot, service)
    assert previous is not None
    return replace(
        previous,
        extensions=service.previous_extensions or service.extensions,
        update_status=UpdateStatus(state=UpdateState.ROLLBACK_STARTED),
    )


def has_same_checks(service: Service, previous: Service) -> bool:
    """Return False if the previous version could be ready merely because it checks less."""
    own, other = (
        (each.extensions.readiness, each.spec.task_template.container.healthcheck)
        for each in (service, previous)
    )
    return own == other


def get_trial_period(service: Service, failure: Failure, probation: Probation) -> int:
    """Return how long the release takes to fail, or to notice that it works again, in nanoseconds."""
    if failure.code == ProgressCode.CRASH_LOOP:
        return int(min(max(failure.uptime, 1.0), PROBATION_PERIOD) * SECOND)
    check, health = service.extensions.readiness, service.spec.task_template.container.healthcheck
    period = _PROBE_TIME + (0 if check is None else check.timeout)
    if any(tasks[-1].is_unhealthy for tasks in probation.suspects.values()):
        period += (0 if health is None else health.interval) or _HEALTH_INTERVAL
    return period


def evaluate(
    service: Service, decision: RollbackDecision, probation: Probation, context: ReconcileContext
) -> RollbackOutcome:
    """Return the outcome of a running trial, after the release has been observed in this pass."""
    snapshot, now, period = context.snapshot, context.timestamp.monotonic, decision.period / SECOND
    task = snapshot.tasks.get(decision.task_id)
    started_at = probation.trial_started_at.setdefault(decision.task_id, now)
    is_crash_loop = decision.code == ProgressCode.CRASH_LOOP
    if probation.trouble_since is None and probation.serving:
        # A restart in a crash loop is no recovery. The trial task takes half of the load that may cause it.
        quiet_time = 2 * (period + SETTLE_TIME) if is_crash_loop else 0.0
        if now - max(probation.last_incident_at, started_at) >= quiet_time:
            return RollbackOutcome.RECOVERED
    if task is None or not _is_evidence(snapshot, task) or _is_release_withheld(service, context):
        return RollbackOutcome.INCONCLUSIVE
    is_overdue = now - started_at >= get_progress_timeout(snapshot, service)
    if not task.is_ready or is_on_silent_node(snapshot, task):
        # Until the deadline, a task that has never been ready may merely be slow to start.
        has_failed = task.state.is_terminal or task.is_unhealthy
        probation.trial_ready_at.pop(task.id, None)
        return RollbackOutcome.PREVIOUS_FAILS if has_failed or is_overdue else RollbackOutcome.TRYING
    proven_at = probation.trial_ready_at.setdefault(task.id, now) + period
    crashes = (time for times in probation.crashes.values() for time in times)
    has_crashed_again = any(proven_at <= time <= now - SETTLE_TIME for time in crashes)
    is_still_down = probation.is_down and proven_at <= now - SETTLE_TIME
    return (
        RollbackOutcome.CONFIRMED
        if has_crashed_again or is_still_down or is_overdue
        else RollbackOutcome.TRYING
    )


def _is_release_withheld(service: Service, context: ReconcileContext) -> bool:
    """Return True if the release gets no new task, because a dependency of both versions has no node.

    It would look dead, and the trial task would keep its slot even after that dependency has returned.
    """
    return (
        context.should_release_resources(service)
        and find_previous_version(context.snapshot, service) is not None
        and bool(context.get_wait_reason(get_trial_version(context.snapshot, service)))
    )


def _is_evidence(snapshot: Snapshot, task: Task) -> bool:
    """Return False if something other than its own version keeps the trial task from running."""
    if task.state.is_terminal:
        has_exited = task.end_cause == ENDED_BY_ITSELF and not (
            task.was_rejected or is_routine_exit(snapshot, task)
        )
        return has_exited or has_crashed(snapshot, task)
    is_evicted = get_eviction_reason(snapshot, task, ()) is not None
    return task.is_desired and not is_evicted and not is_task_unschedulable(task)
