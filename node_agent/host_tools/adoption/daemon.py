"""The `daemon-start` and `daemon-stop` steps, which control the local shoald through systemd if available."""

import os
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from node_agent.config import Config
from node_agent.host.processes import terminate_process
from node_agent.host_tools.find_daemon import find_running_daemons
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api
from node_agent.membership.wireguard_join import remove_stale_interface
from shoal_common.api.errors import Unavailable
from shoal_common.api.network.wireguard import WIREGUARD_PORT
from shoal_common.system.python import build_python_command, build_python_environment

SERVICE_UNIT, SOCKET_UNIT = "shoald.service", "shoald.socket"
DEFAULT_LOG_PATH = Path("/var/log/shoald.log")
"""Log file of a daemon that is not started by systemd."""
STARTUP_TIMEOUT = 60.0
"""In seconds. The first manager loads the entire migrated state before it responds."""
_POLL_INTERVAL = 0.02


def start(config: Config, payload: Mapping[str, Any]) -> None:  # noqa: ARG001 - step signature
    """Start the daemon if it is not running, and wait until it responds."""
    process = None
    if not find_running_daemons():
        if _has_unit():
            # Enable the unit, because the host's tasks also need the daemon after a reboot.
            _systemctl("enable", "--now", SERVICE_UNIT)
        else:
            process = _spawn(config)
    deadline = time.monotonic() + STARTUP_TIMEOUT
    while time.monotonic() < deadline:
        with suppress(*REQUEST_ERRORS):
            call_api(config.hosts[0], "/version", timeout=5)
            return
        if process is not None and process.poll() is not None:
            raise Unavailable(f"shoald failed to start: {_read_last_line(get_log_path(config))}")
        time.sleep(_POLL_INTERVAL)
    raise Unavailable(f"shoald is not responding on {config.hosts[0]}. Check the daemon log")


def stop(config: Config, payload: Mapping[str, Any]) -> None:  # noqa: ARG001 - step signature
    """Stop the daemon and wait for it to exit. Its containers keep running, without the WireGuard mesh."""
    if _has_unit():
        # Socket activation would restart the daemon.
        units = (SOCKET_UNIT, SERVICE_UNIT) if _has_unit(SOCKET_UNIT) else (SERVICE_UNIT,)
        _systemctl("disable", "--now", *units)
    for daemon in find_running_daemons():
        # Not managed by systemd.
        terminate_process(daemon.pid, lambda _: None)
    # The WireGuard interface outlives the daemon, and Swarm needs its port.
    remove_stale_interface(WIREGUARD_PORT)


def get_log_path(config: Config) -> Path:
    """Return the daemon's log path.

    With a custom data root, the log is stored there, because the host may run several daemons.
    """
    if config.data_root == Config().data_root:
        return DEFAULT_LOG_PATH
    return config.data / "shoald.log"


def _spawn(config: Config) -> subprocess.Popen[bytes]:
    """Start the daemon in a new session, so that it outlives this command and its terminal."""
    # Use the same config file as this command.
    config_file = click.get_current_context().find_root().params.get("config_file")
    flags = ("--config-file", str(config_file)) if config_file else ()
    log = get_log_path(config)
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("ab") as log_file:
        return subprocess.Popen(
            build_python_command("-m", "node_agent.main", *flags),
            env=build_python_environment(os.environ),
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
            start_new_session=True,
        )


def _has_unit(name: str = SERVICE_UNIT) -> bool:
    # This directory only exists if systemd is running, not merely installed (as in a container).
    if not Path("/run/systemd/system").is_dir():
        return False
    return subprocess.run(("systemctl", "cat", name), capture_output=True, check=False).returncode == 0


def _systemctl(*args: str) -> None:
    process = subprocess.run(("systemctl", *args), capture_output=True, text=True, check=False)
    if process.returncode:
        raise Unavailable(f"systemctl {' '.join(args)}: {' '.join(process.stderr.split())}")


def _read_last_line(log: Path) -> str:
    lines = log.read_text(errors="replace").splitlines() if log.exists() else []
    return lines[-1] if lines else "no log output"
