"""Lifecycle commands for Compose projects, such as `project start`, `stop` and `restart`."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

from shoal.cli.commands.projects.project import (
    PROJECT_FLAGS,
    TIMEOUT_FLAG,
    confirm_project,
    fetch_selected_project,
    get_explicit_project_name,
    load_outline,
    load_project,
    resolve_removal_targets,
    select_targets,
    should_remove_orphans,
    try_load_project,
)
from shoal.cli.commands.services.service_scale import set_replicas
from shoal.cli.framework.command import ONE_OR_MORE, Command, Waits
from shoal.cli.project import identity
from shoal.cli.project.failures import STILL_STARTING, wait_until_running
from shoal.cli.prompts import YES, ask, explain_refusal
from shoal.cli.services import shared_volumes
from shoal.cli.services.outages import send_confirmed
from shoal.cli.services.verdict import wait_for_verdict
from shoal.cli.session import Session
from shoal.cli.stack_file_sync import sync_change_to_stack_file
from shoal.client.connection.client import Json, get_or_none
from shoal.client.errors import ApiError, CliError, SilentExit
from shoal.client.flags import values
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.waiting import explain_interrupt
from shoal.deploy.apply import fetch_last_deploy
from shoal.deploy.deployed import (
    TERMINAL_STATES,
    DeployedProject,
    ProjectTarget,
    ProjectTask,
    fetch_deployed_project,
    fetch_project_tasks,
)
from shoal.deploy.planner.exited_services import filter_services_to_restart, has_exited
from shoal.deploy.progress import Target, WaitOptions
from shoal.deploy.project import lifecycle
from shoal.deploy.service_order import plan_start_order, plan_stop_order, with_dependencies
from shoal_common.api.images.images import directory_image_tag
from shoal_common.api.services.progress import RESTART_STABILITY_PERIOD
from shoal_common.api.stacks.project_data import is_tree_volume
from shoal_common.text.suggestion import Suggestion, fill_template
from stack_specs.compose.project import Project
lazy from shoal.cli.commands.projects.down import down
lazy from shoal.cli.commands.projects.project_views import list_from_nodes
lazy from shoal.cli.commands.projects.restart import restart_with_files
lazy from shoal.deploy.project import removal


def warn_timeout_ignored(session: Session, flags: Flags) -> None:
    """Warn that --timeout has no effect when the orchestrator replaces the tasks."""
    if "timeout" in flags:
        session.warn("--timeout is ignored: each service uses its `stop_grace_period` from the Compose file")


def _select_services(project: DeployedProject, targets: Sequence[ProjectTarget]) -> dict[str, Json]:
    """Return the targets' services. Raises CliError if a target is a single container.

    Only whole services can be stopped, because the orchestrator would immediately replace a single container.
    """
    services = {}
    for part in targets:
        if part.slot:
            raise CliError(
                f"cannot target container {part.service}-{part.slot} individually: all replicas of a "
                f"service are managed together. Specify the service {part.service} instead"
            )
        services[part.service] = project.services[part.service]
    return services


def _load_local_and_deployed(session: Session, flags: Flags) -> tuple[Project | None, DeployedProject]:
    """Load the project from its Compose files, and fetch its deployed state.

    If the project name was set explicitly, the local files may be missing or belong to another project. The
    first result is then None.
    """
    if name := get_explicit_project_name(session, flags):
        project = fetch_selected_project(session, flags)
        local_project = try_load_project(session, flags)
        if local_project is not None and not flags.get_list("file"):
            is_complete = project.services.keys() <= {*local_project.model.services, *local_project.disabled}
            if not is_complete or identity.is_other_project(
                session, local_project, fetch_last_deploy(session, name)
            ):
                local_project = None
        if local_project is None and any(map(_has_project_files, project.services.values())):
            session.warn(
                f"! File changes were not applied: Compose files for project {name} not found. Specify them "
                "with -f FILE"
            )
        return local_project, project
    try:
        local_project = load_project(session, flags, is_deployed=True)
    except ApiError as error:
        if not error.has_code("restricted_variables"):
            raise
        session.warn(f"! File changes were not applied: {error.cause}")
        return None, fetch_selected_project(session, flags)
    identity.confirm_same_project(session, local_project)
    return local_project, fetch_deployed_project(session, local_project.model.name)


def _has_project_files(service: Json) -> bool:
    """Return True if the service mounts configs, secrets or directories that come from the project."""
    container = service["Spec"]["TaskTemplate"].get("ContainerSpec") or {}
    sources = [str(mount.get("Source")) for mount in container.get("Mounts") or ()]
    has_directories = any(directory_image_tag(source) or is_tree_volume(source) for source in sources)
    return bool(container.get("Configs") or container.get("Secrets") or has_directories)


# -- stop and start ------------------------------------------------------------------------------------------


def _stop(session: Session, parsed: ParsedArguments) -> None:
    """Stop services and wait for their containers to exit."""
    confirm_project(session, parsed.flags)
    project = fetch_selected_project(session, parsed.flags)
    services = _select_services(project, resolve_removal_targets(session, parsed, project))
    _stop_services(session, project, services, parsed.flags.value("timeout"))


def _stop_services(
    session: Session, project: DeployedProject, services: Mapping[str, Json], timeout: int | None
) -> None:
    tasks = fetch_project_tasks(session, project, [ProjectTarget(name) for name in services])
    if any(task.state not in TERMINAL_STATES for task in tasks):
        session.print_line(f"Stopping {', '.join(services)} in project {project.name}")
        # Flush first, because shutdown can be slow.
        session.out.flush()
    for task in lifecycle.stop_services(session, project, services, timeout=timeout):
        session.print_line(f"Container {project.container_name(task)}  Stopped")


def _start(session: Session, parsed: ParsedArguments) -> None:
    """Start stopped or exited services, dependencies first."""
    local_project, project = _load_local_and_deployed(session, parsed.flags)
    selected = _select_services(project, select_targets(session, parsed, project))
    if not selected:
        raise CliError(f"no selected service of project {project.name} is deployed. Run `{Suggestion('up')}`")
    services = _add_dependencies(session, parsed.flags, project, selected)
    specs = _fetch_start_specs(session, project, services)
    starting = {name: spec for name, spec in specs.items() if spec != services[name]["Spec"]}
    if not _deploy_file_edits(session, parsed, project, "Starting", starting, local_project=local_project):
        _update_and_wait(session, project, "Starting", specs)
    # As in Compose, the other services start first.
    _reject_paused(session, project, services.keys() - starting.keys())


@contextmanager
def start_as_deployed(session: Session, project: DeployedProject, names: Iterable[str]) -> Iterator[None]:
    """Start those of the services that are not running, without deploying anything.

    The wait comes after the block, which may start their dependencies.
    """
    services = {name: project.services[name] for name in names}
    specs = _fetch_start_specs(session, project, services) if services else {}
    starting = {name: spec for name, spec in specs.items() if spec != services[name]["Spec"]}
    with _update_services(session, project, "Starting", starting) if starting else nullcontext():
        yield


def _reject_paused(session: Session, project: DeployedProject, names: Iterable[str]) -> None:
    """Raise CliError for a paused container, whose task the managers report as running."""
    tasks = fetch_project_tasks(session, project, [ProjectTarget(name) for name in names])
    containers = list_from_nodes(session, project, tasks, "/containers/json")
    for task in tasks:
        if containers.get(task.container, {}).get("State") == "paused":
            raise CliError(
                f"cannot start {project.container_name(task)}, which is paused. Unpause it instead"
            )


def _add_dependencies(
    session: Session, flags: Flags, project: DeployedProject, services: Mapping[str, Json]
) -> dict[str, Json]:
    """Return the services and their dependencies, except those that only other files or profiles add."""
    with suppress(CliError):  # named services can be started without the files
        outline = load_outline(session, flags, project)
        if outline is not None and services.keys() <= outline.active:
            active = {name: service for name, service in project.services.items() if name in outline.active}
            project = project._replace(services=active)
    return with_dependencies(project, services)


def _fetch_start_specs(
    session: Session, project: DeployedProject, services: Mapping[str, Json]
) -> dict[str, dict[str, Any]]:
    """Return specs that start the stopped or exited services. The specs of running services are unchanged."""
    exited = filter_services_to_restart(session, project, services)
    return {
        name: (lifecycle.build_restarted_spec if name in exited else lifecycle.build_started_spec)(
            service["Spec"]
        )
        for name, service in services.items()
    }


def _restart(session: Session, parsed: ParsedArguments) -> None:
    """Restart services, then the dependents that are configured to restart with them."""
    flags = parsed.flags
    local_project, project = _load_local_and_deployed(session, flags)
    selected = _select_services(project, select_targets(session, parsed, project))
    warn_timeout_ignored(session, flags)
    _restart_services(session, parsed, project, selected, local_project)
    # Without service names, any remaining dependent belongs to another file or an inactive profile.
    if flags.is_enabled("no-deps") or not parsed.args:
        return
    dependents: Iterable[str]
    if local_project is None:
        dependents = lifecycle.find_deployed_restart_dependents(selected, project)
    else:
        dependents = lifecycle.find_restart_dependents(selected, local_project)
    if running := [name for name in dependents if name in project.services]:
        # Refetch the project, which may have changed during the first restart.
        _restart_services(
            session, parsed, fetch_deployed_project(session, project.name), running, local_project
        )


def _deploy_file_edits(
    session: Session,
    parsed: ParsedArguments,
    project: DeployedProject,
    action: str,
    specs: Mapping[str, dict[str, Any]],
    *,
    local_project: Project | None,
) -> bool:
    """If the services' local files have changed, commit them together with the specs, and wait.

    Return False if nothing was committed.
    """
    if local_project is None or not any(_has_project_files(project.services[name]) for name in specs):
        return False
    return restart_with_files(session, parsed.flags, local_project, project, specs, action=action)


def _restart_services(
    session: Session,
    parsed: ParsedArguments,
    project: DeployedProject,
    names: Iterable[str],
    local_project: Project | None,
) -> None:
    """Restart services in dependency order, like Compose.

    This keeps a service's dependencies running while it shuts down.
    """
    specs = {name: lifecycle.build_restarted_spec(project.services[name]["Spec"]) for name in names}
    if _deploy_file_edits(session, parsed, project, "Restarting", specs, local_project=local_project):
        return
    batches = plan_stop_order(project, specs)
    while batches:
        batch = batches.pop()
        skipped = ", ".join(name for later in reversed(batches) for name in later)
        with (
            explain_interrupt(f"{fill_template(STILL_STARTING)}\nNot restarted: {skipped}")
            if skipped
            else nullcontext()
        ):
            _update_and_wait(session, project, "Restarting", {name: specs[name] for name in batch})
    wait_for_verdict(session, project.name, services=[spec["Name"] for spec in specs.values()])


def _update_and_wait(
    session: Session, project: DeployedProject, action: str, specs: Mapping[str, dict[str, Any]]
) -> None:
    with _update_services(session, project, action, specs):
        pass


@contextmanager
def _update_services(
    session: Session, project: DeployedProject, action: str, specs: Mapping[str, dict[str, Any]]
) -> Iterator[None]:
    """Apply the specs and, after the block, wait until the services are running.

    `action` is the progress label, such as "Restarting". It is printed first, because shutdown can be slow.
    """
    services = {name: project.services[name] for name in specs}
    session.print_line(f"{action} {', '.join(services)} in project {project.name}")
    session.out.flush()
    for name in plan_start_order(project, services):
        # `start` skips services that are already running.
        if specs[name] != services[name]["Spec"]:
            lifecycle.update_service_spec(session, services[name], specs[name])
    yield
    targets = {name: Target.after(service) for name, service in services.items()}
    wait_until_running(session, project.name, targets, WaitOptions(project_period=RESTART_STABILITY_PERIOD))


def _scale(session: Session, parsed: ParsedArguments) -> None:
    """Set the replica counts of services and wait until they are running."""
    confirm_project(session, parsed.flags)
    project = fetch_selected_project(session, parsed.flags)
    # Validate all arguments before making any change.
    specs = {}
    summaries = []
    for argument in parsed.args:
        target, replicas = parse_scale_argument(argument)
        name = project.resolve_target(target).service
        # The new count replaces the saved replica count of a stopped service.
        service = project.services[name]
        is_down = _stays_down_after_scaling(session, project, name, replicas)
        specs[name] = (lifecycle.build_restarted_spec if is_down else lifecycle.build_started_spec)(
            service["Spec"]
        )
        set_replicas(specs[name], replicas)
        shared_volumes.warn_about_shared_volumes(session, specs[name], service)
        summaries.append(f"{name} to {replicas}")
    dependency_specs = {}
    if not parsed.flags.is_enabled("no-deps"):
        # Start exited dependencies, or new replicas would wait for them forever.
        needed = _add_dependencies(
            session, parsed.flags, project, {name: project.services[name] for name in specs}
        )
        if dependencies := {name: service for name, service in needed.items() if name not in specs}:
            dependency_specs = _fetch_start_specs(session, project, dependencies)
    earlier = session.client.list("/tasks", {"service": [project.services[name]["ID"] for name in specs]})
    session.print_line(f"Scaling {', '.join(summaries)} in project {project.name}")
    session.out.flush()
    targets = {}
    for name, spec in (dependency_specs | specs).items():
        service = project.services[name]
        if name in specs:
            send_confirmed(
                session, parsed.flags, partial(lifecycle.update_service_spec, session, service, spec), service
            )
            sync_change_to_stack_file(session, service)
        elif spec != service["Spec"]:
            lifecycle.update_service_spec(session, service, spec)
        else:
            continue
        targets[name] = Target.after(service)
    wait_until_running(session, project.name, targets, WaitOptions())
    removal.wait_for_removed_replicas(session, project.name, earlier)


def _stays_down_after_scaling(session: Session, project: DeployedProject, name: str, replicas: int) -> bool:
    """Return True if the replicas that remain have exited, and run again only if they are restarted.

    Scaling down keeps the lowest replicas, which own their data, even if only a higher one is running.
    """
    service = project.services[name]
    if lifecycle.is_stopped(service):
        return bool(filter_services_to_restart(session, project, [name]))
    return has_exited(service, fetch_project_tasks(session, project, [ProjectTarget(name)])[:replicas])


def parse_scale_argument(argument: str) -> tuple[str, int]:
    """Parse SERVICE=REPLICAS. Raises CliError if it is malformed."""
    name, _, replicas = argument.partition("=")
    try:
        return name, values.parse_uint(replicas)
    except ValueError:
        raise CliError(
            f'invalid scale argument "{argument}": expected SERVICE=REPLICAS, such as {name or "web"}=3'
        ) from None


# -- kill, pause, wait and rm --------------------------------------------------------------------------------


def _kill(session: Session, parsed: ParsedArguments) -> None:
    """Send a signal to containers. If a container exits, its restart policy applies."""
    signal = parsed.flags.text("signal", "SIGKILL")
    _send_container_action(session, parsed, "kill", "Killed", {"signal": signal})


def _pause(session: Session, parsed: ParsedArguments) -> None:
    _send_container_action(session, parsed, "pause", "Paused")


def _unpause(session: Session, parsed: ParsedArguments) -> None:
    _send_container_action(session, parsed, "unpause", "Unpaused")


def _send_container_action(
    session: Session, parsed: ParsedArguments, action: str, status: str, query: Mapping[str, object] = {}
) -> None:
    """Send an engine action, such as kill, to each running container on any node.

    Continues past failures, then raises CliError with all of them.
    """
    confirm_project(session, parsed.flags)
    project = fetch_selected_project(session, parsed.flags)
    failures = []
    targets = resolve_removal_targets(session, parsed, project)
    if action == "kill" and not parsed.args and project.services:
        outline = load_outline(session, parsed.flags, project)
        if outline is not None and should_remove_orphans(parsed.flags, outline.environment):
            targets = project.resolve_targets(())
    for task in fetch_project_tasks(session, project, targets, with_predecessors=True, with_reserves=True):
        if not task.is_running:
            continue
        name = project.container_name(task)
        try:
            lifecycle.send_container_action(session, task, action, query)
        except CliError as error:
            failures.append(f"{name}: {error.message}")
        else:
            session.print_line(f"Container {name}  {status}")
    if failures:
        raise CliError("\n".join(failures))


def _wait(session: Session, parsed: ParsedArguments) -> None:
    """Wait for the containers to exit, then exit with the last nonzero exit code."""
    project = fetch_selected_project(session, parsed.flags)
    tasks = {
        task.task["ID"]: task
        for task in fetch_project_tasks(session, project, select_targets(session, parsed, project))
    }
    if not tasks:
        raise CliError(f"cannot wait for {', '.join(parsed.args)}: no containers found")
    # Include containers that have already exited.
    finished = {task_id: task.task for task_id, task in tasks.items() if task.state in TERMINAL_STATES}
    finished |= lifecycle.wait_for_tasks_to_exit(session, project, tasks.values())
    last_failure = 0
    for task_id, task in finished.items():
        name = project.container_name(tasks[task_id])
        latest = tasks[task_id]._replace(task=task or {})
        if (code := latest.exit_code) is None or not _has_run(session, latest):
            session.warn(f'container "{name}" has no exit code: it was removed, lost, or never started')
            last_failure = last_failure or 1
            continue
        session.print_line(f'container "{name}" exited with status code {code}')
        last_failure = code or last_failure
    if parsed.flags.is_enabled("down-project"):
        down.handler(session, ParsedArguments(parsed.flags.with_value("remove-orphans", True), ()))
    if last_failure:
        raise SilentExit(last_failure)


def _has_run(session: Session, task: ProjectTask) -> bool:
    """Return False if the task was stopped before it started, which only the engine records."""
    if task.state != "shutdown" or task.exit_code:
        return True
    container = get_or_none(session.client, f"/containers/{task.container}/json")
    return container is not None and container["State"]["Status"] != "created"


def _rm(session: Session, parsed: ParsedArguments) -> None:
    """Remove stopped or exited services. With --stop, running services are stopped first."""
    flags = parsed.flags
    confirm_project(session, flags)
    project = fetch_selected_project(session, flags)
    targets = resolve_removal_targets(session, parsed, project)
    services = _select_services(project, targets)
    if not flags.is_enabled("stop"):
        latest = fetch_project_tasks(session, project, targets)
        services = {
            name: service
            for name, service in services.items()
            if lifecycle.is_stopped(service) or has_exited(service, [t for t in latest if t.service == name])
        }
    if not services:
        session.warn("No stopped containers")
        return
    volumes = (
        removal.fetch_anonymous_volumes(session, project.name, services)
        if flags.is_enabled("volumes")
        else []
    )
    history = ["the rollback history"] if removal.ends_history(session, project.name, services) else []
    if not flags.is_enabled("force"):
        to_remove = dict.fromkeys((*services, *(f"volume {volume.name}" for volume in volumes), *history))
        if not ask(session, f"Going to remove {', '.join(to_remove)}\nAre you sure?", choices="[yN]"):
            session.warn(explain_refusal(session, "Nothing was removed"))
            return
    if flags.is_enabled("stop"):
        _stop_services(session, project, services, None)
    if not removal.remove_services(session, project, services):
        raise CliError("some services could not be removed")
    removal.remove_service_volumes(session, project.name, services, volumes)


# -- command definitions -------------------------------------------------------------------------------------
_STOP_HELP = "Stop services, preserving their data for the next `start`"
stop = Command(
    "stop",
    _stop,
    help=_STOP_HELP,
    arguments="[SERVICE...]",
    flags=(*PROJECT_FLAGS, TIMEOUT_FLAG, YES),
    waits=Waits.OTHER,
)
start = Command(
    "start",
    _start,
    help="Start stopped or exited services and their dependencies",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag(
            "wait",
            SWITCH,
            "Ignored, for Compose compatibility (always waits until services are running)",
            hidden=True,
        ),
        YES,
    ),
    waits=Waits.SERVICES,
)
restart = Command(
    "restart",
    _restart,
    help="Restart services by replacing their containers",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag("no-deps", SWITCH, "Do not restart services linked through `depends_on`"),
        TIMEOUT_FLAG._replace(hidden=True),
        YES,
    ),
    waits=Waits.SERVICES,
)
scale = Command(
    "scale",
    _scale,
    help="Scale services until the next `up`",
    arguments="SERVICE=REPLICAS...",
    arity=ONE_OR_MORE,
    flags=(*PROJECT_FLAGS, Flag("no-deps", SWITCH, "Do not start dependencies"), YES),
    waits=Waits.SERVICES,
)
kill = Command(
    "kill",
    _kill,
    help="Send a signal to containers",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag("remove-orphans", SWITCH, "Also signal services that the Compose files do not define"),
        Flag("signal", TEXT, "Signal to send", short="s", default='"SIGKILL"'),
        YES,
    ),
)
pause = Command(
    "pause", _pause, help="Pause containers", arguments="[SERVICE...]", flags=(*PROJECT_FLAGS, YES)
)
unpause = Command(
    "unpause",
    _unpause,
    help="Resume paused containers",
    arguments="[SERVICE...]",
    flags=(*PROJECT_FLAGS, YES),
)
wait = Command(
    "wait",
    _wait,
    help="Wait for containers to exit and return their exit code",
    arguments="SERVICE [SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag("down-project", SWITCH, "Remove the project afterward, preserving its data"),
        YES,
    ),
    waits=Waits.OTHER,
)
rm = Command(
    "rm",
    _rm,
    help="Remove stopped services",
    arguments="[SERVICE...]",
    flags=(
        # As in Compose, -f means --force here.
        *(flag._replace(short="") if flag.name == "file" else flag for flag in PROJECT_FLAGS),
        Flag("all", SWITCH, "Ignored, as in Compose", short="a", hidden=True),
        Flag("force", SWITCH, "Skip the confirmation prompt", short="f"),
        Flag("stop", SWITCH, "Stop running services before removing them", short="s"),
        Flag("volumes", SWITCH, "Also remove the services' anonymous volumes", short="v"),
        YES,
    ),
    waits=Waits.OTHER,
)
