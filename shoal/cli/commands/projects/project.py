"""`shoal project`: manage Compose projects defined in `compose.yaml`.

Most subcommands are in separate modules: `project_views` (listings), `project_logs`, `project_exec`
(container access) and `project_lifecycle` (start and stop).
"""

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.framework.command import Command, CommandGroup, LazyCommand
from shoal.cli.session import Session
from shoal.client.errors import ApiError, CliError, DaemonUnavailable, NotAManager
from shoal.client.flags.parser import LIST, SWITCH, TEXT, TIME_LIMIT, Flag, Flags, ParsedArguments
from shoal.client.util.cwd import get_working_directory
from shoal.deploy.deployed import DeployedProject, ProjectTarget, check_manager, fetch_deployed_project
from shoal_common.version import VERSION
from stack_specs.compose.files import NoProjectFiles, ProjectOptions, chain_env
from stack_specs.compose.project import Project, ProjectOutline
from stack_specs.compose.project_loader import (
    read_merged_files,
    read_project,
    read_project_context,
    read_project_name,
    read_project_outline,
)
from stack_specs.errors import StackError
from stack_specs.syntax.yaml_scalars import as_mapping
lazy from shoal.cli.project import stored_checks
lazy from shoal.cli.project.identity import confirm_same_project
lazy from shoal.deploy.git_query import ask_git, require_answer
lazy from shoal.deploy.project.stored_values import StoredView, fetch_stored_values
lazy from shoal_common.api.stacks.variables import StoredValues
lazy from stack_specs.syntax.limits import read_limited

TIMEOUT_FLAG = Flag("timeout", TIME_LIMIT, "Grace period before containers are killed", short="t")
PROJECT_FLAGS = (
    Flag("env-file", LIST, "Environment files to use instead of .env", complete="file"),
    Flag(
        "file",
        LIST,
        'Compose files, merged in order ("-" for standard input)',
        short="f",
        complete="file",
    ),
    Flag("profile", LIST, "Profiles to enable (* for all)"),
    Flag(
        "project-directory",
        TEXT,
        "Base directory for relative paths",
        default="directory of the first Compose file",
    ),
    Flag("project-name", TEXT, "Project name", short="p"),
    # Accepted and ignored, for compatibility with scripts written for Compose.
    Flag("ansi", TEXT, "Ignored, for Compose compatibility (use NO_COLOR)", hidden=True),
    Flag("compatibility", SWITCH, "Ignored, because `deploy` keys always apply", hidden=True),
    Flag("no-ansi", SWITCH, "Ignored, for Compose compatibility (use NO_COLOR)", hidden=True),
    Flag("verbose", SWITCH, "Ignored, for Compose compatibility", hidden=True),
    Flag(
        "parallel",
        TEXT,
        "Ignored, for Compose compatibility (operations always run in parallel)",
        hidden=True,
    ),
    Flag(
        "progress",
        TEXT,
        "Ignored, for Compose compatibility (piped output is always plain text)",
        hidden=True,
    ),
)
"""Project selection flags. As in `docker compose`, they may precede the subcommand."""
UNUSED_PROJECT_FLAGS = tuple(flag._replace(short="", hidden=True) for flag in PROJECT_FLAGS)
"""For a command that needs no project. Scripts put the same flags before every subcommand."""


