"""`project watch` and `up --watch`: sync file changes to running containers."""

from threading import Event

from shoal.cli.commands.projects import up
from shoal.cli.commands.projects.foreign_values import ForeignValues, fetch_foreign_values
from shoal.cli.commands.projects.project import PROJECT_FLAGS, load_project
from shoal.cli.framework.command import Command, Waits
from shoal.cli.project.failures import ServicesNotRunning
from shoal.cli.project.watch_session import create_project_watcher
from shoal.cli.prompts import YES
from shoal.cli.session import Session
from shoal.cli.unreachable_nodes import warn_unreachable_nodes
from shoal.client.errors import CliError
from shoal.client.flags.parser import SWITCH, Flag, ParsedArguments
from shoal.deploy.deployed import check_manager, fetch_deployed_project
from shoal_common.text.suggestion import Suggestion


def _watch(session: Session, parsed: ParsedArguments) -> None:
    """Start the project, then sync file changes until interrupted."""
    flags = parsed.flags
    project = load_project(session, flags, parsed.args)
    check_manager(session)
    foreign = ForeignValues()
    if flags.is_enabled("no-up"):
        deployed = fetch_deployed_project(session, project.model.name).services
        watched = {
            key for key, service in project.model.services.items() if service.develop
        } & deployed.keys()
        foreign = fetch_foreign_values(session, flags, project, {key: deployed[key] for key in watched})
        if foreign.variables:
            raise CliError(f"watching could replace the deployed {foreign.describe()}")
    watcher = create_project_watcher(
        session, project, foreign.keep_deployed, reload=lambda own: load_project(own, flags, parsed.args)
    )
    if not flags.is_enabled("no-up"):
        try:
            up.up.handler(session, ParsedArguments(flags.with_value("detach", True), parsed.args))
        except ServicesNotRunning as error:
            session.warn(error.cause)  # the next edit may fix it
        warn_unreachable_nodes(session)
    try:
        watcher.run(Event())
    except KeyboardInterrupt:
        session.print_advice(f"Services are still running. Stop them with `{Suggestion('down')}`")


watch = Command(
    "watch",
    _watch,
    help="Watch for file changes and sync them to running containers",
    arguments="[SERVICE...]",
    flags=(
        *PROJECT_FLAGS,
        YES,
        Flag("no-up", SWITCH, "Do not build and start the services first"),
        Flag(
            "prune",
            SWITCH,
            "Ignored, for Compose compatibility (old images are removed automatically)",
            hidden=True,
        ),
        Flag("quiet", SWITCH, "Ignored, for Compose compatibility", hidden=True),
    ),
    waits=Waits.SERVICES,
)
