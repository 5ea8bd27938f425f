"""`shoal volume`: manage the local engine's volumes.

For volumes that tasks are pinned to, also shows and changes the primary node.
"""

from collections.abc import Iterable, Mapping, Set
from datetime import UTC, datetime
from typing import Any

from shoal.cli.cmdutil.all_nodes import ALL_NODES, NODE_COLUMN
from shoal.cli.cmdutil.batch import SkipItem, run_for_each_parallel
from shoal.cli.cmdutil.inspection import inspect_each
from shoal.cli.cmdutil.prune import FORCE, confirm, print_reclaimed_space, print_removed, read_prune_filters
from shoal.cli.cmdutil.replica_volumes import with_first_replica_hint
from shoal.cli.formatting.columns import CellContext, Column, format_labels, make_label_getter, print_objects
from shoal.cli.formatting.render import INSPECT_FORMAT, QUIET, make_format_flag
from shoal.cli.framework.command import (
    NONE,
    ONE_OR_MORE,
    TWO,
    Arity,
    Command,
    CommandGroup,
    LazyCommand,
    Names,
    Waits,
)
from shoal.cli.prompts import YES
from shoal.cli.session import Session
from shoal.client.all_nodes import query_all_nodes, query_local_volumes
from shoal.client.connection.client import Json, encode_filters, escape_path_segment
from shoal.client.errors import ApiError, CliError
from shoal.client.flags import values
from shoal.client.flags.key_values import FILTER, LABELS, group_filters
from shoal.client.flags.parser import MAP, SWITCH, TEXT, Flag, ParsedArguments
from shoal.client.util import humanize
from shoal.client.util.names import natural_sort_key
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import humanize_duration
from shoal_common.text.suggestion import Suggestion
lazy from shoal.cli.services import restarts

COLUMNS = (
    Column("Driver", "DRIVER", lambda volume, _: volume.get("Driver", "")),
    Column("Name", "VOLUME NAME", lambda volume, _: volume["Name"]),
    Column("Scope", "SCOPE", lambda volume, _: volume.get("Scope", "")),
    Column("Mountpoint", "MOUNTPOINT", lambda volume, _: volume.get("Mountpoint", "")),
    Column("Labels", "LABELS", lambda volume, _: format_labels(volume)),
    Column("Links", "LINKS", lambda volume, _: _format_usage(volume, "RefCount", str)),
    Column("Size", "SIZE", lambda volume, _: _format_usage(volume, "Size", humanize.format_decimal_size)),
    # Only cluster (CSI) volumes have these fields.
    *(Column(field, field.upper(), lambda *_: "N/A") for field in ("Availability", "Group", "Status")),
    Column("Label", None, lambda volume, _: make_label_getter(volume)),
)


def _format_usage(volume: Mapping[str, Any], field: str, formatter: Any) -> str:
    """Format a `UsageData` field. Only `system df` computes these, so it is "N/A" otherwise."""
    amount = (volume.get("UsageData") or {}).get(field, -1)
    return "N/A" if amount < 0 else formatter(amount)


def _ls(session: Session, parsed: ParsedArguments) -> None:
    if parsed.flags.is_enabled("long"):
        _ls_long(session, parsed)
        return
    query = encode_filters(group_filters(parsed.flags.get_list("filter")))
    columns, visible_columns = COLUMNS, ["Driver", "Name"]
    if parsed.flags.is_enabled("all-nodes"):
        columns, visible_columns = (NODE_COLUMN, *COLUMNS), ["Node", *visible_columns]
        volumes = _merge_node_volumes(query_all_nodes(session, "/volumes", query))
    else:
        response = session.client.get("/volumes", query)
        session.report_warnings(response)
        volumes = _merge_node_volumes([("", response)])
    volumes.sort(key=lambda volume: natural_sort_key(volume["Name"]))
    print_objects(session, columns, visible_columns, volumes, parsed.flags, key="Name")


