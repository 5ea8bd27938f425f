"""Read-only preflight inspection of a host (the `look` step).

`adopt plan` and `adopt run` inspect every host first, so that a host that cannot be migrated is detected
while the old swarm is still intact.
"""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from node_agent.config import Config
from node_agent.host_tools.adoption.engine_detach import prepare_detach
from node_agent.host_tools.adoption.lan_networks import TaskAddresses, find_task_addresses
from node_agent.host_tools.adoption.old_swarm import Json
from node_agent.host_tools.adoption.registry_auths import registry_auths_step
from node_agent.host_tools.adoption.secrets_host import resolve_engine_address
from node_agent.host_tools.adoption.swarm_reader import SWARM_SCOPE_FILTER, request_engine
from node_agent.host_tools.doctor import gather_kernel
from node_agent.host_tools.doctor.gather import read_membership
from node_agent.host_tools.engine_journal import DetachRequest
from node_agent.host_tools.find_daemon import find_running_daemons, resolve_config
from node_agent.host_tools.http_client import container_name
from shoal_common.api.errors import ShoalError, Unavailable
from shoal_common.api.storage.system_paths import ENGINE_SOCKETS
from shoal_common.api.values import Value
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.rtnetlink import list_links, list_routes
from shoal_common.version import VERSION
from worker.data_plane.kernel.port_reservations import find_port_owners

TASK_ID_LABEL = "com.docker.swarm.task.id"
MANAGER_PORTS = (2377, 7946)
"""Ports that Shoal managers need. The old swarm's managers hold them until the migration."""


class EngineReport(Value, frozen=True, kw_only=True):
    """State of the Docker engine that the old swarm uses on this host."""

    address: str = ""
    node_id: str = ""
    """Node ID in the old swarm."""
    version: str = ""
    data_root: str = ""
    free_bytes: int = msgspec.field(default=0, name="Free")
    """Free space in `data_root`."""
    pid: int = 0
    started_by: str = ""
    """The engine's systemd unit or other supervisor, if any."""
    config_file: str = ""
    problem: str = ""
    """Why the engine cannot leave swarm mode, or empty if it can."""
    lan_addresses: TaskAddresses = {}


class HostReport(Value, frozen=True, kw_only=True):
    """Result of the `look` step."""

    version: str
    """Shoal version."""
    daemon_pid: int = msgspec.field(default=0, name="Daemon")
    """PID of the running shoald, or 0."""
    cluster_id: str = ""
    """ID of the Shoal cluster that the host already belongs to, if any."""
    engine: EngineReport = EngineReport()
    services: tuple[str, ...] = ()
    """IDs of the services whose registry credentials (possibly empty) are stored on this host."""
    missing_features: Mapping[str, str] = msgspec.field(default={}, name="Lacking")
    """Kernel error for each required feature that is unavailable."""
    port_conflicts: Mapping[str, str] = msgspec.field(default={}, name="Taken")
    """Processes other than the engine that listen on a required port, keyed by port."""
    routes: Mapping[str, str] = {}
    """Interface name by route destination."""
    standalone_containers: Mapping[str, Sequence[str]] = msgspec.field(default={}, name="Plain")
    """Swarm networks of each standalone container."""
    socket_containers: tuple[str, ...] = msgspec.field(default=(), name="WithSocket")
    """Standalone containers that mount the engine socket."""


def look(config: Config, request: Mapping[str, Any]) -> HostReport:
    """Inspect this host's daemon, engine and kernel."""
    daemons = find_running_daemons()
    member, state_error = read_membership(resolve_config(config, daemons).data)
    engine, containers = _inspect_engine(resolve_engine_address(config, request))
    return HostReport(
        version=VERSION,
        daemon_pid=daemons[0].pid if daemons else 0,
        cluster_id=state_error if member is None else member.cluster_id,
        engine=engine,
        services=() if engine.problem else tuple(registry_auths_step(config, request)),
        missing_features=gather_kernel.probe_missing_features(),
        port_conflicts=dict(_find_port_conflicts(engine.pid)),
        routes=_read_routes(),
        standalone_containers={
            container.name: container.networks for container in containers if container.networks
        },
        socket_containers=tuple(container.name for container in containers if container.has_socket),
    )


# -- engine --------------------------------------------------------------------------------------------------
class StandaloneContainer(NamedTuple):
    """A container that is not a swarm task."""

    name: str
    networks: tuple[str, ...]
    """Swarm-scoped networks only."""
    has_socket: bool


def _inspect_engine(address: str) -> tuple[EngineReport, Sequence[StandaloneContainer]]:
    try:
        info = request_engine(address, "/info")
        networks = request_engine(address, f"/networks?filters={SWARM_SCOPE_FILTER}")
        containers = request_engine(address, "/containers/json?all=1")
    except Unavailable as request_error:
        return EngineReport(address=address, problem=str(request_error)), ()
    standalone = find_standalone_containers(
        containers,
        {network["Name"] for network in networks},
        {*ENGINE_SOCKETS, address.removeprefix("unix://")},
    )
    root = info["DockerRootDir"]
    engine = EngineReport(
        address=address,
        node_id=info["Swarm"]["NodeID"],
        version=info["ServerVersion"],
        data_root=root,
        lan_addresses=find_task_addresses(containers, networks),
    )
    try:
        # Run the same read-only checks that start the migration.
        dockerd = prepare_detach(DetachRequest(engine=address, cluster_id="")).dockerd
        disk = os.statvfs(root)
    except (ShoalError, OSError) as error:
        return replace(engine, problem=str(error)), standalone
    engine = replace(
        engine,
        free_bytes=disk.f_bavail * disk.f_frsize,
        pid=dockerd.process.pid,
        started_by=dockerd.unit or dockerd.supervisor,
        config_file=str(dockerd.config_file),
    )
    return engine, standalone


def find_standalone_containers(
    containers: Sequence[Json], overlays: Collection[str], sockets: Collection[str]
) -> Sequence[StandaloneContainer]:
    """Return the containers that are not swarm tasks."""
    standalone = []
    for container in containers:
        if TASK_ID_LABEL in (container["Labels"] or {}):
            continue
        networks = container["NetworkSettings"]["Networks"].keys() & overlays
        has_socket = any(mount.get("Source") in sockets for mount in container["Mounts"])
        standalone.append(StandaloneContainer(container_name(container), tuple(sorted(networks)), has_socket))
    return tuple(standalone)


# -- kernel --------------------------------------------------------------------------------------------------
def _find_port_conflicts(engine_pid: int) -> Iterator[tuple[str, str]]:
    """Yield (port, processes) for each manager port held by a process other than the engine."""
    for port in MANAGER_PORTS:
        processes = find_port_owners("tcp", port, "")
        others = [process for process in processes if not process.endswith(f"(process {engine_pid})")]
        if others:
            yield f"{port}/tcp", ", ".join(others)


def _read_routes() -> Mapping[str, str]:
    netlink = Netlink()
    try:
        names = {link.index: link.name for link in list_links(netlink).values()}
        return {
            route.destination: names.get(route.device, "")
            for route in list_routes(netlink)
            # The default route overlaps every subnet but is not a conflict.
            if not route.destination.endswith("/0")
        }
    finally:
        netlink.close()
