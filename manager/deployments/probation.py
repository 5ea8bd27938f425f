"""Probation: detects a revision that fails soon after its deployment succeeded. Pure.

A deployment succeeds quickly, so that clients need not wait. Its services then stay on probation, and it
fails after all if one of them breaks. Only the list of services is stored. The rule is in
`manager.orchestrator.releases.probation`.

Probation ends with the next revision, because that one may be what breaks the old tasks.
"""

from msgspec.structs import replace

from manager.deployments.auto_rollback import was_modified
from manager.deployments.outcome import Step, mark_failed
from manager.deployments.progress import get_service_progress
from manager.orchestrator.releases.judge import can_roll_back, is_judged_by_trial
from manager.orchestrator.releases.outages import Outages
from manager.orchestrator.releases.probation import (
    CONFIRMATION_PERIOD,
    Failure,
    HeartbeatCheck,
    Judge,
    Probation,
    Release,
    find_crash,
)
from manager.orchestrator.working_version import group_current_tasks
from manager.queries.services.rollback_decisions import get_decision, has_followed, is_trying_previous
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.services.rollback_decisions import RollbackOutcome
from shoal_common.api.stacks.deployments import REQUESTS_FAILING, Deployment, DeploymentState, Revision


def plan_probation(
    snapshot: Snapshot,
    deployment: Deployment,
    probations: dict[Id, Probation],
    now: float,
    has_heartbeat: HeartbeatCheck,
) -> Step:
    """Return the next step of a successful deployment, and record what is observed in `probations`."""
    revision, judge = snapshot.revisions[deployment.id], Judge(snapshot, now, has_heartbeat)
    watched = []
    for service in _list_services(snapshot, deployment):
        probation = probations.setdefault(service.id, Probation(started_at=now, last_incident_at=now))
        if was_modified(service, revision):
            failure = probation.suspicion  # a user had to repair the service
        else:
            rolls_back = revision.options.rollback_on_failure or can_roll_back(service)
            release = Release(
                began_at=revision.created_at, finished_at=deployment.finished_at, rolls_back=rolls_back
            )
            failure = _find_own_rollback(snapshot, revision, service) or _defer_to_trial(
                snapshot, revision, service, probation, judge.observe(service, release, probation), now=now
            )
            watched.append(probation)
        if failure is not None:
            # `apply` stamps the time again, which identifies the automatic rollback.
            return Step(deployment=replace(_fail(deployment, service.spec.name, failure), finished_at=0))
    if all(probation.ends_at <= now for probation in watched):
        return Step(deployment=replace(deployment, probation=()))
    wake_times = (probation.get_wake_time(now) for probation in watched)
    return Step(deployment=deployment, wake_at=min(time for time in wake_times if time > now))


def end_probation(snapshot: Snapshot, deployment: Deployment) -> Deployment:
    """Return the deployment's final status when the next revision cuts its probation short.

    It remains successful only if its services have recovered from any crashes.
    """
    ended, revision = replace(deployment, probation=()), snapshot.revisions[deployment.id]
    if deployment.state is not DeploymentState.SUCCESSFUL:
        return ended
    if deployment.code == REQUESTS_FAILING:  # suspected, and replaced before a request could clear it
        ended = replace(ended, state=DeploymentState.SUPERSEDED)
    outages = Outages(snapshot)
    for service in _list_services(snapshot, deployment):
        if was_modified(service, revision):
            continue
        failure = find_crash(snapshot, group_current_tasks(snapshot, service))
        if failure and not outages.find_excuse(service, revision.created_at):
            ended = _fail(deployment, service.spec.name, failure)
            if failure.is_certain:
                break
            ended = replace(ended, state=DeploymentState.SUPERSEDED)
    return ended


def _list_services(snapshot: Snapshot, deployment: Deployment) -> list[Service]:
    services = (snapshot.services.get(service_id) for service_id in deployment.probation)
    # A service that merely went back with another one is not the cause of a failure.
    return sorted(filter(None, services), key=has_followed)


def _fail(deployment: Deployment, name: str, failure: Failure) -> Deployment:
    return mark_failed(deployment, failure.code, f"{name}: {failure.message}")


def _defer_to_trial(
    snapshot: Snapshot,
    revision: Revision,
    service: Service,
    probation: Probation,
    failure: Failure | None,
    *,
    now: float,
) -> Failure | None:
    """Return the service's failure, unless a trial of the previous version has yet to confirm it."""
    decision = get_decision(service)
    if decision is not None and decision.outcome in (RollbackOutcome.CONFIRMED, RollbackOutcome.KEPT):
        return Failure(decision.code, decision.message)
    if is_trying_previous(service):
        probation.held_until = now + CONFIRMATION_PERIOD
    # A release that never recovers must not become a rollback target, even if it stays.
    is_final = probation.ends_at <= now and not revision.options.rollback_on_failure
    return None if failure and not is_final and is_judged_by_trial(snapshot, service, probation) else failure


def _find_own_rollback(snapshot: Snapshot, revision: Revision, service: Service) -> Failure | None:
    if service.previous_spec is not None or service.state_version <= revision.version:
        return None
    progress = get_service_progress(snapshot, service.spec.name, service.id, since=revision.version)
    return Failure(progress.code, progress.message) if progress.state is ProgressState.FAILED else None
