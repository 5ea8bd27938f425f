"""The one judge of releases, for services and stacks. Pure.

- A release fails if it doesn't start, or if it fails its `probation`. Beside an unready reserve, that takes
  five minutes of failures.
- One that never became ready is canceled by its failure action, as in Swarm. Any other is undone if the user
  asked for that. Without a request, nothing else may have changed, and either its reserve works, or it is
  down and failed within its monitor period or before it answered a request.
- Otherwise it is *held*: its update pauses, and what serves keeps serving. The probation goes on, so a hold
  can still become a rollback, and it ends once the release has run for a minute without an incident.

Every version is watched until it has run for a minute without a failure, however it was deployed. `record`
stores the result, which the reserve, `previous_spec` and deployments read. See docs/design/controllers.md.
"""

from collections.abc import Hashable
from functools import partial
from math import inf

from msgspec.structs import replace

from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.decisions import Step, WriteService
from manager.orchestrator.releases import update_deadline, update_errors
from manager.orchestrator.releases.probation import (
    MAX_PROBATION,
    RECHECK_INTERVAL,
    Probation,
    Release,
    find_shared_failure,
    observe,
)
from manager.orchestrator.releases.record import Recorder
from manager.orchestrator.releases.rollback import can_roll_back, fail_update, hold
from manager.orchestrator.releases.state import ReleaseState
from manager.orchestrator.updates.update import get_failure_action
from manager.queries.availability.reserves import find_reserve, is_lost
from manager.queries.availability.update_order import get_update_config, is_rolling_back
from manager.queries.lifecycle.policies import is_paused
from manager.queries.lifecycle.working_version import (
    PROBATION_PERIOD,
    has_crashed,
    is_awaiting_release,
    is_rolled_out,
)
from manager.queries.services.references import ROLLBACK
from manager.queries.services.rollback_decisions import get_decision, get_hold
from manager.queries.services.verdicts import is_proven, list_failures
from manager.queries.stacks.revisions import was_restored
from manager.releases.facts import CONFIRMATION_PERIOD
from manager.releases.obstacles import find_obstacle, predict_hold
from manager.releases.outages import has_excuse, list_needed_nodes
from manager.releases.scope import find_open_revision, is_rollback_requested, list_jobs, list_other_changes
from manager.web.traffic import REPORT_DELAY, SAMPLE_SECONDS
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, UpdateStatus
from shoal_common.api.services.progress import ProgressCode
from shoal_common.api.services.rollback_decisions import RollbackDecision, RollbackOutcome
from shoal_common.api.services.verdicts import Verdict
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.api.stacks.deployments import PATHS_FAILING, DeploymentState, Revision
from shoal_common.api.states import UpdateState
from shoal_common.api.update_codes import UpdateCode, UpdateFailure

_TASK_FAILURES = (UpdateCode.TASK_FAILED, ProgressCode.CRASH_LOOP, ProgressCode.TASK_UNHEALTHY)
"""The failures whose end a probation can see."""
_DEFAULT_HEALTH_INTERVAL = 30 * SECOND
_IS_RESTARTING = "it still runs at times, and nothing shows that the previous version works"
_MAY_HAVE_ANSWERED = "it may have changed data that the previous version cannot handle"


