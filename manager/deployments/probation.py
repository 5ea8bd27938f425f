"""Probation: detects a revision that fails soon after its deployment succeeded. Pure.

A deployment succeeds quickly, so that clients need not wait. Its services then stay on probation, and it
fails after all if one of them breaks. Only the list of services is stored. The verdicts come from
`manager.orchestrator.releases.judge`.

Probation ends with the next revision, because that one may be what breaks the old tasks.
"""

from msgspec.structs import replace

from manager.deployments.auto_rollback import was_modified
from manager.deployments.outcome import Step, mark_failed
from manager.deployments.progress import get_service_progress
from manager.orchestrator.releases.outages import has_excuse
from manager.orchestrator.releases.probation import (
    RECHECK_INTERVAL,
    Failure,
    find_crash,
)
from manager.orchestrator.releases.state import ReleaseState
from manager.orchestrator.working_version import group_current_tasks
from manager.queries.services.rollback_decisions import (
    get_hold,
    has_followed,
)
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.stacks.deployments import REQUEST_CODES, Deployment, DeploymentState, Revision


def plan_probation(
    snapshot: Snapshot,
    deployment: Deployment,
    releases: ReleaseState,
    suspicions: dict[Id, Failure | None],
    now: float,
) -> Step:
    """Return the next step of a successful deployment. `suspicions` remembers each service's latest crash."""
    revision, is_over = snapshot.revisions[deployment.id], True
    for service in _list_services(snapshot, deployment):
        if was_modified(service, revision):
            failure = suspicions.get(service.id)  # a user had to repair the service
        else:
            failure, probation = (
                _find_own_action(snapshot, revision, service),
                releases.probations.get(service.id),
            )
            if probation is None or probation.revision_version != revision.version:
                is_over = False  # the judge has yet to see this revision
            else:
                failure, suspicions[service.id] = failure or probation.verdict, probation.suspicion
                is_over &= probation.is_over
        if failure is not None:
            # `apply` stamps the time again, which identifies the automatic rollback.
            return Step(deployment=replace(_fail(deployment, service.spec.name, failure), finished_at=0))
    if is_over:
        return Step(deployment=replace(deployment, probation=()))
    return Step(deployment=deployment, wake_at=now + RECHECK_INTERVAL)


def end_probation(snapshot: Snapshot, deployment: Deployment) -> Deployment:
    """Return the deployment's final status when the next revision cuts its probation short.

    It remains successful only if its services have recovered from any crashes.
    """
    ended, revision = replace(deployment, probation=()), snapshot.revisions[deployment.id]
    if deployment.state is not DeploymentState.SUCCESSFUL:
        return ended
    if deployment.code in REQUEST_CODES:  # suspected, and replaced before a request could clear it
        ended = replace(ended, state=DeploymentState.SUPERSEDED)
    for service in _list_services(snapshot, deployment):
        if was_modified(service, revision):
            continue
        failure = find_crash(snapshot, group_current_tasks(snapshot, service))
        if failure and not has_excuse(snapshot, service, revision.created_at):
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


def _find_own_action(snapshot: Snapshot, revision: Revision, service: Service) -> Failure | None:
    """Return the failure for which the service has rolled itself back, or is held."""
    is_undone = service.previous_spec is None and service.state_version > revision.version
    if not is_undone and not get_hold(service):
        return None
    progress = get_service_progress(snapshot, service.spec.name, service.id, since=revision.version)
    return Failure(progress.code, progress.message) if progress.state is ProgressState.FAILED else None
