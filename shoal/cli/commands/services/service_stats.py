"""`service stats`: show the resource usage of service tasks on all nodes.

Also shows each service's memory limit, its HTTP ingress requests and the autoscaler's decision.
"""

from collections.abc import Mapping, Sequence

from shoal.cli.commands.services.service_ps import raise_for_missing_services, resolve_service_ids
from shoal.cli.formatting.render import FORMAT, Listing, Row, get_output_format, print_listing
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.connection.client import Json, encode_filters
from shoal.client.flags.parser import ParsedArguments
from shoal.client.request_stats import format_requests
from shoal.client.tasks import NameCache
from shoal.client.util import humanize
from shoal.client.util.names import natural_sort_key

HEADERS = {
    "Name": "NAME",
    "Node": "NODE",
    "CPUPerc": "CPU %",
    "Memory": "MEMORY",
    "Connections": "CONNECTIONS",
    "Number": "NUMBER",
}
DEFAULT_COLUMNS = ("Name", "Node", "CPUPerc", "Memory")


def _show_stats(session: Session, parsed: ParsedArguments) -> None:
    """Print the usage table.

    The connection and custom metric columns appear only for services that autoscale on them.
    """
    services, missing = resolve_service_ids(session, parsed.args)
    if services:
        _show_usage(session, services, get_output_format(parsed.flags))
    raise_for_missing_services(missing)


def _show_usage(session: Session, services: list[str], output_format: str) -> None:
    usage = session.client.get("/shoal/usage", encode_filters({"service": services}))
    tasks = {task["ID"]: task for task in session.client.list("/tasks", {"service": services})}
    names = NameCache(session.client, resolve=True)
    nodes = {node["ID"]: node["Node"] for node in usage["Nodes"]}
    rows, limits = [], set()
    for task_usage in usage["Tasks"]:
        # Tasks left in the map have no metrics.
        if task := tasks.pop(task_usage["ID"], None):
            rows.append(build_task_stats_row(task_usage, names.get_task_name(task), nodes))
            resources = task.get("Spec", {}).get("Resources") or {}
            if limit := (resources.get("Limits") or {}).get("MemoryBytes"):
                limits.add((names.get_service_name(task["ServiceID"]), limit))
    rows.sort(key=lambda row: natural_sort_key(str(row["Name"])))
    visible_columns = [
        field for field in HEADERS if field in DEFAULT_COLUMNS or any(row[field] for row in rows)
    ]
    print_listing(session, Listing(HEADERS, tuple(visible_columns)), rows, output_format)

    _report_unresponsive_nodes(session, list(tasks.values()), names)
    if output_format in {"", "table"}:
        for name, limit in sorted(limits):
            session.print_line(f"{name}: memory limit {humanize.format_binary_size(limit)} per task")
        for requests in usage.get("Requests") or ():
            session.print_line(
                f"{names.get_service_name(requests['ServiceID'])}: {format_requests(requests)}"
            )
        for scaling in usage.get("Scaling") or ():
            session.print_line(f"{names.get_service_name(scaling['ServiceID'])}: {scaling['Message']}")


def _report_unresponsive_nodes(session: Session, tasks: Sequence[Json], names: NameCache) -> None:
    """Report running tasks that have no metrics because their node is unresponsive.

    Tasks on ready nodes are skipped, because they have only just started.
    """
    running = [task for task in tasks if task["DesiredState"] == task["Status"]["State"] == "running"]
    if not running:
        return
    unresponsive = {
        node["ID"] for node in session.client.list("/nodes") if node["Status"]["State"] != "ready"
    }
    for task in running:
        if task["NodeID"] in unresponsive:
            session.warn_partial(f"{names.get_task_name(task)}: node is not responding")


def build_task_stats_row(usage: Json, name: str, nodes: Mapping[str, str]) -> Row:
    """Build the table row for a task. If its custom metric could not be read, that cell shows the error."""
    in_use, custom_metric = usage["InUse"], usage.get("Number")
    return {
        "Name": name,
        "Node": nodes.get(usage["NodeID"], usage["NodeID"]),
        # 100% is one CPU.
        "CPUPerc": f"{in_use['NanoCPUs'] / 1e7:.2f}%",
        "Memory": humanize.format_binary_size(in_use["MemoryBytes"]),
        "Connections": str(usage.get("Connections", "")),
        "Number": usage.get("Problem", "") if custom_metric is None else f"{custom_metric:g}",
    }


stats = Command(
    "stats",
    _show_stats,
    help="Show resource usage, HTTP requests and autoscaling status for services",
    arguments="SERVICE [SERVICE...]",
    flags=(FORMAT,),
    complete="service",
    names=Names("service", "resolve"),
)
