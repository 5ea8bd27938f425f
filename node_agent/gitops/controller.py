"""GitOps controller. It runs on every manager but is active only on the leader.

A deployment carries the stack version that was read before the poll, and is rejected if that version is
stale. A manager that loses leadership mid-poll therefore deploys nothing, and no commit is deployed twice.
The only concurrent change allowed is a sync request, such as a webhook, which is preserved and triggers
another poll.

The rollout of a commit, and its rollback, are left to `manager.deployments`.
"""

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from random import Random

from msgspec.structs import replace

from manager.access.teams.git_syncs import explain_revoked_sync, list_sync_scopes, needs_review
from manager.controlapi.stacks.variable_states import get_stored_values
from manager.store.snapshot import Snapshot
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.stacks.stack_plans import StackDeployer
from node_agent.gitops.git import Checkout, RepositoryError, temporary_checkout
from node_agent.gitops.plan import (
    build_deployment_options,
    explain_abandoned_version,
    explain_total_removal,
    find_omitted_services,
    hash_manifest,
    is_only_sync_request,
    is_permanent_rejection,
    list_implied_confirmations,
)
from node_agent.gitops.plan_subprocess import (
    CommitRejected,
    DeployPlanner,
    get_git_credential,
    read_local_files,
    summarize_rejection,
)
from node_agent.gitops.restrictions import Restrictions
from node_agent.gitops.review import explain_sync_excess
from shoal.deploy.git.messages import PreparedCommit
from shoal.deploy.git.sanitize import mask_local_values
from shoal.deploy.plan import LOST_VARIABLES, ApplyRequest
from shoal_common.aio.backoff import Backoff
from shoal_common.aio.clock import Clock
from shoal_common.api.commands import DeployStack, SetStackRepository
from shoal_common.api.errors import Forbidden, OutOfSequence, ShoalError
from shoal_common.api.objects import Stack
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.gitops import (
    IMAGE_MISSING,
    RESTRICTED_HINT,
    ROLLED_BACK,
    Commit,
    GitOpsState,
    Repository,
)
from shoal_common.text.escape import escape_control_chars
from stack_specs.writing.redact import make_secret_predicate, mask_secret_values

log = logging.getLogger(__name__)

RECONCILE_INTERVAL = 1.0
"""Seconds between reconcile passes."""
RETRY_DELAY = 5.0
"""Seconds to wait before retrying after a result could not be stored."""
MAX_BACKOFF = 900.0
"""Maximum seconds between polls of an unreadable repository."""
MAX_IMAGE_BACKOFF = 60.0
"""Maximum seconds between attempts to deploy a commit whose image is missing."""
MAX_WARNINGS = 10