class _LocalFiles:
    """Local filesystem access for the Compose loader."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def read(self, path: str) -> bytes:
        """Read a file, or stdin if `path` is "-"."""
        piped = self._session.piped_files
        if path in piped:
            return piped[path]
        if path == "-":
            data = read_limited(self._session.stdin)
        else:
            with open(path, "rb") as file:
                data = read_limited(file)
        # The files are read once for the context, and again for the command.
        if path == "-" or not os.path.isfile(path):
            piped[path] = data
        return data

    def is_file(self, path: str) -> bool:
        return os.path.isfile(path)


def load_project_files[Content](
    session: Session,
    flags: Flags,
    services: tuple[str, ...],
    reader: Callable[..., Content],
    *,
    is_deployed: bool = False,
) -> Content:
    """Call `reader` on the Compose files selected by the flags. Raises CliError if they are invalid."""
    selection = ProjectOptions(
        files=flags.get_list("file"),
        env_files=flags.get_list("env-file"),
        directory=flags.text("project-directory"),
        name=flags.text("project-name"),
        profiles=flags.get_list("profile"),
        services=services,
        check_container_names=not is_deployed,
    )
    # Use the logical working directory: a symlink's target may change with each release.
    cwd = get_working_directory(session.env)
    try:
        return reader(
            selection, files=_LocalFiles(session), env=chain_env(session.env, {"PWD": cwd}), cwd=cwd
        )
    except StackError as error:
        needs_only_name = reader is read_project_name and isinstance(error, NoProjectFiles)
        advice = "\nFor a deployed project, you can instead add -p PROJECT" if needs_only_name else ""
        raise CliError(f"{error}{advice}") from error


def load_with_stored_values(
    session: Session,
    flags: Flags,
    services: tuple[str, ...],
    reader: Callable[..., Project] = read_project,
    *,
    is_deployed: bool = False,
    overrides: Mapping[str, str] = {},
    needs_manager: bool = True,
) -> Project:
    """Like `load_project_files`, with the project's stored variables if it has any.

    If no manager can answer, that is the error. Unless the command `needs_manager`, or the files need the
    variables, it is only a warning.
    """

    def fetch(name: str, local_error: StackError | None = None) -> Mapping[str, bytes]:
        try:
            return _fetch_stored_values(session, name).values
        except (ApiError, NotAManager) as error:
            if needs_manager or (isinstance(error, ApiError) and error.status != 503):
                raise
            cause = f"the stored variables of {name}, if any, cannot be read: {error.cause}"
            if local_error is not None:  # its own text may call a stored value missing
                place = ":".join(map(str, filter(None, (local_error.file, local_error.line))))
                raise CliError(f"cannot load {place or 'the project'}, and {cause}") from error
            if not is_deployed:
                session.warn_once(f"WARNING: {cause}")
            return {}

    def read(options: ProjectOptions, *, files: _LocalFiles, env: Mapping[str, str], cwd: str) -> Project:
        local_env = chain_env(overrides, env)
        try:
            project = reader(options, files=files, env=local_env, cwd=cwd)
        except StackError as error:  # a fresh clone may be valid only with the stored values
            name = options.name or read_project_name(options, files=files, env=local_env, cwd=cwd)
            try:
                values = fetch(name, error)
            except DaemonUnavailable as failure:
                raise CliError(f"{error}\nStored variables were not checked: {failure.message}") from error
            if not values:
                raise
        else:
            name = project.model.name
            if not fetch(name):
                return project
        view = create_stored_view(
            session.stored_values[name],
            options,
            name=name,
            files=files,
            env=env,
            cwd=cwd,
            overrides=overrides,
        )
        project = stored_checks.mark_local_inputs(session, view, view.load(reader))
        return project if is_deployed else stored_checks.check_stored_values(session, view, files, project)

    return load_project_files(session, flags, services, read, is_deployed=is_deployed)


def load_deployed_view[Content](
    session: Session, flags: Flags, name: str, reader: Callable[..., Content]
) -> Content:
    """Call any reader with a project's stored variables, for a command that deploys nothing."""

    def read(options: ProjectOptions, **sources: Any) -> Content:
        try:
            if (stored := _fetch_stored_values(session, name)).values:
                view = create_stored_view(stored, options, name=name, **sources)
                return reader(view.options, files=view, env=view.env, cwd=view.cwd)
        except ApiError as error:
            if error.status != 403:  # a member may stop a project without access to its variables
                raise
        return reader(options, **sources)

    return load_project_files(session, flags, (), read)


def _fetch_stored_values(session: Session, name: str) -> StoredValues:
    if name not in session.stored_values:
        try:
            session.stored_values[name] = fetch_stored_values(session.client, name)
        except ApiError as error:
            if error.has_code("not_a_manager"):
                check_manager(session)  # its error is shorter
            raise
    return session.stored_values[name]


