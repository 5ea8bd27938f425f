"""Shows the progress of a reboot or an upgrade, and keeps polling while the connected daemon restarts."""

from __future__ import annotations

from contextlib import closing
from typing import NamedTuple

from shoal.cli.services import restarts
from shoal.cli.services.progress_line import ProgressDisplay
from shoal.cli.session import Session
from shoal.client.connection.client import ApiReader, Client, Json
from shoal.client.errors import CliError, ConvergenceError
from shoal.client.flags.parser import Flags
from shoal.client.waiting import Pace, Waiter
from shoal_common.api.services.progress import ProgressCode
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Suggestion

POLL_INTERVAL = 1.0
REQUEST_TIMEOUT = 30.0
"""Seconds. A host that reboots may never close the connection."""
RECONNECT_MARGIN = 60.0
"""Seconds that the daemon may be away beyond the operation's own timeout."""


class OperationKind(NamedTuple):
    path: str
    noun: str
    participle: str
    resume_command: Suggestion
    cancel_command: Suggestion


def check_services(session: Session, flags: Flags) -> restarts.Affected:
    """Return the services to wait for. Any of them may run on the nodes, or depend on one that does."""
    targets = {} if flags.is_enabled("detach") else restarts.fetch_targets(session)
    return restarts.check_beforehand(session, targets)


def watch_operation(
    session: Session, kind: OperationKind, operation_id: str, affected: restarts.Affected
) -> None:
    """Follow the operation on a connection of its own, then wait for the `affected` services."""
    client = Client(session.client.endpoint, timeout=REQUEST_TIMEOUT)
    ongoing = (
        f"The {kind.noun} continues in the background. To follow it, run `{Suggestion('status')}`. To end "
        f"it, run `{kind.cancel_command}`"
    )
    with closing(client), Waiter(session, ongoing, pace=Pace.every(POLL_INTERVAL)) as waiter:
        status = follow_operation(session, waiter, client, kind, operation_id)
    session.close()  # the daemon may have restarted
    if status["State"] == "halted":
        # The leader halts if a replica does not come back, and also for reasons that concern only the node.
        is_blamed = any(
            row.task_id and row.code != ProgressCode.NO_ELIGIBLE_NODE and name not in affected.unhealthy
            for name, row in restarts.find_unhealthy(session, affected.targets).items()
        )
        raise (ConvergenceError if is_blamed else CliError)(
            escape_control_chars(f"the {kind.noun} halted at node {status['Node']}: {status['Message']}")
            + f"\nTo continue, run `{kind.resume_command}`. To give up, run `{kind.cancel_command}`"
        )
    restarts.wait_for_restart(session, affected, f"the {kind.noun} is complete", is_maintenance=True)


def follow_operation(
    session: Session, waiter: Waiter, client: ApiReader, kind: OperationKind, operation_id: str
) -> Json:
    """Show progress until the operation completes or halts, and return its status. Raises CliError."""
    display, reported = ProgressDisplay(session), 0
    while True:
        status = waiter.poll(lambda: client.get(kind.path))
        waiter.outage_timeout = status["Timeout"] / 1e9 + RECONNECT_MARGIN
        if status["ID"] != operation_id:
            raise CliError(
                f"the {kind.noun} has ended, and another one was started. Run `{Suggestion('status')}` for "
                "details"
            )
        if len(status["Done"]) > reported or status["State"] != "running":
            display.clear()
        for name in status["Done"][reported:]:
            session.print_line(f"{name}: {kind.participle}")
        reported = len(status["Done"])
        if status["State"] in ("completed", "halted"):
            return status
        if status["State"] != "running":
            raise CliError(f"the {kind.noun} was canceled")
        if status["Node"] in status["Pending"]:
            display.show(f"{status['Node']}: {status['Message']}")
        waiter.pause()
