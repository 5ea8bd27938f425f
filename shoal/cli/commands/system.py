"""`shoal system`: show daemon information and disk usage, and prune unused objects.

`info` is an alias for `system info`.
"""

from collections.abc import Mapping, Sequence

from shoal.cli.cmdutil.all_nodes import ALL_NODES
from shoal.cli.cmdutil.prune import (
    FORCE,
    confirm,
    format_pruned_image,
    print_reclaimed_space,
    print_removed,
    read_prune_filters,
)
from shoal.cli.commands.version import get_client_info
from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.formatting.render import (
    FORMAT,
    INSPECT_FORMAT,
    Listing,
    get_output_format,
    print_listing,
    print_template,
)
from shoal.cli.framework.command import Command, CommandGroup, LazyCommand
from shoal.cli.prompts import YES
from shoal.cli.session import Session
from shoal.cli.views import system_info
from shoal.client.all_nodes import query_all_nodes
from shoal.client.connection.client import Json, encode_filters
from shoal.client.errors import CliError
from shoal.client.flags.key_values import FILTER
from shoal.client.flags.parser import SWITCH, Flag, Flags, ParsedArguments
from shoal.client.util import humanize
from shoal_common.text.escape import escape_control_chars

HEADERS = {
    "Type": "TYPE",
    "TotalCount": "TOTAL",
    "Active": "ACTIVE",
    "Size": "SIZE",
    "Reclaimable": "RECLAIMABLE",
}
RAW_FIELDS = {
    "type": "Type",
    "total": "TotalCount",
    "active": "Active",
    "size": "Size",
    "reclaimable": "Reclaimable",
}
LISTING = Listing(HEADERS, tuple(HEADERS), RAW_FIELDS)


# -- info and df ---------------------------------------------------------------------------------------------
def _show_info(session: Session, parsed: ParsedArguments) -> None:
    """Show daemon information. As in the Docker CLI, templates can also access client information."""
    output_format = parsed.flags.text("format")
    system_details = session.client.get("/info")
    if output_format:
        system_details = {**system_details, "ClientInfo": get_client_info(), "ServerErrors": None}
        if output_format == "json":
            session.print_line(format_compact_json(system_details))
        else:
            print_template(session, output_format, system_details, "Info")
        return
    session.print_text(system_info.format_system_info(system_details))
    error = (system_details.get("Swarm") or {}).get("Error")
    warnings = [text for text in system_details.get("Warnings") or () if not error or error not in text]
    session.report_warnings({"Warnings": warnings})
    if error:
        raise CliError(escape_control_chars(f"swarm error: {error}"))


def _df(session: Session, parsed: ParsedArguments) -> None:
    """Show the disk usage of the local engine, or of all nodes with --all-nodes."""
    if parsed.flags.is_enabled("all-nodes"):
        rows = []
        for node, usage in query_all_nodes(session, "/system/df", {"logs": "1"}):
            rows += [{"Node": node, **row} for row in build_df_rows(usage)]
        print_listing(
            session,
            Listing({"Node": "NODE", **HEADERS}, ("Node", *HEADERS)),
            rows,
            get_output_format(parsed.flags),
        )
        return
    usage = session.client.get("/system/df", {"logs": "1"}) or {}
    if parsed.flags.is_enabled("verbose"):
        if get_output_format(parsed.flags):
            raise CliError("--format and --verbose cannot be used together")
        session.print_text(system_info.format_disk_usage(usage, now=humanize.utc_now()))
        return
    print_listing(session, LISTING, build_df_rows(usage), get_output_format(parsed.flags))


def build_df_rows(usage: Json) -> list[dict[str, str]]:
    """Build a disk usage row per object type: total count, active count, size and reclaimable space."""
    return [
        _summarize_images(usage.get("Images") or [], usage.get("LayersSize") or 0),
        _summarize_containers(usage.get("Containers") or []),
        _summarize_volumes(usage.get("Volumes") or []),
        _summarize_build_cache(usage.get("BuildCache") or []),
        *_summarize_logs(usage.get("Containers") or []),
    ]


def _summarize_images(images: Sequence[Json], layers_size: int) -> dict[str, str]:
    """Build the disk usage row for images.

    Images share layers, so their sizes can't be summed. As in the Docker CLI, the reclaimable space is the
    total layer size minus the unique size of images in use.
    """
    in_use = [image for image in images if (image.get("Containers") or 0) > 0]
    in_use_size = sum(image.get("Size", 0) - max(image.get("SharedSize", 0), 0) for image in in_use)
    reclaimable = max(layers_size - in_use_size, 0) if images else 0
    return _build_df_row("Images", len(images), len(in_use), layers_size, reclaimable)


def _summarize_logs(containers: Sequence[Json]) -> list[dict[str, str]]:
    """Build the row for container logs, or no row if no log sizes were reported."""
    measured = [container for container in containers if "LogSize" in container]
    return [_summarize_containers(measured, "Container Logs", "LogSize")] if measured else []


def _summarize_containers(
    containers: Sequence[Json], kind: str = "Containers", field: str = "SizeRw"
) -> dict[str, str]:
    active, size, reclaimable = 0, 0, 0
    for container in containers:
        container_size = container.get(field) or 0
        size += container_size
        # Prune only removes stopped containers.
        if container.get("State") in {"running", "paused", "restarting"}:
            active += 1
        else:
            reclaimable += container_size
    return _build_df_row(kind, len(containers), active, size, reclaimable)


