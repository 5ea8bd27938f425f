"""Follow service logs until the containers exit, for `up` and `logs --follow`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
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
    fetch_deployed_project,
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
    *,
    ended_earlier: Collection[str] = (),
) -> None:
    """Stream the logs of all services that aren't hidden, until the targets have exited or were removed."""
    logs, reported = AttachedLogs(session, project, options), set(ended_earlier)
    logs.follow(project.resolve_targets(()))
    poller = Poller(session, pace=Pace.every(_POLL_INTERVAL))
    while True:
        targets, tasks = _fetch_remaining_tasks(session, project, targets)
        if not targets or (policy.condition is ExitCondition.ALL_EXITED and are_all_finished(project, tasks)):
            break
        _report_exits(session, tasks, reported)
        poller.pause()
    logs.finish(_drop_removed(session, project, project.resolve_targets(())))
    _report_exits(session, tasks, reported)


def follow_project(
    session: Session,
    project: DeployedProject,
    select: Callable[[DeployedProject], Sequence[ProjectTarget]],
    options: LogOptions,
) -> None:
    """Stream logs, also of services that are deployed later, until the containers exit or the streams end."""
    failures: list[CliError] = []
    readers: list[Thread] = []
    followed: set[str] = set()

    def show(deployed: DeployedProject, targets: Sequence[ProjectTarget], tail: str) -> None:
        try:
            show_logs(session, deployed, targets, options._replace(tail=tail))
        except CliError as error:
            failures.append(error)

    targets, tasks = _fetch_remaining_tasks(session, project, select(project))
    reported = {task.task["ID"] for task in tasks if task.state in TERMINAL_STATES}
    poller = Poller(session, pace=Pace.every(_POLL_INTERVAL))
    while True:
        if new := [target for target in targets if project.services[target.service]["ID"] not in followed]:
            # Log reads can block for hours, so use a thread and poll for container exits here.
            tail = "all" if readers else options.tail
            readers.append(Thread(target=show, args=(project, new, tail), daemon=True))
            readers[-1].start()
            followed.update(project.services[target.service]["ID"] for target in new)
        elif are_all_finished(project, tasks) or not any(reader.is_alive() for reader in readers):
            break
        poller.pause()
        project = fetch_deployed_project(session, project.name)
        targets, tasks = _fetch_remaining_tasks(session, project, select(project))
        _report_exits(session, tasks, reported)
    for reader in readers:
        reader.join(_LOG_DRAIN_TIMEOUT)
    if failures:
        raise failures[0]


def _fetch_remaining_tasks(
    session: Session, project: DeployedProject, targets: Sequence[ProjectTarget]
) -> tuple[Sequence[ProjectTarget], list[ProjectTask]]:
    """Return the targets that no other client has removed, and their tasks."""
    while targets:
        try:
            return targets, fetch_project_tasks(session, project, targets)
        except ApiError as error:
            remaining = _drop_removed(session, project, targets) if error.status == 404 else targets
            if len(remaining) == len(targets):
                raise  # the error has another cause, so a retry would not help
            targets = remaining
    return [], []


def _drop_removed(
    session: Session, project: DeployedProject, targets: Sequence[ProjectTarget]
) -> list[ProjectTarget]:
    ids = {service["ID"] for service in list_project_services(session, project.name)}
    return [target for target in targets if project.services[target.service]["ID"] in ids]


def describe_exit(task: ProjectTask) -> str:
    """Return the line that reports the end of a task."""
    if task.exit_code is not None:
        return f"{task.service}-{task.slot} exited with code {task.exit_code}"
    reason = escape_control_chars(task.task["Status"].get("Err") or task.state)
    return f"{task.service}-{task.slot} has no exit code: {reason}"


def _report_exits(session: Session, tasks: Sequence[ProjectTask], reported: set[str]) -> None:
    """Print the exits of the tasks that are not in `reported`, and add them to it."""
    for task in tasks:
        if task.state in TERMINAL_STATES and task.task["ID"] not in reported:
            reported.add(task.task["ID"])
            session.print_line(describe_exit(task))
    session.out.flush()
