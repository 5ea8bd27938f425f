"""`up` and `down`: deploy the Compose project in the current directory to the swarm, and tear it down.

`up` loads the Compose files, builds images, prints the plan, applies it atomically, waits for the services to
start and then follows their logs. `down` removes the services and their history, and preserves their data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import closing

from msgspec.structs import replace

from shoal.cli.commands.projects.project import (
    PROJECT_FLAGS,
    confirm_project,
    load_external_volumes,
    load_outline,
    load_project,
    resolve_project_name,
    resolve_removal_targets,
    try_load_project,
)
from shoal.cli.commands.projects.project_lifecycle import (
    TIMEOUT_FLAG,
    parse_scale_argument,
    warn_timeout_ignored,
)
from shoal.cli.commands.projects.project_logs import LOG_FLAGS, parse_log_options
from shoal.cli.commands.stacks import stack_gitops
from shoal.cli.commands.stacks.stack_gitops import ROLLBACK_FLAG
from shoal.cli.confirmations import ALL_PROMPTS
from shoal.cli.framework.command import Command, Waits, repeat_flags
from shoal.cli.project import abort_on_exit, failures, rollout
from shoal.cli.project.data_loss import confirm_data_loss
from shoal.cli.project.external_networks import ensure_external_networks, preview_external_networks
from shoal.cli.project.follow_logs import ExitCondition, ExitPolicy, follow_until_exit
from shoal.cli.project.identity import confirm_same_project
from shoal.cli.prompts import YES
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import CliError, SilentExit
from shoal.client.flags.parser import LIST, SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.flags.timestamps import parse_timestamp
from shoal.client.images.pull_push import pull_for_next_up
from shoal.client.services.feature_gate import require_feature_level
from shoal.client.util import humanize
from shoal.deploy.deployed import (
    DeployedProject,
    ProjectTarget,
    check_manager,
    fetch_deployed_project,
    fetch_project_tasks,
)
from shoal.deploy.manifest import ResolveImage
from shoal.deploy.origin import read_origin
from shoal.deploy.pending import PendingDeployment, RenderedStack
from shoal.deploy.plan import ApplyResult
from shoal.deploy.project import build, built_images, removal
from shoal.deploy.project.build_tags import Holds, has_build_tag
from shoal.deploy.project.files.resolve import Selection, prepare_files
from shoal.deploy.project.published_images import is_pullable, share_builds, use_published_images
from shoal.deploy.project.render import COMPOSE_POLICIES, UpOptions, render_project
from shoal_common.api.features import PROJECT_FILES
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Suggestion
from stack_specs.compose.project import Project, ProjectOutline
from stack_specs.compose.swarm.resources import external_networks

_RESOLVE_IMAGE_BY_PULL: Mapping[str, ResolveImage] = {"always": "always", "never": "never"}


def _up(session: Session, parsed: ParsedArguments) -> None:
    session.announce_project_context = lambda: None  # the output names the cluster
    # The selection is the reader's, and another attempt can raise other questions.
    omitted = {"detach", "yes", *(flag.name for flag in PROJECT_FLAGS)}
    options = repeat_flags(parsed.flags, [name for name in parsed.flags.names() if name not in omitted])
    session.up_command = Suggestion(
        "up -d" if parsed.flags.is_enabled("detach") else "up", *options, *parsed.args
    )
    if "git" in parsed.flags:
        _deploy_from_git(session, parsed)
    else:
        with closing(Holds(session)) as holds:
            _build_and_deploy(session, parsed, holds)


def _build_and_deploy(session: Session, parsed: ParsedArguments, holds: Holds) -> None:
    """Deploy the project, wait for its services to start, and follow their logs."""
    flags = parsed.flags
    project = load_project(session, flags, parsed.args)
    # As in Compose. With --remove-orphans, an accidentally emptied file would remove every service.
    if not project.model.services:
        raise CliError(
            "no service selected: the Compose files have no enabled services. To stop the project, run "
            f"`{Suggestion('down --remove-orphans')}`"
        )
    # Validate service names in the flags before changing anything.
    exit_condition = _parse_exit_condition(session, project, flags)
    if flags.is_enabled("watch") and flags.has_any("detach", "wait"):
        raise CliError("--watch runs in the foreground and cannot be used with --detach or --wait")
    warn_timeout_ignored(session, flags)
    check_manager(session)
    _announce(session, project.model.name, flags)
    if not flags.is_enabled("dry-run"):
        confirm_same_project(session, project)
        ensure_external_networks(
            session, external_networks(project.model), assume_yes=flags.is_enabled("yes")
        )

    is_attached = exit_condition.aborts or not flags.has_any("detach", "wait")
    # Use the cluster's clock, which timestamps the logs and may differ from the local one.
    started_at = str(session.client.get("/info").get("SystemTime") or "") if is_attached else ""
    earlier = abort_on_exit.fetch_all_tasks(session, project.model.name) if exit_condition.aborts else []
    pending, result = _build_and_commit(session, project, parsed, holds)
    if result is None:
        return

    # Skip the startup wait if the command is waiting for a container to exit, because an exit is then not a
    # failure.
    if not exit_condition.aborts:
        try:
            rollout.wait_for_rollout(session, pending, result)
            rollout.print_outcome(session, pending, result)
        except failures.ServicesNotRunning as error:
            if not flags.is_enabled("watch"):
                raise
            session.warn(error.cause)  # the next edit may fix it
    holds.close()  # the revision protects the images from here on
    if is_attached and flags.is_enabled("watch"):
        from shoal.cli.project import watch_session  # noqa: PLC0415 - only needed for --watch

        with watch_session.watch_in_background(session, project):
            _show_logs(session, project, parsed, exit_condition, started_at, earlier=earlier)
    elif is_attached:
        _show_logs(session, project, parsed, exit_condition, started_at, earlier=earlier)


def _announce(session: Session, project: str, flags: Flags) -> None:
    if flags.is_enabled("dry-run"):  # its stdout has only the plan
        session.warn(f"Planning {project} for {session.cluster_name}")
    else:
        session.report_progress(f"Deploying {project} to {session.cluster_name}")


def _build_and_commit(
    session: Session, project: Project, parsed: ParsedArguments, holds: Holds
) -> tuple[PendingDeployment, ApplyResult | None]:
    """The result is None for a dry run."""
    flags = parsed.flags
    options = _build_up_options(session, project, parsed)
    is_dry_run, assume_yes = flags.is_enabled("dry-run"), flags.is_enabled("yes")
    confirm = rollout.make_file_prompt(session, assume_yes=assume_yes, can_ask=not is_dry_run)
    selection = Selection(
        options.policies.only,
        recreated=options.policies.recreate,
        overwritten=flags.get_list("overwrite"),
        confirm=confirm,
    )
    # Before the builds, which can take minutes.
    prepared = [prepare_files(session, project, selection)]
    if obstacle := prepared[0].find_obstacle():
        raise CliError(obstacle)
    deployed = _select_images(session, project, flags)
    if flags.is_enabled("dry-run"):
        deployed = preview_external_networks(session, deployed)
    if build.get_buildable_services(deployed.model) and not is_dry_run:
        options = options._replace(origin=read_origin(project.directory))
    images = _build_images(session, deployed, options.policies.only, flags, holds)
    if flags.is_enabled("dry-run") and not all(map(has_build_tag, images.values())):
        # An image that has not been built yet cannot be pulled.
        options = options._replace(policies=replace(options.policies, resolve_image="never"))

    def render() -> RenderedStack:
        files = prepared.pop() if prepared else prepare_files(session, project, selection)
        return render_project(session, deployed, images, options, files=files)

    return rollout.deploy(
        session,
        render,
        prompts=() if assume_yes else ALL_PROMPTS,
        primary_node=options.preferred_node,
        is_dry_run=is_dry_run,
    )


def _deploy_from_git(session: Session, parsed: ParsedArguments) -> None:
    """Configure the cluster to sync the project from a Git repository."""
    from shoal_common.api.stacks.gitops import derive_project_name  # noqa: PLC0415 - slow import

    flags = parsed.flags
    if parsed.args or flags.has_any(
        "file", "env-file", "profile", "watch", "scale", "primary-node", "overwrite"
    ):
        raise CliError(
            "--git deploys the entire project from the repository. Omit service names, --file, --env-file, "
            "--profile, --watch, --scale, --primary-node and --overwrite"
        )
    check_manager(session)
    require_feature_level(session.client, PROJECT_FILES.level, "does not support GitOps for Compose projects")
    name = flags.text("project-name") or derive_project_name(flags.text("git"))
    _announce(session, name, flags)
    stack_gitops.enable_gitops(session, name, flags, is_project=True)


def _build_up_options(session: Session, project: Project, parsed: ParsedArguments) -> UpOptions:
    """Convert the command-line flags and arguments to `UpOptions`."""
    flags = parsed.flags
    selected = parsed.args or tuple(project.model.services)
    only = tuple(selected) if flags.is_enabled("no-deps") else None
    if flags.is_enabled("no-recreate"):
        running = fetch_deployed_project(session, project.model.name).services
        only = tuple(name for name in only or project.model.services if name not in running)
    recreate = tuple(selected) if flags.is_enabled("force-recreate") else ()
    if code_from := flags.text("exit-code-from"):
        # A completed job is otherwise not run again.
        service = fetch_deployed_project(session, project.model.name).services.get(code_from)
        if service is not None and service.get("JobStatus") and code_from not in recreate:
            recreate += (code_from,)
    policies = replace(
        COMPOSE_POLICIES,
        only=only,
        resolve_image=_RESOLVE_IMAGE_BY_PULL.get(flags.text("pull"), COMPOSE_POLICIES.resolve_image),
        prune=flags.is_enabled("remove-orphans"),
        recreate=recreate,
    )
    return UpOptions(
        policies,
        scale=_parse_scale_flags(project, flags.get_list("scale")),
        preferred_node=flags.text("primary-node"),
        rollback_on_failure=flags.is_enabled(ROLLBACK_FLAG.name),
    )


def _parse_scale_flags(project: Project, entries: Iterable[str]) -> dict[str, int]:
    """Parse --scale SERVICE=REPLICAS entries. Raises CliError for an invalid entry."""
    scale = {}
    for entry in entries:
        name, replicas = parse_scale_argument(entry)
        if name not in project.model.services:
            raise CliError(
                f"invalid value {entry} for --scale: no such service {name!r}. Use SERVICE=REPLICAS, such "
                "as --scale web=3"
            )
        scale[name] = replicas
    return scale


def _select_images(session: Session, project: Project, flags: Flags) -> Project:
    """Apply --pull and --build, and drop the `build` sections of the services whose image is pulled."""
    policy, services = flags.text("pull"), project.model.services
    if policy in ("always", "missing"):
        services = {
            name: replace(service, pull_policy=policy) if is_pullable(service) else service
            for name, service in services.items()
        }
        project = replace(project, model=replace(project.model, services=services))
    if flags.is_enabled("build") or policy == "never":
        return share_builds(project)
    watched = [name for name, service in services.items() if service.develop and flags.is_enabled("watch")]
    project = use_published_images(session, project, rebuild=watched)
    if policy == "always" and not flags.is_enabled("dry-run"):
        # Otherwise, the next `up` would find an earlier build under the image's name.
        for name, service in project.model.services.items():
            if service.build is None and services[name].build is not None:
                pull_for_next_up(session, service.image, None)
    return project


def _build_images(
    session: Session, project: Project, only: Collection[str] | None, flags: Flags, holds: Holds
) -> dict[str, str]:
    """Build the project's images, and return the image of each buildable service."""
    services = build.get_buildable_services(project.model)
    if only is not None:
        services = {name: service for name, service in services.items() if name in only}
    if flags.is_enabled("no-build"):
        return built_images.require_existing_builds(
            session, project, services, None if flags.is_enabled("dry-run") else holds
        )
    if flags.is_enabled("dry-run"):
        return built_images.dry_run_builds(session, project, services)
    return build.build_all(session, project, services, holds)