class GitOpsController:
    """Polls each stack's repository in a separate task, so that a slow repository delays no others."""

    def __init__(
        self,
        swarm: Swarm,
        clock: Clock,
        rng: Random,
        planner: DeployPlanner,
        deployer: StackDeployer,
        *,
        checkout_dir: Path,
        key_dir: Path,
    ) -> None:
        """`checkout_dir` holds temporary clones. `key_dir` holds SSH keys and must be memory-backed."""
        self._swarm, self._clock, self._rng, self._planner = swarm, clock, rng, planner
        self._deployer = deployer
        self._checkout_dir, self._key_dir = checkout_dir, key_dir
        self._next_poll: dict[str, float] = {}
        """Monotonic time of each stack's next poll."""
        self._backoffs: dict[str, Backoff] = {}
        self._image_backoffs: dict[str, Backoff] = {}
        self._retry_at: dict[str, float] = {}
        """Monotonic time until which a stack is skipped after a failed write."""
        self._in_progress: dict[str, tuple[Repository, asyncio.Task[None]]] = {}

    async def run(self) -> None:
        """Poll repositories until canceled. Restarts after a delay on unexpected errors."""
        while True:
            try:
                async with asyncio.TaskGroup() as group:
                    while True:
                        self._reconcile(group)
                        await self._clock.sleep(RECONCILE_INTERVAL)
            except* Exception:
                log.exception("GitOps controller failed, restarting")
            # Tasks canceled before they started never removed their entries.
            self._in_progress.clear()
            await self._clock.sleep(RETRY_DELAY)

    def _reconcile(self, group: asyncio.TaskGroup) -> None:
        """Start a task for each stack that is due for a poll. Leader only."""
        snapshot = self._swarm.local_snapshot()
        if snapshot is not None:
            self._cancel_outdated(snapshot)
        if snapshot is None or not snapshot.stacks or not self._is_leader():
            # Poll every repository immediately after regaining leadership.
            self._next_poll.clear()
            return
        for stack in snapshot.stacks.values():
            is_delayed = self._retry_at.get(stack.id, 0) > self._clock.monotonic()
            if stack.gitops is None or stack.id in self._in_progress or is_delayed:
                continue
            if snapshot.is_inactive and not stack.gitops.sync_request_id:
                continue
            if self._is_due(stack, stack.gitops):
                task = group.create_task(self._reconcile_stack(snapshot, stack, stack.gitops))
                self._in_progress[stack.id] = stack.gitops.repository, task

    def _cancel_outdated(self, snapshot: Snapshot) -> None:
        """Stop the polls whose settings have changed. Their builds could delay the next one for an hour."""
        for name, (repository, task) in self._in_progress.items():
            sync = snapshot.stacks[name].gitops if name in snapshot.stacks else None
            if (sync is None or sync.repository != repository) and not task.cancelling():
                task.cancel()

    def _is_leader(self) -> bool:
        local_manager = self._swarm.managers().get(self._swarm.node_id)
        return local_manager is not None and local_manager.leader

    def _is_due(self, stack: Stack, sync: GitOpsState) -> bool:
        """Return True if the stack's repository is due for a poll."""
        # A review doesn't wait for the interval, unless it has failed before.
        if sync.sync_request_id or (needs_review(sync) and stack.id not in self._backoffs):
            return True
        # Retry an unreadable repository even without a poll interval, because it may have new commits.
        should_poll = sync.repository.every or sync.fetch_error or sync.rejection_code == IMAGE_MISSING
        if (not should_poll or sync.paused_by) and not needs_review(sync):
            return False
        return self._next_poll.get(stack.id, 0) <= self._clock.monotonic()

    # -- per-stack reconciliation ----------------------------------------------------------------------------
    async def _reconcile_stack(self, snapshot: Snapshot, stack: Stack, sync: GitOpsState) -> None:
        """Poll a stack's repository.

        Retries later if the result cannot be stored because of a leader change or a concurrent update.
        """
        try:
            await self._poll_repository(snapshot, stack, sync)
        except ShoalError as error:  # no leader, or a concurrent update
            log.info("failed to sync stack %s, will retry: %s", stack.id, error)
            self._retry_at[stack.id] = self._clock.monotonic() + RETRY_DELAY
        finally:
            self._in_progress.pop(stack.id, None)

    async def _save_sync_state(self, stack: Stack, sync: GitOpsState) -> None:
        """Store the result of a poll that deployed nothing."""
        command = SetStackRepository(request_id=self._swarm.generate_id(), name=stack.id, following=sync)
        await self._save_result(stack, command)

    async def _save_result(self, stack: Stack, command: DeployStack | SetStackRepository) -> None:
        """Store a poll result, preserving any sync request that arrived during the poll.

        Raises OutOfSequence if the stack changed in any other way.
        """
        assert command.following is not None
        base, requested = stack, GitOpsState()
        while True:
            sync = replace(
                command.following, sync_request_id=requested.sync_request_id, force_sync=requested.force_sync
            )
            try:
                await self._swarm.execute(replace(command, following=sync, version=base.version))
                return
            except OutOfSequence:
                latest = (await self._swarm.read()).stacks.get(stack.id)
                # Only a new sync request can be merged with this result. Any other change wins.
                if (
                    latest is None
                    or latest.version == base.version
                    or not is_only_sync_request(stack, latest)
                ):
                    raise
                base, requested = latest, latest.gitops or GitOpsState()

    # -- repository polling ----------------------------------------------------------------------------------
    async def _poll_repository(self, snapshot: Snapshot, stack: Stack, sync: GitOpsState) -> None:
        """Poll the repository and store the result. Backs off exponentially while it is unreadable."""
        delay = sync.repository.every / SECOND
        cleared = replace(sync, sync_request_id="", force_sync=False, fetch_error="")
        updated: GitOpsState | None
        try:
            if needs_review(sync):
                await self._review(snapshot, stack, sync)
                return
            if denial := explain_revoked_sync(snapshot, sync):
                raise RepositoryError(denial)
            credential = get_git_credential(snapshot, sync.repository)
            with temporary_checkout(self._checkout_dir, self._key_dir, sync.repository, credential) as repo:
                updated = await self._deploy_head(snapshot, stack, cleared, repo, force=sync.force_sync)
        except RepositoryError as error:
            backoff = Backoff(first=max(delay, RETRY_DELAY), cap=MAX_BACKOFF, rng=self._rng)
            delay = self._backoffs.setdefault(stack.id, backoff).next()
            updated = replace(cleared, fetch_error=str(error))
        else:
            self._backoffs.pop(stack.id, None)
            if updated is not None and updated.rejection_code == IMAGE_MISSING:
                backoff = Backoff(first=RETRY_DELAY, cap=MAX_IMAGE_BACKOFF, rng=self._rng)
                delay = min(
                    self._image_backoffs.setdefault(stack.id, backoff).next(), delay or MAX_IMAGE_BACKOFF
                )
            else:
                self._image_backoffs.pop(stack.id, None)
        self._next_poll[stack.id] = self._clock.monotonic() + delay
        if updated is not None and updated != sync:
            await self._save_sync_state(stack, updated)

    async def _review(self, snapshot: Snapshot, stack: Stack, sync: GitOpsState) -> None:
        """Restrict a sync from before the restrictions, or exempt it if it exceeds them."""
        restrictions = self._get_restrictions(snapshot, stack.id, sync)
        excess = await explain_sync_excess(
            restrictions, sync, self._planner, checkout_dir=self._checkout_dir, key_dir=self._key_dir
        )
        reviewed = replace(sync, is_unrestricted=bool(excess), upgrade_exemption=excess)
        if sync.paused_by:  # no poll would clear the error of an earlier attempt
            reviewed = replace(reviewed, fetch_error="")
        await self._swarm.execute(
            SetStackRepository(
                request_id=self._swarm.generate_id(), name=stack.id, following=reviewed, version=stack.version
            )
        )
        if excess:
            log.warning("exempted the sync of stack %s from its team's restrictions: %s", stack.id, excess)

    def _get_restrictions(self, snapshot: Snapshot, stack: str, sync: GitOpsState) -> Restrictions:
        return Restrictions(self._deployer.images, snapshot, stack, list_sync_scopes(snapshot, stack, sync))

    async def _deploy_head(
        self, snapshot: Snapshot, stack: Stack, sync: GitOpsState, repo: Checkout, *, force: bool
    ) -> GitOpsState | None:
        """Deploy the head commit if it is new or `force` is set. Raises RepositoryError.

        Returns the sync state for the caller to store, or None if a deployment already stored it.
        """
        head, ref = await repo.fetch_head()
        is_retry = head == sync.rejected.id and sync.rejection_code == IMAGE_MISSING
        # Any other rejected commit is retried only on a forced sync.
        if head == sync.rejected.id and not (force or is_retry):
            return sync
        # The branch may have been reset to the deployed commit, so clear any earlier rejection. A forced sync
        # plans even that commit, because the stack may have failed or been changed since.
        if head == sync.deployed.id and not (force or is_retry):
            return _clear_rejection(sync)
        commit = await repo.fetch(ref)
        # History can be large, so fetch it only if the timestamps suggest a rewind.
        may_be_older = bool(sync.deployed.id) and commit.at <= sync.deployed.at and not (force or is_retry)
        if may_be_older and not await repo.descends_from(sync.deployed, ref):
            problem = (
                f"the branch was reset to a commit older than the deployed commit {sync.deployed.short_id}"
            )
            return _mark_rejected(sync, commit, problem)

        stored = get_stored_values(snapshot, stack.id)
        # Viewers can read the problem and the warnings, which may quote a variable's value.
        is_secret = make_secret_predicate(secret.spec.data for secret in snapshot.secrets.values())
        mask = partial(mask_secret_values, variables=sync.repository.variables, is_secret=is_secret)
        restrictions = self._get_restrictions(snapshot, stack.id, sync)
        try:
            prepared = await self._planner.plan(
                snapshot,
                stack.id,
                sync.repository,
                commit,
                repo,
                is_retry=is_retry,
                restrictions=restrictions,
            )
            if prepared.manifest is None or prepared.manifest.stack != stack.id:
                raise CommitRejected(f"the commit did not produce a manifest for stack {stack.id}")
            missing = find_omitted_services(snapshot, prepared.manifest)
            # Only a forced sync of an already rejected commit counts as confirmation. Otherwise the user may
            # not know what the commit contains.
            is_confirmed = force and head == sync.rejected.id and not is_retry
            if not is_confirmed and (rejection := explain_total_removal(snapshot, stack.id, missing)):
                raise CommitRejected(rejection)
            digest = hash_manifest(prepared.manifest)
            if not is_confirmed and (
                rejection := explain_abandoned_version(snapshot, stack.id, sync, digest)
            ):
                raise CommitRejected(rejection, ROLLED_BACK)
        except CommitRejected as rejection:
            if get_stored_values(await self._swarm.read(), stack.id).change_id != stored.change_id:
                raise OutOfSequence(f"stack {stack.id}") from rejection  # the next poll plans again
            return _mark_rejected(sync, commit, restrictions.redact(mask(str(rejection))), rejection.code)

        # The subprocesses have masked their own messages.
        local = replace(read_local_files(snapshot, sync.repository), stored=stored)
        mask_local = partial(mask_local_values, local=local, stack=stack.id)
        warnings: list[str] = []
        # With `prune`, the deployment removes the missing services instead.
        if not sync.repository.prune:
            warnings += [
                f"service {ref} was removed from the stack file but is still running" for ref in missing
            ]
        try:
            implied = list_implied_confirmations(snapshot, stack.id, sync)
            command, apply_warnings = await self._build_command(
                prepared, commit, digest, implied, restrictions
            )
            warnings += [*prepared.warnings, *(" ".join(mask_local(text).split()) for text in apply_warnings)]
            warnings = [*map(restrictions.redact, warnings)]
            escaped = tuple(dict.fromkeys(map(escape_control_chars, map(mask, warnings))))[:MAX_WARNINGS]
            # The deployment and the new sync state are stored in one transaction.
            updated = replace(_clear_rejection(sync), deployed=commit, warnings=escaped)
            if sync.repository.path.endswith("/"):
                updated = replace(updated, found_path=prepared.path)
            await self._save_result(stack, replace(command, following=updated))
        except ShoalError as error:
            if not is_permanent_rejection(error, stack, self._swarm.local_snapshot()):
                raise  # the next poll plans again
            problem = mask(mask_local(_describe_rejection(error)))
            if restrictions.scopes and isinstance(error, Forbidden):
                problem = f"{problem}. {RESTRICTED_HINT}"
            return _mark_rejected(sync, commit, problem)
        log.info("stack %s deployed commit %s: %s", stack.id, commit.short_id, commit.subject)
        return None

    async def _build_command(
        self,
        prepared: PreparedCommit,
        commit: Commit,
        digest: str,
        confirmations: tuple[str, ...],
        restrictions: Restrictions,
    ) -> tuple[DeployStack, Sequence[str]]:
        """Plan and validate the manifest like any client's. Return the command and its warnings."""
        manifest, request_id = prepared.manifest, self._swarm.generate_id()
        assert manifest is not None
        author, options = commit.author_label, build_deployment_options(commit, digest)
        request = ApplyRequest(
            manifest=replace(
                manifest, options=options, file=replace(manifest.file, author=author, directory="")
            ),
            digests=prepared.digests,
            confirmations=confirmations,
        )

        async def check(command: DeployStack) -> None:
            await restrictions.check_deployment(await self._swarm.read(), command)

        deployment = await self._deployer.prepare(request, author, request_id, check)
        return deployment.command, deployment.warnings


def _mark_rejected(sync: GitOpsState, commit: Commit, problem: str, code: str = "") -> GitOpsState:
    return replace(sync, rejected=commit, problem=summarize_rejection(problem), rejection_code=code)


def _clear_rejection(sync: GitOpsState) -> GitOpsState:
    return replace(sync, rejected=Commit(), problem="", rejection_code="")


def _describe_rejection(error: ShoalError) -> str:
    """Return the error message without the prefix for Docker clients, and with the way to confirm."""
    text = str(error)
    if text.startswith("rpc error: "):
        text = text.partition(" desc = ")[2]
    if error.code == "confirmation_required":
        if error.details.get("confirmations") == [LOST_VARIABLES]:
            text += ". To keep a value, run `shoal up` with --git and --local-files or --env NAME=VALUE"
            return f"{text}. To drop it, commit an empty .env file"
        return f"{text}. A sync cannot confirm this: deploy the commit from a checkout with --yes, then sync"
    return text
