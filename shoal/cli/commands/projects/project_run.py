"""`project run`: run a one-off command in a new container of a service, attached to the terminal.

The container runs as a single-task job with the service's image, environment, networks and volumes, on any
node that has them. Published ports and network aliases stay with the service.
"""

from __future__ import annotations

import copy
import signal
import sys
from collections.abc import Callable, Sequence
from io import StringIO
from secrets import token_hex
from typing import Any, NoReturn

from msgspec.structs import replace

from shoal.cli.commands.projects.project import PROJECT_FLAGS, load_project
from shoal.cli.confirmations import check_data_location, check_plan, confirm_one_off
from shoal.cli.framework.command import Command, Waits
from shoal.cli.project.identity import confirm_same_project
from shoal.cli.project.rollout import INCIDENTAL_PROMPTS, deploy_and_wait
from shoal.cli.project.run_streams import run_attached
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, SilentExit
from shoal.client.flags import values
from shoal.client.flags.key_values import ENV, LABELS
from shoal.client.flags.parser import LIST, SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.services.create_spec import build_environment
from shoal.client.services.feature_gate import fetch_feature_level
from shoal.client.util.files import read_option_file
from shoal.deploy.deployed import RUN_OF, check_manager
from shoal.deploy.project import one_off
from shoal.deploy.project.built_images import ensure_images
from shoal.deploy.project.published_images import use_published_images
from shoal.deploy.project.render import COMPOSE_POLICIES, UpOptions
from shoal_common.api.features import ATTACHED_START
from shoal_common.api.services.service_options import Inheritor, iter_uninherited_options
from shoal_common.api.services.start_on_attach import START_ON_ATTACH
from stack_specs.compose.project import Project
from stack_specs.convert import ServiceRequest
from stack_specs.names import NAMESPACE_LABEL, STACK_IMAGE_LABEL
from stack_specs.service_options import KEYS


def _run(session: Session, parsed: ParsedArguments) -> None:
    """Run the command and exit with its exit code."""
    flags, (name, *command) = parsed.flags, parsed.args
    project = load_project(session, flags, (name,))
    check_manager(session)
    confirm_same_project(session, project)
    project = use_published_images(session, project, rebuild=(name,) if flags.is_enabled("build") else ())
    start_on_attach = (
        not flags.is_enabled("detach") and fetch_feature_level(session.client) >= ATTACHED_START.level
    )
    tty = not flags.is_enabled("no-tty") and session.is_terminal and sys.stdin.isatty()
    # Reserve stdout for the command's output.
    discarded_output = StringIO()
    status_session = session.clone(
        out=discarded_output if flags.is_enabled("quiet") else session.err, err=session.err
    )
    try:
        project, images = ensure_images(status_session, project, (name,) if flags.is_enabled("build") else ())
        _start_dependencies(status_session, project, name, images, flags)
        variables = _read_environment(session, flags)
        transform = make_one_off_transform(
            flags, command, variables, tty=tty, start_on_attach=start_on_attach
        )
        spec, headers, copies = _prepare_run(status_session, project, images, name, transform)
        try:
            service = session.client.post("/services/create", spec, headers=headers)
        except ApiError:
            one_off.remove_copies(session, copies)
            raise
        status_session.report_warnings(service)
    finally:
        status_session.close()
    if flags.is_enabled("detach"):
        session.print_line(spec["Name"])
        return
    # By default, a closed terminal or `timeout` would kill this process without running the cleanup below.
    for signum in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(signum, _exit_on_signal)
    try:
        interactive = "interactive" not in flags or flags.is_enabled("interactive")
        exit_code = run_attached(
            session,
            str(service["ID"]),
            is_held=start_on_attach,
            tty=tty,
            interactive=interactive,
            quiet=flags.is_enabled("quiet"),
        )
    finally:
        # A completed job persists until it is removed.
        session.client.delete(f"/services/{service['ID']}")
        one_off.remove_copies(session, copies)
    if exit_code:
        raise SilentExit(exit_code)