def _parse_exit_condition(session: Session, project: Project, flags: Flags) -> ExitPolicy:
    """Return the condition that ends an attached `up`. Raises CliError for an unknown service."""
    code_from = flags.text("exit-code-from")
    if code_from and code_from not in project.model.services:
        raise CliError(f"invalid value {code_from} for --exit-code-from: no such service")
    if flags.has_any("detach", "wait"):
        if code_from:
            session.warn(
                "WARNING: --detach and --wait are ignored, because --exit-code-from waits for an exit"
            )
        elif flags.has_any("abort-on-container-exit", "abort-on-container-failure"):
            session.warn("WARNING: the --abort-on-container flags are ignored with --detach or --wait")
            return ExitPolicy()
    if flags.is_enabled("abort-on-container-failure") and not flags.is_enabled("abort-on-container-exit"):
        return ExitPolicy(ExitCondition.FIRST_FAILED, code_from)
    if code_from or flags.is_enabled("abort-on-container-exit"):
        return ExitPolicy(ExitCondition.FIRST_EXITED, code_from)
    return ExitPolicy(ExitCondition.REMOVED if flags.is_enabled("watch") else ExitCondition.ALL_EXITED)


def _show_logs(
    session: Session,
    project: Project,
    parsed: ParsedArguments,
    exit_condition: ExitPolicy,
    started_at: str,
    *,
    earlier: Sequence[Json],
) -> None:
    """Follow the logs written since the command started. Ctrl+C detaches and leaves the services running.

    As in Compose, if services are named, the logs of their dependencies are not shown. `earlier` has the
    tasks from before the deployment.
    """
    session.wait_limit = None  # as in Compose, it only limits the start
    flags = parsed.flags
    running = fetch_deployed_project(session, project.model.name)
    selected = () if flags.is_enabled("attach-dependencies") else parsed.args
    names = [name for name in selected or project.model.services if name in running.services]
    options = parse_log_options(flags, follow=True)._replace(hidden=_get_hidden_services(project, flags))
    if started_at:
        # Skip output from earlier runs.
        options = options._replace(time_range={"since": parse_timestamp(started_at, now=humanize.utc_now())})
    try:
        if exit_condition.aborts:
            exit_code = abort_on_exit.run_until_exit(
                session, running, names, options, exit_condition, earlier=earlier
            )
        else:
            parts = [ProjectTarget(name) for name in names]
            exit_code = follow_until_exit(session, running, parts, options, exit_condition)
    except KeyboardInterrupt:
        if session.is_terminal:
            session.print_line()  # move past the echoed ^C
        session.print_advice(f"The services are still running. To stop them, run `{Suggestion('down')}`")
        if exit_condition.aborts:
            raise  # the run has no result
        return
    if exit_code:
        raise SilentExit(exit_code)