def create_stored_view(stored: StoredValues, options: ProjectOptions, **sources: Any) -> StoredView:
    def is_committed(path: str) -> bool:
        directory, name = os.path.split(os.path.realpath(path))
        return bool(
            require_answer(ask_git(directory, "ls-files", "--", name), f"whether {path} is committed")
        )

    return StoredView(stored, options, is_committed=is_committed, **sources)


def load_project(
    session: Session,
    flags: Flags,
    services: tuple[str, ...] = (),
    *,
    is_deployed: bool = False,
    overrides: Mapping[str, str] = {},
    needs_manager: bool = True,
) -> Project:
    """Load the project selected by the flags and print its warnings. Raises CliError if it is invalid.

    `is_deployed` is for a command that acts only on deployed services.
    """
    project = load_with_stored_values(
        session, flags, services, is_deployed=is_deployed, overrides=overrides, needs_manager=needs_manager
    )
    for warning in project.warnings:
        session.warn(f"WARNING: {warning}")
    return project


def resolve_project_name(session: Session, flags: Flags) -> str:
    """Return the project name, reading the Compose files only if it was not set explicitly.

    Commands that act on a running project need only the name. A half-edited file or a missing `env_file`
    therefore doesn't block commands such as `logs`.
    """
    return get_explicit_project_name(session, flags) or load_project_files(
        session, flags, (), read_project_name
    )


def load_project_context(session: Session, flags: Flags) -> tuple[str, str]:
    """Return the context that the Compose files name, and its file. Raises CliError if that is unclear."""
    try:
        return load_project_files(session, flags, (), read_project_context)
    except CliError as error:
        raise CliError(
            f"{error.message}\nThe Compose file may select a cluster (x-shoal.context). Fix the file, or add "
            "--context before the command"
        ) from error


def get_explicit_project_name(session: Session, flags: Flags) -> str:
    """Return the name set by --project-name or COMPOSE_PROJECT_NAME, or "" if neither is set."""
    return flags.text("project-name") or session.env.get("COMPOSE_PROJECT_NAME") or ""


def fetch_selected_project(session: Session, flags: Flags) -> DeployedProject:
    """Fetch the deployed state of the project selected by the flags."""
    return fetch_deployed_project(session, resolve_project_name(session, flags))


def load_outline(session: Session, flags: Flags, project: DeployedProject) -> ProjectOutline | None:
    """Return what the selected files define, or None if the command applies to the whole deployed project.

    As in Compose, --project-name without --file selects no files. Raises CliError for unreadable files.
    """
    if flags.text("project-name") and "file" not in flags:
        return None
    try:
        return load_deployed_view(session, flags, project.name, read_project_outline)
    except CliError as error:
        if isinstance(error.__cause__, NoProjectFiles):
            return None  # COMPOSE_PROJECT_NAME named the project
        raise CliError(
            f"{error.message}\nNothing was changed, because the files select the services. To select the "
            f"whole deployed project, use -p {project.name} without -f"
        ) from error


def select_targets(
    session: Session, parsed: ParsedArguments, project: DeployedProject
) -> list[ProjectTarget]:
    """Resolve the arguments. The default is the services of the selected files and active profiles."""
    targets = project.resolve_targets(parsed.args)
    outline = load_outline(session, parsed.flags, project) if targets and not parsed.args else None
    selected = [target for target in targets if outline is None or target.service in outline.active]
    if targets and not selected:
        session.warn(
            "The selected files and profiles have none of the deployed services "
            f"({', '.join(project.services)}). To include a service, name it"
        )
    return selected


def resolve_removal_targets(
    session: Session, parsed: ParsedArguments, project: DeployedProject
) -> list[ProjectTarget]:
    """Like `select_targets`, for a command that stops or removes services, which must be repeatable."""
    return (resolve_defined_targets if parsed.args else select_targets)(session, parsed, project)


def should_remove_orphans(flags: Flags, environment: Mapping[str, str]) -> bool:
    """The flag overrides COMPOSE_REMOVE_ORPHANS, which the project's `.env` can also set."""
    default = environment.get("COMPOSE_REMOVE_ORPHANS", "").strip().lower() in ("1", "t", "true", "y")
    return bool(flags.value("remove-orphans", default))