def _exit_on_signal(signum: int, _: object) -> NoReturn:
    """Signal handler that raises SilentExit, so that the container is cleaned up."""
    raise SilentExit(128 + signum)


def _read_environment(session: Session, flags: Flags) -> list[str]:
    """Collect variables from --env and --env-from-file. A bare name takes its value from the client's
    environment.
    """
    variables = []
    for text in flags.get_list("env"):
        if "=" in text:
            variables.append(text)
        elif text in session.env:
            variables.append(f"{text}={session.env[text]}")
    return build_environment(
        flags.get_list("env-from-file"), variables, read=read_option_file, env=session.env
    )


def _start_dependencies(
    session: Session, project: Project, name: str, images: dict[str, str], flags: Flags
) -> None:
    """Start the service's dependencies and create the project's networks."""
    dependencies = () if flags.is_enabled("no-deps") else project.model.services.keys() - {name}
    options = UpOptions(replace(COMPOSE_POLICIES, only=tuple(dependencies)))
    deploy_and_wait(
        session, project, images, options, prompts=() if flags.is_enabled("yes") else INCIDENTAL_PROMPTS
    )


def _prepare_run(
    session: Session,
    project: Project,
    images: dict[str, str],
    name: str,
    transform: Callable[[ServiceRequest], ServiceRequest],
) -> one_off.OneOff:
    """Prepare the nodes for a one-off copy of a service, and return its request."""
    pending = one_off.plan_one_off(session, project, images, name)
    check_data_location(pending.plan)
    check_plan(session, pending.plan)
    for note in pending.plan.placement.notes:
        # Warn that the command writes to another node, since users expect the files locally.
        if name in note.services and pending.manifest.data.local_node_id not in note.nodes:
            session.warn(f"! {note}")
    confirm_one_off(session, pending.plan)
    return one_off.prepare_one_off(session, pending, transform)


def make_one_off_transform(
    flags: Flags,
    command: Sequence[str],
    variables: Sequence[str] = (),
    *,
    tty: bool,
    start_on_attach: bool = False,
) -> Callable[[ServiceRequest], ServiceRequest]:
    """Return a function that converts a service create request into a one-off job request.

    `variables` are NAME=VALUE overrides from the command line. With `start_on_attach`, the container starts
    only after the client has attached.
    """

    def transform(request: ServiceRequest) -> ServiceRequest:
        body = copy.deepcopy(dict[str, Any](request.body))
        labels = body["Labels"]
        body["Name"] = f"{body['Name']}-run-{token_hex(4)}"
        # Drop other labels, which could make a reverse proxy route traffic to this container.
        body["Labels"] = {
            NAMESPACE_LABEL: labels[NAMESPACE_LABEL],
            STACK_IMAGE_LABEL: labels[STACK_IMAGE_LABEL],
            RUN_OF: request.stack_name,
        }
        body["Mode"] = {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}
        # Jobs don't support rolling updates.
        body.pop("UpdateConfig", None)
        body.pop("RollbackConfig", None)
        # Jobs can only publish ports in host mode.
        ports = body["EndpointSpec"].get("Ports") or () if flags.is_enabled("service-ports") else ()
        body["EndpointSpec"] = {"Ports": [{**port, "PublishMode": "host"} for port in ports]}
        template = body["TaskTemplate"]
        # Never retry: the exit code is returned to the user.
        template["RestartPolicy"] = {"Condition": "none"}
        if not flags.is_enabled("use-aliases"):
            for network in template["Networks"]:
                # Keep the service's traffic away from this container.
                network.pop("Aliases", None)
        _apply_container_overrides(template["ContainerSpec"], flags, command, variables, tty=tty)
        if start_on_attach:
            template["ContainerSpec"]["Labels"][START_ON_ATTACH] = "true"
        excluded = {option.name for option in iter_uninherited_options(Inheritor.ONE_OFF)}
        if flags.is_enabled("no-deps"):
            excluded.add("depends-on")
        extensions = {
            key: value
            for key, value in request.extensions.items()
            if KEYS.get(key.replace("-", "_")) not in excluded
        }
        return replace(request, name=body["Name"], body=body, extensions=extensions)

    return transform


