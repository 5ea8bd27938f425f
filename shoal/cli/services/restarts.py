"""Ends a command that restarts tasks without updating their services, such as a restore, a move or a drain.

The operation's own status only says that it has finished. Whether the services work afterward is the
managers' verdict, as for an update.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from shoal.cli.services.progress_line import ProgressDisplay, describe_wait
from shoal.cli.session import Session
from shoal.client.connection.client import Json, encode_filters
from shoal.client.errors import ConvergenceError
from shoal.client.waiting import Waiter, explain_interrupt
from shoal.deploy.progress import PROGRESS_DEADLINE_EXCEEDED, Progress, Result, Target, WaitOptions
from shoal.deploy.wait import ServicesFailed, fetch_progress, wait_for_services
from shoal_common.api.services.progress import ProgressCode, ProgressState
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import join_names
from shoal_common.text.suggestion import Suggestion
lazy from shoal.cli.services.convergence import explain_failure


class Affected(NamedTuple):
    """The services whose tasks an operation restarts."""

    targets: Mapping[str, Target]
    replica: int = 0
    """The only replica that is restarted, or 0."""
    unhealthy: Collection[str] = ()
    """Services that already had a problem, which is not the operation's fault."""


# -- which services are affected -----------------------------------------------------------------------------
def fetch_targets(session: Session, references: Collection[str] | None = None) -> dict[str, Target]:
    """Return the services with these names or IDs, by default all. Omits jobs, which do not stay running."""
    services = Waiter(session).get("/services") if references is None or references else ()
    return {
        service["Spec"]["Name"]: Target(service["ID"])
        for service in sorted(services, key=lambda service: service["Spec"]["Name"])
        if (references is None or service["ID"] in references or service["Spec"]["Name"] in references)
        and not any(mode.endswith("Job") for mode in service["Spec"].get("Mode") or ())
    }


def fetch_node_services(session: Session, node_ids: Collection[str]) -> dict[str, Target]:
    query = encode_filters({"node": [*node_ids], "desired-state": ["running", "ready"]})
    return fetch_targets(session, {task["ServiceID"] for task in Waiter(session).get("/tasks", query)})


def fetch_volume_users(session: Session, name: str, earlier: Iterable[Json] = ()) -> Affected:
    """Return the users of a volume. An `earlier` listing adds the tasks that have since failed for good."""
    tasks = _find_volume_tasks([*earlier, *Waiter(session).get("/shoal/volumes")], name)
    slots = {task.rpartition(".")[2] for task in tasks}
    slot = slots.pop() if len(slots) == 1 else ""
    targets = fetch_targets(session, {task.rpartition(".")[0] for task in tasks})
    return Affected(targets, replica=int(slot) if slot.isdecimal() else 0)


def _find_volume_tasks(volumes: Collection[Json], name: str) -> set[str]:
    """Return the names of a volume's tasks. Volumes that share a task are moved and restored together."""
    groups = [(volume["Name"], {task["Name"] for task in volume.get("Tasks") or ()}) for volume in volumes]
    tasks = set[str]().union(*(users for volume, users in groups if volume == name))
    while added := set[str]().union(*(users for _, users in groups if users & tasks)) - tasks:
        tasks |= added
    return tasks


def check_beforehand(
    session: Session, targets: Mapping[str, Target], *, awaiting_node: Collection[str] = ()
) -> Affected:
    """Note which services are already unhealthy. Call this before the operation starts.

    The operation is expected to repair the services in `awaiting_node` if they only lack a node.
    """
    unhealthy = {
        name
        for name, row in find_unhealthy(session, targets).items()
        if not (name in awaiting_node and row.code == ProgressCode.NO_ELIGIBLE_NODE)
    }
    return Affected(targets, unhealthy=unhealthy)