def _merge_node_volumes(responses: Iterable[tuple[str, Json]]) -> list[dict[str, Any]]:
    """Flatten per-node responses into one list, tagging each volume with its node."""
    volumes = []
    for node, response in responses:
        volumes += [{**volume, "Node": node} for volume in (response or {}).get("Volumes") or ()]
    return volumes


# -- ls --long -----------------------------------------------------------------------------------------------
def _format_backup(volume: Mapping[str, Any], context: CellContext) -> str:
    backup, has_failed = volume["Backup"], bool(volume.get("BackupError"))
    if backup is None:
        return "failed" if has_failed else "-"
    text = f"{humanize_duration(context.now - datetime.fromisoformat(backup['At']))} ago"
    if backup.get("Damaged"):
        text += ", damaged"
    elif backup.get("Doubt"):
        text += ", suspect"
    if has_failed:
        text += ", last attempt failed"
    return text


def _format_replica(volume: Mapping[str, Any], context: CellContext) -> str:
    """Format the volume replica's node and age."""
    replica = volume.get("Copy")
    if not replica:
        return "-"
    # No timestamp means that no sync has completed yet.
    if not replica["At"]:
        return "failed" if replica["Error"] else "in progress"
    text = f"{replica['Node']}, {_format_age(replica, context)}"
    return f"{text}, last sync failed" if replica["Error"] else text


def _format_age(replica: Mapping[str, Any], context: CellContext) -> str:
    return f"{humanize_duration(context.now - datetime.fromisoformat(replica['At'])).lower()} ago"


def _format_primary_node(volume: Mapping[str, Any], context: CellContext) -> str:
    replica = volume.get("IsCopyOf")
    if not replica:
        return str(volume["Home"])
    if replica["At"]:
        state = f"replica here, synced {_format_age(replica, context)}"
    else:
        state = "replica here, initial sync incomplete"
    return f"{volume['Home']}; {state}"


LONG_COLUMNS = (
    Column("Name", "VOLUME NAME", lambda volume, _: volume["Name"]),
    NODE_COLUMN,
    Column("Size", "SIZE", lambda volume, _: _format_usage(volume, "Size", humanize.format_decimal_size)),
    Column("Home", "HOME", _format_primary_node),
    Column("Tasks", "TASKS", lambda volume, _: ", ".join(volume["Tasks"]) or "-"),
    Column("Backup", "BACKUP", _format_backup),
    Column("Copy", "COPY", _format_replica),
    Column("Driver", "DRIVER", lambda volume, _: volume.get("Driver", "")),
)


def _ls_long(session: Session, parsed: ParsedArguments) -> None:
    """List the volumes of all nodes with their cluster-level status."""
    if parsed.flags.has_any("filter"):
        raise CliError("--long and --filter cannot be used together")
    records = {volume["Name"]: volume for volume in session.client.list("/shoal/volumes")}
    responses = query_local_volumes(session)
    copies = _merge_node_volumes(responses)
    copies += _find_unlisted_copies(records, copies, responding_nodes={node for node, _ in responses})
    rows = [{**copy, **_build_cluster_fields(copy, records.get(copy["Name"]))} for copy in copies]
    rows.sort(key=lambda row: (natural_sort_key(row["Name"]), natural_sort_key(row["Node"])))
    visible_columns = ["Name", "Node", "Size", "Home", "Tasks", "Backup"]
    # Hide the column unless replication is in use.
    if any(volume.get("Copy") for volume in records.values()):
        visible_columns.append("Copy")
    print_objects(session, LONG_COLUMNS, visible_columns, rows, parsed.flags, key="Name")


