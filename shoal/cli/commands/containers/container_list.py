"""`container ls` and `ps`: list the containers on this node's engine."""

from collections.abc import Iterable, Sequence
from typing import Any

from shoal.cli.cmdutil.all_nodes import ALL_NODES, NODE_COLUMN
from shoal.cli.formatting.columns import (
    CellContext,
    Column,
    format_labels,
    format_unix_time_ago,
    make_label_getter,
    print_objects,
)
from shoal.cli.formatting.render import NO_TRUNC, QUIET, make_format_flag, truncate
from shoal.cli.framework.command import Command, Names
from shoal.cli.project_directory import describe_node_scope
from shoal.cli.session import Session
from shoal.client.all_nodes import query_all_nodes
from shoal.client.connection.client import Json, encode_filters
from shoal.client.flags.key_values import FILTER, group_filters
from shoal.client.flags.parser import INT, SWITCH, Flag, Flags, ParsedArguments
from shoal.client.util import humanize
from shoal.client.util.names import short_id
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.images import without_digest
from shoal_common.text.suggestion import Suggestion

DEFAULT_COLUMNS = ("ID", "Image", "Command", "RunningFor", "Status", "Ports", "Names")
FLAGS = (
    Flag("all", SWITCH, "Include stopped containers", short="a"),
    ALL_NODES,
    Flag("filter", FILTER, "Filter containers (e.g. status=exited)", short="f"),
    make_format_flag("psFormat"),
    Flag("last", INT, "Show the N most recently created containers, in any state", short="n", default="-1"),
    Flag("latest", SWITCH, "Show the most recently created container", short="l"),
    NO_TRUNC,
    QUIET,
    Flag("size", SWITCH, "Show each container's writable layer size and virtual size", short="s"),
)


def _ls(session: Session, parsed: ParsedArguments) -> None:
    """List containers. With --all-nodes, query every node and add a NODE column."""
    flags = parsed.flags
    columns: Sequence[Column] = COLUMNS
    column_names = [*DEFAULT_COLUMNS]
    if flags.is_enabled("size"):
        column_names.append("Size")
    if flags.is_enabled("all-nodes"):
        columns, column_names = (NODE_COLUMN, *COLUMNS), ["Node", *column_names]
        containers = []
        for node, node_containers in query_all_nodes(session, "/containers/json", _build_query(flags)):
            containers += [{**container, "Node": node} for container in node_containers]
    else:
        containers = session.client.get("/containers/json", _build_query(flags)) or []
    print_objects(session, columns, column_names, containers, flags)
    if not flags.is_enabled("all-nodes") and (
        notice := describe_node_scope(session, flags, Suggestion("project ps"))
    ):
        session.warn(notice)


def _build_query(flags: Flags) -> dict[str, object]:
    """Return the query parameters. --last and --latest include stopped containers."""
    query: dict[str, object] = dict(encode_filters(group_filters(flags.get_list("filter"))))
    last = flags.value("last", 1 if flags.is_enabled("latest") else -1)
    if last > 0:
        query["limit"] = last
    if flags.is_enabled("all"):
        query["all"] = True
    output_format = flags.text("format").replace(" ", "")
    # the engine computes sizes only on request
    if flags.is_enabled("size") or ".Size" in output_format or "{{json.}}" in output_format:
        query["size"] = True
    return query


# -- column formatters ---------------------------------------------------------------------------------------
def _format_id(container: Json, context: CellContext) -> str:
    return str(container["Id"]) if context.no_trunc else short_id(container["Id"])


def _format_image(container: Json, context: CellContext) -> str:
    """Format the image name. If the tag has moved to a newer image, the engine reports the ID instead."""
    image = container.get("Image") or "<no image>"
    if context.no_trunc:
        return image
    image_id = short_id(container.get("ImageID") or "")
    if image_id and short_id(image) == image_id:
        return image_id
    # Services pin images by digest, which would make the column too wide.
    return without_digest(image)


def _format_command(container: Json, context: CellContext) -> str:
    command = container.get("Command") or ""
    return f'"{escape_control_chars(command if context.no_trunc else truncate(command, 20))}"'


def _format_names(container: Json, context: CellContext) -> str:
    """Format the container's names, omitting link aliases unless --no-trunc is set."""
    # The API prefixes each name with a slash.
    names = [name.removeprefix("/") for name in container.get("Names") or ()]
    return ",".join(name for name in names if context.no_trunc or "/" not in name)


