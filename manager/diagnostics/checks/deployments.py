"""Health check for stacks whose latest deployment failed. No I/O."""

import shlex
from collections.abc import Collection, Iterable, Iterator

from cluster.api.commands import RollbackStack
from cluster.api.deployments import Deployment, DeploymentState
from cluster.api.ids import Id
from cluster.api.progress import ProgressState
from cluster.api.states import Kind, UpdateState
from manager.deployments.auto_rollback import ROLLBACK_FAILED
from manager.deployments.progress import get_service_progress
from manager.diagnostics.admission import is_admitted
from manager.diagnostics.checks.problem import Problem, Remediation
from manager.store.image_versions import omit_image_copy_hint
from manager.store.snapshot import Snapshot


def check_deployments(snapshot: Snapshot, service_problems: Iterable[Problem]) -> Iterator[Problem]:
    """Yield a problem for each failed deployment, until the stack is healthy or is deployed again."""
    # A crash-looping task is ready from time to time, which must not resolve the problem.
    crashing = {id_ for problem in service_problems if problem.code == "crash_loop" for id_ in problem.ids}
    for name, stack in sorted(snapshot.stacks.items()):
        revision = snapshot.current_revision(name)
        if revision is None:
            continue
        deployment = snapshot.deployments[revision.id]
        # `check_gitops_stacks` reports a commit whose rollback was rejected.
        is_reported = deployment.code == ROLLBACK_FAILED and stack.gitops and stack.gitops.rejected.id
        if deployment.state is not DeploymentState.FAILED or is_reported:
            continue
        if unhealthy := _list_unhealthy_services(snapshot, deployment, crashing):
            yield Problem(
                type_key=f"deployment-failed {deployment.number}",
                kind=Kind.STACK,
                ids=(name,),
                title=f"{name} failed to deploy revision {deployment.number}",
                reason=omit_image_copy_hint(deployment.message),
                remediation=_suggest_remediation(snapshot, deployment, unhealthy[0]),
                details={"stack": name, "revision": deployment.number, "reason": deployment.code},
            )


def _list_unhealthy_services(
    snapshot: Snapshot, deployment: Deployment, crashing: Collection[Id]
) -> list[str]:
    """Return the deployment's services that have not recovered and have not been changed since it failed."""
    since, names = snapshot.revisions[deployment.id].version, []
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
    return sorted(names, key=lambda name: not deployment.message.startswith((f"{name}:", f"{name} ")))


def _suggest_remediation(snapshot: Snapshot, deployment: Deployment, service: str) -> Remediation:
    stack = deployment.stack
    if deployment.code != ROLLBACK_FAILED and is_admitted(snapshot, RollbackStack(request_id="", name=stack)):
        return Remediation(
            code="roll_back_stack",
            text="Deploy a fix, or roll back to the last successful revision",
            command=f"shoal stack rollback {shlex.quote(stack)}",
            details={"stack": stack},
        )
    return Remediation(
        code="explain_service",
        text="Find the cause, then deploy a fix",
        command=f"shoal service why {service}",
        details={"service": service},
    )
