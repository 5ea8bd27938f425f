"""Read-only commands for Compose projects: `project ps`, `images`, `port`, `top`, `stats` and `ls`.

The output uses Compose's columns and covers containers on all nodes.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from shoal.cli.cmdutil.batch import fetch_parallel
from shoal.cli.commands.containers.container_list import COLUMNS
from shoal.cli.commands.containers.stats import stats as container_stats
from shoal.cli.commands.projects.project import (
    PROJECT_FLAGS,
    UNUSED_PROJECT_FLAGS,
    fetch_selected_project,
    resolve_defined_targets,
    select_targets,
)
from shoal.cli.formatting.columns import CellContext, format_unix_time_ago
from shoal.cli.formatting.render import (
    FORMAT,
    NO_TRUNC,
    QUIET,
    Listing,
    Row,
    format_table,
    get_output_format,
    make_format_flag,
    print_listing,
    truncate,
)
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.cli.views.role_column import add_role_column
from shoal.client.all_nodes import query_all_nodes
from shoal.client.connection.client import Json, encode_filters
from shoal.client.errors import CliError
from shoal.client.flags.key_values import FILTER, group_filters
from shoal.client.flags.parser import COMMA_LIST, SWITCH, TEXT, UINT, Flag, Flags, ParsedArguments
from shoal.client.tasks import NameCache
from shoal.client.util import humanize
from shoal.client.util.names import natural_sort_key, short_id
from shoal.client.util.parallel import start_parallel
from shoal.deploy.deployed import (
    NOT_READY,
    TERMINAL_STATES,
    DeployedProject,
    ProjectTarget,
    ProjectTask,
    fetch_deployed_project,
    fetch_project_tasks,
    fetch_running_task,
    get_run_service,
    label_overlapping_tasks,
    list_project_services,
    select_current_tasks,
)
from shoal.deploy.project.lifecycle import is_stopped
from shoal_common.api.network.publish_keys import format_address_key
from shoal_common.text.images import split_reference, without_digest
from shoal_common.text.suggestion import Suggestion
from stack_specs.names import NAMESPACE_LABEL, STACK_IMAGE_LABEL
lazy from shoal.deploy.project.removal import find_replica_volumes

_ENGINE_COLUMNS = [
    column
    for column in COLUMNS
    if column.field in ("Label", "Labels", "LocalVolumes", "Mounts", "Networks", "Size")
]
PS_LISTING = Listing(
    {
        "Name": "NAME",
        "Image": "IMAGE",
        "Command": "COMMAND",
        "Service": "SERVICE",
        "RunningFor": "CREATED",
        "Status": "STATUS",
        "Ports": "PORTS",
        "Node": "NODE",
        "ID": "CONTAINER ID",
        "CreatedAt": "CREATED AT",
        "ExitCode": "EXIT CODE",
        "Health": "HEALTH",
        "Project": "PROJECT",
        "Publishers": "PUBLISHERS",
        "State": "STATE",
        "Names": "NAMES",
        **{column.field: column.header for column in _ENGINE_COLUMNS if column.header},
    },
    ("Name", "Image", "Command", "Service", "RunningFor", "Status", "Ports", "Node"),
)
IMAGES_LISTING = Listing(
    {
        "ContainerName": "CONTAINER",
        "Repository": "REPOSITORY",
        "Tag": "TAG",
        "ID": "IMAGE ID",
        "Size": "SIZE",
        "Created": "CREATED",
        "Node": "NODE",
    },
    ("ContainerName", "Repository", "Tag", "ID", "Size", "Created", "Node"),
)
VOLUMES_LISTING = Listing(
    {"Driver": "DRIVER", "Name": "VOLUME NAME", "Node": "NODE"}, ("Driver", "Name", "Node"), key="Name"
)
LS_LISTING = Listing({"Name": "NAME", "Status": "STATUS"}, ("Name", "Status"), key="Name")
_COMPOSE_STATES = {"complete": "exited", "failed": "exited", "shutdown": "exited"}
"""Compose state for each terminal task state. Other task states are shown unchanged."""


# -- `project ps` --------------------------------------------------------------------------------------------


def _ps(session: Session, parsed: ParsedArguments) -> None:
    """List the project's containers. Exited containers are only shown with --all."""
    flags = parsed.flags
    project = fetch_selected_project(session, flags)
    for name in group_filters(flags.get_list("filter")).keys() - {"status"}:
        session.warn(f"WARNING: filter {name} is ignored: only status=STATE is supported")
    has_orphans = parsed.args or flags.value("orphans", True)
    parts = (resolve_defined_targets if has_orphans else select_targets)(session, parsed, project)
    if flags.is_enabled("all"):
        selected = {*parsed.args, *(part.service for part in parts)}
        project = fetch_deployed_project(session, project.name, with_runs=True)
        parts += [
            ProjectTarget(name)
            for name, service in project.services.items()
            if (source := get_run_service(service)) and (source in selected or not parsed.args)
        ]
    current = fetch_project_tasks(session, project, parts, with_predecessors=True)
    current = _drop_lost_predecessors(session, current)
    # Tasks come from the managers, commands and health from the engines.
    names, states = NameCache(session.client, resolve=True), _parse_state_filter(flags)
    tasks = [t for t in current if states or flags.is_enabled("all") or t.state not in TERMINAL_STATES]
    containers = list_from_nodes(session, project, tasks, "/containers/json", {"all": True})
    if states:
        tasks = [t for t in tasks if _get_compose_state(t, containers.get(t.container, {})) in states]
    labels = label_overlapping_tasks(current)
    no_trunc = flags.is_enabled("no-trunc")
    rows = []
    for task in tasks:
        container, node = containers.get(task.container, {}), names.get_task_node_name(task.task)
        label = labels.get(task.task["ID"], "")
        rows.append(_build_ps_row(project, task, container, node, label=label, no_trunc=no_trunc))
    if (flags.is_enabled("all") or states) and not flags.is_enabled("quiet"):
        rows += (
            row for row in _iter_stopped_rows(project, parts, current) if not states or row["State"] in states
        )
    if flags.is_enabled("services"):
        for service in dict.fromkeys(row["Service"] for row in rows):
            session.print_line(service)
        return
    output_format = get_output_format(flags)
    listing, with_roles = add_role_column(
        PS_LISTING, rows, [task.task for task in tasks], output_format, after="Service"
    )
    print_listing(
        session, listing, with_roles, output_format, quiet=flags.is_enabled("quiet"), no_trunc=no_trunc
    )