def _get_hidden_services(project: Project, flags: Flags) -> set[str]:
    """Return the services whose logs are suppressed."""
    if attached := flags.get_list("attach"):
        return {name for name in project.model.services if name not in attached}
    detached = {name for name, service in project.model.services.items() if service.attach is False}
    return detached | {*flags.get_list("no-attach")}


# -- down --


def _down(session: Session, parsed: ParsedArguments) -> None:
    """Remove the project's services, networks, configs and secrets. Volumes are removed only with -v.

    Services that the selected files don't define are orphans. They stay, and so does what they may need.
    """
    flags = parsed.flags
    # Volume copies on other nodes have no project label, so get their names from the Compose files.
    needs_volumes = flags.is_enabled("volumes") and not flags.text("project-name")
    # With --project-name, the working directory may have no Compose files.
    local_project = load_project(session, flags) if needs_volumes else None
    name = resolve_project_name(session, flags) if local_project is None else local_project.model.name
    check_manager(session)
    confirm_project(session, flags)
    project = fetch_deployed_project(session, name)
    timeout = flags.value("timeout")
    if flags.text("rmi", "local") != "local":
        raise CliError(
            "invalid value for --rmi: only --rmi local (locally built images) is supported. Remove other "
            f"images with `{Suggestion('image prune -a')}`"
        )
    if parsed.args:
        _down_services(session, project, parsed)
        return

    has_work = project.services or flags.is_enabled("volumes")
    outline = load_outline(session, flags, project) if has_work else None
    orphans = []
    if outline is not None and not flags.is_enabled("remove-orphans"):
        orphans = [service for service in project.services if service not in outline.services]
    volumes = []
    if flags.is_enabled("volumes"):
        volumes = _select_volumes(
            session, flags, project, orphans, outline=outline, local_project=local_project
        )
        # Confirm before stopping anything, so that declining has no effect.
        confirm_data_loss(session, volumes, assume_yes=flags.is_enabled("yes"))

    targets = [ProjectTarget(service) for service in project.services if service not in orphans]
    tasks = fetch_project_tasks(session, project, targets)
    if outline is not None and orphans:
        session.warn(
            f"Keeping {escape_control_chars(', '.join(orphans))}: not defined in the selected Compose files. "
            "To remove the whole project, add --remove-orphans"
        )
        removal.tear_down_services(
            session, project, outline.services, volumes, timeout=timeout, wait_for_images="rmi" in flags
        )
        results = []
    else:
        results = removal.tear_down_project(
            session, project, tasks, volumes, timeout=timeout, wait_for_images="rmi" in flags
        )
    if results and results[0]:
        session.print_line(f"Deleted the rollback history of {name}")
    if "rmi" in flags:
        removal.remove_built_images(session, name)
    if flags.is_enabled("volumes"):
        for directory in removal.describe_bind_mounts(session, tasks):
            session.print_line(f"Kept {directory}")
    if not volumes and not orphans and not any(result is not None for result in results):
        session.warn(f"Project {name} is not running")
    if False in results:
        raise CliError(f"failed to remove some resources of project {name}")


