"""Stack file commands: `stack deploy`, `stack diff` and `stack config`.

The files are rendered into a manifest, which the managers plan and then commit atomically (see
`shoal.deploy.apply`). `stack diff` and `--dry-run` print the same plan without applying it. With
--detach=false, the command waits until all services have converged or one has failed.
"""

import os
import shlex
from collections.abc import Mapping, Sequence
from functools import partial
from typing import cast

from shoal.cli.commands.stacks.stack_gitops import GIT, GITOPS_FLAGS, ROLLBACK_FLAG, enable_gitops
from shoal.cli.confirmations import check_plan, confirm_plan
from shoal.cli.framework.command import WAIT_TIMEOUT, Command, Names, Waits
from shoal.cli.project_directory import check_stack_context
from shoal.cli.prompts import YES
from shoal.cli.services.convergence import wait_for_convergence
from shoal.cli.services.stack_rollout import wait_for_stack
from shoal.cli.session import Session
from shoal.client.errors import CliError, ConvergenceError, SilentExit
from shoal.client.flags.parser import COMMA_LIST, SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.util.cwd import get_working_directory
from shoal.deploy.apply import apply_deployment, check_swarm_manager, plan_deployment, with_registry_auth
from shoal.deploy.manifest import Policies, ResolveImage
from shoal.deploy.pending import PendingDeployment, RenderedStack
from shoal.deploy.plan import REJECTED, REMOVE, REPLICA_OUTAGE, SHARED_VOLUME, UNUSED_DATA, Plan
from shoal.deploy.planner.steps import format_plan
from shoal.deploy.progress import Target, WaitOptions
from shoal.deploy.render import StackFiles, render_stack
from shoal.deploy.stack_name import validate_stack_name
from shoal.deploy.wait import ServicesFailed
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource
from shoal_common.text.suggestion import Suggestion
from stack_specs.conversion import convert
from stack_specs.errors import StackError
from stack_specs.loading import loader
from stack_specs.paths import resolve_path
lazy from shoal.cli.project.failures import print_logs_of_failed_tasks
lazy from stack_specs.syntax.limits import read_limited

COMPOSE_FILE_FLAG = Flag(
    "compose-file",
    COMMA_LIST,
    'Stack files, merged in order ("-" for standard input)',
    short="c",
    complete="file",
)
"""The stack files. The flag name matches Docker's."""
PRUNE_FLAG = Flag("prune", SWITCH, "Remove services that are no longer defined in the stack files")
RESOLVE_IMAGE_MODES = ("always", "changed", "never")
RESOLVE_IMAGE_FLAG = Flag(
    "resolve-image",
    TEXT,
    "When to resolve image digests from the registry: always, changed or never",
    default='"always"',
    complete="|".join(RESOLVE_IMAGE_MODES),
)
REGISTRY_AUTH_FLAG = Flag(
    "with-registry-auth", SWITCH, "Forward registry credentials to the nodes that run the tasks"
)


# -- deploy and diff -----------------------------------------------------------------------------------------
def _deploy(session: Session, parsed: ParsedArguments) -> None:
    """Deploy the stack files, or with --git sync the stack from a repository.

    As in the Docker CLI, --detach is the default. With --detach=false, the exit code reports whether the
    services converged, for use in CI.
    """
    flags = parsed.flags
    if GIT.name in flags:
        enable_gitops(session, validate_stack_name(parsed.args[0]), flags)
        return
    for flag in GITOPS_FLAGS:
        if flag.name in flags:
            raise CliError(f"--{flag.name} requires a Git repository. Specify one with --git URL#BRANCH:FILE")

    pending = _plan_stack(session, parsed)
    plan = pending.plan
    if flags.is_enabled("dry-run"):
        _show_plan(session, plan)
        return
    if warning := describe_ignored_flags(flags):
        session.warn(warning)
    # An empty or wrong file is more likely than an intent to remove every service.
    removed = [step.name for step in plan.steps if step.action == REMOVE]
    if removed and not pending.manifest.objects.services:
        raise CliError(
            "cannot deploy with --prune: the stack files define no services, so every service in stack "
            f"{plan.stack} would be removed ({', '.join(removed)}). To remove the stack, run "
            f"`{Suggestion('stack rm', plan.stack)}`"
        )
    check_plan(session, plan)
    prompts = () if flags.is_enabled("yes") else (SHARED_VOLUME, UNUSED_DATA, REPLICA_OUTAGE)
    # As in Docker, the last deploy wins, so there is no precondition.
    result = apply_deployment(session, pending, confirm_plan(session, plan, prompts))
    if flags.value("detach", default=True):
        return
    wait_for_stack(session, pending, result, partial(_wait, session, quiet=flags.is_enabled("quiet")))