def find_unhealthy(session: Session, targets: Mapping[str, Target]) -> dict[str, Progress]:
    """Return the services that are not healthy now, including those that are between two crashes."""
    return {
        name: row._replace(message="it has just crashed") if row.state == ProgressState.HEALTHY else row
        for name, row in fetch_progress(session, targets).items()
        if row.code != ProgressCode.SERVICE_REMOVED
        and (row.state != ProgressState.HEALTHY or row.uptime < row.min_uptime)
    }


# -- the verdict ---------------------------------------------------------------------------------------------
def wait_for_restart(
    session: Session, affected: Affected, done: str, *, undo: str = "", is_maintenance: bool = False
) -> None:
    """Wait until the services are healthy. Raises ConvergenceError with the cause if one is not.

    `done` says what has happened, such as "volume data was moved". `undo` is a sentence on how to revert
    that. With `is_maintenance`, a service that still serves may have replicas that wait for their node.
    """
    targets = {name: target for name, target in affected.targets.items() if name not in affected.unhealthy}
    options = WaitOptions(is_restart=True, is_maintenance=is_maintenance, replica=affected.replica)
    display = _Display(session)
    follow = Suggestion("service ps", *targets) if 0 < len(targets) <= 3 else Suggestion("status")
    ongoing = (
        f"{done[:1].upper()}{done[1:]}, and the tasks are still starting. To follow them, run `{follow}`"
        + (f"\n{undo}" if undo else "")
    )
    failed: Mapping[str, Progress] = {}
    try:
        if targets:
            with explain_interrupt(escape_control_chars(ongoing, keep="\n")):
                wait_for_services(session, targets, options, display.show)
    except ServicesFailed as error:
        failed = error.services
    display.clear()
    for name, result in display.results.items():
        if result.is_done and result.progress.code == ProgressCode.NO_ELIGIBLE_NODE:
            row = result.progress
            _warn(session, f"{name} runs {row.healthy} of {row.desired} replicas: {row.message}")
    earlier = {name: target for name, target in affected.targets.items() if name in affected.unhealthy}
    for name, row in find_unhealthy(session, earlier).items():
        _warn(session, f"{name} was already unhealthy, and was not waited for: {row.message}")
    if failed:
        lines = [
            f"{done}, but {join_names([*failed])} did not become healthy",
            *(f"{name}: {_explain(session, row)}" for name, row in failed.items()),
            f"For details, run `{Suggestion('service why', next(iter(failed)))}`",
            undo,
        ]
        raise ConvergenceError("\n".join(_to_line(line) for line in lines if line))


def print_result(session: Session, name: str, result: str) -> None:
    """Print a sentence for people. A script still gets the name as the last line of stdout."""
    if session.is_terminal:
        session.print_line(result)
    else:
        session.print_line(name)
        session.warn(escape_control_chars(result))


def _explain(session: Session, row: Progress) -> str:
    return row.message if row.code == PROGRESS_DEADLINE_EXCEEDED else explain_failure(session.client, row)


def _to_line(text: str) -> str:
    return escape_control_chars(" ".join(text.split()))


def _warn(session: Session, text: str) -> None:
    session.warn(f"! {_to_line(text)}")


class _Display:
    """Shows the service that is furthest behind. Scripts read stdout, so they get slow starts on stderr."""

    def __init__(self, session: Session) -> None:
        self._session, self._line = session, ProgressDisplay(session)
        self._last_text = ""
        self.results: Mapping[str, Result] = {}

    def show(self, results: Mapping[str, Result]) -> None:
        self.results = results
        pending = {name: result for name, result in results.items() if not result.is_done}
        if not pending:
            return
        name, result = min(pending.items(), key=lambda item: bool(item[1].remaining))
        more = f" (and {len(pending) - 1} more)" if len(pending) > 1 else ""
        state = "verifying that the tasks are stable" if result.remaining else result.progress.message
        text = _to_line(f"{name}{more}: {state}")
        if self._session.is_terminal:
            self._line.show(f"{text} {describe_wait(result)}".rstrip())
        elif result.time_left is not None and text != self._last_text:
            self._last_text = text
            self._session.warn(f"{text} {describe_wait(result)}")

    def clear(self) -> None:
        self._line.clear()