def resolve_defined_targets(
    session: Session, parsed: ParsedArguments, project: DeployedProject
) -> list[ProjectTarget]:
    """Resolve the arguments. The default is all deployed services.

    A service that the files define is skipped if it isn't deployed. Raises CliError for an unknown name.
    """
    if not parsed.args:
        return project.resolve_targets(())
    absent = set(parsed.args) - project.services.keys()
    local = try_load_project(session, parsed.flags) if absent else None
    absent &= set() if local is None else {*local.model.services, *local.disabled}
    for name in sorted(absent):
        session.warn(f"Service {name} is not deployed")
    names = [name for name in parsed.args if name not in absent]
    return [project.resolve_target(name) for name in names]


def confirm_project(session: Session, flags: Flags) -> None:
    """Prompt for confirmation if the deployed project has the same name as the local one but is unrelated.

    Used by mutating commands that do not require the Compose files.
    """
    if get_explicit_project_name(session, flags) or (project := try_load_project(session, flags)) is None:
        return
    confirm_same_project(session, project)


def try_load_project(session: Session, flags: Flags) -> Project | None:
    """Load the project, or return None if its files are missing, invalid or read from stdin."""
    if "-" in flags.get_list("file"):
        return None
    try:
        return load_with_stored_values(session, flags, (), is_deployed=True, needs_manager=False)
    except CliError:
        return None


def load_service_names(session: Session, path: str) -> Iterable[str]:
    """Return the services of one file, or none if it is not a Compose file."""
    with suppress(CliError):
        tree = load_project_files(session, Flags({"file": [path]}), (), read_merged_files)
        return as_mapping(tree.get("services"))
    return ()


def load_external_volumes(session: Session, flags: Flags) -> tuple[str, ...]:
    """Return the files' external volumes. Raises CliError if the files may have some, but are invalid.

    Other invalid files are accepted, because a cleanup job often lacks the deployment's variables.
    """
    try:
        return load_with_stored_values(session, flags, (), is_deployed=True).external_volumes
    except CliError as error:
        with suppress(CliError):
            volumes = as_mapping(load_project_files(session, flags, (), read_merged_files).get("volumes"))
            if not any(as_mapping(options).get("external") for options in volumes.values()):
                return ()
        raise CliError(
            f"{error.message}\nNothing was removed, because the file may declare external volumes. Fix the "
            "error, or omit --volumes to keep all data"
        ) from error


def _show_version(session: Session, parsed: ParsedArguments) -> None:
    """Print the Shoal version, for scripts that run `compose version`."""
    if parsed.flags.text("format", "pretty") == "json":
        session.print_line(format_compact_json({"version": VERSION}))
    else:
        session.print_line(VERSION if parsed.flags.is_enabled("short") else f"Shoal version {VERSION}")