def _find_unlisted_copies(
    records: Mapping[str, Json], copies: Iterable[Mapping[str, Any]], *, responding_nodes: Set[str]
) -> list[dict[str, Any]]:
    """Return recorded volume copies that no engine listed, usually because their node is down."""
    listed = {(copy["Name"], copy["Node"]) for copy in copies}
    missing = []
    for name, volume in records.items():
        for copy in (volume.get("Home"), volume.get("Copy"), *(volume.get("OldCopies") or ())):
            # A volume replica has no node until the managers choose one.
            if copy and copy["Node"] and (name, copy["Node"]) not in listed:
                # Engines never list host paths.
                is_present = (
                    is_host_path(name) and copy["Node"] in responding_nodes and not volume.get("Missing")
                )
                if is_present:
                    missing.append({"Name": name, "Node": copy["Node"], "Driver": "-"})
                    continue
                # If the node responded, the volume no longer exists there.
                state = "missing" if copy["Node"] in responding_nodes else copy["State"]
                missing.append({"Name": name, "Node": copy["Node"], "Missing": state})
    return missing


def _build_cluster_fields(copy: Mapping[str, Any], volume: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the cluster-level fields for one node's copy of a volume."""
    if volume is None:
        return {"Home": "-", "Tasks": [], "Backup": None}
    # After a recovery, the cluster may not know which copy is the latest.
    if volume.get("InDoubt"):
        return {"Home": "possibly stale", "Tasks": [], "Backup": None}
    primary = volume.get("Home")
    replica = volume.get("Copy")
    if primary and replica and replica["Node"] == copy["Node"]:
        return {"Home": primary["Node"], "Tasks": [], "Backup": None, "IsCopyOf": replica}
    is_other = primary is not None and primary["Node"] != copy["Node"]
    # A task without a node waits for the primary copy, if there is one.
    nodes = (copy["Node"],) if is_other else (copy["Node"], "", None)
    tasks = sorted(
        {task["Name"] for task in volume["Tasks"] if task.get("Node") in nodes}, key=natural_sort_key
    )
    own: Json = next((one for one in volume.get("Copies") or () if one["Node"] == copy["Node"]), {})
    if primary and is_other:
        return {
            "Home": f"{primary['Node']}; {_describe_other_copy(copy, volume)} here",
            "Tasks": tasks,
            "Backup": own.get("Backup"),
            "BackupError": own.get("BackupError"),
        }
    if not primary:
        location = volume["Note"] or "none yet"
    else:
        location = f"here, {copy['Missing']}" if "Missing" in copy else "here"
    return {
        "Home": location,
        "Tasks": tasks,
        "Backup": volume.get("Backup") or own.get("Backup"),
        "BackupError": volume.get("BackupError") or own.get("BackupError"),
        "Copy": replica,
    }


def _describe_other_copy(copy: Mapping[str, Any], volume: Mapping[str, Any]) -> str:
    """Say whose data a node has that isn't the primary."""
    if any(stale_copy["Node"] == copy["Node"] for stale_copy in volume.get("OldCopies") or ()):
        return "stale copy"
    for written in volume.get("Copies") or ():
        if written["Node"] == copy["Node"]:
            first, *more = written["Replicas"] or written["FormerReplicas"]
            owners = f"{first} and {len(more)} more" if more else first
            return f"copy of {owners}" if written["Replicas"] else f"earlier copy of {owners}"
    return "separate copy"


# -- primary node and other commands -------------------------------------------------------------------------
@with_first_replica_hint
def _set_primary_node(session: Session, parsed: ParsedArguments) -> None:
    name, node = parsed.args
    response = session.client.post(f"/shoal/volumes/{escape_path_segment(name)}/home", query={"node": node})
    session.print_line(name)
    session.report_warnings(response)
    if as_of := response.get("AsOf"):
        age = humanize_duration(datetime.now(UTC) - datetime.fromisoformat(as_of)).lower()
        session.warn(f"Failed over to the replica on {node}, last synced {age} ago. Later writes are lost.")
    if not parsed.flags.is_enabled("detach"):
        affected = restarts.fetch_volume_users(session, name)
        restarts.wait_for_restart(session, affected, f"the primary node of volume {name} is now {node}")


@with_first_replica_hint
def _forget(session: Session, parsed: ParsedArguments) -> None:
    def forget(name: str) -> None:
        with session.open_client() as client:
            client.request("DELETE", f"/shoal/volumes/{escape_path_segment(name)}/home")
        forgotten.append(name)

    forgotten: list[str] = []
    run_for_each_parallel(session, parsed.args, forget)
    if forgotten:
        session.warn(f"No data was deleted. If a node has a stale copy, `{Suggestion('status')}` lists it")


@with_first_replica_hint
def _rm(session: Session, parsed: ParsedArguments) -> None:
    node = parsed.flags.text("node")
    path = f"/shoal/nodes/{node}/volumes" if node else "/volumes"
    query = {"force": True} if parsed.flags.is_enabled("force") else {}
    if node and session.is_terminal and (paths := ", ".join(filter(is_host_path, parsed.args))):
        warning = (
            f"This will delete {escape_control_chars(paths)} on {escape_control_chars(node)}, including all "
            "contents."
        )
        confirm(session, parsed, "volume", warning, verb="removal")

    def remove(name: str) -> None:
        with session.open_client() as client:
            try:
                client.request("DELETE", f"{path}/{escape_path_segment(name)}", query)
            except ApiError as error:
                if (
                    error.status == 404
                    and error.details.get("kind") != "node"
                    and parsed.flags.is_enabled("force")
                ):
                    raise SkipItem from error
                raise

    run_for_each_parallel(session, parsed.args, remove)


def _create(session: Session, parsed: ParsedArguments) -> None:
    flags, names = parsed.flags, parsed.args
    if names and flags.text("name"):
        raise CliError(
            "conflicting options: cannot specify a volume-name through both --name and as a positional arg"
        )
    labels = values.parse_key_values(flags.get_list("label"))
    request = {
        # The engine generates a name if this is empty.
        "Name": flags.text("name") or (names[0] if names else ""),
        "Driver": flags.text("driver", "local"),
        "DriverOpts": values.parse_key_values(flags.get_list("opt")),
        "Labels": labels,
    }
    session.print_line(session.client.post("/volumes/create", request)["Name"])
    for label, value in labels.items():
        if label.startswith("io.shoal."):
            session.warn(
                f"label {label} has no effect here. Set it on the services that mount the volume with "
                f"`--mount ...,volume-label={label}={value}`"
            )


@with_first_replica_hint
def _inspect(session: Session, parsed: ParsedArguments) -> None:
    inspect_each(session, parsed, lambda name: _fetch_volume(session, name), kind="Volume")


def _fetch_volume(session: Session, name: str) -> Any:
    """Fetch a volume and merge its primary node, copies and backups into `Status`.

    The volume does not have to exist on the local engine.
    """
    status = _fetch_cluster_status(session, name)
    if is_host_path(name):  # unknown to the engine
        if status is None:
            raise ApiError(404, f"get {name}: no such volume")
        return {"Name": name, "Status": status}
    try:
        volume = session.client.get(f"/volumes/{name}")
    except ApiError as error:
        if error.status != 404 or status is None:
            raise
        volume = {"Name": name}
    if status is None:
        return volume
    return {**volume, "Status": {**(volume.get("Status") or {}), **status}}


def _fetch_cluster_status(session: Session, name: str) -> Json | None:
    try:
        # The API has no endpoint for a single record.
        records = session.client.list("/shoal/volumes")
    except ApiError:  # not in a swarm, or permission denied
        return None
    for record in records:
        if record["Name"] == name:
            return {field: value for field, value in record.items() if field not in ("Name", "Note")}
    return None


def _prune(session: Session, parsed: ParsedArguments) -> None:
    includes_named = parsed.flags.is_enabled("all")
    kind = "local volumes" if includes_named else "anonymous local volumes"
    confirm(session, parsed, "volume", f"This will remove all {kind} not used by at least one container.")
    all_filters = read_prune_filters(session, parsed, volumes=True)
    if includes_named:
        # Since API 1.42, prune removes only anonymous volumes by default.
        all_filters["all"] = ["true"]
    response = session.client.post("/volumes/prune", query=encode_filters(all_filters))
    print_removed(session, "Deleted Volumes:", response.get("VolumesDeleted") or ())
    print_reclaimed_space(session, response.get("SpaceReclaimed") or 0)


# -- command definitions -------------------------------------------------------------------------------------
group = CommandGroup(
    "volume",
    {
        "backup": LazyCommand(
            "shoal.cli.commands.volumes.volume_backup", "backup", "Back up one or more volumes"
        ),
        "backups": LazyCommand("shoal.cli.commands.volumes.volume_backup", "backups", "List volume backups"),
        "replicate": LazyCommand(
            "shoal.cli.commands.volumes.volume_replicate",
            "replicate",
            "Replicate a volume to another node",
            aliases=("copy",),
        ),
        "create": Command(
            "create",
            _create,
            help="Create a volume",
            arguments="[VOLUME]",
            arity=Arity(0, 1),
            flags=(
                Flag("driver", TEXT, "Volume driver", short="d", default='"local"'),
                Flag("label", LABELS, "Volume labels"),
                Flag("name", TEXT, "Volume name", hidden=True),
                Flag("opt", MAP, "Volume driver options", short="o"),
            ),
        ),
        "forget": Command(
            "forget",
            _forget,
            help="Unpin volumes so that their tasks can start empty elsewhere; the data stays on disk",
            arguments="VOLUME [VOLUME...]",
            arity=ONE_OR_MORE,
            complete="volume",
            scope="cluster",
            names=Names("volume", "advise"),
        ),
        "set-primary": Command(
            "set-primary",
            _set_primary_node,
            help="Set the node that holds a volume's current data",
            arguments="VOLUME NODE",
            arity=TWO,
            flags=(Flag("detach", SWITCH, "Exit without waiting for the volume's tasks", short="d"),),
            aliases=("home",),
            complete="volume",
            waits=Waits.SERVICES,
            scope="cluster",
            names=Names("volume", "advise", limit=1),
        ),
        "move": LazyCommand(
            "shoal.cli.commands.volumes.volume_move", "move", "Move a volume and its tasks to another node"
        ),
        "inspect": Command(
            "inspect",
            _inspect,
            help="Show details of one or more volumes",
            arguments="VOLUME [VOLUME...]",
            arity=ONE_OR_MORE,
            flags=(INSPECT_FORMAT,),
            complete="volume",
            scope="cluster",
            names=Names("volume", "resolve"),
        ),
        "ls": Command(
            "ls",
            _ls,
            help="List volumes",
            arity=NONE,
            flags=(
                ALL_NODES,
                Flag(
                    "long",
                    SWITCH,
                    "List volumes on all nodes with size, primary node, tasks and last backup",
                    short="l",
                ),
                Flag("filter", FILTER, "Filter the output (e.g. dangling=true)", short="f"),
                make_format_flag("volumesFormat"),
                QUIET,
            ),
            aliases=("list",),
            scope="cluster",
        ),
        "prune": Command(
            "prune",
            _prune,
            help="Remove unused volumes",
            arity=NONE,
            flags=(
                Flag("all", SWITCH, "Also remove named volumes", short="a"),
                Flag("filter", FILTER, "Filter the volumes to remove (e.g. label=x)"),
                FORCE,
                YES,
            ),
        ),
        "restore": LazyCommand(
            "shoal.cli.commands.volumes.volume_backup",
            "restore",
            "Restore a volume from a backup",
        ),
        "rm": Command(
            "rm",
            _rm,
            help="Remove one or more volumes",
            arguments="VOLUME [VOLUME...]",
            arity=ONE_OR_MORE,
            flags=(
                Flag(
                    "force",
                    SWITCH,
                    "Ignore missing volumes and delete modified host paths without confirmation",
                    short="f",
                ),
                Flag("node", TEXT, "Node to remove the volumes from", complete="node"),
                YES,
            ),
            aliases=("remove",),
            complete="volume",
            names=Names("volume", "advise", force_skips_missing=True),
        ),
    },
    help="Manage volumes",
    scope="node",
)
