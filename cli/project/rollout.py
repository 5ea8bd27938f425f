"""Applies a project's plan and waits for the rollout, for `up`, `project run` and `project watch`."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping

from cli.confirmations import check_plan, confirm_plan, plan_with_primary_node
from cli.project import failures
from cli.services.convergence import warn_about_problems
from cli.services.stack_rollout import wait_for_stack
from cli.session import Session
from client.errors import ApiError, CliError, ConvergenceError
from compose_specs.project import Project
from deploy.apply import apply_deployment, describe_conflict
from deploy.pending import PendingDeployment, upload
from deploy.plan import REPLICA_OUTAGE, UNREACHABLE_DATA, UNUSED_DATA, ApplyResult, Plan
from deploy.progress import Target, WaitOptions
from deploy.project.render import UpOptions, render_project


def deploy_and_wait(
    session: Session, project: Project, images: Mapping[str, str], options: UpOptions
) -> None:
    """Deploy the project without showing the plan, and wait for its services to start."""
    pending = plan_with_primary_node(
        session, render_project(session, project, images, options), options.preferred_node
    )
    if pending.plan.has_changes or pending.plan.rejection is not None:
        check_plan(session, pending.plan)
        confirmations = confirm_plan(session, pending.plan, (UNREACHABLE_DATA, UNUSED_DATA, REPLICA_OUTAGE))
        wait_for_rollout(session, pending, apply_plan(session, pending, confirmations))


def apply_plan(session: Session, pending: PendingDeployment, confirmations: Collection[str]) -> ApplyResult:
    """Apply the plan if it changes anything or follows a failure. Raises CliError if it is stale."""
    plan = pending.plan
    places_data = plan.placement.volumes or plan.placement.directories
    if plan.has_changes or plan.is_file_changed or plan.follows_failure or places_data:
        try:
            return apply_deployment(session, pending, confirmations, plan.precondition)
        except ApiError as error:
            if error.has_code("plan_stale"):
                raise CliError(describe_conflict(session, plan.stack)) from error
            raise
    upload(session, pending)  # files can change while the services do not
    return ApplyResult(services={service.name: service.id for service in plan.services})


def wait_for_rollout(
    session: Session, pending: PendingDeployment, result: ApplyResult, timeout: float | None = None
) -> bool:
    """Wait for the services to start and for their dependents to restart. Return False after Ctrl+C.

    `timeout` is in seconds. Raises ServicesNotRunning if the deployment fails.
    """
    deadline = None if timeout is None else time.monotonic() + timeout
    plan = pending.plan
    keys = {service.name: service.key for service in plan.services}

    def wait(targets: Mapping[str, Target], options: WaitOptions) -> bool:
        by_key = {keys[name]: target for name, target in targets.items()}
        return failures.wait_until_running(session, plan.stack, by_key, options)

    if pending.fallback is None:
        _announce_restarts(session, plan)
    try:
        if not wait_for_stack(session, pending, result, deadline, wait):
            return False
    except KeyboardInterrupt:
        failures.report_detached(session)
        return False
    except ConvergenceError as error:
        raise failures.ServicesNotRunning(error.message, code=error.code) from error
    # Report problems such as port conflicts, which would have failed the start in Compose.
    warn_about_problems(session, [result.services[name] for name in keys if name in result.services])
    return pending.fallback is None or _finish_on_client(session, pending)


def _announce_restarts(session: Session, plan: Plan) -> dict[str, str]:
    """Print the dependents that the deployment restarts, and return their IDs by key."""
    dependents = {service.key: service.id for service in plan.services if service.restarts_after}
    if dependents:
        session.report_progress(f"Restarting {', '.join(dependents)}")
    return dependents


def _finish_on_client(session: Session, pending: PendingDeployment) -> bool:
    """Restart dependents and remove old images, which the leader of an older cluster does not do."""
    from deploy import fallback  # noqa: PLC0415 - imports the planner

    if dependents := _announce_restarts(session, pending.plan):
        fallback.restart_services(session, dependents.values())
        targets = {key: Target(service_id, since=0) for key, service_id in dependents.items()}
        if not failures.wait_until_running(session, pending.plan.stack, targets, WaitOptions()):
            return False
    fallback.remove_previous_images(session, pending)
    return True