def _wait(session: Session, targets: Mapping[str, Target], options: WaitOptions, *, quiet: bool) -> None:
    """Wait for the services. As in `up`, a failure first prints the last log lines of the failed tasks."""
    try:
        wait_for_convergence(session, targets, options, quiet=quiet, headings=True)
    except ConvergenceError as error:
        is_timeout = isinstance(error.__cause__, ServicesFailed) and error.__cause__.timed_out
        if options.revision and not is_timeout:
            print_logs_of_failed_tasks(session, options.stack, options.revision)
        raise


def describe_ignored_flags(flags: Flags) -> str:
    """Return a warning about a flag that has no effect, or "" if there is none."""
    if WAIT_TIMEOUT.name in flags and flags.value("detach", default=True):
        return "--wait-timeout has no effect without --detach=false"
    return ""


def _plan_stack(session: Session, parsed: ParsedArguments) -> PendingDeployment:
    """Render the stack files and plan their deployment. Raises CliError for an invalid flag or file."""
    flags = parsed.flags
    stack, resolve_image = validate_stack_name(parsed.args[0]), flags.text("resolve-image", "always")
    if resolve_image not in RESOLVE_IMAGE_MODES:
        raise CliError(f"Invalid option {resolve_image} for flag --resolve-image")
    paths = flags.get_list("compose-file")
    directory = resolve_base_directory(paths, session.env)
    manifest = render_stack(
        stack,
        StackFiles(paths, StackFileReader(session).read, directory),
        session.env,
        Policies(prune=flags.is_enabled("prune"), resolve_image=cast("ResolveImage", resolve_image)),
        DeploymentOptions(
            source=DeploymentSource.CLI, rollback_on_failure=flags.is_enabled(ROLLBACK_FLAG.name)
        ),
    )
    for warning in manifest.objects.warnings:
        session.warn(warning)
    check_stack_context(session, paths)
    # Check this after loading, so that errors in the files are reported even without a daemon.
    check_swarm_manager(session)
    if flags.is_enabled("with-registry-auth"):
        manifest = with_registry_auth(session, manifest)
    return plan_deployment(session, RenderedStack(manifest, checkout=directory))


def _show_plan(session: Session, plan: Plan) -> None:
    """Print the plan. Fails in the same way as the deploy if it would be rejected."""
    if plan.steps or plan.rejection is None:
        for line in format_plan(plan.steps):
            session.print_line(line)
    check_plan(session, plan)
    if any(step.action == REJECTED for step in plan.steps):
        raise SilentExit(1)


def _diff(session: Session, parsed: ParsedArguments) -> None:
    """Print the differences. With --exit-code, exit with 1 if there are any."""
    plan = _plan_stack(session, parsed).plan
    _show_plan(session, plan)
    if plan.has_changes and parsed.flags.is_enabled("exit-code"):
        raise SilentExit(1)


# -- config --------------------------------------------------------------------------------------------------
def _show_config(session: Session, parsed: ParsedArguments) -> None:
    """Print the merged stack files, or with --deployed the file that a running stack was deployed from."""
    flags = parsed.flags
    if "deployed" in flags:
        session.print_raw(_fetch_deployed_file(session, validate_stack_name(flags.text("deployed")), flags))
        return
    paths = flags.get_list("compose-file")
    interpolate = not flags.is_enabled("skip-interpolation")
    try:
        loaded = loader.load(
            paths,
            env=session.env,
            read=StackFileReader(session).read,
            working_dir=resolve_base_directory(paths, session.env),
            interpolate_variables=interpolate,
        )
        for warning in loaded.warnings:
            session.warn(warning)
        session.print_raw(convert.render_config(loaded, interpolate_variables=interpolate))
    except StackError as error:
        raise CliError(str(error)) from error