def _select_volumes(
    session: Session,
    flags: Flags,
    project: DeployedProject,
    orphans: Collection[str],
    *,
    outline: ProjectOutline | None,
    local_project: Project | None,
) -> list[removal.NodeVolume]:
    """Return the volumes that `down --volumes` deletes, and say why each of the others stays."""
    if outline is None:
        return removal.fetch_project_volumes(session, project.name, (), external=())
    if local_project is None:
        # With --project-name, the files can only protect volumes, and their variables may be unset.
        external = load_external_volumes(session, flags)
        volumes = removal.fetch_project_volumes(session, project.name, (), external=external)
        selected = removal.fetch_outlined_volume_names(session, project, outline, volumes)
        if loaded := try_load_project(session, flags):
            selected |= removal.fetch_active_volume_names(session, loaded, volumes)
    else:
        declared, external = removal.get_declared_volume_names(local_project), local_project.external_volumes
        volumes = removal.fetch_project_volumes(session, project.name, declared, external=external)
        selected = removal.fetch_active_volume_names(session, local_project, volumes)
    in_use = removal.fetch_used_volume_names(session, project, orphans, volumes)
    for name in sorted({volume.name for volume in volumes}):
        if name in in_use:
            session.print_line(f"Keeping volume {name}: used by a service that stays")
        elif name not in selected:
            session.print_line(
                f"Keeping volume {name}: not used by the selected files and profiles. To delete it, select "
                f"it with -f or --profile, or select the whole project with -p {project.name} alone"
            )
    volumes = [volume for volume in volumes if volume.name in selected and volume.name not in in_use]
    return volumes if local_project is None else removal.add_nested_paths(volumes, local_project)


