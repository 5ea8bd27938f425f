"""Health check for GitOps stacks that fail to sync. No I/O.

A sync fails if the latest commit is rejected or only partially deployed, or if the repository is unreachable.
Warnings about the deployed commit are reported as notes, because a sync has no terminal to print them to.
"""

from collections.abc import Iterator

from manager.diagnostics.problem import Problem, Remediation
from manager.store.snapshot import Snapshot
from shoal_common.api.stacks.deployments import DeploymentState
from shoal_common.api.stacks.gitops import IMAGE_MISSING, ROLLED_BACK
from shoal_common.api.states import Kind
from shoal_common.text.humanize import format_count
from shoal_common.text.suggestion import Suggestion


def check_gitops_stacks(snapshot: Snapshot) -> Iterator[Problem]:
    for stack in sorted(snapshot.stacks.values(), key=lambda stack: stack.id):
        sync = stack.gitops
        if sync is None:
            continue
        rejected, deployed, command = sync.rejected, sync.deployed, Suggestion("stack sync", stack.id)
        context = f"still running commit {deployed.short_id}" if deployed.id else ""
        if rejected.id:
            is_partial = rejected.id == deployed.id
            title = f"{stack.id} failed to deploy commit {rejected.short_id}"
            if is_partial:
                title = f"{stack.id} only partially deployed commit {rejected.short_id}"
            fix = "Push a fix, or try this commit again"
            if sync.rejection_code == IMAGE_MISSING:
                title = f"{stack.id} is waiting for an image of commit {rejected.short_id}"
                fix = "Push the image, then wait or retry immediately"
            is_withdrawn = sync.rejection_code == ROLLED_BACK or _was_rolled_back_by_user(
                snapshot, stack.id, rejected.id
            )
            if is_withdrawn:
                title = f"{stack.id} skips commit {rejected.short_id}"
            yield Problem(
                type_key=f"repository {rejected.id}",
                kind=Kind.STACK,
                ids=(stack.id,),
                title=title,
                reason=sync.problem,
                context="" if is_partial else context,
                remediation=Remediation(
                    code="sync_stack",
                    text=fix,
                    command=command,
                    details={"stack": stack.id},
                ),
                is_note=is_withdrawn,
                details={"commit": rejected.id, "partial": is_partial},
            )
        if sync.fetch_error:
            yield Problem(
                type_key="repository-away",
                kind=Kind.STACK,
                ids=(stack.id,),
                title=f"{stack.id} cannot fetch its Git repository",
                reason=sync.fetch_error,
                context=context,
                remediation=Remediation(
                    code="sync_stack", text="Retry the sync", command=command, details={"stack": stack.id}
                ),
            )
        if sync.upgrade_exemption:
            yield Problem(
                type_key="repository-unrestricted",
                kind=Kind.STACK,
                ids=(stack.id,),
                title=f"a push to the repository of {stack.id} has an administrator's rights",
                reason=f"the upgrade exempted it from its team's restrictions: {sync.upgrade_exemption}",
                remediation=Remediation(
                    code="review_sync",
                    text="Repeat the sync's --git command with --unrestricted to keep that, or remove the "
                    "cause and repeat it with --unrestricted=false",
                    details={"stack": stack.id},
                ),
            )
        if sync.warnings:
            warnings = format_count(len(sync.warnings), "warning")
            yield Problem(
                type_key=f"repository-warnings {deployed.id}",
                kind=Kind.STACK,
                ids=(stack.id,),
                title=f"{stack.id} deployed commit {deployed.short_id} with {warnings}",
                reason="; ".join(sync.warnings),
                is_note=True,
                details={"commit": deployed.id},
            )


def _was_rolled_back_by_user(snapshot: Snapshot, stack: str, commit_id: str) -> bool:
    """Return True if the current revision is a rollback from the commit, whose deployment didn't fail."""
    match snapshot.revisions_of(stack):
        case [*_, abandoned, current] if current.options.rollback_to:
            has_failed = snapshot.deployments[abandoned.id].state is DeploymentState.FAILED
            return not has_failed and abandoned.options.commit.id == commit_id != current.options.commit.id
        case _:
            return False
