"""Follow service logs until the containers exit, for `up` and `logs --follow`."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from threading import Thread
from typing import NamedTuple

from shoal.cli.project.logs import LogOptions, LogPosition, show_logs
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
from shoal_common.text.escape import escape_control_chars

_POLL_INTERVAL = 1.0
_LOG_DRAIN_TIMEOUT = 0.5
"""Seconds that `logs` waits for the final log lines after the containers exit."""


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

    @property
    def aborts(self) -> bool:
        """True if a container's exit stops the services. See `abort_on_exit.py`."""
        return self.condition in (ExitCondition.FIRST_EXITED, ExitCondition.FIRST_FAILED)


class AttachedLogs:
    """Prints the logs of an attached `up` in the background. A log error is only a warning."""

    def __init__(self, session: Session, project: DeployedProject, options: LogOptions) -> None:
        self._session, self._project, self._options = session, project, options
        self._position = LogPosition()

    def follow(self, targets: Sequence[ProjectTarget]) -> None:
        Thread(target=self._show, args=(targets,), kwargs={"follow": True}, daemon=True).start()

    def finish(self, targets: Sequence[ProjectTarget]) -> None:
        """Stop following, and print the lines that have not arrived yet."""
        self._show(targets, follow=False)

    def _show(self, targets: Sequence[ProjectTarget], *, follow: bool) -> None:
        select = self._position.record if follow else self._position.skip_printed
        try:
            show_logs(self._session, self._project, targets, self._options._replace(follow=follow), select)
        except CliError as error:
            self._session.warn_once(error.message)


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
    """Stream logs until all containers have exited or were removed. As in Compose, the exit code is 0."""
    logs_only = policy.condition is ExitCondition.LOGS_ENDED
    failures = []

    def show() -> None:
        try:
            show_logs(session, project, targets, options)
        except CliError as error:
            failures.append(error)

    # Log reads can block for hours, so use a thread and poll for container exits here.
    reader, logs = Thread(target=show, daemon=True), AttachedLogs(session, project, options)
    if logs_only:
        reader.start()
    else:
        logs.follow(targets)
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
        poller.pause()
    if logs_only:
        reader.join(_LOG_DRAIN_TIMEOUT)
    else:
        logs.finish(targets)
    if failures:
        raise failures[0]
    return 0


def describe_exit(task: ProjectTask) -> str:
    """Return the line that reports the end of a task."""
    if task.exit_code is not None:
        return f"{task.service}-{task.slot} exited with code {task.exit_code}"
    reason = escape_control_chars(task.task["Status"].get("Err") or task.state)
    return f"{task.service}-{task.slot} has no exit code: {reason}"


def _report_exits(session: Session, tasks: Sequence[ProjectTask], reported: set[str] | None) -> set[str]:
    """Print the containers that exited since the last poll, and return the IDs of all exited tasks.

    `reported` is the previous result, or None on the first poll, whose exits `up` has already reported.
    """
    exited = {str(task.task["ID"]): task for task in tasks if task.state in TERMINAL_STATES}
    for task_id, task in exited.items():
        if reported is not None and task_id not in reported:
            session.print_line(describe_exit(task))
    session.out.flush()
    return {*exited, *(reported or ())}
