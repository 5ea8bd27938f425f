"""What `node update` does after it has requested a drain.

As in Docker, it returns at once by default. Tasks can keep running on the node until it is their turn, so it
then warns that the node must not be shut down yet. It also warns about tasks that stop and stay down,
and about jobs that it interrupts.
"""

import time
from collections.abc import Callable, Mapping, Sequence

from shoal.cli.commands.volumes.volume_move import wait_for_drain_moves
from shoal.cli.services import restarts
from shoal.cli.services.progress_line import ProgressDisplay
from shoal.cli.session import Session
from shoal.cli.views.drain_preview import describe_copy_outcome
from shoal.client.connection.client import Json, Query, encode_filters
from shoal.client.errors import ApiError, CliError
from shoal.client.waiting import Waiter
from shoal_common.api.storage.volumes import STICKY_LABEL
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_names, join_names
from shoal_common.text.suggestion import Suggestion

_MAX_NAMED_TASKS = 5
_ENGINE_TIMEOUT = 30.0
"""Seconds to wait for an unresponsive engine, which may only be restarting."""


def check_services(
    session: Session, node_id: str, *, moves_volumes: bool, detach: bool | None
) -> restarts.Affected:
    """Return the services that `follow_drain` waits for. Call this before the drain is requested."""
    if detach or not (moves_volumes or detach is False):
        return restarts.Affected({})
    targets = restarts.fetch_node_services(session, [node_id]) if detach is False else {}
    volumes = session.client.list("/shoal/volumes") if moves_volumes else ()
    users = {
        task["Name"].rpartition(".")[0]
        for volume in volumes
        if (volume.get("Home") or {}).get("NodeID") == node_id
        for task in volume["Tasks"]
    }
    # On a node that is already drained, these tasks have been waiting for exactly this move.
    return restarts.check_beforehand(
        session, targets | restarts.fetch_targets(session, users), awaiting_node=users
    )


def fetch_preview(session: Session, node_id: str, query: Mapping[str, str]) -> list[Json]:
    """Return what the drain is going to do to each task. Call this before the drain."""
    return list(_fetch_drain(session, node_id, query).get("Tasks", ()))


def _fetch_drain(session: Session, node_id: str, query: Mapping[str, str]) -> Json:
    try:
        return session.client.get(f"/shoal/nodes/{node_id}/drain", query)
    except ApiError:
        return {}  # a failed preview must not prevent the drain


def explain_interrupted_jobs(preview: Sequence[Json]) -> str:
    jobs = [task["Name"] for task in preview if task.get("InterruptsJob")]
    return escape_control_chars(f"the drain interrupts unfinished jobs: {join_names(jobs)}") if jobs else ""


def explain_left_data(preview: Sequence[Json]) -> str:
    """Return a warning about the tasks that start on another node without their data, or ""."""
    left = [f"{task['Name']} ({', '.join(task['LeftData'])})" for task in preview if task.get("LeftData")]
    text = f"these tasks leave data behind: {format_names(left, _MAX_NAMED_TASKS)}"
    return escape_control_chars(text) if left else ""


def explain_stranded_tasks(preview: Sequence[Json], name: str) -> str:
    """Return a warning about the tasks that stop and can't start again, or ""."""
    waiting = [task for task in preview if task["Outcome"] == "waits"]
    if not (tasks := [task["Name"] for task in waiting]):
        return ""
    opt_out = f"{STICKY_LABEL}=false"
    can_opt_out = any(opt_out in task.get("Reason", "") for task in waiting)
    if len(tasks) > _MAX_NAMED_TASKS:
        tasks[_MAX_NAMED_TASKS - 1 :] = [f"{len(tasks) - _MAX_NAMED_TASKS + 1} more"]
    if all(task.get("NodeID") for task in waiting):  # their volumes move, but a dependency is down
        return escape_control_chars(f"{join_names(tasks)} will stay down: {waiting[0]['Reason']}")
    return escape_control_chars(
        f"{join_names(tasks)} will stay down, with no other node to run on. For the cause, run "
        f"`{Suggestion('status')}`. To move tasks with their volumes, run "
        f"`{Suggestion('node update --availability drain --move-volumes', name)}`"
        + (f". To let a service start elsewhere without its data, label it {opt_out}" if can_opt_out else "")
    )


