"""Derives the state of a deployment that has succeeded from the judge's verdicts on its services. Pure.

A deployment succeeds quickly, so that clients need not wait. Its services then stay on probation, and it
fails after all if one of them breaks. Failing requests can change the state even later:

- Successful, with a code of `REQUEST_CODES`: requests fail, but the release is not, or not yet, to blame. It
  is no rollback target.
- Failed, with the code `REQUESTS_FAILING`: confirmed. `Deployment.probation` then names the site, because the
  release is successful after all if the paths recover without a change.

The next revision takes over the probation. If a version fails there before it has passed, none of the
revisions that have it is a rollback target.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from manager.deployments.outcome import Step, mark_failed
from manager.deployments.progress import get_service_progress
from manager.orchestrator.releases.probation import RECHECK_INTERVAL
from manager.orchestrator.releases.record import is_under_review
from manager.orchestrator.releases.requests import rank_failure
from manager.orchestrator.releases.state import ReleaseState
from manager.queries.services.rollback_decisions import get_hold, has_followed
from manager.queries.services.verdicts import compute_version
from manager.releases.scope import find_origin, has_left_revision, was_modified
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.services.verdicts import Failure, Severity, Verdict
from shoal_common.api.stacks.deployments import (
    REQUEST_CODES,
    Deployment,
    DeploymentSource,
    DeploymentState,
    Revision,
)
from shoal_common.api.states import Kind


def plan_probation(snapshot: Snapshot, deployment: Deployment, releases: ReleaseState, now: float) -> Step:
    """Return the next step of a deployment that is on probation or under review."""
    deployment = _review_requests(snapshot, deployment, releases)
    if deployment.state is not DeploymentState.SUCCESSFUL:
        return Step(deployment=deployment, wake_at=now + RECHECK_INTERVAL)
    revision, is_over = snapshot.revisions[deployment.id], True
    for service in _list_services(snapshot, deployment.probation):
        if failure := _find_task_failure(snapshot, revision, service, releases):
            # `apply` stamps the time again, which identifies the automatic rollback.
            return Step(deployment=replace(_fail(deployment, service, failure), finished_at=0))
        probation = releases.probations.get(service.id)
        has_ended = (
            probation is not None and probation.revision_version == revision.version and probation.is_over
        )
        is_over &= has_ended or was_modified(service, revision)
    deployment = replace(deployment, probation=()) if is_over else deployment
    return Step(deployment=deployment, wake_at=now + RECHECK_INTERVAL)


def end_probation(snapshot: Snapshot, deployment: Deployment) -> Deployment:
    """Return the deployment's status once another revision has replaced it.

    It remains successful only if its services have recovered from any failures. Those that the judge has
    counted against it outlast the probation, which also ends after five minutes.
    """
    ended = replace(deployment, probation=())
    if deployment.state is not DeploymentState.SUCCESSFUL:
        return ended
    if deployment.code in REQUEST_CODES:  # it was replaced before a request could clear it
        return replace(ended, state=DeploymentState.SUPERSEDED)
    for service in _list_services(snapshot, snapshot.services_of_stack(deployment.stack)):
        verdict = service.verdict or Verdict()
        for failure in filter(None, (verdict.tasks, verdict.requests)):
            if _counts_against(snapshot, deployment, service, failure):
                return replace(_fail(deployment, service, failure), state=DeploymentState.SUPERSEDED)
    return ended


def list_discredited(snapshot: Snapshot, stack: str) -> list[Change]:
    """Return the changes to the earlier deployments that have a version that has failed since."""
    earlier = (snapshot.deployments[revision.id] for revision in snapshot.revisions_of(stack)[:-1])
    return [
        Put(object=ended, base=deployment.version)
        for deployment in earlier
        if (ended := end_probation(snapshot, deployment)).state is not deployment.state
    ]


def _counts_against(snapshot: Snapshot, deployment: Deployment, service: Service, failure: Failure) -> bool:
    revision, is_current = snapshot.revisions[deployment.id], failure.version == compute_version(service)
    if not is_current and not (failure.revision and failure.severity is Severity.CONFIRMED):
        return False
    if failure.revision == revision.version and revision.options.source is not DeploymentSource.DRIFT:
        return is_current
    if failure.version in (service.verdict or Verdict()).proven:
        return False
    # A later revision may be the fix for failing requests, but not for the tasks that it has inherited.
    if is_current and service.id in deployment.probation and not failure.site:
        return not was_modified(service, revision)
    origin = find_origin(snapshot, service, failure.revision or snapshot.version)
    if origin is None or (not failure.revision and was_modified(service, origin)):
        return False
    return origin.number <= revision.number and revision.version <= (failure.revision or origin.version)


def _review_requests(snapshot: Snapshot, deployment: Deployment, releases: ReleaseState) -> Deployment:
    revision, services = snapshot.revisions[deployment.id], snapshot.services_of_stack(deployment.stack)
    verdicts = [*filter(None, map(releases.get_verdict, services.values()))]
    failures = (verdict.requests for verdict in verdicts if verdict.requests is not None)
    own = (item for item in failures if item.revision == revision.version and item.code in REQUEST_CODES)
    failure = max(own, key=rank_failure, default=None)
    if deployment.state is DeploymentState.FAILED and has_left_revision(snapshot, revision):
        return replace(deployment, probation=())
    if failure is None:
        # A new leader's judge has yet to take over a verdict that was never stored.
        if not is_under_review(deployment) or len(verdicts) < sum(
            item.job_status is None for item in services.values()
        ):
            return deployment
        probation = deployment.probation if deployment.state is DeploymentState.SUCCESSFUL else ()
        return replace(deployment, state=DeploymentState.SUCCESSFUL, code="", message="", probation=probation)
    if deployment.state is DeploymentState.FAILED:
        return deployment
    message, site = f"{failure.site}: {failure.message}", snapshot.get_by_name(Kind.SERVICE, failure.site)
    if failure.severity < Severity.CONFIRMED or site is None:
        return replace(deployment, code=failure.code, message=message)
    return replace(mark_failed(deployment, failure.code, message), finished_at=0, probation=(site.id,))


def _list_services(snapshot: Snapshot, ids: Iterable[Id]) -> list[Service]:
    services = map(snapshot.services.get, sorted(ids))
    # A service that merely went back with another one is not the cause of a failure.
    return sorted(filter(None, services), key=has_followed)


def _fail(deployment: Deployment, service: Service, failure: Failure) -> Deployment:
    return mark_failed(deployment, failure.code, f"{failure.site or service.spec.name}: {failure.message}")


def _find_task_failure(
    snapshot: Snapshot, revision: Revision, service: Service, releases: ReleaseState
) -> Failure | None:
    """Return the failure that is confirmed, or that has led to a rollback, a hold or a user's repair."""
    is_undone = service.previous_spec is None and service.state_version > revision.version
    if (is_undone or get_hold(service)) and not was_modified(service, revision):
        progress = get_service_progress(snapshot, service.spec.name, service.id, since=revision.version)
        if progress.state is ProgressState.FAILED:
            return Failure(code=progress.code, message=progress.message)
    verdict = releases.get_verdict(service)
    if verdict is None or (failure := verdict.tasks) is None or failure.revision != revision.version:
        return None
    is_replaced = failure.version != compute_version(service)
    return failure if failure.severity is Severity.CONFIRMED or is_replaced else None
