"""Turns a commit into a manifest in two subprocesses, and looks up the secrets that they need.

See `shoal.deploy.git.render` and `shoal.deploy.git.prepare`.
"""

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from manager.secrets.secret_consumers import (
    SecretParser,
    get_credential_parser,
    get_usable_secret_data,
    parse_age_key,
)
from manager.store.revisions import is_deployed_from_git
from manager.store.snapshot import Snapshot
from node_agent.gitops.git import RepositoryError
from shoal.deploy.git.messages import PreparedCommit, PrepareJob, RenderedCommit, RenderJob
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import Unavailable
from shoal_common.api.features import DEFERRED_COMMITS
from shoal_common.api.stacks.gitops import (
    IMAGE_MISSING,
    Commit,
    Repository,
    derive_project_name,
    normalize_path,
)
from shoal_common.system.background_priority import move_to_background
from shoal_common.system.python import build_python_command, build_python_environment
from shoal_common.text.escape import escape_control_chars

PLAN_TIMEOUT = 300.0
"""Seconds for each subprocess, including image builds."""

MAX_ERROR_LINES = 4
"""Number of trailing output lines reported for a failed build."""

Result = TypeVar("Result")


class CommitRejected(Exception):
    """The commit cannot be deployed. `code` is its `GitOpsState.rejection_code`."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class DeployPlanner:
    """Runs the subprocesses. Only the second one is given this node's API `socket`."""

    def __init__(self, clock: Clock, socket: str) -> None:
        self._clock, self._socket = clock, socket

    async def plan(
        self,
        snapshot: Snapshot,
        stack: str,
        repository: Repository,
        commit: Commit,
        directory: Path,
        *,
        is_retry: bool,
    ) -> PreparedCommit:
        """Build and upload what the commit needs, and return its manifest.

        Raises CommitRejected, or RepositoryError on timeout.
        """
        job = _build_job(snapshot, stack, repository, commit)
        _, prepared = await self._render_and_prepare(
            job, repository, directory, is_preview=False, is_retry=is_retry
        )
        if prepared.is_image_missing and snapshot.feature_level >= DEFERRED_COMMITS.level:
            raise CommitRejected(f"{prepared.refusal}. The commit is retried automatically", IMAGE_MISSING)
        if prepared.refusal:
            raise CommitRejected(prepared.refusal)
        return prepared

    async def preview(
        self, snapshot: Snapshot, stack: str, repository: Repository, commit: Commit, directory: Path
    ) -> Mapping[str, Any]:
        """Return a dry-run plan or a `Refusal` field, along with the stack file's variables.

        Nothing is built or uploaded. Raises RepositoryError on timeout.
        """
        job = _build_job(snapshot, stack, repository, commit)
        rendered, prepared = await self._render_and_prepare(job, repository, directory, is_preview=True)
        file = (
            {"Part": "Path"}
            if rendered.text is None
            else {"Text": rendered.text, "Variables": rendered.variables}
        )
        return {
            **({"Path": rendered.path} if rendered.path else {}),
            **file,
            **prepared.preview,
            "Warnings": prepared.warnings,
            "Refusal": prepared.refusal,
        }

    async def _render_and_prepare(
        self,
        job: RenderJob,
        repository: Repository,
        directory: Path,
        *,
        is_preview: bool,
        is_retry: bool = False,
    ) -> tuple[RenderedCommit, PreparedCommit]:
        rendered = await self._run_module("shoal.deploy.git.render", job, RenderedCommit, directory)
        if rendered.refusal:
            return rendered, PreparedCommit(refusal=rendered.refusal)
        prepare_job = PrepareJob(
            job=job,
            content=rendered.content,
            host=f"unix://{self._socket}",
            # The subprocess has a different HOME but needs root's registry credentials.
            config_dir=os.environ.get("DOCKER_CONFIG", "/root/.docker"),
            registry_auth=repository.registry_auth,
            is_preview=is_preview,
            is_retry=is_retry,
        )
        prepared = await self._run_module("shoal.deploy.git.prepare", prepare_job, PreparedCommit, directory)
        warnings = (*(" ".join(text.split()) for text in rendered.warnings), *prepared.warnings)
        return rendered, replace(prepared, warnings=warnings)

    async def _run_module(
        self, module: str, job: object, result_type: type[Result], directory: Path
    ) -> Result:
        # Don't expose the daemon's environment or root's home directory to the stack file.
        environment = {
            "PATH": os.environ.get("PATH", os.defpath),
            "HOME": str(directory),
        }
        process = await asyncio.create_subprocess_exec(
            *build_python_command("-m", module),
            cwd=directory,
            env=build_python_environment(environment),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        try:
            async with self._clock.timeout(PLAN_TIMEOUT):
                await asyncio.to_thread(move_to_background, process.pid)
                output, errors = await process.communicate(msgspec.json.encode(job))
        except TimeoutError:
            raise RepositoryError(f"deployment planning timed out after {PLAN_TIMEOUT:g} s") from None
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        if process.returncode:
            lines = errors.decode("utf-8", "replace").strip().splitlines()
            raise Unavailable(
                lines[-1] if lines else f"exit code {process.returncode}", code="planner_failed"
            )
        try:
            return msgspec.json.decode(output, type=result_type)
        except msgspec.DecodeError as error:
            raise Unavailable(f"invalid output of {module}: {error}", code="planner_failed") from error


def _build_job(snapshot: Snapshot, stack: str, repository: Repository, commit: Commit) -> RenderJob:
    is_synced = stack in snapshot.stacks and snapshot.stacks[stack].gitops is not None
    return RenderJob(
        stack=stack,
        commit=commit.id,
        path=normalize_path(repository.path),
        variables=dict(repository.variables),
        age_key=_read_secret(snapshot, repository.age_key, parse_age_key).decode("utf-8", "replace"),
        prune=repository.prune,
        is_project=repository.is_project,
        is_name_derived=stack == derive_project_name(f"{repository.url}#:{repository.path}"),
        is_takeover=not (is_synced and is_deployed_from_git(snapshot, stack)),
    )


def summarize_rejection(message: str) -> str:
    """Condense a CLI error to one line, without the `Error response from daemon` prefix.

    Only the last lines are kept, because a build failure includes the full output and ends with the cause.
    """
    lines = [line.strip() for line in message.replace("Error response from daemon: ", "").splitlines()]
    return escape_control_chars("; ".join([line for line in lines if line][-MAX_ERROR_LINES:]))


def get_git_credential(snapshot: Snapshot, repository: Repository) -> bytes:
    """Return the repository's deploy key or token, or empty bytes. Raises RepositoryError."""
    return _read_secret(snapshot, repository.credential, get_credential_parser(repository))


def _read_secret(snapshot: Snapshot, name: str, read: SecretParser) -> bytes:
    """Return a secret's data. Raises RepositoryError if the secret does not exist."""
    if not name:
        return b""
    data = get_usable_secret_data(snapshot, name, read)
    if data is None:
        raise RepositoryError(f"secret {name} no longer exists")
    return data
