"""Finds out whether a sync from before feature level 19 exceeds its team's restrictions.

Only what is deployed counts, so that a later commit cannot earn an exemption.
"""

from pathlib import Path

from manager.access.teams.git_syncs import explain_excess, list_synced_services
from node_agent.gitops.git import RepositoryError, temporary_checkout
from node_agent.gitops.plan_subprocess import DeployPlanner, get_git_credential
from node_agent.gitops.restrictions import Restrictions
from shoal_common.api.images.images import has_build_tag
from shoal_common.api.registry_logins import get_saved_logins
from shoal_common.api.stacks.gitops import GitOpsState
from shoal_common.text.images import strip_digest


async def explain_sync_excess(
    restrictions: Restrictions,
    sync: GitOpsState,
    planner: DeployPlanner,
    *,
    checkout_dir: Path,
    key_dir: Path,
) -> str:
    """Return the first restriction that the sync exceeds, or an empty string. Raises RepositoryError."""
    snapshot, stack, repository = restrictions.snapshot, restrictions.stack, sync.repository
    if not restrictions.scopes:
        return ""
    for scope in restrictions.scopes:
        if excess := explain_excess(snapshot, scope, stack):
            return excess
    has_builds = False
    for service in list_synced_services(snapshot, stack):
        image = service.spec.task_template.container.image
        if service.extensions.image_from and has_build_tag(strip_digest(image)):
            has_builds = True
        # A saved login that has expired shows that the manager renews it.
        elif (logins := get_saved_logins(service)) and (
            excess := await restrictions.explain_manager_login([image], logins)
        ):
            return excess
    if not (has_builds and repository.is_project and sync.deployed.id):
        return ""
    with temporary_checkout(
        checkout_dir, key_dir, repository, get_git_credential(snapshot, repository)
    ) as repo:
        head, ref = await repo.fetch_head()
        await repo.fetch(ref)
        if head != sync.deployed.id:
            try:
                await repo.fetch_commit(sync.deployed.id)
            except RepositoryError:
                await repo.fetch_head()  # unless the server has failed, a force-push has removed the commit
                return ""
        return await planner.explain_build_excess(restrictions, repository, sync.deployed, repo)
