"""Failure reporting for project services: recent log lines, the cause and a suggested fix.

The daemon explains every task of a service, as `service why` shows. Only the first reason is reported here,
because the others usually follow from it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from shoal.cli.project.logs import print_log_tail
from shoal.cli.project.progress import ProjectProgressDisplay
from shoal.cli.services.convergence import explain_failure
from shoal.cli.services.wrapping import wrap_message
from shoal.cli.session import Session
from shoal.cli.views.explanations import format_node_rejections
from shoal.client.connection.client import Json, get_or_none
from shoal.client.errors import CliError, ConvergenceError
from shoal.client.waiting import explain_interrupt
from shoal.deploy.deployed import fetch_deployed_project, format_slot
from shoal.deploy.progress import PROGRESS_DEADLINE_EXCEEDED, Progress, Target, WaitOptions
from shoal.deploy.wait import (
    ServicesFailed,
    describe_ongoing,
    fetch_deployment,
    stack_path,
    wait_for_services,
)
from shoal_common.api.services.hooks import pre_start_job_name
from shoal_common.api.services.progress import ProgressCode
from shoal_common.api.stacks.deployments import RevisionOutcome, format_rollback_command
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import fill_template
from stack_specs.names import NAMESPACE_LABEL
lazy from shoal.cli.services.mount_owners import explain_denied_writes

STILL_STARTING = "Services continue to start in the background. To follow them, run `<project ps>`"
_STOP_FIRST_HINT = (
    "The new task does not fit beside the old one. To accept downtime instead, set "
    "`deploy: {update_config: {order: stop-first}}`"
)
_LOG_TAIL_LINES = 20
_FAILED_STATES = ("failed", "rejected")
_MAX_NODE_REASONS = 3
"""Maximum number of per-node reasons in a message."""
_RUNTIME_ERROR_PREFIXES = (
    "failed: starting container failed: ",
    "starting container failed: ",
    "failed to create task for container: ",
    "failed to create shim task: ",
    "OCI runtime create failed: ",
    "runc create failed: ",
    "unable to start container process: ",
)
"""Prefixes that the engine, shim and OCI runtime add to the root cause."""


class ServicesNotRunning(CliError):
    """The project was deployed, but some of its services are not running."""

    def __init__(self, cause: str, *, code: int | None = None, hints: str = "") -> None:
        super().__init__(cause + hints, code=code)
        self._cause = cause

    @property
    def cause(self) -> str:
        """The message without its hints, which do not apply in watch mode or before an automatic rollback."""
        return self._cause


class Failure(NamedTuple):
    """The reason a service is not running, and the ID of a task whose log may have details."""

    reason: str
    task: str = ""


def extract_failure(explanation: Json) -> Failure:
    """Extract the primary failure from the daemon's explanation of a service."""
    tasks: Sequence[Json] = explanation["Tasks"]
    for task in tasks:
        if task["State"] in _FAILED_STATES:
            return Failure(_shorten_reason(task["Reasons"][0]), str(task["ID"]))
    if not tasks:
        return Failure("; ".join(explanation["Reasons"]))
    task = tasks[0]
    nodes = [*format_node_rejections(task["Nodes"], limit=_MAX_NODE_REASONS)]
    if nodes:
        # The first reason is only a node count. Later ones may suggest a fix.
        return Failure("; ".join([f"no eligible node: {'; '.join(nodes)}", *task["Reasons"][1:]]))
    return Failure(task["Reasons"][0], str(task["ID"]))


def _shorten_reason(reason: str) -> str:
    """Strip runtime prefixes from a task's failure reason."""
    shortened = reason
    for wrapper in _RUNTIME_ERROR_PREFIXES:
        shortened = shortened.removeprefix(wrapper)
    if shortened == reason:
        return reason
    return f"cannot start: {shortened.removesuffix(': unknown')}"