class Judge:
    """Judges the releases in one reconcile pass. Implements `update.UpdateJudge`."""

    def __init__(self, context: ReconcileContext, state: ReleaseState) -> None:
        self.state = state
        self._context, self._snapshot, self._now = context, context.snapshot, context.timestamp.monotonic
        self._records = Recorder(context, state)
        self._excuses: dict[Hashable, bool] = {}

    def plan(self, service: Service) -> Service | None:
        """Decide on a release that stalls or fails. Return the modified service, or None."""
        return (
            update_deadline.plan(service, self._context)
            or update_errors.plan(service, self._context, self.state)
            or self._plan_probation(service)
        )

    def rolls_back(self, service: Service) -> bool:
        """Return True if the service or its stack is set to undo the service's release if that fails."""
        revision = find_open_revision(self._snapshot, service)
        return self._rolls_itself_back(service, revision) or (
            _has_flag(revision) and not is_rolling_back(service)
        )

    def is_watching(self, service_id: Id) -> bool:
        probation = self.state.probations.get(service_id)
        return probation is not None and probation.is_watched and service_id in self._snapshot.services

    def needs_reserve(self, service: Service) -> bool:
        """Return True until the service's release has passed its probation, and while it fails."""
        if _was_kept(service, find_open_revision(self._snapshot, service)):
            return False
        probation, verdict = self.state.probations.get(service.id), self.state.get_verdict(service)
        if (probation and not probation.is_over) or not is_rolled_out(self._snapshot, service):
            return True
        # A release that has broken only some paths may stay for good.
        codes = {failure.code for failure in list_failures(service, verdict)}
        return codes != {PATHS_FAILING} and bool(codes or not is_proven(service, verdict))

    # -- the updater's questions -----------------------------------------------------------------------------
    def handle_failed_slots(self, service: Service) -> Step | None:
        context, snapshot, action = self._context, self._snapshot, get_failure_action(service)
        if action == "continue":
            return None
        progress = context.volatile.get_update_progress(service)
        task_id = min(progress.failed.values())
        failure = UpdateFailure(UpdateCode.TASK_FAILED, task_id)
        reason = f"due to failure or early termination of task {task_id}"
        # Further restarts can push a crashed task out of the history while the verdict waits.
        failed = [*filter(None, map(snapshot.tasks.get, progress.failed.values()))]
        was_ready = bool(progress.ready_at) or any(task.was_ready for task in failed)
        has_run = all(has_crashed(snapshot, task) or (was_ready and task.is_unhealthy) for task in failed)
        if action == ROLLBACK and has_run and service.canaries is None:
            if self._is_excused(service) or (was_ready and was_restored(snapshot, service)):
                progress.reset_failures()
                context.deferred.append(service.id)
                return []
            if was_ready:
                progress.confirming_since = progress.confirming_since or self._now
                # A node that has just reported a crash is up.
                reporters = (task.node_id for task in failed)
                if not self._has_heartbeats(service, progress.confirming_since, *reporters):
                    context.requeue_at(self._now + RECHECK_INTERVAL, service.id)
                    return []
                doubt = "" if is_awaiting_release(snapshot, service) else _IS_RESTARTING
                judged = self._undo_or_hold(service, failure, reason, doubt=doubt)
                return [WriteService(judged)] if judged else []
        was_tried = not failed or not all(task.was_rejected for task in failed)
        return [WriteService(fail_update(service, failure, reason, context, was_tried=was_tried))]

    def fail_update(self, service: Service, failure: UpdateFailure, reason: str) -> Service:
        return fail_update(service, failure, reason, self._context)

    def complete(self, service: Service, status: UpdateStatus) -> Service | None:
        if update_errors.is_awaiting_requests(service, self._context, self.state):
            return None
        check = update_errors.finish_check(service, self._context, self.state)
        if check is not None and check.skip_reason:
            status = replace(
                status, message=f"{status.message}; error rate not evaluated: {check.skip_reason}"
            )
        return replace(service, error_check=check, update_status=status)

    # -- the decision ----------------------------------------------------------------------------------------
    def _undo_or_hold(
        self, service: Service, failure: UpdateFailure, reason: str, *, doubt: str
    ) -> Service | None:
        """Decide about a release that has been ready. Return the modified service, or None if it stays held.

        `doubt` is the reason not to start the previous version again, unless the user asked for that.
        """
        held, probation = get_hold(service), self.state.probations[service.id]
        since = held.at if held else (probation.first_incident or self._context.timestamp).wall
        obstacle = predict_hold(self._snapshot, service) or self._find_doubt(service, since, doubt)
        if not obstacle:
            return self.fail_update(service, failure, reason)
        return None if held else hold(service, failure, reason, obstacle, self._context, since=since)

    def _find_doubt(self, service: Service, since: int, doubt_without_reserve: str) -> str:
        """Return why a rollback that nobody asked for could make things worse, or ""."""
        has_flag = _has_flag(find_open_revision(self._snapshot, service))
        if self._has_failing_reserve(service) and not has_flag:
            return "the previous version has failed too"
        if is_rollback_requested(self._snapshot, service):
            return ""
        if self._find_witness(service) is None:
            return doubt_without_reserve
        if self.state.traffic.has_reserve_worked(service.id, since / SECOND):
            return ""
        return "the previous version has yet to answer requests without errors"

    def _is_excused(self, service: Service) -> bool:
        """Return True while the reserve fails too, or a service that the release may need is down."""
        snapshot, revision = self._snapshot, find_open_revision(self._snapshot, service)
        if self._has_failing_reserve(service):
            if revision is None or not revision.options.rollback_on_failure:
                return True
            # The stack's rollback also restores other services, whose change may break both versions.
            if {*list_other_changes(snapshot, service)} <= {*list_jobs(snapshot, revision)}:
                return True
        is_deployed = revision is not None and service.state_version <= revision.version
        since = revision.created_at if revision and is_deployed else service.update_started_at
        # A release that breaks many services of a stack must not scan that stack for each of them.
        neighbors = (
            service.spec.labels.get(STACK_LABEL),
            *(item.target for item in service.spec.task_template.networks),
        )
        relations = (service.extensions.depends_on, *snapshot.dependents_of(service.spec.name))
        if (key := (since, service.state_version, neighbors, relations)) not in self._excuses:
            self._excuses[key] = has_excuse(snapshot, service, since)
        return self._excuses[key]

    def _has_failing_reserve(self, service: Service) -> bool:
        return (reserve := self._find_witness(service)) is not None and not reserve.is_ready

    def _find_witness(self, service: Service) -> Task | None:
        """Return the reserve, unless it was lost with its node, and no hold is about to replace it."""
        reserve = find_reserve(self._snapshot, service.id)
        return reserve if reserve and (get_hold(service) or not is_lost(self._snapshot, reserve)) else None

    def _has_heartbeats(self, service: Service, since: float, *known: Id) -> bool:
        """Return False while a node may be lost. An application notices that before the managers do."""
        nodes = list_needed_nodes(self._snapshot, service).difference(known)
        return all(self._context.has_heartbeat(node, since) for node in nodes)

    # -- probation -------------------------------------------------------------------------------------------
    def _plan_probation(self, service: Service) -> Service | None:
        """Observe the service's version, record the verdict, and act on a failure."""
        if service.job_status is not None:
            return None
        revision = find_open_revision(self._snapshot, service)
        is_own = self._rolls_itself_back(service, revision)
        probation = self._get_probation(service, revision, is_own=is_own)
        if not probation.is_watched:  # its verdict may be unstored
            return self._records.store(service, self.state.get_verdict(service) or Verdict())
        release = self._describe_release(service, revision, is_own=is_own)
        failure = observe(self._snapshot, service, release, probation, self._context.timestamp)
        if is_own and not (probation.is_over or probation.may_have_answered):
            counts = self.state.traffic.count(service.id, probation.took_over_at)
            probation.may_have_answered = counts.completed > 0
        if self._has_failing_reserve(service) and not probation.is_over:
            probation.started_at = self._now  # no single incident counts, so the probation goes on
            failure = find_shared_failure(probation, self._context.timestamp) or failure
        has_ended, held = probation.ends_at <= self._now, get_hold(service) if is_own else None
        if has_ended and held and probation.serving and not probation.suspects:
            return self._resume(service, held)
        # Only the crash of a task that won't be restarted is a failure before it has lasted.
        is_sudden = failure is not None and failure.code == UpdateCode.TASK_FAILED
        since = probation.incident_since if is_sudden else self._now - CONFIRMATION_PERIOD
        if failure and (has_ended or not (held or self._has_heartbeats(service, since))):
            failure = None
        if failure and is_sudden and is_own and not held and self._awaits_responses(service, probation):
            failure = None
        verdict = self._records.update(service, probation, failure)
        is_prolonged = probation.is_unknown and self._now < probation.started_at + MAX_PROBATION
        probation.is_over |= has_ended and not (held or is_prolonged)
        if (wake_at := probation.get_wake_time(self._now)) < inf:
            self._context.requeue_at(wake_at, service.id)
        # A stack that can't go back still needs its reserve.
        has_reserve = revision is not None and find_reserve(self._snapshot, service.id)
        if failure and (is_own or (has_reserve and find_obstacle(self._snapshot, service))):
            judged, reason = replace(service, verdict=verdict), f"because {failure.message}"
            doubt = _MAY_HAVE_ANSWERED if probation.may_have_answered else ""
            doubt = doubt if probation.is_down else _IS_RESTARTING
            if decided := self._undo_or_hold(judged, UpdateFailure(failure.code), reason, doubt=doubt):
                return decided
        return self._records.store(service, verdict)

    def _awaits_responses(self, service: Service, probation: Probation) -> bool:
        """Return True if the decision depends on a visited site's responses that have yet to be reported."""
        if probation.may_have_answered or is_rollback_requested(self._snapshot, service):
            return False
        traffic, age = self.state.traffic, self._now - probation.incident_since
        failed_at = self._context.timestamp.wall / SECOND - age
        return (
            age < REPORT_DELAY
            and traffic.updated_at < failed_at + SAMPLE_SECONDS
            and traffic.count(service.id, failed_at - PROBATION_PERIOD).requests > 0
            and not find_reserve(self._snapshot, service.id)
        )

    def _resume(self, service: Service, held: RollbackDecision) -> Service:
        """End the hold of a release that has recovered."""
        status = UpdateStatus(state=UpdateState.UPDATING, message="update in progress")
        decision = replace(held, outcome=RollbackOutcome.RECOVERED)
        return replace(service, update_status=status, rollback_decision=decision)

    def _rolls_itself_back(self, service: Service, revision: Revision | None) -> bool:
        status = service.update_status
        if status is None or not can_roll_back(service) or was_restored(self._snapshot, service):
            return False
        if held := get_hold(service):
            return held.code in _TASK_FAILURES
        if _was_kept(service, revision):
            return False
        is_inherited = revision is not None and revision.version > service.state_version
        if revision and is_inherited and (revision.summary.files or not self._is_recent(status)):
            return False  # its last update is not what is on probation
        return status.state in (UpdateState.UPDATING, UpdateState.COMPLETED)

    def _is_recent(self, status: UpdateStatus | None, period: float = MAX_PROBATION) -> bool:
        # The clock of an earlier leader may have been ahead.
        return status is not None and (
            not status.completed_at
            or abs(self._context.timestamp.wall - status.completed_at) < period * SECOND
        )

    def _get_probation(self, service: Service, revision: Revision | None, *, is_own: bool) -> Probation:
        """Return the probation of the service's latest update, starting or extending it if necessary."""
        status, now, probation = service.update_status, self._now, self.state.probations.get(service.id)
        update = (service.template_version, service.update_started_at)
        verdict = self.state.get_verdict(service)
        is_settled = not list_failures(service, verdict) and is_proven(service, verdict)
        if probation is None or probation.update != update:
            probation = Probation(started_at=now, last_incident_at=now, update=update)
            is_new = status is not None and status.state is UpdateState.UPDATING and not get_decision(service)
            probation.may_have_answered = not is_new
            # What an earlier leader has seen is lost, so a version that hasn't passed starts again.
            is_undecided = not is_settled or find_reserve(self._snapshot, service.id)
            is_recent = self._is_recent(status, MAX_PROBATION if is_undecided else PROBATION_PERIOD)
            probation.is_over = not (is_recent or self._has_failing_reserve(service))
        elif probation.is_over and is_settled:
            seen = probation.revision_version
            probation = Probation(started_at=now, last_incident_at=now, update=update, revision_version=seen)
            probation.is_over = True
        # The minute begins once the update has completed, and the revision's slowest service is healthy.
        is_starting = status is not None and status.state is UpdateState.UPDATING
        is_live = revision and self._snapshot.deployments[revision.id].state is DeploymentState.SUCCESSFUL
        if revision is not None and is_live and probation.revision_version != revision.version:
            probation.revision_version, is_starting = revision.version, True
            if not is_own:
                probation.crashes.clear()  # the deployment has judged them
        if is_starting:
            probation.started_at, probation.last_incident_at, probation.is_over = now, now, False
        elif is_own and is_paused(service):
            probation.started_at, probation.is_over = now, False
        probation.is_watched = not (probation.is_over and is_settled)
        self.state.probations[service.id] = probation
        return probation

    def _describe_release(self, service: Service, revision: Revision | None, *, is_own: bool) -> Release:
        has_flag = _has_flag(revision)
        patience, health = CONFIRMATION_PERIOD, service.spec.task_template.container.healthcheck
        if health is not None and find_reserve(self._snapshot, service.id):
            # The two versions can notice the same outage a whole interval apart.
            patience = max(
                patience, min((health.interval or _DEFAULT_HEALTH_INTERVAL) / SECOND + 5, PROBATION_PERIOD)
            )
        return Release(
            finished_at=max(
                held.at if (held := get_hold(service)) else 0,
                service.update_status.completed_at if service.update_status else 0,
                self._snapshot.deployments[revision.id].finished_at if revision else 0,
            ),
            max_failure_ratio=get_update_config(service).max_failure_ratio
            if is_own and not has_flag
            else 0.0,
            patience=patience,
            is_excused=partial(self._is_excused, service),
        )


def _was_kept(service: Service, revision: Revision | None) -> bool:
    """Return True if a user has ended the hold of the release, other than by deploying it again."""
    decision = get_decision(service)
    is_kept = decision is not None and decision.outcome is RollbackOutcome.KEPT
    return is_kept and revision is None and not get_hold(service)


def _has_flag(revision: Revision | None) -> bool:
    return revision is not None and revision.options.rollback_on_failure
