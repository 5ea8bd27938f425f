"""Shows the progress of a reboot or an upgrade, and keeps polling while the connected daemon restarts."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from cli.commands.volume_move import ProgressDisplay
from cli.services.deployment_progress import EXIT_INTERRUPTED
from cli.session import Session
from client.connection.client import ApiReader, Client, Json
from client.errors import ApiError, CliError, SilentExit
from cluster.text.escape import escape_control_chars

POLL_INTERVAL = 1.0
REQUEST_TIMEOUT = 30.0
"""Seconds. A host that reboots may never close the connection."""
RECONNECT_MARGIN = 60.0
"""Seconds that the daemon may be away beyond the operation's own timeout."""


class OperationKind(NamedTuple):
    path: str
    noun: str
    participle: str
    resume_command: str
    cancel_command: str


def watch_operation(session: Session, kind: OperationKind, operation_id: str) -> None:
    """Follow the operation on a connection of its own. Ctrl+C leaves the operation running."""
    client = Client(session.client.endpoint, timeout=REQUEST_TIMEOUT)
    try:
        follow_operation(session, client, kind, operation_id)
    except KeyboardInterrupt:
        session.print_line(
            f"The {kind.noun} continues in the background. To end it, run `{kind.cancel_command}`"
        )
        raise SilentExit(EXIT_INTERRUPTED) from None
    finally:
        client.close()


def follow_operation(
    session: Session,
    client: ApiReader,
    kind: OperationKind,
    operation_id: str,
    *,
    sleep: Callable[[float], None] = time.sleep,
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Show progress until the operation ends. Raises CliError unless it completes."""
    display, reported = ProgressDisplay(session), 0
    reconnect_timeout, last_contact = RECONNECT_MARGIN, clock()
    while True:
        try:
            status = client.get(kind.path)
        except CliError as error:
            if isinstance(error, ApiError) and error.status < 500:
                raise
            if clock() - last_contact > reconnect_timeout:
                raise CliError(
                    f"lost contact with the cluster: {error.message}. Check the host that was being "
                    f"{kind.participle}, or run `shoal status` on another manager"
                ) from error
            display.show("waiting for the manager to respond", "waiting for the manager to respond")
            sleep(POLL_INTERVAL)
            continue
        reconnect_timeout, last_contact = status["Timeout"] / 1e9 + RECONNECT_MARGIN, clock()
        if status["ID"] != operation_id:
            raise CliError(
                f"the {kind.noun} has ended, and another one was started. Run `shoal status` for details"
            )
        if len(status["Done"]) > reported or status["State"] != "running":
            display.clear()
            display = ProgressDisplay(session)
        for name in status["Done"][reported:]:
            session.print_line(f"{name}: {kind.participle}")
        reported = len(status["Done"])
        if status["State"] != "running":
            _check_outcome(kind, status)
            return
        if status["Node"] in status["Pending"]:
            text = f"{status['Node']}: {status['Message']}"
            display.show(text, text)
        sleep(POLL_INTERVAL)


def _check_outcome(kind: OperationKind, status: Json) -> None:
    if status["State"] == "halted":
        raise CliError(
            escape_control_chars(f"the {kind.noun} halted at node {status['Node']}: {status['Message']}")
            + f"\nTo continue, run `{kind.resume_command}`. To give up, run `{kind.cancel_command}`"
        )
    if status["State"] != "completed":
        raise CliError(f"the {kind.noun} was canceled")
