"""`project logs`: show service logs from all nodes, in the same format as `up`."""

from contextlib import suppress

from shoal.cli.commands.projects.project import (
    PROJECT_FLAGS,
    fetch_selected_project,
    load_outline,
    resolve_defined_targets,
    select_targets,
)
from shoal.cli.framework.command import Command
from shoal.cli.project.follow_logs import (
    are_all_finished,
    follow_project,
)
from shoal.cli.project.logs import LogOptions, show_logs
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.flags.parser import SWITCH, TEXT, UINT, Flag, Flags, ParsedArguments
from shoal.client.flags.timestamps import parse_time_range
from shoal.deploy.deployed import DeployedProject, ProjectTarget, fetch_project_tasks


def _logs(session: Session, parsed: ParsedArguments) -> None:
    """Print the logs. Ctrl+C stops following and leaves the services running."""
    flags = parsed.flags
    project = fetch_selected_project(session, flags)
    named, outline = resolve_defined_targets(session, parsed, project), None
    with suppress(CliError):  # unreadable files must not hide the logs
        if not parsed.args:
            outline = load_outline(session, flags, project)
            select_targets(session, parsed, project)  # warns about an empty selection

    def select(deployed: DeployedProject) -> list[ProjectTarget]:
        wanted = [*named, *map(ProjectTarget, parsed.args)] if parsed.args else deployed.resolve_targets(())
        return [
            part._replace(slot=str(flags.number("index") or part.slot))
            for part in wanted
            if part.service in deployed.services and (outline is None or part.service in outline.active)
        ]

    parts = select(project)
    options = parse_log_options(flags, follow=flags.is_enabled("follow"))
    with suppress(KeyboardInterrupt):
        # As in Compose, don't follow if all containers have exited.
        if options.follow and not are_all_finished(project, fetch_project_tasks(session, project, parts)):
            follow_project(session, project, select, options)
        else:
            show_logs(session, project, parts, options._replace(follow=False))


def parse_log_options(flags: Flags, *, follow: bool) -> LogOptions:
    """Build `LogOptions` from the flags of `logs` or `up`."""
    return LogOptions(
        follow=follow,
        tail=flags.text("tail", "all"),
        timestamps=flags.is_enabled("timestamps"),
        show_prefix=not flags.is_enabled("no-log-prefix"),
        use_color=not flags.is_enabled("no-color"),
        time_range=parse_time_range(flags),
        pattern=flags.text("grep"),
    )


# -- command definition --------------------------------------------------------------------------------------
LOG_FLAGS = (
    Flag("no-color", SWITCH, "Disable colored output"),
    Flag("no-log-prefix", SWITCH, "Omit the container name prefix"),
    Flag("timestamps", SWITCH, "Prefix each line with its timestamp", short="t"),
)
TIME_RANGE_FLAGS = (
    Flag(
        "since",
        TEXT,
        "Show entries after a timestamp (e.g. 2013-01-02T13:23:37Z) or relative time (e.g. 42m)",
    ),
    Flag("until", TEXT, "Show entries before a timestamp or relative time"),
)
logs = Command(
    "logs",
    _logs,
    help="Show service logs from all nodes",
    arguments="[SERVICE...]",
    flags=(
        # As in Compose, -f means --follow here. For the file, use --file or put -f before the subcommand.
        *(flag._replace(short="") if flag.name == "file" else flag for flag in PROJECT_FLAGS),
        Flag("follow", SWITCH, "Stream new log output", short="f"),
        Flag("grep", TEXT, "Show only lines matching a pattern (`grep -E` syntax, evaluated on the nodes)"),
        Flag("index", UINT, "Container index, for services with multiple replicas"),
        *LOG_FLAGS,
        *TIME_RANGE_FLAGS,
        Flag("tail", TEXT, "Number of most recent lines to show per container", short="n", default='"all"'),
    ),
)
