"""Task table for `service ps`, `node ps`, `stack ps` and `task ls`.

API tasks contain only IDs, so service and node names are fetched and cached. With `--no-trunc`, pending tasks
also show why the closest matching nodes rejected them.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from shoal.cli.formatting.render import (
    NO_TRUNC,
    Listing,
    get_output_format,
    make_format_flag,
    print_listing,
    truncate,
)
from shoal.cli.session import Session
from shoal.cli.views.role_column import add_role_column
from shoal.cli.views.usage_columns import TASK_USAGE_COLUMNS, USAGE_FLAG, fetch_task_usage_cells
from shoal.client.connection.client import Client, Json, fetch_swarm_info, get_or_none
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.key_values import FILTER
from shoal.client.flags.parser import SWITCH, Flag, Flags
from shoal.client.tasks import NameCache
from shoal.client.util import humanize
from shoal.client.util.names import natural_sort_key, short_id
from shoal_common.api.services.exit_reasons import format_task_error
from shoal_common.text.humanize import format_count
from shoal_common.text.images import without_digest
from shoal_common.text.suggestion import Suggestion

TASK_TABLE_FLAGS = (
    Flag("filter", FILTER, "Filter tasks (e.g. desired-state=running)", short="f"),
    make_format_flag("tasksFormat"),
    Flag("no-resolve", SWITCH, "Show IDs instead of names"),
    NO_TRUNC,
    Flag("quiet", SWITCH, "Show only task IDs", short="q"),
    USAGE_FLAG,
)

HEADERS = {
    "ID": "ID",
    "Name": "NAME",
    "Image": "IMAGE",
    "Node": "NODE",
    "DesiredState": "DESIRED STATE",
    "CurrentState": "CURRENT STATE",
    "Error": "ERROR",
    "Ports": "PORTS",
}
RAW_FIELDS = {header.lower().replace(" ", "_"): field for field, header in HEADERS.items()}
LISTING = Listing(HEADERS, tuple(HEADERS), RAW_FIELDS)
USAGE_LISTING = Listing(
    {**HEADERS, **TASK_USAGE_COLUMNS},
    ("ID", "Name", "Node", "CurrentState", *TASK_USAGE_COLUMNS, "Error"),
    RAW_FIELDS,
)
MAX_EXPLAINED_TASKS = 20
"""Maximum number of pending tasks to explain. Each takes one request."""
MAX_EXPLAINED_NODES = 3
"""Maximum number of rejecting nodes listed per task. The closest matches come first."""


def show_tasks(session: Session, tasks: list[Json], flags: Flags, *, no_trunc: bool = False) -> None:
    """Print the task table, sorted by slot.

    Each slot's newest task comes first, with its older tasks indented below it.
    """
    quiet, output_format = flags.is_enabled("quiet"), get_output_format(flags)
    in_table = not quiet and (not output_format or output_format.startswith("table"))
    # Scheduling reasons do not fit in the truncated table.
    if flags.is_enabled("no-trunc") and not quiet:
        add_scheduling_reasons(session.client, tasks)
    no_trunc = no_trunc or flags.is_enabled("no-trunc")
    names = NameCache(session.client, resolve=not flags.is_enabled("no-resolve"))
    now = humanize.utc_now()

    sorted_by_name = sort_tasks(tasks, names)
    rows, previous = [], ""
    for name, task in sorted_by_name:
        label = name
        if in_table and (task.get("Shoal") or {}).get("Canary"):
            label = f"{name} (canary)"
        # Indent only in table output. Other formats are parsed by scripts.
        indented = f" \\_ {label}" if in_table and label == previous else label
        previous = label
        row = build_task_row(
            task,
            indented,
            names.get_task_node_name(task),
            now=now,
            no_trunc=no_trunc,
            hostnames=names.get_ingress_hostnames(task),
        )
        rows.append(row)

    listing = LISTING
    if flags.is_enabled("usage") and not quiet:
        listing = USAGE_LISTING
        usage = fetch_task_usage_cells(session.client, tasks)
        empty_cells = dict.fromkeys(TASK_USAGE_COLUMNS, "")
        for row, (_, task) in zip(rows, sorted_by_name, strict=True):
            row.update(usage.get(task["ID"], empty_cells))
    sorted_tasks = [task for _, task in sorted_by_name]
    listing, with_roles = add_role_column(listing, rows, sorted_tasks, output_format, after="Node")
    reasons = [(task.get("Shoal") or {}).get("StopReason", "") for task in sorted_tasks]
    if ".StopReason" in output_format or (any(reasons) and output_format in ("", "table")):
        listing = listing.with_column("StopReason", "STOPPED BECAUSE", after=listing.default_fields[-1])
        with_roles = [{**row, "StopReason": text} for row, text in zip(with_roles, reasons, strict=True)]
    print_listing(
        session, listing, with_roles, output_format, quiet=quiet, no_trunc=flags.is_enabled("no-trunc")
    )


def add_scheduling_reasons(client: Client, tasks: Iterable[Json]) -> None:
    """Append the node rejections from `task why` to pending tasks' errors, if the daemon supports it."""
    pending = []
    for task in tasks:
        status = task.get("Status") or {}
        # A pending task with an error has already failed scheduling.
        if status.get("State") == "pending" and status.get("Err"):
            pending.append(task)
    for task in pending[:MAX_EXPLAINED_TASKS]:
        try:
            nodes = client.get(f"/shoal/tasks/{task['ID']}/why")["Nodes"]
        except ApiError:
            return
        reasons = [reason for node in nodes[:MAX_EXPLAINED_NODES] for reason in node["Refused"]]
        if not reasons:
            continue
        if more := len(nodes[MAX_EXPLAINED_NODES:]):
            reasons.append(
                f"and {format_count(more, 'more node')}: {Suggestion('task why', task['ID'][:12])}"
            )
        task["Status"]["Err"] = "; ".join([task["Status"]["Err"], *reasons])


