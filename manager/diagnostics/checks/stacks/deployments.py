"""Health check for stacks whose latest deployment failed. No I/O."""

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from manager.controlapi.stacks.rollback import build_rollback, list_default_downgrades
from manager.deployments.auto_rollback import ROLLBACK_FAILED
from manager.deployments.progress import get_service_progress
from manager.diagnostics.admission import is_admitted
from manager.diagnostics.checks.services.services import ROLLBACK_REPORT_PERIOD
from manager.diagnostics.problem import Problem, Remediation
from manager.queries.services.secret_versions import describe_old_secrets
from manager.queries.stacks.revisions import (
    describe_origin,
    find_rollback_cause,
    follows_run,
    has_failed,
    is_blamed,
)
from manager.store.snapshot import Snapshot
from shoal_common.api.commands import CreateService, RollbackStack, UpdateService
from shoal_common.api.ids import Id
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.stacks.deployments import (
    REQUESTS_FAILING,
    Deployment,
    DeploymentState,
    Revision,
    format_rollback_command,
)
from shoal_common.api.states import Kind, UpdateState
from shoal_common.text.suggestion import Suggestion


def check_deployments(
    snapshot: Snapshot, stacks: Collection[str], crashing: Collection[Id], now: int
) -> Iterator[tuple[Problem, list[Id]]]:
    """Yield each failed deployment, and the services whose problems would explain it.

    It is reported until the stack is deployed again, as by `stack status`, but only as a note once its
    services have recovered. The `crashing` services haven't, although their tasks are ready at times.
    """
    for name in sorted(stacks):
        stack, revision = snapshot.stacks[name], snapshot.current_revision(name)
        if revision is None or not has_failed(snapshot, revision):
            continue
        deployment = snapshot.deployments[revision.id]
        is_rolled_back = deployment.state is not DeploymentState.FAILED
        # `check_gitops_stacks` reports a commit that was rolled back, or whose rollback was rejected.
        if (
            stack.gitops
            and stack.gitops.rejected.id
            and (is_rolled_back or deployment.code == ROLLBACK_FAILED)
        ):
            continue
        if is_rolled_back and (cause := find_rollback_cause(snapshot, revision)):
            is_recent = now - revision.created_at < ROLLBACK_REPORT_PERIOD
            verb = "is rolling" if deployment.state is DeploymentState.RUNNING else "was rolled"
            problem = replace(
                _failure_problem(snapshot, cause, _suggest_history(snapshot, cause), is_note=not is_recent),
                context=f"the stack {verb} back to revision {revision.options.rollback_to}",
            )
            yield problem, list(cause.services.values())
        elif unhealthy := _list_unhealthy_services(snapshot, deployment, crashing):
            watched = {**deployment.services, **_get_failing_sites(snapshot, deployment)}
            is_rejected = deployment.code == ROLLBACK_FAILED  # which is a cause of its own
            rollback = None if is_rejected else suggest_stack_rollback(snapshot, name)
            problem = _failure_problem(
                snapshot, deployment, rollback or suggest_why(unhealthy[0]), is_note=False
            )
            yield problem, [] if is_rejected else [watched[service] for service in unhealthy]
        else:
            problem = replace(
                _failure_problem(snapshot, deployment, _suggest_history(snapshot, deployment), is_note=True),
                context="its services have recovered or were changed since",
            )
            yield problem, list(deployment.services.values())


def add_origin(problem: Problem, revision: Revision) -> Problem:
    """Name the commit and the user of the revision that a problem is about."""
    origin = describe_origin(revision)
    return replace(problem, details={**problem.details, "origin": origin}) if origin else problem


def _failure_problem(
    snapshot: Snapshot, deployment: Deployment, remediation: Remediation, *, is_note: bool
) -> Problem:
    problem = Problem(
        type_key=f"deployment-failed {deployment.number}",
        kind=Kind.STACK,
        ids=(deployment.stack,),
        title=f"{deployment.stack} failed to deploy revision {deployment.number}",
        reason=deployment.message,
        remediation=remediation,
        is_note=is_note,
        details={"stack": deployment.stack, "revision": deployment.number, "reason": deployment.code},
    )
    return add_origin(problem, snapshot.revisions[deployment.id])


def _get_failing_sites(snapshot: Snapshot, failed: Deployment) -> dict[str, Id]:
    """Return the services whose requests failed the deployment and have not recovered."""
    keys = failed.probation if failed.code == REQUESTS_FAILING else ()
    names, services = {*failed.failing_routes.values()}, snapshot.services_of_stack(failed.stack).values()
    return {item.spec.name: item.id for item in services if item.id in keys or item.spec.name in names}


def _list_unhealthy_services(
    snapshot: Snapshot, deployment: Deployment, crashing: Collection[Id]
) -> list[str]:
    """Return the deployment's services that have not recovered and have not been changed since it failed."""
    since, names = snapshot.revisions[deployment.id].version, [*_get_failing_sites(snapshot, deployment)]
    for name, service_id in sorted(deployment.services.items()):
        service = snapshot.services.get(service_id)
        if service is None or service.state_version > deployment.version:
            continue
        progress = get_service_progress(snapshot, name, service_id, since=since)
        status = service.update_status
        has_reverted = status is not None and status.state is UpdateState.ROLLBACK_COMPLETED
        has_failed = progress.state is ProgressState.FAILED and not has_reverted
        if has_failed or progress.healthy < progress.desired or service_id in crashing:
            names.append(name)
    # The service that the message names comes first.
    return sorted(names, key=lambda name: not is_blamed(deployment, name))


def suggest_stack_rollback(snapshot: Snapshot, stack: str) -> Remediation | None:
    """Suggest undoing the current revision, if the control API would admit that and downgrade no database."""
    if follows_run(snapshot, stack):
        return None  # the rollback would also undo the release before it
    if list_default_downgrades(snapshot, stack) or not is_admitted(
        snapshot, RollbackStack(request_id="", name=stack)
    ):
        return None
    parts = build_rollback(snapshot, RollbackStack(request_id="", name=stack)).command.parts
    specs = (part.spec for part in parts if isinstance(part, CreateService | UpdateService))
    secrets = describe_old_secrets(snapshot, specs)
    return Remediation(
        code="roll_back_stack",
        text=f"Deploy a fix, or roll back to the last successful revision{secrets}",
        command=format_rollback_command(stack, is_project=snapshot.stacks[stack].spec.is_project),
        details={"stack": stack},
    )


def _suggest_history(snapshot: Snapshot, failed: Deployment) -> Remediation:
    command = Suggestion("stack history --revision", failed.number, failed.stack)
    if snapshot.stacks[failed.stack].spec.is_project:
        command = Suggestion("project history --revision", failed.number, project=failed.stack)
    return Remediation(
        code="view_history",
        text="Review what the failed revision changed, then deploy again",
        command=command,
        details={"stack": failed.stack},
    )


def suggest_why(service: str) -> Remediation:
    return Remediation(
        code="explain_service",
        text="Find the cause, then deploy a fix",
        command=Suggestion("service why", service),
        details={"service": service},
    )
