"""Follow service logs until the containers exit, for `up` and `logs --follow`."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from threading import Thread
from typing import NamedTuple

from shoal.cli.project.logs import LogOptions, show_logs
from shoal.cli.session import Session
from shoal.client.errors import ApiError, CliError
from shoal.client.waiting import Pace, Poller
from shoal.deploy.deployed import (
    TERMINAL_STATES,
    DeployedProject,
    ProjectTarget,
    ProjectTask,
    fetch_project_tasks,
    list_project_services,
)
from shoal.deploy.project import lifecycle

_POLL_INTERVAL = 1.0
_LOG_DRAIN_TIMEOUT = 0.5
"""Seconds to wait for the final log lines after the containers exit."""


class ExitCondition(Enum):
    """The condition that ends an attached command, other than Ctrl+C."""

    ALL_EXITED = auto()
    LOGS_ENDED = auto()
    """All containers have exited, or the log streams have ended, as with `--until`."""
    REMOVED = auto()
    """All services were removed. Used with --watch, where an edit restarts exited services."""
    FIRST_EXITED = auto()
    FIRST_FAILED = auto()


class ExitPolicy(NamedTuple):
    """When an attached command exits, and which service supplies its exit code."""

    condition: ExitCondition = ExitCondition.ALL_EXITED
    exit_code_from: str = ""
    """If empty, the first service to exit is used."""


def are_all_finished(project: DeployedProject, tasks: Sequence[ProjectTask]) -> bool:
    """Return True if all tasks are finished, with no replacement or scheduled run pending."""
    for task in tasks:
        runs = (project.services[task.service].get("Shoal") or {}).get("Runs") or {}
        if not task.is_finished or "Next" in runs:
            return False
    return True


def follow_until_exit(
    session: Session,
    project: DeployedProject,
    targets: Sequence[ProjectTarget],
    options: LogOptions,
    policy: ExitPolicy,
) -> int:
    """Stream logs until the exit condition is met, and return the exit code.

    With FIRST_EXITED or FIRST_FAILED, all services are then stopped, as in Compose. A log error is fatal for
    `logs` but only a warning for `up`.
    """
    logs_only = policy.condition is ExitCondition.LOGS_ENDED
    failures = []

    def show() -> None:
        try:
            show_logs(session, project, targets, options)
        except CliError as error:
            failures.append(error)
            if not logs_only:
                session.warn(error.message)

    # Log reads can block for hours, so use a thread and poll for container exits here.
    reader = Thread(target=show, daemon=True)
    reader.start()
    reported: set[str] | None = None
    poller = Poller(session, pace=Pace.every(_POLL_INTERVAL))
    while True:
        try:
            tasks = fetch_project_tasks(session, project, targets)
        except ApiError as error:
            if error.status != 404:
                raise
            # Another client removed services, for example with `down`.
            ids = {service["ID"] for service in list_project_services(session, project.name)}
            remaining = [target for target in targets if project.services[target.service]["ID"] in ids]
            # The 404 has another cause, so a retry would not help.
            if len(remaining) == len(targets):
                raise
            targets, tasks = remaining, []
            if targets:
                continue
        reported = _report_exits(session, tasks, reported)
        is_done = (
            not targets if policy.condition is ExitCondition.REMOVED else are_all_finished(project, tasks)
        )
        if is_done or (logs_only and not reader.is_alive()):
            break
        exited = [task for task in tasks if task.state in TERMINAL_STATES]
        if policy.condition is ExitCondition.FIRST_FAILED:
            exited = [task for task in exited if task.exit_code]
        if exited and policy.condition in (ExitCondition.FIRST_EXITED, ExitCondition.FIRST_FAILED):
            break
        poller.pause()
    reader.join(_LOG_DRAIN_TIMEOUT)
    if logs_only and failures:
        raise failures[0]
    if policy.condition in (ExitCondition.ALL_EXITED, ExitCondition.LOGS_ENDED, ExitCondition.REMOVED):
        return 0
    exited = [task for task in tasks if task.state in TERMINAL_STATES]
    if not exited:
        return 0  # another client removed the services
    # Prefer a failure if several containers exited within one poll interval.
    first = (
        max(exited, key=lambda task: task.exit_code)
        if policy.condition is ExitCondition.FIRST_FAILED
        else exited[0]
    )
    return _stop_and_get_exit_code(session, project, targets, first, policy.exit_code_from)


def _report_exits(session: Session, tasks: Sequence[ProjectTask], reported: set[str] | None) -> set[str]:
    """Print the containers that exited since the last poll, and return the IDs of all exited tasks.

    `reported` is the previous result, or None on the first poll, whose exits `up` has already reported.
    """
    exited = {str(task.task["ID"]): task for task in tasks if task.state in TERMINAL_STATES}
    for task_id, task in exited.items():
        if reported is not None and task_id not in reported:
            session.print_line(f"{task.service}-{task.slot} exited with code {task.exit_code}")
    session.out.flush()
    return {*exited, *(reported or ())}


def _stop_and_get_exit_code(
    session: Session,
    project: DeployedProject,
    targets: Sequence[ProjectTarget],
    first_exited: ProjectTask,
    exit_code_from: str,
) -> int:
    """Stop all services and return the exit code of service `exit_code_from`, or of `first_exited` by
    default.
    """
    lifecycle.stop_services(session, project, dict.fromkeys(target.service for target in targets))
    if not exit_code_from or exit_code_from == first_exited.service:
        return first_exited.exit_code
    tasks = fetch_project_tasks(session, project, [ProjectTarget(exit_code_from)])
    return tasks[0].exit_code if tasks else 0