def _fetch_deployed_file(session: Session, stack: str, flags: Flags) -> str:
    """Fetch the stored file of a deployed stack, and warn if it needs variables to be set.

    Raises CliError if a flag for local files is set.
    """
    if flags.get_list("compose-file") or flags.is_enabled("skip-interpolation"):
        raise CliError("--deployed cannot be combined with --compose-file or --skip-interpolation")
    file = session.client.get(f"/shoal/stacks/{stack}/file")
    if file.get("Variables"):
        session.warn(format_variables_hint(file["Variables"]))
    return str(file["Text"])


def format_variables_hint(variables: Mapping[str, str | None]) -> str:
    """Format a hint listing the variables needed to redeploy a stack file. Passwords are not stored."""
    values = {
        name: "(not stored)" if value is None else shlex.quote(value) for name, value in variables.items()
    }
    assignments = " ".join(f"{name}={value}" for name, value in values.items())
    return f"To reproduce this deployment, set these variables: {assignments}"


# -- stack files ---------------------------------------------------------------------------------------------
def resolve_base_directory(paths: Sequence[str], env: Mapping[str, str]) -> str:
    """Return the base for relative paths: the first file's directory, or the working directory for stdin."""
    first = paths[0] if paths and paths[0] != "-" else "./-"
    if not first.startswith("/"):
        first = resolve_path(first, get_working_directory(env))
    return os.path.dirname(first)


class StackFileReader:
    """Reads stack files from disk, or from stdin for "-"."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def read(self, path: str) -> bytes:
        if path == "-":
            data = read_limited(self._session.stdin)
        else:
            with open(path, "rb") as file:
                data = read_limited(file)
        if path == "-" or not os.path.isfile(path):  # `check_stack_context` cannot read it again
            self._session.piped_files[path] = data
        return data


# -- command definitions -------------------------------------------------------------------------------------
deploy = Command(
    "deploy",
    _deploy,
    help="Deploy or update a stack",
    arguments="STACK",
    flags=(
        COMPOSE_FILE_FLAG,
        Flag(
            "detach",
            SWITCH,
            "Do not wait for the services to converge",
            short="d",
            default="true",
        ),
        Flag("dry-run", SWITCH, "Preview the changes without applying them"),
        PRUNE_FLAG,
        Flag("quiet", SWITCH, "Suppress progress output", short="q"),
        RESOLVE_IMAGE_FLAG,
        ROLLBACK_FLAG,
        WAIT_TIMEOUT._replace(help=f"{WAIT_TIMEOUT.help}, with --detach=false"),
        REGISTRY_AUTH_FLAG,
        YES,
        *GITOPS_FLAGS,
    ),
    aliases=("up",),
    complete="stack",
    waits=Waits.SERVICES,
    names=Names("stack", "advise", "up -d"),
)
diff = Command(
    "diff",
    _diff,
    help="Preview the changes a deployment would make",
    arguments="STACK",
    flags=(
        COMPOSE_FILE_FLAG._replace(is_required=True),
        PRUNE_FLAG,
        Flag("exit-code", SWITCH, "Exit with status 1 if there are differences"),
        RESOLVE_IMAGE_FLAG,
        REGISTRY_AUTH_FLAG,
    ),
    complete="stack",
    names=Names("stack", "advise", "up --dry-run"),
)
config = Command(
    "config",
    _show_config,
    help="Show the merged and interpolated stack configuration",
    flags=(
        COMPOSE_FILE_FLAG,
        Flag("deployed", TEXT, "Show the stored file of the given deployed stack", complete="stack"),
        Flag("skip-interpolation", SWITCH, "Skip variable interpolation"),
    ),
)