# -- waiting for services ------------------------------------------------------------------------------------
def wait_until_running(
    session: Session,
    project: str,
    targets: Mapping[str, Target],
    options: WaitOptions,
    attached: Collection[str] = (),
    *,
    is_for_run: bool = False,
) -> None:
    """Show the services' progress until they are healthy.

    On failure, prints the last log lines and raises ServicesNotRunning with the reasons and a hint. The
    caller prints the complete logs of the `attached` services. With `is_for_run`, no rollback is suggested,
    because it would undo the previous release too.
    """
    unchanged = [name for name, target in targets.items() if options.revision and target.since is None]
    can_roll_back = options.stack and options.revision > 1 and not (is_for_run or options.is_rollback)
    rollback = str(format_rollback_command(project, is_project=True)) if can_roll_back else ""
    display = ProjectProgressDisplay(session, project, unchanged=unchanged, rollback=rollback)
    try:
        with explain_interrupt(_describe_ongoing(session, options, is_for_run=is_for_run)):
            wait_for_services(session, targets, options._replace(is_project=True), display.show)
    except ServicesFailed as error:
        services = fetch_deployed_project(session, project).services
        reasons = {
            name: _diagnose_service(session, services.get(name), name, row, show_log=name not in attached)
            for name, row in error.services.items()
        }
        if options.revision and (
            unknown := [
                name for name, row in error.services.items() if row.is_rolled_back and not row.task_id
            ]
        ):
            print_logs_of_failed_tasks(session, project, options.revision, unknown)
        message = _format_failures(reasons, timed_out=error.timed_out)
        hints = "" if error.timed_out else f"\nFix the problem, then run `{session.up_command}` again"
        if options.stack and not is_for_run:
            hints = _advise_rollback(session, project, error.services.values(), hints)
            hints = "\n".join(
                line for line in hints.split("\n") if not line or line.lower() not in message.lower()
            )
        raise ServicesNotRunning(
            wrap_message(session, message), code=error.code, hints=wrap_message(session, hints)
        ) from error
    except ConvergenceError as error:
        # The deployment can fail and be rolled back before a poll shows which task caused that.
        if options.revision:
            print_logs_of_failed_tasks(session, project, options.revision, targets)
        raise ServicesNotRunning(wrap_message(session, error.message), code=error.code) from error


def _describe_ongoing(session: Session, options: WaitOptions, *, is_for_run: bool) -> str:
    if not options.stack:
        return fill_template(STILL_STARTING)
    text = describe_ongoing(options.stack)
    if options.revision > 1 and not is_for_run:
        text += f"\nTo cancel it, run `{format_rollback_command(options.stack, is_project=True)}`"
    return wrap_message(session, text)


def _advise_rollback(session: Session, project: str, failed: Collection[Progress], hints: str) -> str:
    revisions = get_or_none(session.client, f"{stack_path(project)}/deployments") or ()
    if revisions and "WaysOut" in revisions[0]:
        return "".join(f"\n{escape_control_chars(line)}" for line in revisions[0]["WaysOut"])
    # The services of the same build go back too, although they have not failed.
    status = (
        get_or_none(session.client, f"{stack_path(project)}/deployments/{revisions[0]['Revision']}")
        if revisions
        else None
    )
    undone = {row["Name"] for row in (status or {}).get("Services", ()) if row.get("IsRolledBack")}
    if not (goal := _describe_rollback_goal(revisions, failed, undone)):
        return hints
    if names := [name.removeprefix(f"{project}_") for item in revisions for name in item.get("Upgraded", ())]:
        return (
            hints
            + f"\nKeep the new image of {', '.join(names)}, whose data the earlier one may no longer read"
        )
    return f"{hints}\nTo {goal}, run `{format_rollback_command(project, is_project=True)}`"


def _describe_rollback_goal(revisions: Sequence[Json], failed: Collection[Progress], undone: set[str]) -> str:
    """Return what a rollback would achieve, or "" if there is nothing for it to do."""
    states = ["" if item.get("IsForRun") else item["State"] for item in revisions]
    if "successful" not in states or states[0] == "successful":
        return ""
    if not all(row.is_rolled_back for row in failed):
        return "restore the last working version"
    # A service's own rollback leaves its files as they are.
    rest = set[str]()
    for revision in revisions[: states.index("successful")]:
        if revision.get("Outcome") == RevisionOutcome.ROLLED_BACK:
            continue
        summary = revision.get("Summary") or {}
        rest.update(summary.get("Created", ()), summary.get("Removed", ()), revision.get("ChangedFiles", ()))
        rest.update({*summary.get("Updated", ())} - {row.name for row in failed} - undone)
    return "undo the rest of the deployment" if rest else ""


