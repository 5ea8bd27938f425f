"""Container access for Compose projects: `project exec`, `cp`, `attach`, `port-forward` and `events`.

These commands resolve a Compose service name to a container, then delegate to the regular commands.
"""

import shutil
import sys
import tempfile
from contextlib import ExitStack, closing, suppress

from shoal.cli.commands.containers.attach import attach as attach_to_container
from shoal.cli.commands.containers.container import commit as commit_container
from shoal.cli.commands.containers.container import export as export_container
from shoal.cli.commands.containers.copy import CopyLocation, copy_path, parse_copy_location
from shoal.cli.commands.containers.copy import cp as copy_files
from shoal.cli.commands.containers.execute import FLAGS as EXEC_FLAGS
from shoal.cli.commands.containers.execute import run_in_container
from shoal.cli.commands.events import format_event
from shoal.cli.commands.projects.project import (
    PROJECT_FLAGS,
    fetch_selected_project,
    load_deployed_view,
    resolve_project_name,
)
from shoal.cli.commands.projects.project_logs import TIME_RANGE_FLAGS
from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.framework.command import ONE, Arity, Command
from shoal.cli.session import Session
from shoal.client.connection.client import encode_filters, iter_json_stream
from shoal.client.errors import CliError
from shoal.client.flags.parser import SWITCH, UINT, Flag, Flags, ParsedArguments
from shoal.client.flags.timestamps import parse_time_range
from shoal.client.tasks import NameCache
from shoal.deploy.deployed import (
    DeployedProject,
    ProjectTarget,
    ProjectTask,
    fetch_deployed_project,
    fetch_project_tasks,
    fetch_running_task,
    get_run_service,
)
from shoal.deploy.project.lifecycle import is_on_this_node
from stack_specs.compose.files import find_project_files
from stack_specs.compose.normalizing import resolve_assignments
from stack_specs.names import NAMESPACE_LABEL
lazy from shoal.cli.commands.containers.port_forward import port_forward as container_port_forward

_INDEX_FLAG = Flag("index", UINT, "Container index, for services with multiple replicas")


def _exec(session: Session, parsed: ParsedArguments) -> None:
    """Run a command in a container. As in Compose, a TTY is allocated unless -T is given."""
    flags, (target, *command) = parsed.flags, parsed.args
    name = _resolve_container_name(session, target, flags)
    if any("=" not in entry for entry in flags.get_list("env")):
        with suppress(CliError):  # without Compose files, only the client's variables apply
            env = load_deployed_view(
                session, flags, resolve_project_name(session, flags), find_project_files
            ).env
            variables = resolve_assignments(flags.get_list("env"), env)
            flags = flags.with_value("env", [f"{key}={value}" for key, value in variables.items()])
    flags = flags.with_value("interactive", flags.value("interactive", True))
    flags = flags.with_value("tty", _should_allocate_tty(session, flags))
    run_in_container(session, ParsedArguments(flags, (name, *command)))


def _should_allocate_tty(session: Session, flags: Flags) -> bool:
    return not flags.is_enabled("no-tty") and session.is_terminal and sys.stdin.isatty()


def _resolve_container_name(session: Session, target: str, flags: Flags) -> str:
    """Resolve a service to a running task, such as shop_web.1, or else to one of its one-off containers."""
    project = fetch_deployed_project(session, resolve_project_name(session, flags), with_runs=True)
    try:
        task = fetch_running_task(session, project, target, flags.number("index"))
    except CliError:
        running = [run for run in _fetch_runs(session, project, target) if run.is_running]
        if not running:
            raise
        if index := flags.number("index"):
            raise CliError(f"service {target} is not running container #{index}") from None
        return running[0].container
    if get_run_service(project.services[task.service]):
        return task.container
    return project.full_name(ProjectTarget(task.service, task.slot))


def _fetch_runs(session: Session, project: DeployedProject, name: str) -> list[ProjectTask]:
    runs = [
        ProjectTarget(key) for key, service in project.services.items() if get_run_service(service) == name
    ]
    return fetch_project_tasks(session, project, runs)


def _cp(session: Session, parsed: ParsedArguments) -> None:
    """Copy files to all of a service's containers, or from its first one, which may have exited."""
    flags, (source, target) = parsed.flags, map(parse_copy_location, parsed.args)
    if bool(source.container) == bool(target.container):
        raise CliError("exactly one of the source and the destination must be SERVICE:PATH")
    name, index = source.container or target.container, flags.number("index")
    project = fetch_deployed_project(session, resolve_project_name(session, flags), with_runs=True)
    tasks = _fetch_runs(session, project, name) if flags.is_enabled("all") and not index else []
    if name in project.services or not tasks:
        selected = project.resolve_target(name)
        selected = selected._replace(slot=str(index or selected.slot))
        tasks = fetch_project_tasks(session, project, [selected], with_predecessors=True) + tasks
    usable = [task for task in tasks if task.is_running]
    if source.container:
        usable += [task for task in tasks if task.container]
    usable = usable or [fetch_running_task(session, project, name, index)]  # explains why there is none
    if source.container:
        copy_path(session, source._replace(container=usable[0].container), target, flags, target.path)
        return
    for task in tasks:
        if not task.is_running:
            session.warn(f"WARNING: skipping {project.container_name(task)}, which is not running")
    _copy_to_all(
        session, source, {task.container: project.container_name(task) for task in usable}, target.path, flags
    )


