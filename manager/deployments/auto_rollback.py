"""Decides whether a failed deployment is rolled back, and to which revision. Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from manager.deployments.probation import end_probation
from manager.queries.lifecycle.downgrades import find_downgrades
from manager.queries.services.verdicts import list_failures
from manager.queries.stacks.revisions import is_blamed, list_releases, unpack_content
from manager.releases.scope import find_origin, list_later_changes, strip_automatic_changes
from manager.store.snapshot import Snapshot
from manager.web.access_rules import explain_lost_access
from shoal_common.api.changes import Change, Put
from shoal_common.api.objects import Service
from shoal_common.api.stacks.deployments import (
    REQUESTS_FAILING,
    SITE_DOWN,
    Deployment,
    DeploymentState,
    Revision,
)

ROLLBACK_FAILED = "rollback_failed"
"""Code of a failed deployment whose automatic rollback was rejected."""


class RollbackChoice(NamedTuple):
    to: int = 0
    """Number of the revision to restore, or 0 for no rollback."""
    obstacle: str = ""
    """The reason that a requested rollback does not take place."""
    kept: tuple[str, ...] = ()
    """The databases that the rollback leaves on their new images."""
    later: tuple[str, ...] = ()
    """The services that it leaves alone, because they were changed after the release."""
    is_held: bool = False
    """True if there is a revision to restore, but that would put access rules or data at risk."""


def find_protected_release(snapshot: Snapshot, deployment: Deployment) -> Revision | None:
    """Return the revision whose `rollback_on_failure` applies to the deployment's failure.

    A release keeps it until it has passed, so that can be an earlier one whose service has failed now.
    """
    revision = snapshot.revisions[deployment.id]
    is_excused = deployment.state is DeploymentState.FAILED and deployment.code == SITE_DOWN
    if revision.options.rollback_to or is_excused:
        return None
    if revision.options.rollback_on_failure:
        return revision
    services = snapshot.services_of_stack(deployment.stack).values()
    failed = (service for service in services if _has_failed(service, deployment, revision))
    origins = [find_origin(snapshot, service, revision.version) for service in failed]
    for other in reversed(snapshot.revisions_of(deployment.stack)[:-1] if origins else ()):
        state = end_probation(snapshot, snapshot.deployments[other.id]).state
        if state is not DeploymentState.SUPERSEDED or other.options.rollback_to:
            break
        if other.options.rollback_on_failure and any(origin is other for origin in origins):
            return other
    return None


def _has_failed(service: Service, deployment: Deployment, revision: Revision) -> bool:
    if deployment.code != REQUESTS_FAILING:
        return is_blamed(deployment, service.spec.name)
    # The deployment names the site, which may only be a proxy.
    return any(item.site and item.revision == revision.version for item in list_failures(service))


def choose_rollback(snapshot: Snapshot, deployment: Deployment) -> RollbackChoice:
    """Choose the latest successful release, or failing that, the latest different one that did not fail."""
    if (release := find_protected_release(snapshot, deployment)) is None:
        return RollbackChoice()
    later, summary = list_later_changes(snapshot, release), release.summary
    own = {*summary.created, *summary.updated, *summary.removed}
    blamed = [name for name in later if is_blamed(deployment, name)]
    if changed := blamed or (sorted(own) if own.issubset(later) else []):
        return RollbackChoice(obstacle=f"{changed[0]} was changed after revision {release.number}")
    earlier = [other for other in list_releases(snapshot, deployment.stack) if other.number < release.number]
    ended = [(other, end_probation(snapshot, snapshot.deployments[other.id])) for other in reversed(earlier)]
    for other, candidate in ended:
        if candidate.state is DeploymentState.SUCCESSFUL:
            if _is_same_release(other, release):
                return RollbackChoice(obstacle=f"revision {other.number} has the same services")
            return _check_target(snapshot, deployment, other, release, later)
    for other, candidate in ended:
        # Any other code is that of a failure.
        is_blameless = candidate.code in ("superseded", "drift") and not candidate.failing_routes
        if is_blameless and not _is_same_release(other, release):
            return _check_target(snapshot, deployment, other, release, later)
    return RollbackChoice(obstacle="no earlier revision was successful" if earlier else "")


def _check_target(
    snapshot: Snapshot, deployment: Deployment, target: Revision, release: Revision, later: Sequence[str]
) -> RollbackChoice:
    """Choose the target, unless it drops an access rule, or only a downgrade of a database leads there."""
    snapshot = replace(snapshot, deployments=snapshot.deployments.set(deployment.id, deployment))
    for volume in list_later_trees(snapshot, release):
        if release.trees.get(volume) != target.trees.get(volume):
            return RollbackChoice(obstacle=f"the files in {volume} changed after revision {release.number}")
    kept, services = find_downgrades(snapshot, target), unpack_content(target).services
    kept = {name: reason for name, reason in kept.items() if name not in later}
    restored = {name: services[name] for name in services if name not in kept and name not in later}
    if lost := explain_lost_access(snapshot, restored):
        return RollbackChoice(obstacle=lost, is_held=True)
    summaries = (item.summary for item in snapshot.revisions_of(target.stack) if item.number > target.number)
    changed = {name for item in summaries for name in (*item.created, *item.updated, *item.removed)}
    if kept and (changed <= {*kept, *later} or kept.keys() - services.keys()):
        return RollbackChoice(obstacle="; ".join(kept.values()), is_held=True)
    return RollbackChoice(to=target.number, kept=tuple(kept), later=tuple(later))


def list_later_trees(snapshot: Snapshot, release: Revision) -> list[str]:
    """Return the volumes whose project files a later revision has changed."""
    trees = snapshot.revisions_of(release.stack)[-1].trees
    return sorted(volume for volume, version in trees.items() if release.trees.get(volume) != version)


def _is_same_release(first: Revision, second: Revision) -> bool:
    """Return True if the revisions have the same services, secrets, configs and files."""
    first_services, second_services = (
        {
            name: strip_automatic_changes(service.spec, service.extensions)
            for name, service in unpack_content(revision).services.items()
        }
        for revision in (first, second)
    )
    return first_services == second_services and (first.files, first.trees) == (second.files, second.trees)


def mark_commit_rejected(snapshot: Snapshot, failed: Deployment) -> list[Change]:
    """Return the change that reports a Git commit as partially deployed, after its rollback was rejected."""
    stack, commit = snapshot.stacks[failed.stack], snapshot.revisions[failed.id].options.commit
    if stack.gitops is None or not commit.id or stack.gitops.rejected.id:
        return []
    sync = replace(stack.gitops, rejected=stack.gitops.deployed, problem=failed.message)
    return [Put(object=replace(stack, gitops=sync), base=stack.version)]