def print_logs_of_failed_tasks(
    session: Session, project: str, revision: int, names: Collection[str] | None = None
) -> None:
    """Print the last log lines of each service's latest task that has failed since the revision.

    `names` limits this to some services.
    """
    with suppress(CliError):  # the outcome is already known, so an error must not replace it
        index = fetch_deployment(session, project, revision).get("Index", 0)
        tasks = session.client.list("/tasks", {"label": [f"{NAMESPACE_LABEL}={project}"]})
        failed = {
            task["ServiceID"]: task["ID"]
            for task in sorted(tasks, key=lambda task: task["CreatedAt"])
            if task["Status"]["State"] == "failed" and task["Version"]["Index"] > index
        }
        for name, service in fetch_deployed_project(session, project).services.items():
            if names is None or name in names:
                _print_task_log(session, Failure("", failed.get(service["ID"], "")), name, service)


def _format_failures(reasons: Mapping[str, str], *, timed_out: bool) -> str:
    # Collapse newlines, so that process output in a reason does not look like separate messages.
    lines = [f"{name}: {' '.join(reason.split())}" for name, reason in reasons.items()]
    if timed_out:
        return "\n".join(["timed out waiting for services to start", *lines])
    return "\n".join(lines)


def _diagnose_service(
    session: Session, service: Json, name: str, row: Progress, *, show_log: bool = True
) -> str:
    """Fetch the reason a service is not running, and print the failed task's last log lines."""
    if service is None or row.code == ProgressCode.SERVICE_REMOVED:
        return "removed by another client"
    explanation = get_or_none(session.client, f"/shoal/services/{service['ID']}/why")
    if (
        explanation is None
        or row.is_rolled_back
        or row.code in (ProgressCode.NO_TASKS, ProgressCode.PORT_NOT_LISTENING, "error_rate_exceeded")
    ):
        if show_log:
            _print_task_log(session, Failure("", row.task_id), name, service)
        if row.is_rolled_back and row.update_state == "rollback_completed" and row.task_id:
            return f"{_shorten_reason(row.message)}; the service was rolled back"
        return explain_failure(session.client, row)
    hook_job = pre_start_job_name(explanation["Name"])
    # If the pre-start hook failed, the service is merely pending, so report the hook's failure.
    if _has_pre_start_failed(explanation):
        hook_explanation = get_or_none(session.client, f"/shoal/services/{hook_job}/why")
        failure = extract_failure(hook_explanation or explanation)
        _print_task_log(session, failure, f"{name}-pre_start")
        return f"`pre_start` hook: {failure.reason}"
    # The explanation also lists the tasks of earlier releases, which failed for reasons of their own.
    if (
        row.task_id
        and (task := get_or_none(session.client, f"/shoal/tasks/{row.task_id}/why"))
        and task["Reasons"]
    ):
        explanation = {**explanation, "Tasks": [task]}
    failure = extract_failure(explanation)
    if show_log:
        _print_task_log(session, failure, name, service)
    if _lacks_room_for_start_first(explanation):
        return f"{failure.reason}. {_STOP_FIRST_HINT}"
    suffix = "; the progress deadline has passed" if row.code == PROGRESS_DEADLINE_EXCEEDED else ""
    return f"{failure.reason}{suffix}" if failure.reason else row.message


def _lacks_room_for_start_first(explanation: Json) -> bool:
    return any(
        (cause.get("Details") or {}).get("LacksCapacity") and cause["Code"] == "updating"
        for cause in explanation.get("Causes") or ()
    )


def _has_pre_start_failed(explanation: Json) -> bool:
    return any(cause["Code"] == "pre_start_failed" for cause in explanation["Causes"])


def _print_task_log(session: Session, failure: Failure, name: str, service: Json = None) -> None:
    """Print the last log lines of the failed task."""
    task = get_or_none(session.client, f"/tasks/{failure.task}") if failure.task else None
    if not ((task or {}).get("Status") or {}).get("ContainerStatus"):
        return  # no container, so no logs
    slot = "" if service is None else format_slot(service, task)
    try:
        print_log_tail(session, task, f"{name}-{slot}" if slot else name, _LOG_TAIL_LINES)
    except CliError as error:
        session.warn(error.message)  # the node may be down; the reason is still reported
        return
    for text in explain_denied_writes(session.client, failure.task):
        session.warn_once(f"! {text}")
