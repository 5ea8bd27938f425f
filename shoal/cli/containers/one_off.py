"""One-off containers, for `project run`, `service run` and `exec --image`.

Each is a job with a single task, so it can run on any node and engine. This module turns a service's spec
into that job, and runs it on the user's terminal.
"""

import copy
import signal
import sys
from collections.abc import Mapping, Sequence
from secrets import token_hex
from typing import Any, NoReturn

from shoal.cli.containers.attach import AttachOptions, check_tty_input
from shoal.cli.containers.run_streams import run_attached, wait_until_exit_is_reported, wait_until_started
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, CliError, SilentExit
from shoal.client.flags import values
from shoal.client.flags.key_values import ENV
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags, FlagType
from shoal_common.api.network.hostnames import dns_label_length_error
from shoal_common.api.services.replicas import CONTAINER_NAME_LABEL, RUN_OF, format_one_off_prefix
from shoal_common.api.services.start_on_attach import START_ON_ATTACH
from shoal_common.template.escaping import escape_template
from stack_specs.compose.shell_split import split_command
from stack_specs.names import NAMESPACE_LABEL, STACK_IMAGE_LABEL

FLAGS = (
    Flag("entrypoint", FlagType("string", split_command), "Override the image's entrypoint"),
    Flag("env", ENV, "Set environment variables", short="e"),
    Flag("interactive", SWITCH, "Attach standard input", short="i", default="true"),
    Flag("no-tty", SWITCH, "Do not allocate a TTY", short="T", aliases=("no-TTY",)),
    Flag("tty", SWITCH, "Allocate a TTY (the default in a terminal)", short="t", hidden=True),
    Flag("user", TEXT, "User and optional group to run as (name or ID)", short="u"),
    Flag("workdir", TEXT, "Working directory for the command", short="w"),
)
"""The flags that `project run` and `service run` have in common."""


def should_allocate_tty(session: Session, flags: Flags) -> bool:
    if "tty" in flags and "no-tty" in flags:
        raise CliError("--tty and --no-tty cannot be used together")
    if "tty" not in flags:
        return not flags.is_enabled("no-tty") and session.is_terminal and sys.stdin.isatty()
    if flags.value("interactive", True) and not flags.is_enabled("detach"):
        check_tty_input(session, AttachOptions(("stdin",), flags.is_enabled("tty")))
    return flags.is_enabled("tty")


def build_job_spec(
    service: Mapping[str, Any],
    key: str,
    flags: Flags,
    command: Sequence[str],
    variables: Sequence[str],
    *,
    tty: bool,
) -> Json:
    """Return the spec of a job that runs a command in the service's container, and gets none of its traffic.

    `key` is the service's name in its stack. `variables` are NAME=VALUE overrides. Unless the flags say
    `detach`, the container starts only after the client has attached.
    """
    spec = copy.deepcopy(dict(service))
    spec["Name"] = format_one_off_prefix(spec["Name"]) + token_hex(4)
    # Drop other labels, which could make a reverse proxy route traffic to this container.
    kept = spec["Labels"].keys() & {NAMESPACE_LABEL, STACK_IMAGE_LABEL}
    spec["Labels"] = {label: spec["Labels"][label] for label in sorted(kept)} | {RUN_OF: key}
    spec["Mode"] = {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}
    # Jobs don't support rolling updates.
    spec.pop("UpdateConfig", None)
    spec.pop("RollbackConfig", None)
    # Jobs can only publish ports in host mode.
    is_published = flags.is_enabled("service-ports") or "publish" in flags
    ports = spec["EndpointSpec"].get("Ports") or () if is_published else ()
    spec["EndpointSpec"] = {"Ports": [{**port, "PublishMode": "host"} for port in ports]}
    template = spec["TaskTemplate"]
    # Never retry: the exit code is returned to the user.
    template["RestartPolicy"] = {"Condition": "none"}
    container, name = template["ContainerSpec"], flags.text("name")
    for network in (*(template.get("Networks") or ()), *(spec.get("Networks") or ())):
        # Keep the service's traffic away from this container. Only user-defined networks have aliases.
        if aliases := network.pop("Aliases", None):
            own = [name] if name and not dns_label_length_error(name) else []
            if names := [*aliases, *own] if flags.is_enabled("use-aliases") else own:
                network["Aliases"] = names
    _apply_container_overrides(container, flags, command, variables, tty=tty)
    if name:
        spec["Labels"][CONTAINER_NAME_LABEL] = container["Labels"][CONTAINER_NAME_LABEL] = name
    if not flags.is_enabled("detach"):
        container["Labels"][START_ON_ATTACH] = "true"
    return spec


def _apply_container_overrides(
    container: Json, flags: Flags, command: Sequence[str], variables: Sequence[str], *, tty: bool
) -> None:
    """Apply the command and flag overrides to the container spec."""
    container["TTY"] = tty
    container["OpenStdin"] = tty or (flags.is_enabled("detach") and flags.value("interactive", True))
    # The service's health check may not apply to a one-off command.
    container["Healthcheck"] = {"Test": ["NONE"]}
    if command:
        container["Args"] = [*command]
    if "entrypoint" in flags:
        # An empty string clears the image's entrypoint.
        container["Command"] = flags.value("entrypoint") or [""]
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
        overridden = {name.upper().removeprefix("CAP_") for name in added}
        container[opposite_field] = [
            name
            for name in container.get(opposite_field) or ()
            if name.removeprefix("CAP_") not in overridden
        ]
    names = {text.partition("=")[0] for text in variables}
    inherited = [text for text in container.get("Env") or () if text.partition("=")[0] not in names]
    container["Env"] = [*inherited, *map(escape_template, variables)]


def follow_job(
    session: Session, flags: Flags, service_id: str, name: str, *, tty: bool, kill_on_disconnect: bool = False
) -> None:
    """Attach to the job's container, remove the job, and exit with the command's exit code.

    A detached job stays, and its name is printed.
    """
    # By default, a closed terminal or `timeout` would kill this process without running the cleanup below.
    for signum in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(signum, _exit_on_signal)
    is_kept, quiet = False, flags.is_enabled("quiet")
    try:
        if flags.is_enabled("detach"):
            wait_until_started(session, service_id, quiet=quiet)
            is_kept = True
            session.print_line(flags.text("name", name))
            return
        exit_code = run_attached(
            session,
            service_id,
            tty=tty,
            interactive=flags.value("interactive", True),
            quiet=quiet,
            kill_on_disconnect=kill_on_disconnect,
        )
        # A script names a container in order to inspect it or copy its results afterward.
        is_kept = "name" in flags and not flags.is_enabled("rm")
        if is_kept:
            wait_until_exit_is_reported(session, service_id)
    finally:
        if not is_kept:
            _remove_job(session, service_id)
    if exit_code:
        raise SilentExit(exit_code)


def _remove_job(session: Session, service_id: str) -> None:
    try:
        session.client.delete(f"/services/{service_id}")
    except ApiError as error:
        if error.status != 404:  # the leader may have been faster
            raise


def _exit_on_signal(signum: int, _: object) -> NoReturn:
    """Signal handler that raises SilentExit, so that the container is cleaned up."""
    raise SilentExit(128 + signum)
