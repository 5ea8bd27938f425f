"""Read-only preview of deploying a stack from a Git repository."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from manager.access.teams.git_syncs import list_sync_scopes
from manager.secrets.secret_consumers import get_credential_parser
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.stacks.gitops_setup import PreviewRequest, plan_sync
from node_agent.gitops.git import RepositoryError, temporary_checkout
from node_agent.gitops.known_hosts import format_fingerprints, scan_host_keys
from node_agent.gitops.plan_subprocess import DeployPlanner, get_git_credential, summarize_rejection
from shoal_common.api.stacks.gitops import GitLocation, InvalidGitLocation, is_ssh_url, validate_git_location

_PLACEHOLDER_PATH = "compose.yaml"
"""Used for validation when the stack file has not been located yet."""


class GitOpsPreviewer:
    """Serves previews on any manager, because every manager can read the repositories."""

    def __init__(self, swarm: Swarm, planner: DeployPlanner, *, checkout_dir: Path, key_dir: Path) -> None:
        """`checkout_dir` holds temporary clones. `key_dir` holds SSH keys and must be memory-backed."""
        self._swarm, self._planner = swarm, planner
        self._checkout_dir, self._key_dir = checkout_dir, key_dir

    async def preview(self, stack: str, request: PreviewRequest) -> Mapping[str, Any]:
        """Return the head commit and its deployment steps, or a `Refusal` and the offending `Part`."""
        try:
            return await self._build_preview(stack, request)
        except (InvalidGitLocation, RepositoryError) as error:
            code = {"Code": error.code} if isinstance(error, RepositoryError) and error.code else {}
            return {"Refusal": str(error), "Part": _API_FIELD_NAMES[error.setting], **code}

    async def _build_preview(self, stack: str, request: PreviewRequest) -> Mapping[str, Any]:
        snapshot = await self._swarm.read()
        sync = plan_sync(snapshot, stack, request.repository)
        repository = sync.repository
        validate_git_location(
            GitLocation(repository.url, repository.ref, repository.path or _PLACEHOLDER_PATH)
        )
        credential = _inline_credential(request) or get_git_credential(snapshot, repository)
        host_key_fields: dict[str, Any] = {}
        if is_ssh_url(repository.url) and not repository.host_keys:
            # There is no terminal to prompt on, so return the host keys for the console to display.
            keys = await scan_host_keys(repository.url)
            repository = replace(repository, host_keys=keys)
            host_key_fields = {"HostKeys": keys, "Fingerprints": format_fingerprints(keys)}
        with temporary_checkout(self._checkout_dir, self._key_dir, repository, credential) as repo:
            _, ref = await repo.fetch_head()
            commit = await repo.fetch(ref)
            plan = await self._planner.preview(
                snapshot,
                stack,
                repository,
                commit,
                repo,
                update=request.repository.local,
                logins=request.repository.logins,
                is_restricted=bool(list_sync_scopes(snapshot, stack, sync)),
            )
        rejection = summarize_rejection(plan.get("Refusal", ""))
        return {**host_key_fields, "Commit": msgspec.to_builtins(commit), **plan, "Refusal": rejection}


_API_FIELD_NAMES = {"url": "URL", "ref": "Ref", "path": "Path", "credential": "Credential"}


def _inline_credential(request: PreviewRequest) -> bytes:
    """Return the deploy key or token supplied in the request. Raises RepositoryError if it is invalid."""
    credential = request.login.encode()
    if credential:
        try:
            get_credential_parser(request.repository)(credential)
        except ValueError as error:
            raise RepositoryError(str(error), "credential") from None
    return credential