def _apply_container_overrides(
    container: Json, flags: Flags, command: Sequence[str], variables: Sequence[str], *, tty: bool
) -> None:
    """Apply the command and flag overrides to the container spec."""
    container["TTY"] = tty
    container["OpenStdin"] = tty
    # The service's health check may not apply to a one-off command.
    container["Healthcheck"] = {"Test": ["NONE"]}
    if command:
        container["Args"] = [*command]
    if "entrypoint" in flags:
        # An empty string clears the image's entrypoint.
        container["Command"] = flags.text("entrypoint").split() or [""]
        container["Args"] = [*command]
    if "user" in flags:
        container["User"] = flags.text("user")
    if "workdir" in flags:
        container["Dir"] = flags.text("workdir")
    container["Labels"] = {
        **(container.get("Labels") or {}),
        **values.parse_key_values(flags.get_list("label")),
    }
    for field, opposite_field, flag in (
        ("CapabilityAdd", "CapabilityDrop", "cap-add"),
        ("CapabilityDrop", "CapabilityAdd", "cap-drop"),
    ):
        # Flags override conflicting entries in the Compose file.
        added = flags.get_list(flag)
        container[field] = [*(container.get(field) or ()), *added]
        container[opposite_field] = [
            name for name in container.get(opposite_field) or () if name not in added
        ]
    names = {text.partition("=")[0] for text in variables}
    inherited = [text for text in container.get("Env") or () if text.partition("=")[0] not in names]
    container["Env"] = [*inherited, *variables]


_COMPAT_FLAG_HELP = "Ignored, for Compose compatibility (always enabled)"
run = Command(
    "run",
    _run,
    help="Run a one-off command in a new service container",
    arguments="SERVICE [COMMAND] [ARG...]",
    flags=(
        *(flag._replace(short="") for flag in PROJECT_FLAGS),
        Flag("build", SWITCH, "Build the image first"),
        Flag("cap-add", LIST, "Linux capabilities to add"),
        Flag("cap-drop", LIST, "Linux capabilities to drop"),
        Flag("detach", SWITCH, "Run the container in the background and print its name", short="d"),
        Flag("entrypoint", TEXT, "Override the image's entrypoint"),
        Flag("env", ENV, "Set environment variables", short="e"),
        Flag("env-from-file", LIST, "Files to read environment variables from", complete="file"),
        Flag("interactive", SWITCH, "Attach standard input", short="i", default="true"),
        Flag("label", LABELS, "Container labels", short="l"),
        Flag("no-deps", SWITCH, "Do not start or wait for dependencies"),
        Flag("no-tty", SWITCH, "Do not allocate a TTY", short="T"),
        Flag("quiet", SWITCH, "Print only the command's output", short="q"),
        Flag("quiet-build", SWITCH, _COMPAT_FLAG_HELP, hidden=True),
        Flag("quiet-pull", SWITCH, _COMPAT_FLAG_HELP, hidden=True),
        Flag(
            "remove-orphans",
            SWITCH,
            "Ignored, for Compose compatibility (use `up` to remove orphans)",
            hidden=True,
        ),
        Flag("rm", SWITCH, "Remove the container when it exits (always enabled)"),
        Flag("service-ports", SWITCH, "Publish the service's ports", short="P"),
        Flag("use-aliases", SWITCH, "Apply the service's network aliases to the container"),
        Flag("user", TEXT, "User and optional group to run as (name or ID)", short="u"),
        Flag("workdir", TEXT, "Working directory for the command", short="w"),
        Flag("yes", SWITCH, "Confirm changes to dependencies that reach other services", short="y"),
    ),
    interspersed=False,
    hints={
        "name": "the container name is generated automatically. Use `-d` to print it",
        "p": "use --service-ports, or add the port to the Compose file",
        "pull": "run `<project pull>` first",
        "publish": "use --service-ports, or add the port to the Compose file",
        "v": "add the volume to the service in the Compose file",
        "volume": "add the volume to the service in the Compose file",
    },
    waits=Waits.SERVICES,
)