def _format_mounts(container: Json, context: CellContext) -> str:
    """Format volume names and bind mount sources."""
    names = [mount.get("Name") or mount.get("Source") or "" for mount in container.get("Mounts") or ()]
    return ",".join(name if context.no_trunc else truncate(name, 15) for name in names)


def _format_local_volumes(container: Json, _: CellContext) -> str:
    return str(sum(mount.get("Driver") == "local" for mount in container.get("Mounts") or ()))


def _format_networks(container: Json, _: CellContext) -> str:
    return ",".join(sorted((container.get("NetworkSettings") or {}).get("Networks") or {}))


def _format_container_size(container: Json, _: CellContext) -> str:
    """Format the size of the writable layer, and the virtual size including the image."""
    text = humanize.format_decimal_size(container.get("SizeRw") or 0, digits=3)
    if virtual_size := container.get("SizeRootFs"):
        text += f" (virtual {humanize.format_decimal_size(virtual_size, digits=3)})"
    return text


# -- published ports -----------------------------------------------------------------------------------------
def format_container_ports(ports: Iterable[Json]) -> str:
    """Format ports, collapsing consecutive ones: 0.0.0.0:80-82->80-82/tcp, 0.0.0.0:8080->90/tcp.

    Scripts parse this column, so it matches Docker: ports published under a different number are not
    collapsed and come last.
    """
    open_ranges: dict[tuple[str, str], list[int]] = {}
    ranges, mapped = [], []
    for port in sorted(ports, key=_port_sort_key):
        address, private_port, protocol = port.get("IP") or "", port["PrivatePort"], port.get("Type", "")
        if address and port.get("PublicPort") != private_port:
            mapped.append(f"{_format_host(address)}:{port.get('PublicPort', 0)}->{private_port}/{protocol}")
            continue
        current = open_ranges.get((address, protocol))
        if current is not None and private_port == current[1] + 1:
            current[1] = private_port
            continue
        # Not consecutive, so close the current range.
        if current is not None:
            ranges.append(_format_port_range(address, protocol, current))
        open_ranges[address, protocol] = [private_port, private_port]
    # Close the last range of each address and protocol.
    for (address, protocol), last in open_ranges.items():
        ranges.append(_format_port_range(address, protocol, last))
    return ", ".join([*ranges, *mapped])


def _format_port_range(address: str, protocol: str, bounds: list[int]) -> str:
    """Format an inclusive range whose host and container ports are the same."""
    first, last = bounds
    port_range = str(first) if first == last else f"{first}-{last}"
    if address:
        return f"{_format_host(address)}:{port_range}->{port_range}/{protocol}"
    return f"{port_range}/{protocol}"


def _port_sort_key(port: Json) -> tuple[Any, ...]:
    return port["PrivatePort"], port.get("IP") or "", port.get("PublicPort") or 0, port.get("Type") or ""


def _format_host(address: str) -> str:
    return f"[{address}]" if ":" in address else address


# -- columns -------------------------------------------------------------------------------------------------
COLUMNS = (
    Column("ID", "CONTAINER ID", _format_id),
    Column("Image", "IMAGE", _format_image),
    Column("Command", "COMMAND", _format_command),
    Column(
        "CreatedAt", "CREATED AT", lambda container, _: humanize.format_unix_time(container.get("Created", 0))
    ),
    Column(
        "RunningFor",
        "CREATED",
        lambda container, context: format_unix_time_ago(container.get("Created", 0), now=context.now),
    ),
    Column("Status", "STATUS", lambda container, _: container.get("Status", "")),
    Column("State", "STATE", lambda container, _: container.get("State", "")),
    Column("Ports", "PORTS", lambda container, _: format_container_ports(container.get("Ports") or ())),
    Column("Names", "NAMES", _format_names),
    Column("Size", "SIZE", _format_container_size),
    Column("Labels", "LABELS", lambda container, _: format_labels(container)),
    Column("Mounts", "MOUNTS", _format_mounts),
    Column("LocalVolumes", "LOCAL VOLUMES", _format_local_volumes),
    Column("Networks", "NETWORKS", _format_networks),
    Column(
        "HealthStatus",
        "HEALTH STATUS",
        lambda container, _: (container.get("Health") or {}).get("Status", ""),
    ),
    Column("Label", None, lambda container, _: make_label_getter(container)),
)

ls = Command(
    "ls",
    _ls,
    help="List containers",
    flags=FLAGS,
    aliases=("ps", "list"),
    names=Names("nothing", "resolve", "project ps"),
)
