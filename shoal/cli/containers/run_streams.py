"""Standard stream attachment for one-off containers on any node.

The node creates the container but holds it at a start gate (`worker.tasks.start_gate`). The client attaches
and then releases it, so no input or output is lost.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from shoal.cli.containers import attach
from shoal.cli.containers.attach import AttachOptions, exit_code_for_start_error
from shoal.cli.session import Session
from shoal.client.connection.client import get_or_none
from shoal.client.errors import ApiError, CliError
from shoal.client.waiting import QUICK, Waiter
from shoal.deploy.deployed import TERMINAL_STATES, ProjectTask
from shoal_common.api.services.start_on_attach import KILL_ON_DISCONNECT
from shoal_common.text.escape import escape_control_chars

_EXIT_NOT_RUN = 125
"""Exit code if the command did not run, as in `docker run`."""
_REPORT_INTERVAL = 3.0
"""Seconds between checks for why the container has not started."""
_NOT_HELD_STATUSES = (404, 409)
_FORWARDED_SIGNALS = ("SIGINT", "SIGQUIT", "SIGUSR1", "SIGUSR2")
"""SIGHUP and SIGTERM are not forwarded. They terminate the client, which stops the container."""


def run_attached(
    session: Session,
    service_id: str,
    *,
    tty: bool,
    interactive: bool,
    quiet: bool,
    kill_on_disconnect: bool = False,
) -> int:
    """Attach to the job's container until it exits, and return its exit code.

    `quiet` suppresses "Waiting" messages. With `kill_on_disconnect`, the node kills the container if this
    process dies.
    """
    streams = AttachOptions(
        ("stdin", "stdout", "stderr"), tty, signals=_FORWARDED_SIGNALS, forward_stdin=interactive
    )
    tasks = _poll_task(session, service_id, quiet=quiet)
    while True:
        task = next(tasks)
        if task.container and task.state == "starting":
            try:
                with ExitStack() as stack:
                    start = partial(_release, session, task.container, stack if kill_on_disconnect else None)
                    return attach.attach_and_wait(session, task.container, streams, start=start)
            except ApiError as error:
                if error.status not in _NOT_HELD_STATUSES:
                    raise
        elif _check_started(session, task):
            raise CliError(
                "cannot attach: another client has started the container. Run the command again",
                code=_EXIT_NOT_RUN,
            )


def wait_until_started(session: Session, service_id: str, *, quiet: bool) -> None:
    """Wait for the container of a detached job to start. Raises CliError if it can't."""
    for task in _poll_task(session, service_id, quiet=quiet):
        if _check_started(session, task):
            return


def wait_until_exit_is_reported(session: Session, service_id: str) -> None:
    """Wait until the managers agree with the engine. The container is still running if the user detached."""
    for task in _poll_task(session, service_id, quiet=True):
        if task.state in TERMINAL_STATES or _fetch_container_status(session, task.container) == "running":
            return


def _check_started(session: Session, task: ProjectTask) -> bool:
    """Return True if the task's process has started. Raises CliError if it never will."""
    if task.state not in TERMINAL_STATES:
        return task.state == "running"
    if not task.container or _fetch_container_status(session, task.container) == "created":
        reason = escape_control_chars(str(task.task["Status"].get("Err") or ""))
        raise CliError(f"container failed to start: {reason}", code=_EXIT_NOT_RUN)
    return True


def _poll_task(session: Session, service_id: str, *, quiet: bool) -> Iterator[ProjectTask]:
    """Yield the job's task again and again, and report why it is waiting."""
    report_at, last_reason = time.monotonic() + _REPORT_INTERVAL, ""
    waiter = Waiter(session, pace=QUICK)
    while True:
        reason = ""
        for task in waiter.poll(lambda: session.client.list("/tasks", {"service": [service_id]})):
            reason = escape_control_chars(str(task["Status"].get("Err") or ""))
            yield ProjectTask("", "", task)
        if not quiet and time.monotonic() >= report_at:
            report_at = time.monotonic() + _REPORT_INTERVAL
            reason = reason or _fetch_pending_reason(session, service_id)
            if reason not in ("", last_reason):
                last_reason = reason
                session.warn(f"Waiting: {reason}")
        waiter.pause()


def _fetch_pending_reason(session: Session, service_id: str) -> str:
    """Return why the job is pending, such as an unmet dependency. A pending job may not have a task yet."""
    explanation = get_or_none(session.client, f"/shoal/services/{service_id}/why") or {}
    return escape_control_chars("; ".join(explanation.get("Reasons") or ()))


def _release(session: Session, container: str, lifetime: ExitStack | None) -> None:
    """Start a container whose start the node delayed until the client attached.

    The node kills it when `lifetime` is closed.
    """
    try:
        session.client.post(f"/containers/{container}/release")
    except ApiError as error:
        if error.status in _NOT_HELD_STATUSES:
            raise
        raise CliError(error.message, code=exit_code_for_start_error(error.daemon_message)) from error
    if lifetime is not None:
        query = {KILL_ON_DISCONNECT: True}
        lifetime.callback(session.client.stream(f"/containers/{container}/wait", query, method="POST").close)


def _fetch_container_status(session: Session, container: str) -> str:
    return str(session.client.get(f"/containers/{container}/json")["State"]["Status"])