def follow_drain(
    session: Session,
    node_id: str,
    name: str,
    affected: restarts.Affected,
    *,
    moves_volumes: bool,
    detach: bool | None,
) -> None:
    """`detach` is None if the flag was not given, which waits only for volume moves."""
    ongoing = (
        "The drain continues in the background. To follow it, run "
        f"`{Suggestion('node update --detach=false', name)}`"
    )
    with Waiter(session, ongoing) as waiter:
        if moves_volumes and not detach:
            wait_for_drain_moves(session, waiter, node_id)
        if detach is False:
            wait_for_evictions(session, waiter, node_id)
            # Until the leader has acted on the drain, the old tasks make their services look healthy.
            wait_for_evictions(session, waiter, node_id, {"stopping": True})
        else:
            _warn_pending_evictions(session, waiter, node_id, name)
    done = f"node {name} was set to drain"
    undo = f"To use the node again, run `{Suggestion('node update --availability active', name)}`"
    try:
        restarts.wait_for_restart(session, affected, done, undo=undo, is_maintenance=True)
    except CliError:
        _report_left_copies(session, node_id, name)  # this says why a service that stays down wasn't moved
        raise
    if detach is False:
        # A start-first task begins its shutdown only once its replacement is ready.
        with Waiter(session, ongoing) as waiter:
            wait_for_evictions(session, waiter, node_id, {"stopping": True})
        _report_left_copies(session, node_id, name)
        restarts.print_result(session, name, f"Drained node {name}.")
    elif moves_volumes and not detach:
        _report_left_copies(session, node_id, name)
        restarts.print_result(session, name, f"Node {name} is set to drain, and has no volumes left to move.")
    else:
        session.print_line(name)


def _report_left_copies(session: Session, node_id: str, name: str) -> None:
    """Name the data that only the drained node has. Stale copies and replicas are also on another node."""
    for copy in _fetch_drain(session, node_id, {}).get("Copies", ()):
        if copy["Kind"] not in ("stale", "replica"):
            session.warn(escape_control_chars(f"{copy['Description']} {describe_copy_outcome(copy, name)}"))


def wait_for_evictions(
    session: Session,
    waiter: Waiter,
    node_id: str,
    query: Query | None = None,
    *,
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Show progress until the tasks have stopped. Raises CliError if the drain is canceled or stuck."""
    display, has_waited, responsive_at = ProgressDisplay(session), False, clock()
    jobs: dict[str, str] = {}
    while evictions := _fetch_evictions(waiter, node_id, query):
        jobs |= {eviction["ID"]: eviction["Name"] for eviction in evictions if eviction.get("Job")}
        more = f" (and {len(evictions) - 1} more)" if len(evictions) > 1 else ""
        if not all(eviction.get("Stuck") for eviction in evictions):
            responsive_at = clock()
        elif clock() - responsive_at >= _ENGINE_TIMEOUT:
            display.clear()
            raise CliError(
                f"{escape_control_chars(evictions[0]['Name'])}{more} may still be running, because the "
                "node's container engine is not responding. To finish the drain, restart the engine or "
                "the host"
            )
        display.show(f"{evictions[0]['Name']}{more}: {evictions[0]['Reason']}")
        has_waited = True
        waiter.pause()
    if has_waited:
        display.clear()
        availability = waiter.get(f"/nodes/{node_id}")["Spec"]["Availability"]
        if availability != "drain":
            raise CliError(f"the drain was canceled: the node's availability was changed to {availability}")
    if jobs:
        for task in waiter.get("/tasks", encode_filters({"id": [*jobs]})):
            if task["Status"]["State"] not in ("complete", "failed"):
                name = escape_control_chars(jobs[task["ID"]])
                session.warn(f"the drain interrupted the job {name} before it had finished")


def _warn_pending_evictions(session: Session, waiter: Waiter, node_id: str, name: str) -> None:
    evictions = _fetch_evictions(waiter, node_id)
    for eviction in evictions[:_MAX_NAMED_TASKS]:
        session.warn(f"{eviction['Name']} is still running on node {name} ({eviction['Reason']})")
    if len(evictions) > _MAX_NAMED_TASKS:
        session.warn(f"{len(evictions) - _MAX_NAMED_TASKS} more are waiting for their turn")
    if evictions:
        session.warn(
            f"do not shut down node {name} yet. To wait until it is safe, run "
            f"`{Suggestion('node update --detach=false', name)}`"
        )


def _fetch_evictions(waiter: Waiter, node_id: str, query: Query | None = None) -> list[Json]:
    try:
        return list(waiter.get(f"/shoal/nodes/{node_id}/evictions", query))
    except ApiError as error:
        if error.status == 404:
            return []  # Docker, or a version without disruption budgets
        raise