def _drop_lost_predecessors(session: Session, tasks: list[ProjectTask]) -> list[ProjectTask]:
    """Omit the tasks that wait for their replacement on a node that is down. Their status is stale."""
    newest = {(task.service, task.slot): task for task in tasks}
    if len(newest) == len(tasks):
        return tasks
    down = {node["ID"] for node in session.client.list("/nodes") if node["Status"]["State"] == "down"}
    return [
        task for task in tasks if task is newest[task.service, task.slot] or task.task["NodeID"] not in down
    ]


def _parse_state_filter(flags: Flags) -> set[str]:
    return {*flags.get_list("status"), *group_filters(flags.get_list("filter")).get("status", ())}


def _iter_stopped_rows(
    project: DeployedProject, targets: Iterable[ProjectTarget], tasks: Iterable[ProjectTask]
) -> Iterator[Row]:
    """Yield a placeholder row for each stopped service that has no containers, as after `create`."""
    with_tasks = {task.service for task in tasks}
    for name in dict.fromkeys(part.service for part in targets):
        if name in with_tasks or not is_stopped(project.services[name]):
            continue
        is_new = not project.services[name].get("PreviousSpec")
        yield {
            # A --format template may reference any field.
            **dict.fromkeys(PS_LISTING.headers, ""),
            **dict.fromkeys(("Name", "Names"), f"{project.name}-{name}"),
            "Label": lambda _: "",
            "ExitCode": 0,
            "Image": _get_declared_image(project.services[name]["Spec"]),
            "Service": name,
            "Status": "Created" if is_new else "Stopped",
            "State": "created" if is_new else "exited",
            "Project": project.name,
            "Publishers": [],
        }


