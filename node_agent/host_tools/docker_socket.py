"""`shoald docker-socket`: points Docker's default socket path at Shoal, or restores it.

This is a command rather than a daemon.json setting because it can fail, and the user should see the reason
immediately.
"""

import grp
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from node_agent.config import Config
from node_agent.docker_socket import controller
from node_agent.docker_socket.controller import SocketTakeover, read_takeover
from node_agent.docker_socket.symlink import SocketSymlink, probe_listener
from node_agent.docker_socket.systemd import SystemdDropIn
from node_agent.host_tools.doctor.command import format_findings
from node_agent.host_tools.doctor.facts import DaemonFacts, HostFacts
from node_agent.host_tools.doctor.gather_engine import inspect_engine
from node_agent.host_tools.doctor.gather_socket import inspect_docker_socket
from node_agent.host_tools.doctor.socket_check import check_docker_socket
from node_agent.host_tools.find_daemon import (
    find_running_daemons,
    format_shoald_command,
    matches_daemon,
    resolve_config,
)
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api, is_shoal
from shoal_common.api.errors import Conflict, ShoalError
from worker.engines.discovery import DEFAULT_ENGINE_SOCKETS
from worker.engines.docker.states import parse_engine_info

_PATH_OPTION = click.option(
    "--path",
    default=DEFAULT_ENGINE_SOCKETS[0],
    show_default=True,
    help="Socket path that Docker clients connect to",
)


@click.group("docker-socket")
def docker_socket() -> None:
    """Serve Docker clients from Shoal at /var/run/docker.sock."""


@docker_socket.command("take")
@_PATH_OPTION
@click.pass_obj
def take(config: Config, path: str) -> None:
    """Redirect the Docker socket path to Shoal.

    The change persists across reboots and requires no restarts.

    The engine's socket moves to /run/docker-engine.sock.
    """
    with _click_errors():
        config = _load_config(config)
        link, units = SocketSymlink(Path(path), config.socket_path), SystemdDropIn()
        _check_can_take_over(config, link, units)
        # After an earlier `take`, the engine's socket has already been moved.
        engine_socket = link.moved_path if link.is_installed else link.path
        # Install the units first. Without them, the next boot would revert the change.
        units.install(units.find_unit(link.path), _unit_command(config))
        controller.enable_takeover(
            config,
            SocketTakeover(path=path, by_engine=engine_socket.is_socket() and not engine_socket.is_symlink()),
        )
    _print_status(config, path)


@docker_socket.command("give-back")
@_PATH_OPTION
@click.pass_obj
def give_back(config: Config, path: str) -> None:
    """Restore the Docker socket path to the engine.

    Does not require a running daemon.
    """
    with _click_errors():
        config = _load_config(config)
        path = _read_claimed_path(config, path)
        if (
            read_takeover(config.data) is not None
            or SocketSymlink(Path(path), config.socket_path).is_installed
        ):
            controller.release_takeover(config, Path(path), SystemdDropIn())
    _print_status(config, path)


@docker_socket.command("status")
@_PATH_OPTION
@click.pass_obj
def status(config: Config, path: str) -> None:
    """Show which daemon serves the Docker socket path.

    Also checks whether the path can be redirected to Shoal. Makes no changes.
    """
    with _click_errors():
        config = _load_config(config)
        _print_status(config, path)
        if read_takeover(config.data) is None:
            try:
                _check_can_take_over(config, SocketSymlink(Path(path), config.socket_path), SystemdDropIn())
            except Conflict as error:
                click.echo(f"Cannot redirect the socket to Shoal: {error}")


@docker_socket.command("hold", hidden=True)
@click.pass_obj
def hold(config: Config) -> None:
    """Reapply the socket redirect if it is enabled (used by systemd units)."""
    with _click_errors():
        controller.enforce_takeover(config)