def _copy_to_all(
    session: Session, source: CopyLocation, containers: dict[str, str], path: str, flags: Flags
) -> None:
    """Copy to each container, then raise CliError if any failed. `containers` maps IDs to names."""
    errors = []
    with ExitStack() as stack:
        is_replayed = source.path == "-" and len(containers) > 1
        if is_replayed:
            archive = stack.enter_context(tempfile.TemporaryFile())
            shutil.copyfileobj(session.stdin, archive)
            session = stack.enter_context(
                closing(session.clone(out=session.out, err=session.err, stdin=archive))
            )
        for container, name in containers.items():
            if is_replayed:
                session.stdin.seek(0)
            try:
                copy_path(session, source, CopyLocation(container, path), flags, f"{name}:{path}")
            except CliError as error:
                errors.append(f"{name}: {error.message}")
    if errors:
        raise CliError("\n".join(errors))


def _attach(session: Session, parsed: ParsedArguments) -> None:
    name = _resolve_container_name(session, parsed.args[0], parsed.flags)
    attach_to_container.handler(session, parsed._replace(args=(name,)))


def _port_forward(session: Session, parsed: ParsedArguments) -> None:
    name, *ports = parsed.args
    project = fetch_selected_project(session, parsed.flags)
    target = project.resolve_target(name)
    if target.slot in ("primary", "replicas"):
        name = f"{project.full_name(ProjectTarget(target.service))}-{target.slot}"
    else:
        name = project.full_name(target._replace(slot=str(parsed.flags.number("index") or target.slot)))
    container_port_forward.handler(session, parsed._replace(args=(name, *ports)))


def _commit(session: Session, parsed: ParsedArguments) -> None:
    target, *image = parsed.args
    task = fetch_running_task(
        session, fetch_selected_project(session, parsed.flags), target, parsed.flags.number("index")
    )
    if not is_on_this_node(session, task):
        node = NameCache(session.client, resolve=True).get_task_node_name(task.task)
        raise CliError(
            f"cannot commit {target}: its container is on node {node}. Run `shoal commit "
            f"{task.container[:12]}` on that node"
        )
    commit_container.handler(session, parsed._replace(args=(task.container, *image)))


def _export(session: Session, parsed: ParsedArguments) -> None:
    name = _resolve_container_name(session, parsed.args[0], parsed.flags)
    export_container.handler(session, parsed._replace(args=(name,)))


def _stream_events(session: Session, parsed: ParsedArguments) -> None:
    """Stream the project's events, like Compose. The engine only reports events from its own node."""
    flags = parsed.flags
    project = fetch_selected_project(session, flags)
    service_names = [project.full_name(part) for part in project.resolve_targets(parsed.args)]
    query = {**parse_time_range(flags), **encode_filters({"label": [f"{NAMESPACE_LABEL}={project.name}"]})}
    with session.client.stream("/events", query) as response, suppress(KeyboardInterrupt):
        for event in iter_json_stream(response):
            attributes = event["Actor"]["Attributes"]
            # Container events carry the service name in a label, service events in `name`.
            if attributes.get("com.docker.swarm.service.name", attributes.get("name")) in service_names:
                session.out.write(
                    (format_compact_json(event) if flags.is_enabled("json") else format_event(event, ""))
                    + "\n"
                )
                session.flush()


# -- command definitions -------------------------------------------------------------------------------------
exec_ = Command(
    "exec",
    _exec,
    help="Run a command in a running service container",
    arguments="SERVICE COMMAND [ARG...]",
    flags=(
        *PROJECT_FLAGS,
        *(flag for flag in EXEC_FLAGS if flag.name in ("detach", "env", "privileged", "user", "workdir")),
        _INDEX_FLAG,
        Flag("interactive", SWITCH, "Attach standard input", short="i", default="true"),
        Flag("no-tty", SWITCH, "Do not allocate a TTY", short="T", aliases=("no-TTY",)),
        Flag("tty", SWITCH, "Allocate a TTY (enabled by default)", short="t", hidden=True),
    ),
    interspersed=False,
)
cp = Command(
    "cp",
    _cp,
    help="Copy files between a service container and the local filesystem",
    arguments="SERVICE:PATH|PATH|- SERVICE:PATH|PATH|-",
    # Drop the trailing --help flag, which every command adds automatically.
    flags=(
        *PROJECT_FLAGS,
        Flag("all", SWITCH, "Include one-off containers created by `run`"),
        *copy_files.flags[:-1],
        _INDEX_FLAG,
    ),
)
attach = Command(
    "attach",
    _attach,
    help="Attach the terminal to a service container's main process",
    arguments="SERVICE",
    arity=ONE,
    flags=(*PROJECT_FLAGS, *attach_to_container.flags[:-1], _INDEX_FLAG),
)
port_forward = Command(
    "port-forward",
    _port_forward,
    help="Forward local ports to a service",
    arguments="SERVICE [LOCAL:]PORT...",
    arity=Arity(2, None),
    flags=(*PROJECT_FLAGS, _INDEX_FLAG),
)
# As in Compose, -p means --pause here.
commit = Command(
    "commit",
    _commit,
    help="Create an image from a container's changes",
    arguments="SERVICE [REPOSITORY[:TAG]]",
    flags=(*(flag._replace(short="") for flag in PROJECT_FLAGS), *commit_container.flags[:-1], _INDEX_FLAG),
)
export = Command(
    "export",
    _export,
    help="Export a container's filesystem to a tar file",
    arguments="SERVICE",
    flags=(*PROJECT_FLAGS, *export_container.flags[:-1], _INDEX_FLAG),
)
events = Command(
    "events",
    _stream_events,
    help="Stream events for services and for containers on this node",
    arguments="[SERVICE...]",
    flags=(*PROJECT_FLAGS, Flag("json", SWITCH, "Print each event as JSON"), *TIME_RANGE_FLAGS),
)
