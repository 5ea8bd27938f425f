"""`shoal doctor`: diagnoses problems on this host.

The checks and the host's settings belong to `shoald`, so this command locates and execs it.
"""

import os
import shlex
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path

from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.connection.endpoint import DEFAULT_HOST, Endpoint
from shoal.client.errors import CliError
from shoal.client.flags.parser import SWITCH, TEXT, Flag, ParsedArguments
from shoal_common.text.suggestion import Suggestion

_DAEMON_EXECUTABLE = "shoald"


def build_doctor_command(
    client_executable: Path, env: Mapping[str, str], parsed: ParsedArguments, *, address: str = DEFAULT_HOST
) -> list[str]:
    """Return the `shoald` command line. Raises CliError if it is not installed.

    `address` is the daemon to check.
    """
    executable = find_daemon_executable(
        client_executable, env, "`shoal doctor` only checks the local host, so run it on a cluster node"
    )
    config_args = ("--config-file", parsed.flags.text("config-file")) if "config-file" in parsed.flags else ()
    format_args = ("--format", parsed.flags.text("format")) if "format" in parsed.flags else ()
    socket_args = ("--socket", address) if address != DEFAULT_HOST else ()
    if parsed.flags.is_enabled("recover"):
        return [executable, *config_args, "recover", *format_args]
    return [executable, *config_args, "doctor", *format_args, *socket_args]


def find_daemon_executable(client_executable: Path, env: Mapping[str, str], hint: str) -> str:
    """Return the path of `shoald`, or raise CliError ending in `hint`.

    The two are installed together, so the client's directory is searched before PATH.
    """
    sibling = client_executable.with_name(_DAEMON_EXECUTABLE)
    executable = str(sibling) if sibling.exists() else shutil.which(_DAEMON_EXECUTABLE, path=env.get("PATH"))
    if executable is None:
        raise CliError(f"shoald is not installed on this host. {hint}")
    return executable


def describe_remote_checks(endpoint: Endpoint, parsed: ParsedArguments) -> str:
    """Name the commands that check a cluster that is reached over SSH."""
    port = ("-p", str(endpoint.port)) if endpoint.port else ()
    sudo = () if endpoint.host.startswith("root@") else ("sudo",)
    check = "recover" if parsed.flags.is_enabled("recover") else "doctor"
    command = shlex.join(("ssh", "-t", *port, endpoint.host, *sudo, _DAEMON_EXECUTABLE, check))
    return (
        f"`shoal doctor` checks only the host that it runs on, but the daemon is at {endpoint.address}.\nTo "
        f"check all servers and services, run `{Suggestion('status')}`.\nTo check that server's setup, run "
        f"`{command}`.\nTo check this computer, run `shoald doctor`."
    )


def _doctor(session: Session, parsed: ParsedArguments) -> None:
    if session.endpoint.address.startswith("ssh://"):
        raise CliError(describe_remote_checks(session.endpoint, parsed))
    argv = build_doctor_command(Path(sys.executable), session.env, parsed, address=session.endpoint.address)
    # exec discards buffered output.
    session.out.flush()
    os.execv(argv[0], argv)


doctor = Command(
    "doctor",
    _doctor,
    help="Diagnose problems on this host and suggest fixes",
    flags=(
        Flag(
            "config-file",
            TEXT,
            "Daemon configuration file",
            default='"/etc/shoal/daemon.json"',
            complete="file",
        ),
        Flag(
            "recover",
            SWITCH,
            "Diagnose a cluster outage and show the disaster recovery commands",
        ),
        Flag("format", TEXT, "Output format: table or json", default='"table"'),
    ),
    scope="host",
)