def _fetch_running_tasks(
    session: Session, project: DeployedProject, parsed: ParsedArguments, *, with_exited: bool = False
) -> list[ProjectTask]:
    """Fetch the running tasks of the named services, or of all services."""
    tasks = fetch_project_tasks(
        session, project, resolve_defined_targets(session, parsed, project), with_predecessors=True
    )
    return [
        task
        for task in _drop_lost_predecessors(session, tasks)
        if task.is_running or (with_exited and task.container)
    ]


def list_from_nodes(
    session: Session,
    project: DeployedProject,
    tasks: Iterable[ProjectTask],
    path: str,
    query: Mapping[str, object] = {},
    *,
    report_skipped: bool = False,
) -> dict[str, Json]:
    """Query a list endpoint on the tasks' nodes and return the items by ID. Unresponsive nodes are skipped.

    Set `report_skipped` to report those nodes when the managers have no equivalent data to fall back on.
    """
    nodes = sorted({str(task.task["NodeID"]) for task in tasks if task.container})
    if not nodes:
        return {}
    if path.startswith("/containers"):
        query = {**query, **encode_filters({"label": [f"{NAMESPACE_LABEL}={project.name}"]})}

    def fetch(node_id: str) -> Json:
        with session.open_client() as client:
            return client.get(f"/shoal/nodes/{node_id}{path}", query)

    items: dict[str, Json] = {}
    # Query concurrently, because each unresponsive node takes seconds to time out.
    with start_parallel(nodes, fetch) as get_response:
        for node_id in nodes:
            try:
                node_items = get_response(node_id) or ()
            except CliError as error:
                if report_skipped:
                    session.warn_partial(error.message)
                continue
            for item in node_items:
                items[item["Id"]] = item
    return items


def _build_ps_row(
    project: DeployedProject, task: ProjectTask, container: Json, node: str, *, label: str, no_trunc: bool
) -> Row:
    """Build the `ps` row for a task.

    `container` is the engine's summary, or empty if unavailable. For `label`, see `label_overlapping_tasks`.
    """
    spec = task.task["Spec"]["ContainerSpec"]
    # Only the engine has the image's default command.
    command = container.get("Command") or " ".join([*(spec.get("Command") or ()), *(spec.get("Args") or ())])
    status = task.task.get("Status") or {}
    publishers = _build_publishers(project.services[task.service], task)
    created = str(task.task["CreatedAt"])
    status_text = container.get("Status") or _format_task_status(task)
    health = _parse_health(status_text)
    if not task.is_ready and health in ("", "healthy"):
        label = NOT_READY
    if label and task.is_running and status_text.startswith(("Up", "Running")):
        status_text += f" ({label})"
    # The node mounts this file itself, unless the service does.
    own_file = f"/{task.task['ID']}/resolv.conf"
    mounts = [
        mount
        for mount in container.get("Mounts") or ()
        if mount.get("Destination") != "/etc/resolv.conf" or not mount.get("Source", "").endswith(own_file)
    ]
    container = {**container, "Mounts": mounts}
    # The engine knows an overlay network only by the name of its bridge.
    attachments = task.task.get("NetworksAttachments") or ()
    if names := [item["Network"]["Spec"]["Name"] for item in attachments if "Network" in item]:
        container["NetworkSettings"] = {"Networks": dict.fromkeys(names)}
    context = CellContext(humanize.utc_now(), no_trunc)
    return {
        **{column.field: column.cell(container, context) for column in _ENGINE_COLUMNS},
        **dict.fromkeys(("Name", "Names"), project.container_name(task)),
        "Image": _get_task_image(project.services[task.service], task),
        "Command": f'"{command if no_trunc else truncate(command, 20)}"',
        "Service": get_run_service(project.services[task.service]) or task.service,
        "RunningFor": humanize.format_time_ago(created, now=humanize.utc_now()),
        "Status": status_text,
        "Ports": ", ".join(map(_format_publisher, publishers)),
        "Node": node,
        "ID": task.container,
        "CreatedAt": created,
        "ExitCode": int((status.get("ContainerStatus") or {}).get("ExitCode") or 0),
        "Health": health,
        "Project": project.name,
        "Publishers": publishers,
        "State": _get_compose_state(task, container),
    }