# -- preconditions -------------------------------------------------------------------------------------------
def _check_can_take_over(config: Config, link: SocketSymlink, units: SystemdDropIn) -> None:
    """Raise Conflict if taking over the path would leave clients without a daemon."""
    path, shoal_socket = link.path, config.socket_path
    if os.geteuid() != 0:
        raise Conflict(f"modifying {path} requires root. Run the command with sudo")
    if not shoal_socket or not is_shoal(shoal_socket):
        raise Conflict(
            f"shoald is not responding on {shoal_socket or 'a unix socket'}, so clients of {path} would be "
            "unable to connect. Start shoald first"
        )
    if link.is_installed or not os.path.lexists(path):
        return
    if not path.is_symlink() and not path.is_socket():
        raise Conflict(
            f"{path} is not a socket. Remove it first (Docker creates a directory when a container mounts a "
            "missing path)"
        )
    if (process := probe_listener(path)) is not None:
        # PID 1 as the listener means systemd socket activation.
        _check_clients_unaffected(
            config,
            path,
            dockerd_creates_socket=units.has_systemd and not path.is_symlink() and process.pid != 1,
        )
    elif not path.is_symlink():
        raise Conflict(
            f"no process is listening on {path}. Start the engine, or remove the socket file if the engine "
            "was uninstalled"
        )


def _check_clients_unaffected(config: Config, path: Path, *, dockerd_creates_socket: bool) -> None:
    """Raise Conflict unless the path's clients can reach the same containers through Shoal.

    `dockerd_creates_socket` means that the host runs systemd but the socket is not socket-activated.
    """
    if is_shoal(str(path)):
        raise Conflict(f"Shoal already listens on {path} through its `hosts` setting")
    if _fetch_engine_id(str(path)) != inspect_engine(config, _find_daemon_pid(config)).engine_id:
        raise Conflict(
            f"Shoal uses a different engine than the one at {path}, so Docker clients would lose access to "
            "that engine's containers"
        )
    if group := find_excluded_group(path.stat(), os.stat(config.socket_path)):
        raise Conflict(
            f"group {group} has access to {path} but not to {config.socket_path}. Set --group on shoald, or "
            "SocketGroup= in shoald.socket"
        )
    if dockerd_creates_socket:
        raise Conflict(
            f"dockerd creates {path} without socket activation, so its containers would connect to the "
            f"engine after a reboot. Replace unix://{path} with fd:// under `hosts` in "
            "/etc/docker/daemon.json, then run `systemctl restart docker.socket docker`"
        )


def find_excluded_group(engine_stat: os.stat_result, shoal_stat: os.stat_result) -> str:
    """Return the group that can access the engine's socket but not Shoal's, or ""."""
    if engine_stat.st_gid in (0, shoal_stat.st_gid) or not engine_stat.st_mode & stat.S_IWGRP:
        return ""
    try:
        return grp.getgrgid(engine_stat.st_gid).gr_name
    except KeyError:
        return str(engine_stat.st_gid)


def _fetch_engine_id(path: str) -> str:
    """Return the ID of the engine at `path`, as used for engine locks. Raises Conflict."""
    try:
        return parse_engine_info(
            call_api(f"unix://{path}", "/info"), call_api(f"unix://{path}", "/version")
        ).id
    except REQUEST_ERRORS as error:
        raise Conflict(
            f"the process listening on {path} did not respond to an Engine API request: {error}"
        ) from error


# -- host state ----------------------------------------------------------------------------------------------
def _load_config(config: Config) -> Config:
    """Return the running daemon's settings, including its flags. Raises DaemonNotInspectable."""
    return resolve_config(config, find_running_daemons())


def _read_claimed_path(config: Config, default: str) -> str:
    """Return the path that Shoal took over, which may differ from `--path`, or `default` if there is none."""
    claim = read_takeover(config.data)
    return default if claim is None else claim.path


def _find_daemon_pid(config: Config) -> int:
    return next((daemon.pid for daemon in find_running_daemons() if matches_daemon(config, daemon)), 0)


def _unit_command(config: Config) -> str:
    """Return the `shoald` command line for this daemon's directories, escaped for a systemd unit."""
    # systemd ignores the caller's PATH, and splits commands at spaces.
    installed = Path(sys.prefix) / "bin" / "shoald"
    return format_shoald_command(config).replace("shoald", str(installed).replace(" ", "\\x20"), 1)


def _print_status(config: Config, path: str) -> None:
    """Print the `shoal doctor` report for the socket path."""
    pid = _find_daemon_pid(config)
    facts = HostFacts(
        docker_socket=inspect_docker_socket(config, inspect_engine(config, pid), path),
        daemon=DaemonFacts(pid=pid, command=format_shoald_command(config)),
    )
    click.echo(format_findings(list(check_docker_socket(facts))))


@contextmanager
def _click_errors() -> Iterator[None]:
    """Convert ShoalError and OSError to one-line click errors."""
    try:
        yield
    except ShoalError as error:
        raise click.ClickException(str(error)) from error
    except OSError as os_error:
        raise click.ClickException(str(os_error)) from os_error