# -- name resolution -----------------------------------------------------------------------------------------


# -- rows ----------------------------------------------------------------------------------------------------
def sort_tasks(tasks: Iterable[Json], names: NameCache) -> list[tuple[str, Json]]:
    """Return (name, task) pairs sorted by name, newest first within each name."""
    # The second sort is stable, so it preserves this order within each slot.
    newest_first = sorted(tasks, key=lambda task: str(task.get("CreatedAt", "")), reverse=True)
    return sorted(
        ((names.get_task_name(task), task) for task in newest_first),
        key=lambda pair: natural_sort_key(pair[0]),
    )


def build_task_row(
    task: Json, name: str, node: str, *, now: datetime, no_trunc: bool, hostnames: Iterable[str] = ()
) -> dict[str, Any]:
    """Build a task's table row. `hostnames` are its HTTP ingress routes."""
    status = task.get("Status") or {}
    image = ((task.get("Spec") or {}).get("ContainerSpec") or {}).get("Image") or ""
    error = format_task_error(status.get("Err") or "")
    if not no_trunc:
        image = without_digest(image)
    current_state = format_task_state(status.get("State"))
    if timestamp := status.get("Timestamp"):
        current_state = f"{current_state} {humanize.format_time_ago(timestamp, now=now).lower()}".strip()
    return {
        "ID": task["ID"] if no_trunc else short_id(task["ID"]),
        "Name": name,
        "Image": image,
        "Node": node,
        "DesiredState": format_task_state(task.get("DesiredState")),
        "CurrentState": current_state,
        "Error": error and truncate(error, len(error) if no_trunc else 30, quote='"'),
        "Ports": ",".join([*_format_host_ports(status), *hostnames]),
    }


def _format_host_ports(status: Json) -> list[str]:
    """Format the ports that the task publishes in host mode."""
    ports = []
    for port in (status.get("PortStatus") or {}).get("Ports") or ():
        published, target = port.get("PublishedPort", 0), port.get("TargetPort", 0)
        ports.append(f"*:{published}->{target}/{port.get('Protocol', 'tcp')}")
    return ports


def format_task_state(state: str | None) -> str:
    """Capitalize a task state, as in Docker's tables."""
    return (state or "").capitalize()


# -- filters -------------------------------------------------------------------------------------------------
def resolve_task_filters(session: Session, filters: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Return the task filters with node names resolved to IDs, as the API requires."""
    resolved = {key: list(values) for key, values in filters.items()}
    if "node" in resolved:
        resolved["node"] = [resolve_node_id(session.client, name) for name in resolved["node"]]
    return resolved


def resolve_node_id(client: Client, name: str) -> str:
    """Resolve a node name to its ID. `self` is the connected daemon's node.

    An unknown name is returned unchanged. It matches no task, so the list is empty, as in the Docker CLI.
    """
    if name == "self":
        local_node_id = fetch_swarm_info(client).get("NodeID")
        if not local_node_id:
            # Not a node or not a manager. Let the daemon's more specific error propagate.
            client.get("/nodes")
            raise CliError("node ID not found in /info")
        return str(local_node_id)
    node = get_or_none(client, f"/nodes/{name}")
    return name if node is None else str(node["ID"])
