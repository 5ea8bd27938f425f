"""`project watch`, and `up --watch`: bring changes of files to the running containers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread

from msgspec.structs import replace

from cli.build_context import ignored_in
from cli.command import Command
from cli.commands import up
from cli.commands.project import FLAGS, read
from cli.errors import CliError
from cli.flags.grammar import SWITCH, Flag, ParsedArguments
from cli.project import building
from cli.project.deployed import check_manager
from cli.project.failures import ServicesNotRunning
from cli.project.planning import Choices, plan_project
from cli.project.watch_rules import rules_of
from cli.project.watching import Watching
from cli.session import Session
from compose_specs.model import Build
from compose_specs.project import Project


def _watch(session: Session, parsed: ParsedArguments) -> None:
    """Start the project, and bring changes to its containers until Ctrl+C."""
    flags = parsed.flags
    project = read(session, flags, parsed.args)
    check_manager(session)
    watching = watching_for(session, project)
    if not flags.on("no-up"):
        try:
            up.up.act(session, ParsedArguments(flags.with_value("detach", True), parsed.args))
        except ServicesNotRunning as failed:
            session.warn(failed.reasons)  # the next edit may fix it
    try:
        watching.run(Event())
    except KeyboardInterrupt:
        session.say("The services keep running. To stop them, type: shoal down")


def watching_for(session: Session, project: Project) -> Watching:
    """Return what `develop.watch` in the file asks for. Raises CliError if that is nothing."""
    ignored = {}
    for service in project.model.services.values():
        if service.build is not None and Path(service.build.context).is_dir():
            ignored[service.build.context] = ignored_in(
                service.build.context, service.build.dockerfile or "Dockerfile"
            )
    rules = rules_of(project.model, ignored)
    if not rules:
        raise CliError(
            "no service says what to do after a change; for example: "
            "develop: {watch: [{path: ./src, target: /app/src, action: sync}]}"
        )

    def renew(name: str, files: Mapping[str, str]) -> None:
        service = project.model.services[name]
        if files:
            before = _image(session, project, name)
            image = building.with_files(session, project, name, before, files)
        else:
            (image,) = building.build_all(session, project, {name: service}).values()
        # No registry has this image, so the nodes get it from one another.
        built = replace(service, build=service.build or Build())
        services = {**project.model.services, name: built}
        changed = replace(project, model=replace(project.model, services=services))
        # The same files can give the same image, and the program has to start again nevertheless.
        choices = Choices(only={name}, recreate=(name,))
        plan = plan_project(session, changed, {name: image}, choices)
        try:
            up.wait_until_running(session, plan, up.carry_out(session, plan))
        except ServicesNotRunning as failed:
            session.warn(failed.reasons)

    return Watching(session, project.model.name, rules, renew)


def _image(session: Session, project: Project, name: str) -> str:
    """Return the image of a service without the changes of its files."""
    service = project.model.services[name]
    if service.build is None:
        return service.image
    return building.built_before(session, project, {name: service})[name]


@contextmanager
def beside(session: Session, project: Project) -> Iterator[None]:
    """Bring changes to the containers until the block ends."""
    # Its connection and its lines are its own, as logs are shown meanwhile.
    own = session.apart(out=session.out, err=session.err)
    watching, stop = watching_for(own, project), Event()

    def run() -> None:
        try:
            watching.run(stop)
        except CliError as failed:
            own.warn(failed.message)

    Thread(target=run, daemon=True).start()
    try:
        yield
    finally:
        stop.set()


watch = Command(
    "watch",
    _watch,
    help="Bring changes of files to the running containers",
    arguments="[SERVICE...]",
    flags=(
        *FLAGS,
        Flag("no-up", SWITCH, "Do not build and start the services first"),
        Flag("prune", SWITCH, "Accepted for Compose; old images go by themselves", hidden=True),
        Flag("quiet", SWITCH, "Accepted for Compose", hidden=True),
    ),
)