def _summarize_volumes(volumes: Sequence[Json]) -> dict[str, str]:
    active, size, reclaimable = 0, 0, 0
    for volume in volumes:
        usage = volume.get("UsageData") or {}
        volume_size = max(usage.get("Size", 0), 0)  # -1 if unknown
        size += volume_size
        if usage.get("RefCount", 0) > 0:
            active += 1
        else:
            reclaimable += volume_size
    return _build_df_row("Local Volumes", len(volumes), active, size, reclaimable)


def _summarize_build_cache(cache: Sequence[Json]) -> dict[str, str]:
    active, size, reclaimable = 0, 0, 0
    for record in cache:
        size += record.get("Size", 0)
        if record.get("InUse"):
            active += 1
        # A shared record's layers also belong to an image, so removing it frees nothing.
        elif not record.get("Shared"):
            reclaimable += record.get("Size", 0)
    return _build_df_row("Build Cache", len(cache), active, size, reclaimable, show_percent=False)


def _build_df_row(
    kind: str, total: int, active: int, size: int, reclaimable: int, *, show_percent: bool = True
) -> dict[str, str]:
    """Build a disk usage row. `show_percent` appends the reclaimable percentage."""
    reclaimable_text = humanize.format_decimal_size(reclaimable)
    if show_percent and size > 0:
        reclaimable_text = f"{reclaimable_text} ({reclaimable * 100 // size}%)"
    return {
        "Type": kind,
        "TotalCount": str(total),
        "Active": str(active),
        "Size": humanize.format_decimal_size(size),
        "Reclaimable": reclaimable_text,
    }


# -- prune ---------------------------------------------------------------------------------------------------
def _prune(session: Session, parsed: ParsedArguments) -> None:
    """Remove unused objects."""
    flags = parsed.flags
    filters = read_prune_filters(session, parsed, volumes=flags.is_enabled("volumes"))
    confirm(session, parsed, "system", _format_prune_warning(flags, filters))

    # Prune containers first, which releases their networks and images.
    requests = [
        ("/containers/prune", "Deleted Containers:", "ContainersDeleted", filters),
        ("/networks/prune", "Deleted Networks:", "NetworksDeleted", filters),
    ]
    if flags.is_enabled("volumes"):
        requests.append(("/volumes/prune", "Deleted Volumes:", "VolumesDeleted", filters))
    image_filters = {**filters, "dangling": ["false" if flags.is_enabled("all") else "true"]}
    requests += [
        ("/images/prune", "Deleted Images:", "ImagesDeleted", image_filters),
        ("/build/prune", "Deleted build cache objects:", "CachesDeleted", filters),
    ]
    reclaimed = 0
    for path, title, field, query in requests:
        response = session.client.post(path, query=encode_filters(query)) or {}
        # Deleted images are reported as objects, and everything else as names.
        removed = [
            item if isinstance(item, str) else format_pruned_image(item) for item in response.get(field) or ()
        ]
        print_removed(session, title, removed)
        reclaimed += response.get("SpaceReclaimed") or 0
    print_reclaimed_space(session, reclaimed)


def _format_prune_warning(flags: Flags, filters: Mapping[str, Sequence[str]]) -> str:
    """Build the confirmation prompt, in the Docker CLI's wording."""
    kinds = ["all stopped containers", "all networks not used by at least one container"]
    if flags.is_enabled("volumes"):
        kinds.append("anonymous volumes not used by at least one container")
    if flags.is_enabled("all"):
        kinds.append("all images without at least one container associated to them")
    else:
        kinds.append("all dangling images")
    kinds.append("unused build cache")
    warning = "This will remove:\n  - " + "\n  - ".join(kinds) + "\n"
    filter_lines = [f"{name}={value}" for name, values in filters.items() for value in values]
    if filter_lines:
        warning += "\n  Items to be pruned will be filtered with:\n  - " + "\n  - ".join(filter_lines) + "\n"
    return warning


# -- command definitions -------------------------------------------------------------------------------------
info = Command(
    "info", _show_info, help="Show daemon and cluster information", flags=(INSPECT_FORMAT,), scope="cluster"
)
df = Command(
    "df",
    _df,
    help="Show engine disk usage",
    flags=(
        ALL_NODES,
        FORMAT,
        Flag("verbose", SWITCH, "Show usage per image, container and volume", short="v"),
    ),
)

prune = Command(
    "prune",
    _prune,
    help="Remove unused containers, networks, images and build cache",
    flags=(
        Flag(
            "all",
            SWITCH,
            "Remove all unused images, including tagged ones",
            short="a",
        ),
        Flag("filter", FILTER, "Filter the objects to remove (e.g. until=24h)"),
        FORCE,
        YES,
        Flag("volumes", SWITCH, "Also remove anonymous volumes"),
    ),
)

group = CommandGroup(
    "system",
    {
        "prune": prune,
        "df": df,
        "dial-stdio": LazyCommand(
            "shoal.cli.commands.dial_stdio",
            "dial_stdio",
            "Proxy standard input and output to the daemon (used for SSH connections)",
        ),
        "events": LazyCommand("shoal.cli.commands.events", "events", "Stream events in real time"),
        "info": info,
    },
    help="Manage the engine: events, disk usage, unused objects",
    scope="node",
)