def _get_task_image(service: Json, task: ProjectTask) -> str:
    """Return the task's own image, which differs from its service's during an update."""
    image = _get_image(task.task["Spec"])
    for spec in filter(None, (service["Spec"], service.get("PreviousSpec"))):
        if _get_image(spec["TaskTemplate"]) == image:
            return _get_declared_image(spec)
    return without_digest(image)


def _get_declared_image(spec: Json) -> str:
    """Return the image reference of a service spec as written in the Compose file."""
    return str(
        (spec.get("Labels") or {}).get(STACK_IMAGE_LABEL) or without_digest(_get_image(spec["TaskTemplate"]))
    )


def _get_image(template: Json) -> str:
    return str(template["ContainerSpec"]["Image"])


def _get_compose_state(task: ProjectTask, container: Json) -> str:
    return "paused" if container.get("State") == "paused" else _COMPOSE_STATES.get(task.state, task.state)


def _format_task_status(task: ProjectTask) -> str:
    """Format the state and error of a task that has no container."""
    error = (task.task.get("Status") or {}).get("Err")
    state = task.state.capitalize()
    return f"{state}: {error}" if error else state


def _parse_health(status: str) -> str:
    """Extract the health from an engine status such as "Up 2 minutes (healthy)"."""
    for health in ("unhealthy", "healthy", "starting"):
        if f"({health})" in status or f"health: {health}" in status:
            return health
    return ""


def _build_publishers(service: Json, task: ProjectTask | None = None) -> list[dict[str, Any]]:
    """Return a service's published ports in Compose's JSON format."""
    networks = (service["Spec"].get("TaskTemplate") or {}).get("Networks") or ()
    if any(network["Target"] in ("host", "none") for network in networks):
        return []  # nothing is forwarded to such a container
    # Service ports have no bind address in the Docker API, so the addresses come from a Shoal extension.
    addresses = (service.get("Shoal") or {}).get("PublishOn") or {}
    fixed = {
        port.get("PublishedPort") for port in (service["Spec"].get("EndpointSpec") or {}).get("Ports") or ()
    }
    # The engine chooses a dynamic port in host mode.
    bound = ((task.task["Status"].get("PortStatus") or {}).get("Ports") or ()) if task else ()
    chosen = {
        (port["TargetPort"], port.get("Protocol", "tcp")): port.get("PublishedPort", 0) for port in bound
    }
    publishers = []
    for port in (service.get("Endpoint") or {}).get("Ports") or ():
        published, protocol = port.get("PublishedPort", 0), port.get("Protocol", "tcp")
        key = format_address_key(protocol, published if published in fixed else 0, port["TargetPort"])
        publishers.append(
            {
                "URL": addresses.get(key, "0.0.0.0"),
                "TargetPort": port["TargetPort"],
                "PublishedPort": published or chosen.get((port["TargetPort"], protocol), 0),
                "Protocol": protocol,
            }
        )
    return publishers


def _format_publisher(port: Mapping[str, Any]) -> str:
    return f"{port['URL']}:{port['PublishedPort']}->{port['TargetPort']}/{port['Protocol']}"


# -- `project port` ------------------------------------------------------------------------------------------


def _show_port(session: Session, parsed: ParsedArguments) -> None:
    """Print the public address of a port, which is the same on every node."""
    target, port_spec = parsed.args
    project = fetch_selected_project(session, parsed.flags)
    service = project.resolve_target(target).service
    protocol = parsed.flags.text("protocol", "tcp")
    target_port, _, explicit_protocol = port_spec.partition("/")
    publishers = _build_publishers(project.services[service])
    if not all(port["PublishedPort"] for port in publishers):
        task = fetch_running_task(session, project, target, parsed.flags.number("index"))
        publishers = _build_publishers(project.services[service], task)
    for port in publishers:
        if (str(port["TargetPort"]), port["Protocol"]) == (target_port, explicit_protocol or protocol):
            session.print_line(f"{port['URL']}:{port['PublishedPort']}")
            return
    raise CliError(
        f"no port {target_port}/{explicit_protocol or protocol} is published for service {service}. Add it "
        "to `ports` in the Compose file"
    )


