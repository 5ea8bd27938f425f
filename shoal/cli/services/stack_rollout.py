"""Waits for the rollout of an applied plan, in the same way for `up` and `stack deploy`."""

from collections.abc import Callable, Mapping

from shoal.cli.services.verdict import check_not_degraded, wait_for_verdict
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.deploy.pending import PendingDeployment
from shoal.deploy.plan import KEEP, OTHER_SERVICES, ApplyResult
from shoal.deploy.progress import Target, WaitOptions
from shoal.deploy.wait import ServicesFailed, wait_for_outcome

AWAITING_OUTCOME = "Waiting for the deployment to recover or be rolled back. Ctrl+C only stops waiting."


def wait_for_stack(
    session: Session,
    pending: PendingDeployment,
    result: ApplyResult,
    wait: Callable[[Mapping[str, Target], WaitOptions], None],
) -> None:
    """Call `wait` for the plan's services by name, whether or not they changed."""
    plan = pending.plan
    unchanged = {step.name for step in plan.steps if step.kind == "service" and step.action == KEEP}
    targets = {
        service.name: Target(result.services[service.name], None if service.name in unchanged else 0)
        for service in plan.services
        if service.name in result.services
    }
    # The files can reach services that the command did not select.
    reached = (key for item in plan.confirmations if item.code == OTHER_SERVICES for key in item.names)
    targets |= {
        name: Target(result.services[name], 0)
        for key in reached
        if (name := f"{plan.stack}_{key}") in result.services
    }
    options = WaitOptions(stack=plan.stack, revision=result.revision if result.changed else 0)
    try:
        wait(targets, options)
    except CliError as error:
        is_undecided = isinstance(error.__cause__, ServicesFailed) and not error.__cause__.timed_out
        if not (is_undecided and options.revision and pending.manifest.options.rollback_on_failure):
            raise
        session.warn(f"{error.cause}\n{AWAITING_OUTCOME}")
        wait_for_outcome(session, options)
    status = wait_for_verdict(session, options.stack, options.revision, targets)
    # Without a change, the command asks what `stack status` does, even if it records a revision.
    files = pending.rendered.files
    if status and (plan.has_changes or (files and files.needs_revision)):
        check_not_degraded(
            status, {row["Name"] for row in status["Services"] if row["IsChanged"]} & {*targets}
        )
    elif status:
        check_not_degraded(status, targets)
