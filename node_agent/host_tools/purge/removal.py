"""Purge phases: leave the swarm, stop the daemon, clean up the engine and kernel, and restore the Docker
socket.

A failed phase is reported and does not stop the purge.
"""

import os
import socket
import subprocess
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from node_agent.config import Config, parse_host
from node_agent.docker_socket.controller import release_takeover_if_enabled
from node_agent.engine_setup.components import is_containerd
from node_agent.host.processes import terminate_process
from node_agent.host_tools.doctor.facts import HostFacts, SwarmFacts
from node_agent.host_tools.find_daemon import find_running_daemons, matches_daemon
from node_agent.host_tools.http_client import call_api
from node_agent.membership.container_cleanup import remove_task_containers
from node_agent.process import pid_file
from node_agent.process.system import generate_container_id
from shoal_common.aio.clock import SystemClock
from shoal_common.api.errors import ShoalError
from worker.data_plane.datapath_factory import choose_datapath
from worker.data_plane.kernel.reconcile import KernelReconciler
from worker.data_plane.kernel.rulesets import release_sandbox
from worker.data_plane.wireguard.device import WireGuardInterface
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.engine import DockerEngine
from worker.engines.docker.networks import DockerNetworks
from worker.interfaces import Engine, EngineError, EngineNetworks
lazy from node_agent.engine_setup.containerd import build_containerd_config
lazy from worker.engines.containerd.engine import ContainerdEngine

ProgressCallback = Callable[[str], None]
_LEAVE_TIMEOUT = 60.0


def leave_swarm(facts: HostFacts, report: ProgressCallback) -> None:
    """Leave the swarm through the daemon, and warn if the managers could not be notified."""
    if (
        reason := _try_leave(facts.swarm)
        if facts.swarm is not None
        else "the daemon is not running"
        if facts.member is not None
        else ""
    ):
        report(
            f"Failed to notify the managers that this node is leaving: {reason}. Remove the node on a "
            "manager with `shoal node rm --force`."
        )


def stop_daemon(config: Config, facts: HostFacts, report: ProgressCallback) -> None:
    """Stop the daemon, disable its systemd units, and remove its sockets and PID file."""
    if _is_systemd_daemon(facts.daemon.pid):
        subprocess.run(
            ("systemctl", "disable", "--now", "shoald.socket", "shoald"), capture_output=True, check=False
        )
    terminate_process(
        _find_daemon_pid(config), report
    )  # the PID may have changed during the confirmation prompt
    for path in (Path(parse_host(host).path) for host in config.hosts if host.startswith("unix://")):
        # Another process may be listening on the path by now.
        if _is_stale_socket(path):
            path.unlink()
    pid_file.remove_regular_file(Path(config.pidfile))


def _find_daemon_pid(config: Config) -> int:
    return next((daemon.pid for daemon in find_running_daemons() if matches_daemon(config, daemon)), 0)


def _try_leave(swarm: SwarmFacts) -> str:
    """Ask the daemon to leave the swarm. Return an error message, or an empty string on success."""
    if swarm.state == "inactive":
        return ""
    try:
        call_api(swarm.address, "/swarm/leave?force=1", method="POST", timeout=_LEAVE_TIMEOUT)
    except OSError as error:
        return str(error)
    return ""


def _is_systemd_daemon(daemon_pid: int) -> bool:
    """Return True if the systemd shoald unit runs this daemon or is not running."""
    try:
        if not Path("/run/systemd/system").exists() or not os.path.samefile(
            "/proc/1/ns/net", "/proc/self/ns/net"
        ):
            return False
    except PermissionError:  # in a container, PID 1 may be inaccessible
        return False
    result = subprocess.run(
        ("systemctl", "show", "--property=MainPID", "--value", "shoald"),
        capture_output=True,
        text=True,
        check=False,
    )
    return result.stdout.strip() in ("0", str(daemon_pid))


def _is_stale_socket(path: Path) -> bool:
    """Return True if the path is a socket with no listener."""
    if not path.is_socket():
        return False
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            return True
        except OSError:
            return False
    return False


# -- engine and kernel ---------------------------------------------------------------------------------------
async def clear_host(config: Config, facts: HostFacts, report: ProgressCallback) -> None:
    """Remove task containers, bridges, devices, firewall rules and the DNS server."""
    if facts.engine.address and not facts.engine.problem:
        try:
            await (_clear_containerd if is_containerd(config) else _clear_docker)(config, facts)
        except (EngineError, OSError) as error:
            report(f"Failed to clean up the engine: {error}")
    for task in facts.network_state.tasks.values():
        release_sandbox(task.pid, task.namespace, tuple(task.addresses.values()))
    kernel = KernelReconciler(None)
    try:
        WireGuardInterface(config.runtime / "wireguard").remove()
        kernel.clear(facts.network_state.view.mark_base)
        # Standalone containers may still use these bridges.
        if not facts.engine.standalone_containers:
            kernel.remove_bridges()
    except OSError as error:
        report(f"Failed to clean up kernel network state: {error}")
    finally:
        kernel.close()


async def _clear_docker(config: Config, facts: HostFacts) -> None:
    address = parse_engine_address(facts.engine.url, os.environ)
    with (
        closing(DockerEngine(address, clock=SystemClock())) as engine,
        closing(EngineClient(address)) as link,
    ):
        await _clear_swarms(config, facts, engine, DockerNetworks(link))


async def _clear_containerd(config: Config, facts: HostFacts) -> None:
    """Remove everything in the containerd namespace, which Shoal owns exclusively."""
    engine = ContainerdEngine(
        build_containerd_config(config), clock=SystemClock(), generate_id=generate_container_id
    )
    try:
        await _clear_swarms(config, facts, engine, engine.networks)
        await engine.purge()
    finally:
        await engine.close()


async def _clear_swarms(config: Config, facts: HostFacts, engine: Engine, networks: EngineNetworks) -> None:
    for cluster_id in sorted(set(facts.engine.task_containers.values())):
        await remove_task_containers(engine, cluster_id)
    plane = choose_datapath().create_data_plane(
        node_id="", runtime=config.runtime / "network", engine=networks, clock=SystemClock()
    )
    try:
        await plane.clear()
    finally:
        await plane.close()


def restore_docker_socket(config: Config, report: ProgressCallback) -> None:
    """Return the Docker socket path to the engine if Shoal had taken it over."""
    try:
        # Otherwise the path would point to a dead socket.
        release_takeover_if_enabled(config)
    except (OSError, ShoalError) as error:
        report(f"Failed to restore the Docker socket path to the engine: {error}")