# -- `project images` ----------------------------------------------------------------------------------------


def _list_images(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    project = fetch_selected_project(session, flags)
    tasks = _fetch_running_tasks(session, project, parsed, with_exited=True)
    containers = list_from_nodes(
        session, project, tasks, "/containers/json", {"all": True}, report_skipped=True
    )
    tasks = [task for task in tasks if task.is_running or task.container in containers]
    # Use the container's image ID, because the tag may have moved since.
    image_ids = {container_id: container["ImageID"] for container_id, container in containers.items()}
    images = list_from_nodes(session, project, tasks, "/images/json")
    if flags.is_enabled("quiet"):
        for image_id in dict.fromkeys(image_ids.get(task.container, "") for task in tasks):
            session.print_line(image_id.removeprefix("sha256:"))
        return
    names = NameCache(session.client, resolve=True)
    now = humanize.utc_now()
    rows = []
    for task in tasks:
        # Strip the digest that was pinned at deploy time.
        reference = split_reference(without_digest(_get_image(task.task["Spec"])))
        image_id = image_ids.get(task.container, "")
        image = images.get(image_id, {})
        rows.append(
            {
                "ContainerName": project.container_name(task),
                "Repository": reference._replace(tag="").familiar,
                "Tag": reference.tag or "latest",
                "ID": short_id(image_id),
                "Size": humanize.format_decimal_size(image["Size"], digits=3) if image else "",
                "Created": format_unix_time_ago(image["Created"], now=now) if image else "",
                "Node": names.get_task_node_name(task.task),
            }
        )
    print_listing(session, IMAGES_LISTING, rows, get_output_format(flags))


# -- `project top`, `stats` and `ls` -------------------------------------------------------------------------


def _top(session: Session, parsed: ParsedArguments) -> None:
    """List the processes of all running containers."""
    project = fetch_selected_project(session, parsed.flags)
    tasks = _fetch_running_tasks(session, project, parsed)

    def fetch_processes(container: str) -> Json:
        with session.open_client() as client:
            return client.get(f"/containers/{container}/top")

    if not tasks:
        return
    lines: list[Sequence[str]] = []
    responses = fetch_parallel(session, [task.container for task in tasks], fetch_processes)
    for task in tasks:
        if response := responses.get(task.container):
            # The engine chooses the columns, so take the titles from the first response.
            lines = lines or [("SERVICE", "#", *response["Titles"])]
            lines += [(task.service, task.slot, *process) for process in response["Processes"] or ()]
    session.out.write(format_table(lines, min_width=0))


def _stats(session: Session, parsed: ParsedArguments) -> None:
    """Show the containers' resource usage."""
    project = fetch_selected_project(session, parsed.flags)
    tasks = _fetch_running_tasks(session, project, parsed)
    containers = tuple(task.container for task in tasks)
    if not containers:
        raise CliError(f"project {project.name} is not running. Start it with `{Suggestion('up')}`")
    container_stats.handler(session, parsed._replace(args=containers))


def _ls(session: Session, parsed: ParsedArguments) -> None:
    """List the cluster's projects and their status."""
    flags = parsed.flags
    projects: dict[str, Counter[str]] = {}
    services = list_project_services(session)
    names = {}
    for service in services:
        name = names[service["ID"]] = str((service["Spec"].get("Labels") or {}).get(NAMESPACE_LABEL))
        # Include stopped projects, which have services but no tasks.
        projects.setdefault(name, Counter())
    query = {"brief": True, "current": True, **encode_filters({"label": [NAMESPACE_LABEL]})}
    tasks = session.client.get("/tasks", query)
    for task in select_current_tasks(tasks, services, with_predecessors=True):
        state = str(task["Status"]["State"])
        projects[names[task["ServiceID"]]][_COMPOSE_STATES.get(state, state)] += 1
    name_filters = group_filters(flags.get_list("filter"))
    if unknown_filters := name_filters.keys() - {"name"}:
        raise CliError(f"invalid filter {', '.join(unknown_filters)}: only name=PROJECT is supported")
    rows = []
    for name in sorted(projects, key=natural_sort_key):
        states = projects[name]
        # Match substrings, as Compose does.
        if "name" in name_filters and not any(part in name for part in name_filters["name"]):
            continue
        if flags.is_enabled("all") or states.keys() - {"exited"}:
            text = ", ".join(f"{state}({count})" for state, count in sorted(states.items()))
            rows.append({"Name": name, "Status": text or "exited(0)"})
    print_listing(session, LS_LISTING, rows, get_output_format(flags), quiet=flags.is_enabled("quiet"))


def _list_volumes(session: Session, parsed: ParsedArguments) -> None:
    """List the volumes used by the named services, or all of the project's volumes by default."""
    flags = parsed.flags
    project = fetch_selected_project(session, flags)
    used = set()
    for part in project.resolve_targets(parsed.args):
        container = project.services[part.service]["Spec"]["TaskTemplate"]["ContainerSpec"]
        used |= {mount.get("Source") for mount in container.get("Mounts") or () if mount["Type"] == "volume"}
    used |= find_replica_volumes(used, session.client.list("/shoal/volumes"))
    rows = []
    for node, response in query_all_nodes(session, "/volumes"):
        for volume in response.get("Volumes") or ():
            is_own = (volume.get("Labels") or {}).get(NAMESPACE_LABEL) == project.name
            if volume["Name"] in used or (is_own and not parsed.args):
                rows.append({"Driver": volume["Driver"], "Name": volume["Name"], "Node": node})
    print_listing(session, VOLUMES_LISTING, rows, get_output_format(flags), quiet=flags.is_enabled("quiet"))


# -- command definitions -------------------------------------------------------------------------------------
ps = Command(
    "ps",
    _ps,
    help="List the project's containers on all nodes",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag("all", SWITCH, "Include exited containers and one-off containers created by `run`", short="a"),
        Flag("filter", FILTER, "Filter containers (e.g. status=running)"),
        make_format_flag("psFormat"),
        NO_TRUNC,
        Flag(
            "orphans",
            SWITCH,
            "Include services that are no longer defined in the Compose files",
            default="true",
            hidden=True,
        ),
        QUIET,
        Flag("services", SWITCH, "Print only service names"),
        Flag("status", COMMA_LIST, "Filter by container state: created, starting, running, paused or exited"),
    ),
)
port = Command(
    "port",
    _show_port,
    help="Show the published address of a service port",
    arguments="SERVICE PRIVATE_PORT",
    flags=(
        *PROJECT_FLAGS,
        Flag("index", UINT, "Container index (all replicas share the same ports)", hidden=True),
        Flag("protocol", TEXT, "Port protocol: tcp or udp", default='"tcp"', complete="tcp|udp"),
    ),
)
images = Command(
    "images",
    _list_images,
    help="List the images used by the project's containers",
    arguments="[SERVICE...]",
    flags=(*PROJECT_FLAGS, FORMAT, QUIET),
)
top = Command(
    "top",
    _top,
    help="List the processes running in the project's containers",
    arguments="[SERVICE...]",
    flags=PROJECT_FLAGS,
)
stats = Command(
    "stats",
    _stats,
    help="Show live resource usage of the project's containers",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag(
            "all",
            SWITCH,
            "Ignored, for Compose compatibility (only running containers are shown)",
            short="a",
            hidden=True,
        ),
        FORMAT,
        Flag("no-stream", SWITCH, "Print a single sample and exit"),
        NO_TRUNC,
    ),
)
ls = Command(
    "ls",
    _ls,
    help="List projects running in the cluster",
    flags=(
        *UNUSED_PROJECT_FLAGS,
        Flag("all", SWITCH, "Include stopped projects", short="a"),
        Flag("filter", FILTER, "Filter projects (e.g. name=shop)"),
        FORMAT,
        QUIET,
    ),
)
volumes = Command(
    "volumes",
    _list_volumes,
    help="List the project's volumes on all nodes",
    arguments="[SERVICE...]",
    flags=(*PROJECT_FLAGS, FORMAT, QUIET),
)