def _down_services(session: Session, project: DeployedProject, parsed: ParsedArguments) -> None:
    """Remove the named services, and with -v their anonymous volumes. Named volumes may be shared, so they
    stay.
    """
    flags = parsed.flags
    names = dict.fromkeys(part.service for part in resolve_removal_targets(session, parsed, project))
    volumes = (
        removal.fetch_anonymous_volumes(session, project.name, names) if flags.is_enabled("volumes") else []
    )
    confirm_data_loss(session, volumes, assume_yes=flags.is_enabled("yes"))
    if not removal.remove_services(session, project, names, timeout=flags.value("timeout")):
        raise CliError("failed to remove some services")
    removal.remove_service_volumes(session, project.name, names, volumes)
    if flags.is_enabled("volumes"):
        for volume_name in sorted(
            removal.get_mounted_volume_names(project, names) - {volume.name for volume in volumes}
        ):
            session.print_line(
                f"Kept volume {volume_name}: -v deletes only anonymous volumes when services are specified"
            )


# -- command definitions -------------------------------------------------------------------------------------
_COMPAT_FLAG_HELP = "Accepted for Compose compatibility (always enabled)"
up = Command(
    "up",
    _up,
    help="Deploy the Compose project in the current directory",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag("abort-on-container-exit", SWITCH, "Stop all services when any container exits"),
        Flag("abort-on-container-failure", SWITCH, "Stop all services when any container fails"),
        Flag("attach", LIST, "Show logs only for the specified services"),
        Flag("attach-dependencies", SWITCH, "Also show logs of service dependencies"),
        Flag("build", SWITCH, "Build images even if a registry has them"),
        Flag("detach", SWITCH, "Exit once all services are running instead of following logs", short="d"),
        Flag("dry-run", SWITCH, "Preview changes without applying them"),
        Flag(
            "exit-code-from",
            TEXT,
            "Return this service's exit code (implies --abort-on-container-exit)",
        ),
        Flag("force-recreate", SWITCH, "Recreate all containers, even if their services are unchanged"),
        Flag(
            "primary-node",
            TEXT,
            "Node whose data to use when a volume exists on multiple nodes",
            complete="node",
            aliases=("home",),
        ),
        Flag("menu", SWITCH, "Accepted for Compose compatibility (no effect)", hidden=True),
        Flag("no-attach", LIST, "Hide logs of the specified services"),
        Flag("no-build", SWITCH, "Skip building and use previously built images"),
        Flag("no-deps", SWITCH, "Do not start service dependencies"),
        Flag("no-recreate", SWITCH, "Do not update services that are already running"),
        Flag("overwrite", LIST, "Mounted files whose changes by containers are discarded", complete="file"),
        Flag(
            "pull",
            TEXT,
            "Image pull policy: always, missing or never",
            complete="always|missing|never",
        ),
        Flag("quiet-build", SWITCH, _COMPAT_FLAG_HELP, hidden=True),
        Flag("quiet-pull", SWITCH, _COMPAT_FLAG_HELP, hidden=True),
        Flag("remove-orphans", SWITCH, "Remove services no longer defined in the Compose files"),
        ROLLBACK_FLAG,
        Flag("scale", LIST, "Replica count for a service (e.g. web=3)"),
        TIMEOUT_FLAG._replace(hidden=True),
        Flag("watch", SWITCH, "Sync file changes to containers, as configured in `develop.watch`", short="w"),
        Flag("wait", SWITCH, "Wait for all services to be running, then exit (same as --detach)"),
        *(flag._replace(short="") for flag in LOG_FLAGS),  # -t means --timeout here
        YES,
        *stack_gitops.GITOPS_FLAGS,
    ),
    hints={
        "always-recreate-deps": "use --force-recreate",
        "no-start": "use --dry-run to preview the deployment, or `<project build>` to build the images",
        "renew-anon-volumes": "first delete the volumes with `<project rm --stop --volumes SERVICE>`",
        "V": "first delete the volumes with `<project rm --stop --volumes SERVICE>`",
    },
    waits=Waits.SERVICES,
    scope="cluster",
)
down = Command(
    "down",
    _down,
    help="Remove the project and its rollback history, preserving its data",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        Flag("remove-orphans", SWITCH, "Also remove services that the Compose files do not define"),
        Flag("rmi", TEXT, 'Remove built images from all nodes (must be "local")', complete="local"),
        TIMEOUT_FLAG,
        Flag("volumes", SWITCH, "Delete the project's volumes on all nodes", short="v"),
        YES,
    ),
    waits=Waits.OTHER,
    scope="cluster",
)
