"""`service rebuild`: start one replica of a stateful service over, so that it copies the data from its peers.

The cluster performs the rebuild. This command previews it, asks, and shows the new task's progress.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from shlex import quote

from cli.cmdutil.prune import confirm_destructive_action
from cli.commands.volume_move import POLL_INTERVAL, ProgressDisplay, fetch_with_retry
from cli.framework.command import Arity, Command
from cli.session import Session
from client.connection.client import Json, encode_filters, escape_path_segment
from client.errors import ConvergenceError, UsageError
from client.flags.parser import SWITCH, Flag, ParsedArguments
from client.flags.service import DETACH
from cluster.api.exit_reasons import format_task_error
from cluster.text.escape import escape_control_chars
from cluster.text.humanize import join_names

MAX_FAILED_TASKS = 3
"""Number of failed tasks after which the command stops waiting. The cluster keeps trying."""


def _rebuild(session: Session, parsed: ParsedArguments) -> None:
    name, slot = _parse_replica(*parsed.args)
    flags = parsed.flags
    path = f"/shoal/services/{escape_path_segment(name)}/rebuild"
    query = {"replica": slot, "force": flags.is_enabled("force")}
    preview = session.client.post(path, query={**query, "dryRun": True})
    session.report_warnings(preview)
    summary = escape_control_chars(_summarize(f"{name}.{slot}", preview))
    if flags.is_enabled("yes") or flags.is_enabled("force"):
        session.report_progress(f"{summary}.")
    else:
        confirm_destructive_action(session, summary, "Continue?", non_interactive_hint="use --yes to confirm")
    old_task_ids = {task["ID"] for task in _fetch_tasks(session, name, slot, time.sleep)}
    session.client.post(path, query=query)
    if not flags.is_enabled("detach"):
        try:
            wait_for_replica(session, name, slot, old_task_ids)
        except KeyboardInterrupt:
            session.print_line(
                f"The rebuild continues in the background. To follow it, run `shoal service ps {quote(name)}`"
            )
            return
    session.print_line(f"{name}.{slot}")


def _parse_replica(service: str, replica: str = "") -> tuple[str, int]:
    """Parse `SERVICE N` or `SERVICE.N`."""
    if not replica:
        service, _, replica = service.rpartition(".")
    if not service or not (replica.isascii() and replica.isdecimal() and len(replica) < 10):
        raise UsageError("specify a service and the number of a replica, such as `db 2` or `db.2`.")
    return service, int(replica)


def _summarize(replica: str, preview: Json) -> str:
    volumes = [f"{volume['Name']} on {volume['Node']}" for volume in preview.get("Volumes") or ()]
    if not volumes:
        return f"Replica {replica} has no data in volumes, and will be replaced with a new task"
    return (
        f"Replica {replica} will start empty and give up its data in {join_names(volumes)}. That data is "
        "kept as a stale copy until you remove it"
    )


def _fetch_tasks(session: Session, name: str, slot: int, sleep: Callable[[float], None]) -> list[Json]:
    """Return the replica's tasks, oldest first."""
    tasks = fetch_with_retry(session, "/tasks", sleep, encode_filters({"service": [name]}))
    return sorted((task for task in tasks if task.get("Slot") == slot), key=lambda task: task["CreatedAt"])


def wait_for_replica(
    session: Session,
    name: str,
    slot: int,
    old_task_ids: Collection[str],
    *,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Show progress until a new task of the replica is ready. Other replicas may still be down."""
    display, failed_ids = ProgressDisplay(session), set()
    while True:
        tasks = [task for task in _fetch_tasks(session, name, slot, sleep) if task["ID"] not in old_task_ids]
        for task in tasks:
            if task["Status"]["State"] in ("failed", "rejected"):
                failed_ids.add(task["ID"])
                if len(failed_ids) >= MAX_FAILED_TASKS:
                    display.clear()
                    raise ConvergenceError(
                        f"the new tasks of {name}.{slot} keep failing: "
                        f"{escape_control_chars(task['Status'].get('Err', ''))}. For details, run `shoal "
                        f"service why {quote(name)}`"
                    )
        status = tasks[-1]["Status"] if tasks else {"State": "new"}
        # The orchestrator shuts a task down and creates its replacement in one step.
        final_state = status["State"] if all(task["DesiredState"] == "shutdown" for task in tasks) else ""
        if final_state in ("failed", "rejected"):
            display.clear()
            raise ConvergenceError(
                f"the data of {name}.{slot} was replaced, but its task has failed, and its restart policy "
                f"doesn't restart it: {escape_control_chars(status.get('Err', ''))}. For details, run `shoal "
                f"service why {quote(name)}`"
            )
        if final_state == "complete" or (status["State"] == "running" and tasks[-1]["Shoal"]["Ready"]):
            display.clear()
            return
        state = "running, not ready yet" if status["State"] == "running" else status["State"]
        text = ": ".join(filter(None, (f"{name}.{slot}", state, format_task_error(status.get("Err") or ""))))
        display.show(text, text)
        sleep(POLL_INTERVAL)


rebuild = Command(
    "rebuild",
    _rebuild,
    help="Start a replica of a stateful service over with empty volumes",
    arguments="SERVICE REPLICA",
    arity=Arity(1, 2),
    flags=(
        DETACH,
        Flag(
            "force",
            SWITCH,
            "Rebuild without confirmation, even if no other replica is ready or the budget is exhausted",
        ),
        Flag("yes", SWITCH, "Skip the confirmation prompt", short="y"),
    ),
    complete="service",
)
