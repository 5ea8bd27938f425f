"""What the flags of `up` and `create` mean, and which of them contradict each other."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from shoal.cli.commands.projects.project import (
    should_remove_orphans,
)
from shoal.cli.commands.projects.project_lifecycle import (
    parse_scale_argument,
)
from shoal.cli.commands.stacks.stack_gitops import ROLLBACK_FLAG
from shoal.cli.project.existing_services import find_reruns, is_test_run, select_recreated, select_services
from shoal.cli.project.follow_logs import ExitCondition, ExitPolicy
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags, ParsedArguments
from shoal.deploy.deployed import (
    fetch_deployed_project,
)
from shoal.deploy.manifest import ResolveImage
from shoal.deploy.project.render import COMPOSE_POLICIES, UpOptions
from stack_specs.compose.project import Project

_RESOLVE_IMAGE_BY_PULL: Mapping[str, ResolveImage] = {"always": "always", "never": "never"}
_CONFLICTS = (
    ("no-recreate", "force-recreate"),
    ("no-build", "build"),
    ("attach", "attach-dependencies"),
    ("abort-on-container-exit", "abort-on-container-failure"),
    *((first, second) for first in ("detach", "wait") for second in ("attach", "attach-dependencies")),
    *(("no-recreate", other) for other in ("always-recreate-deps", "renew-anon-volumes")),
    *(("watch", other) for other in ("detach", "wait", "no-start")),
    *(
        ("no-start", other)
        for other in ("exit-code-from", "abort-on-container-exit", "abort-on-container-failure")
    ),
    *(("git", other) for other in ("no-start", "always-recreate-deps", "renew-anon-volumes")),
)


def check_flags(session: Session, flags: Flags) -> Flags:
    """Warn about ineffective flags, and return the flags in one spelling. Raises CliError for a conflict."""
    for first, second in _CONFLICTS:
        if flags.is_enabled(first) and flags.is_enabled(second):
            raise CliError(f"--{first} cannot be used with --{second}. Omit one of them")
    if flags.is_enabled("watch") and flags.is_enabled("no-build"):
        session.warn("WARNING: --no-build applies only to the start, because --watch rebuilds images")
    if flags.is_enabled("compatibility"):
        session.warn(
            "WARNING: --compatibility doesn't rename containers, but project commands accept both forms"
        )
    values = {name: flags.value(name) for name in flags.names()}
    flags = Flags({name: value for name, value in values.items() if value or name not in ("detach", "wait")})
    match policy := flags.text("pull", "policy"):
        case "build":
            return flags.with_value("build", True)
        case "if_not_present":
            return flags.with_value("pull", "missing")
        case "always" | "missing" | "never" | "policy":
            return flags
        case _:
            raise CliError(f"invalid value {policy!r} for --pull: expected always, missing, never or build")


def select_attached(project: Project, parsed: ParsedArguments) -> set[str]:
    """Return the services whose logs are shown. Raises CliError if --attach names another service."""
    flags, services = parsed.flags, project.model.services
    attached = {*flags.get_list("attach")}
    if unknown := attached - services.keys():
        raise CliError(f"invalid value {min(unknown)} for --attach: this command starts no such service")
    if not attached:
        names = () if flags.is_enabled("attach-dependencies") else parsed.args
        attached = {name for name in names or services if services[name].attach is not False}
    return attached.difference(flags.get_list("no-attach"))


def build_up_options(session: Session, project: Project, parsed: ParsedArguments) -> UpOptions:
    """Convert the command-line flags and arguments to `UpOptions`."""
    flags = parsed.flags
    selected, recreate = select_services(project, parsed), select_recreated(project, parsed)
    only = selected if flags.is_enabled("no-deps") else None
    if flags.is_enabled("no-recreate"):
        # `existing_services` starts and scales the others.
        running = fetch_deployed_project(session, project.model.name).services
        only, recreate = tuple(name for name in selected if name not in running), ()
    elif is_test_run(flags):
        recreate += tuple(find_reruns(fetch_deployed_project(session, project.model.name), selected, flags))
    policies = replace(
        COMPOSE_POLICIES,
        only=only,
        resolve_image=_RESOLVE_IMAGE_BY_PULL.get(flags.text("pull"), COMPOSE_POLICIES.resolve_image),
        prune=should_remove_orphans(flags, project.environment),
        no_start=flags.is_enabled("no-start"),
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


def parse_exit_condition(session: Session, project: Project, flags: Flags) -> ExitPolicy:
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
    if flags.is_enabled("abort-on-container-failure"):
        return ExitPolicy(ExitCondition.FIRST_FAILED, code_from)
    if code_from or flags.is_enabled("abort-on-container-exit"):
        return ExitPolicy(ExitCondition.FIRST_EXITED, code_from)
    return ExitPolicy(ExitCondition.REMOVED if flags.is_enabled("watch") else ExitCondition.ALL_EXITED)