# -- command definitions -------------------------------------------------------------------------------------
version = Command(
    "version",
    _show_version,
    help="Show the Shoal version",
    flags=(
        Flag(
            "format",
            TEXT,
            "Output format: pretty or json",
            short="f",
            default='"pretty"',
            complete="pretty|json",
        ),
        Flag("short", SWITCH, "Print only the version number"),
        *UNUSED_PROJECT_FLAGS,
    ),
)
_LIFECYCLE, _IMAGES, _EXEC, _LOGS, _VIEWS = (
    f"shoal.cli.commands.projects.project_{part}" for part in ("lifecycle", "images", "exec", "logs", "views")
)
_BACKUP = "shoal.cli.commands.projects.project_backup"
group = CommandGroup(
    "project",
    {
        "attach": LazyCommand(_EXEC, "attach", "Attach the terminal to a service container's main process"),
        "backup": LazyCommand(_BACKUP, "backup", "Back up the project's volumes"),
        "build": LazyCommand(_IMAGES, "build", "Build service images"),
        "commit": LazyCommand(_EXEC, "commit", "Create an image from a container's changes"),
        "config": LazyCommand(
            "shoal.cli.commands.projects.project_config",
            "config",
            "Show the resolved project configuration in canonical form",
        ),
        "cp": LazyCommand(_EXEC, "cp", "Copy files between a service container and the local filesystem"),
        "create": LazyCommand(
            "shoal.cli.commands.projects.up", "create", "Deploy services without starting them"
        ),
        "down": LazyCommand(
            "shoal.cli.commands.projects.down",
            "down",
            "Remove the project and its rollback history, preserving its data",
        ),
        "env": LazyCommand(
            "shoal.cli.commands.projects.project_env",
            "group",
            "Manage the variables that the cluster stores for the project",
        ),
        "events": LazyCommand(_EXEC, "events", "Stream events for services and for containers on this node"),
        "exec": LazyCommand(_EXEC, "exec_", "Run a command in a running service container"),
        "export": LazyCommand(_EXEC, "export", "Export a container's filesystem to a tar file"),
        "history": LazyCommand(
            "shoal.cli.commands.projects.project_revisions", "history", "Show the project's revisions"
        ),
        "images": LazyCommand(_VIEWS, "images", "List the images used by the project's containers"),
        "kill": LazyCommand(_LIFECYCLE, "kill", "Send a signal to containers"),
        "logs": LazyCommand(_LOGS, "logs", "Show service logs from all nodes"),
        "ls": LazyCommand(_VIEWS, "ls", "List projects running in the cluster"),
        "pause": LazyCommand(_LIFECYCLE, "pause", "Pause containers"),
        "port": LazyCommand(_VIEWS, "port", "Show the published address of a service port"),
        "port-forward": LazyCommand(_EXEC, "port_forward", "Forward local ports to a service"),
        "ps": LazyCommand(_VIEWS, "ps", "List the project's containers on all nodes"),
        "pull": LazyCommand(_IMAGES, "pull", "Pull service images for the next `up`"),
        "push": LazyCommand(_IMAGES, "push_", "Push the project's built images"),
        "restart": LazyCommand(_LIFECYCLE, "restart", "Restart services by replacing their containers"),
        "restore": LazyCommand(_BACKUP, "restore", "Restore the project's volumes from backups"),
        "rm": LazyCommand(_LIFECYCLE, "rm", "Remove stopped services"),
        "rollback": LazyCommand(
            "shoal.cli.commands.projects.project_revisions",
            "rollback",
            "Restore the project's previous revision",
        ),
        "run": LazyCommand(
            "shoal.cli.commands.projects.project_run",
            "run",
            "Run a one-off command in a new service container",
        ),
        "scale": LazyCommand(_LIFECYCLE, "scale", "Scale services until the next `up`"),
        "start": LazyCommand(
            _LIFECYCLE,
            "start",
            "Start stopped or exited services and their dependencies",
        ),
        "stats": LazyCommand(_VIEWS, "stats", "Show live resource usage of the project's containers"),
        "status": LazyCommand(
            "shoal.cli.commands.projects.project_status",
            "status",
            "Show cluster problems and a summary of the project",
        ),
        "stop": LazyCommand(_LIFECYCLE, "stop", "Stop services, preserving their data for the next `start`"),
        "top": LazyCommand(_VIEWS, "top", "List the processes running in the project's containers"),
        "unpause": LazyCommand(_LIFECYCLE, "unpause", "Resume paused containers"),
        "up": LazyCommand(
            "shoal.cli.commands.projects.up", "up", "Deploy the Compose project in the current directory"
        ),
        "version": version,
        "volumes": LazyCommand(_VIEWS, "volumes", "List the project's volumes on all nodes"),
        "watch": LazyCommand(
            "shoal.cli.commands.projects.project_watch",
            "watch",
            "Watch for file changes and sync them to running containers",
        ),
        "wait": LazyCommand(_LIFECYCLE, "wait", "Wait for containers to exit and return their exit code"),
    },
    help="Manage Compose projects",
    flags=(
        *PROJECT_FLAGS,
        Flag("all-resources", SWITCH, "Rejected by each command, with an alternative", hidden=True),
        Flag(
            "dry-run",
            SWITCH,
            "Preview changes without applying them (`up`, `create`, `rollback` and `restore` only)",
            hidden=True,
        ),
    ),
    hints={
        "bridge": "use `docker compose bridge` to convert a project to another format",
        "publish": "use `docker compose publish` to push Compose files to a registry",
    },
    scope="cluster",
)
