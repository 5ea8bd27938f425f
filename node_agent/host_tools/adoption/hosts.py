"""Runs migration steps on the old swarm's hosts, either locally or over SSH.

A step is one invocation of `shoald adopt host STEP`, with JSON on stdin and stdout. A host therefore needs
only the installed package and a root login, not a running daemon or an open port.
"""

import os
import shlex
import subprocess
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import msgspec
from msgspec import Struct

from shoal_common.api.errors import InvalidValue, MissingField, ShoalError, Unavailable
from shoal_common.system.python import build_python_command, build_python_environment

# BatchMode: a user cannot respond to prompts from 32 concurrent logins.
SSH_COMMAND = "ssh -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=10 root@{address}"
"""Disconnects from a host that is unresponsive for 30 seconds."""
MAX_PARALLEL_HOSTS = 32


class Host(Struct, frozen=True, kw_only=True):
    """A node of the old swarm."""

    node_id: str
    name: str
    address: str
    is_local: bool = msgspec.field(default=False, name="is_here")


COMMAND_NOT_FOUND = 127
"""Shell exit status for a missing executable."""


class HostStepError(Unavailable):
    """A step failed on a host. The message includes the host and its error output."""

    code = "host_command_failed"

    def __init__(self, message: str, *, detail: str = "", status: int = 0) -> None:
        """`detail` is the message without the host prefix.

        `status` is the exit status of the step's command, or 0 if it could not be run.
        """
        super().__init__(message)
        self.detail, self.status = detail or message, status


class StepRunner:
    """Runs steps on a set of hosts.

    `remote_shell` is the command prefix for remote execution, with `{name}` and `{address}` placeholders.
    """

    def __init__(
        self, hosts: Sequence[Host], *, remote_shell: str = SSH_COMMAND, config_file: str = ""
    ) -> None:
        """`config_file` applies to the local host only. Raises InvalidArgument."""
        self.hosts = tuple(hosts)
        self._remote_shell = _parse_remote_shell(remote_shell)
        flags = ("--config-file", config_file) if config_file else ()
        self._local_command = build_python_command("-m", "node_agent.main", *flags)

    def run(self, host: Host, step: str, payload: Mapping[str, Any] | None = None) -> Any:
        """Run a step on a host, and return its decoded result. Raises HostStepError."""
        shoald = self._local_command if host.is_local else (*self._remote_command(host), "shoald")
        command = (*shoald, "adopt", "host", step)
        step_input = msgspec.json.encode(payload or {})
        environment = build_python_environment(os.environ) if host.is_local else None
        try:
            process = subprocess.run(
                command, input=step_input, env=environment, capture_output=True, check=False
            )
        except OSError as os_error:
            raise HostStepError(
                f"cannot connect to {host.name}: {command[0]}: {os_error.strerror}"
            ) from os_error
        if process.returncode:
            # Strip the program name, which would end up in the middle of our message.
            message = process.stderr.decode(errors="replace").strip().rstrip(".").removeprefix("shoald: ")
            message = message or f"exit status {process.returncode}"
            raise HostStepError(
                f"{host.name} ({host.address}): {message}", detail=message, status=process.returncode
            )
        try:
            return msgspec.json.decode(process.stdout or b"null")
        except msgspec.DecodeError as error:
            first_line = process.stdout.decode(errors="replace").strip().partition("\n")[0]
            raise HostStepError(
                f"unexpected output from {host.name} ({host.address}): {first_line!r}. Make sure that shell "
                "startup files such as ~/.bashrc print nothing in non-interactive sessions"
            ) from error

    def map_hosts[T](
        self, function: Callable[[Host], T], hosts: Sequence[Host] | None = None
    ) -> dict[Host, T | ShoalError]:
        """Call `function` for each host in parallel, and return each host's result or ShoalError."""

        def call(host: Host) -> T | ShoalError:
            try:
                return function(host)
            except ShoalError as error:
                return error

        targets = self.hosts if hosts is None else hosts
        with ThreadPoolExecutor(max_workers=MAX_PARALLEL_HOSTS) as pool:
            return dict(zip(targets, pool.map(call, targets), strict=True))

    def _remote_command(self, host: Host) -> tuple[str, ...]:
        return tuple(arg.format(name=host.name, address=host.address) for arg in self._remote_shell)


# -- remote shell and addresses ------------------------------------------------------------------------------
def _parse_remote_shell(remote_shell: str) -> Sequence[str]:
    """Split and validate the remote shell command. Raises InvalidArgument."""
    try:
        args = shlex.split(remote_shell)
        for arg in args:  # fail before any host is modified
            arg.format(name="", address="")
    except (ValueError, LookupError) as error:
        raise InvalidValue(
            f"invalid value {remote_shell!r} for --remote-shell: only the {{name}} and {{address}} "
            "placeholders are supported",
            "--remote-shell",
        ) from error
    if not args:  # every host's steps would run locally
        raise MissingField(
            "--remote-shell cannot be empty: expected a command such as 'ssh root@{address}'",
            "--remote-shell",
        )
    return args


def hosts_from_nodes(nodes: Sequence[Mapping[str, Any]], *, local_id: str) -> tuple[Host, ...]:
    """Convert the old swarm's `/nodes` response to hosts."""
    return tuple(
        Host(
            node_id=node["ID"],
            name=node["Description"]["Hostname"],
            address=_node_address(node),
            is_local=node["ID"] == local_id,
        )
        for node in nodes
    )


def _node_address(node: Mapping[str, Any]) -> str:
    """Return a node's address, falling back to its manager address because the leader reports 0.0.0.0."""
    status_addr = str((node.get("Status") or {}).get("Addr") or "")
    manager_addr = str((node.get("ManagerStatus") or {}).get("Addr") or "").rpartition(":")[0].strip("[]")
    return manager_addr if status_addr in ("", "0.0.0.0") and manager_addr else status_addr


def is_root() -> bool:
    return os.geteuid() == 0
