"""CPU and memory columns that `--usage` adds to node and task lists.

Nodes report these metrics to the leader every few seconds. A node that has not reported shows "?".
"""

from collections.abc import Iterable, Mapping

from shoal.client.connection.client import Client, Json, encode_filters
from shoal.client.flags.parser import SWITCH, Flag
from shoal.client.util.humanize import format_binary_size

NODE_USAGE_COLUMNS = {
    "CPUs": "CPUS",
    "CPUsReserved": "RESERVED",
    "Memory": "MEMORY",
    "MemoryReserved": "RESERVED",
}
TASK_USAGE_COLUMNS = {"CPUs": "CPUS", "Memory": "MEMORY"}
USAGE_FLAG = Flag("usage", SWITCH, "Show CPU and memory usage")
MAX_FILTER_SERVICES = 50
"""Maximum number of services in a request filter. Above this, all tasks are requested."""


def fetch_node_usage_cells(client: Client) -> Mapping[str, Mapping[str, str]]:
    """Return the used, total and reserved cells of each node, keyed by node ID."""
    return {node["ID"]: format_node_usage(node) for node in client.get("/shoal/usage")["Nodes"]}


def format_node_usage(node: Json) -> Mapping[str, str]:
    """Format a node's usage cells.

    Totals and reservations are available even before the node's first usage report.
    """
    used, total, reserved = node.get("InUse"), node["Total"], node["Reserved"]
    return {
        "CPUs": f"{_format_cpus(used)} / {_format_cpus(total)}",
        "CPUsReserved": _format_cpus(reserved),
        "Memory": f"{_format_memory(used)} / {_format_memory(total)}",
        "MemoryReserved": _format_memory(reserved),
    }


def fetch_task_usage_cells(client: Client, tasks: Iterable[Json]) -> Mapping[str, Mapping[str, str]]:
    """Return the usage cells of each running task, keyed by task ID.

    Tasks that have just started are omitted, because the first sample takes a few seconds.
    """
    services = sorted({str(task["ServiceID"]) for task in tasks if task.get("ServiceID")})
    query = encode_filters({"service": services} if len(services) <= MAX_FILTER_SERVICES else None)
    cells = {}
    for task in client.get("/shoal/usage", query)["Tasks"]:
        cells[task["ID"]] = {"CPUs": _format_cpus(task["InUse"]), "Memory": _format_memory(task["InUse"])}
    return cells


def _format_cpus(amount: Json | None) -> str:
    """Format NanoCPUs as a number of CPUs."""
    if amount is None:
        return "?"
    return f"{round(amount['NanoCPUs'] / 1e9, 2):g}"


def _format_memory(amount: Json | None) -> str:
    return "?" if amount is None else format_binary_size(amount["MemoryBytes"])
