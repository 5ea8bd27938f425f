"""Swarm migration: prepare each host, cut over the engines and daemons, and wait for services to converge.

Each phase is recorded in the journal, so rerunning the command resumes an interrupted migration.
"""

import time
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import replace

from manager.ca.authority import CAKeyPair, create_root_ca
from manager.ca.bootstrap import BootstrapConfig
from manager.recovery.recovery import require_cluster
from node_agent.host_tools.adoption.cutover import CutoverRequest, CutoverResult
from node_agent.host_tools.adoption.hosts import Host, StepRunner
from node_agent.host_tools.adoption.initial_state import (
    ImportedState,
    build_imported_state,
    convert_cluster_spec,
)
from node_agent.host_tools.adoption.journal import MigrationJournal, MigrationPhase, MigrationState
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from node_agent.host_tools.adoption.write_state import InitialNodeState
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api
from node_agent.membership.recover import issue_identity
from node_agent.process import system
from node_agent.state.directory import NodeMetadata
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.errors import FailedPrecondition, Internal, ShoalError, Unavailable
from shoal_common.api.ids import is_id
from shoal_common.api.specs import SECOND
from shoal_common.rpc.identity import generate_private_key
from shoal_common.text.humanize import format_count
from worker.data_plane.plan.object_names import engine_network_name_for

ProgressCallback = Callable[[str], None]
MANAGER_PORT = 2377
CONVERGE_TIMEOUT = 180.0
_POLL_INTERVAL = 0.1


# -- preparation ---------------------------------------------------------------------------------------------
def prepare_hosts(
    old_swarm: OldSwarm,
    hosts: StepRunner,
    journal: MigrationJournal,
    *,
    engine: str,
    remote_shell: str,
    subnets: Sequence[str],
    now: int,
) -> MigrationState:
    """Write the new cluster's state to every host, without changing the old swarm.

    `subnets` lists the hosts' own networks. Raises FailedPrecondition if any object cannot be imported.
    """
    cluster_id = old_swarm.swarm["ID"]
    local_host = next(host for host in hosts.hosts if host.is_local)
    root = create_root_ca(
        generate_private_key(), cluster_id=cluster_id, now=now / SECOND, serial=system.generate_serial()
    )
    initial_state = build_imported_state(
        old_swarm, build_bootstrap_config(old_swarm, local_host, root, subnets)
    )
    if initial_state.rejections:
        raise FailedPrecondition(
            "cannot import some objects: " + "; ".join(map(str, initial_state.rejections))
        )
    # Issue every node a certificate up front, so that no join token is needed.
    placements = _build_place_requests(initial_state, hosts.hosts, local_host=local_host, now=now)
    _unwrap_results(hosts.map_hosts(lambda host: hosts.run(host, "place", placements[host.node_id])))

    running: dict[str, list[str]] = {}
    for task in old_swarm.tasks:
        if task["Status"]["State"] == "running" and task.get("ServiceID"):
            running.setdefault(task["ServiceID"], []).append(task["ID"])
    networks = {}
    for overlay in old_swarm.overlays:  # containers may reference a network by name or by ID
        networks[overlay["Name"]] = networks[overlay["Id"]] = engine_network_name_for(overlay["Id"])
    availabilities = {node["ID"]: node["Spec"]["Availability"] for node in old_swarm.nodes}
    return journal.write(
        MigrationState(
            phase=MigrationPhase.PLACED,
            cluster_id=cluster_id,
            engine=engine,
            remote_shell=remote_shell,
            hosts=hosts.hosts,
            networks=networks,
            ingress=_ingress_network_id(old_swarm),
            running=running,
            ports=tuple(_ingress_tcp_ports(old_swarm, running)),
            inactive_nodes={node: value for node, value in availabilities.items() if value != "active"},
        )
    )


def _ingress_network_id(old_swarm: OldSwarm) -> str:
    """Return the ingress network's ID, or an empty string if there is none."""
    return next((network["Id"] for network in old_swarm.networks if network.get("Ingress")), "")


def _ingress_tcp_ports(old_swarm: OldSwarm, running: Container[str]) -> Iterator[int]:
    """Yield the ingress-mode TCP ports of services that have a running task."""
    for service in old_swarm.services:
        if service["ID"] not in running:
            continue
        for port in (service.get("Endpoint") or {}).get("Ports") or ():
            if port.get("PublishMode") == "ingress" and port.get("Protocol") == "tcp":
                yield port["PublishedPort"]


def build_bootstrap_config(
    old_swarm: OldSwarm, local_host: Host, root: CAKeyPair, subnets: Sequence[str]
) -> BootstrapConfig:
    """Return the bootstrap configuration of the new cluster.

    `subnets` must cover all hosts, because the ingress subnet is allocated before the nodes report their own.
    """
    return BootstrapConfig(
        cluster_id=old_swarm.swarm["ID"],
        node_id=local_host.node_id,
        ingress_id=_ingress_network_id(old_swarm) or system.generate_id(),
        root=root,
        worker_secret=system.generate_token_secret(),
        manager_secret=system.generate_token_secret(),
        unlock_key=old_swarm.unlock_key,
        addr=f"{local_host.address}:{MANAGER_PORT}",
        data_path_addr=local_host.address,
        spec=convert_cluster_spec(old_swarm.swarm),
        default_addr_pool=tuple(old_swarm.swarm.get("DefaultAddrPool") or ("10.0.0.0/8",)),
        subnet_size=int(old_swarm.swarm.get("SubnetSize") or 24),
        data_path_port=int(old_swarm.swarm.get("DataPathPort") or 4789),
        subnets=tuple(subnets),
    )


def _build_place_requests(
    initial_state: ImportedState, hosts: Sequence[Host], *, local_host: Host, now: int
) -> Mapping[str, Mapping[str, Any]]:
    """Return the input of the `place` step, keyed by node ID."""
    cluster = require_cluster(initial_state.snapshot)
    first_manager = ManagerAddr(node_id=local_host.node_id, addr=f"{local_host.address}:{MANAGER_PORT}")
    placements = {}
    for host in hosts:
        metadata = NodeMetadata(
            node_id=host.node_id,
            cluster_id=cluster.id,
            listen_addr=f"0.0.0.0:{MANAGER_PORT}",
            advertise_addr=f"{host.address}:{MANAGER_PORT}",
            data_path_addr=host.address,
            # Only the local host's Raft log has the initial state. The others fetch it from there.
            managers=() if host is local_host else (first_manager,),
        )
        identity = issue_identity(
            cluster, host.node_id, initial_state.snapshot.nodes[host.node_id].spec.role, now=now
        )
        if identity is None:
            raise Internal("cannot issue a node certificate: the new cluster has no CA key")
        placement = InitialNodeState(
            metadata=metadata, identity=identity, entries=initial_state.entries if host is local_host else ()
        )
        placements[host.node_id] = msgspec.to_builtins(placement)
    return placements


def _unwrap_results[T](results: Mapping[Host, T | ShoalError]) -> Sequence[T]:
    """Return the per-host results, or raise Unavailable with the errors of all failed hosts."""
    errors = [str(result) for result in results.values() if isinstance(result, ShoalError)]
    if errors:
        raise Unavailable("; ".join(errors))
    return [result for result in results.values() if not isinstance(result, ShoalError)]


def has_any_engine_left(hosts: StepRunner) -> bool:
    """Return True if any engine has started to leave the old swarm.

    The old swarm no longer changes after that point. Raises Unavailable if a host cannot be queried.
    """
    return any(_unwrap_results(hosts.map_hosts(lambda host: hosts.run(host, "has-left"))))


# -- cutover -------------------------------------------------------------------------------------------------
def cut_over_hosts(
    migration: MigrationState,
    hosts: StepRunner,
    journal: MigrationJournal,
    *,
    socket: str,
    drain_timeout: float,
    report: ProgressCallback,
) -> MigrationState:
    """Switch all hosts to the new cluster.

    `socket` is the new cluster's local API address. `drain_timeout` is how long to wait for open connections
    to close, in seconds.
    """
    request = CutoverRequest(
        cluster_id=migration.cluster_id,
        networks=migration.networks,
        ingress=migration.ingress,
        ports=migration.ports,
        tasks=[task for tasks in migration.running.values() for task in tasks],
        drain=drain_timeout,
    )
    # Check every engine before any of them leaves the swarm.
    preflight_request = {"ClusterID": migration.cluster_id, "Networks": migration.networks}
    ready = hosts.map_hosts(lambda host: hosts.run(host, "engine-ready", preflight_request))
    _unwrap_results(ready)

    def change(host: Host) -> None:
        # Use a single call, because tasks are frozen meanwhile and each remote login takes time.
        response = hosts.run(host, "change-over", {**msgspec.to_builtins(request), "Ready": ready[host]})
        changed = msgspec.convert(response, CutoverResult)
        report(
            f"{host.name}: migrated {format_count(changed.containers, 'running container')} (tasks frozen "
            f"for {changed.freeze_duration:.1f} s)"
        )

    # Cut over in parallel: no task resumes until the tasks on other hosts are reachable.
    _unwrap_results(hosts.map_hosts(change))
    wait_for_convergence(migration, socket=socket, report=report)

    # The daemons have joined, so move the standalone containers. That leaves the old overlays unused.
    standalone_request = {"Networks": dict(migration.networks)}
    for names in _unwrap_results(
        hosts.map_hosts(lambda host: hosts.run(host, "plain-containers", standalone_request))
    ):
        for name in names:
            report(f"{name}: standalone container connected to the new networks")
    overlays_request = {"Networks": [network for network in migration.networks if is_id(network)]}
    _unwrap_results(hosts.map_hosts(lambda host: hosts.run(host, "old-overlays", overlays_request)))
    return journal.write(replace(migration, phase=MigrationPhase.MOVED))


def wait_for_convergence(migration: MigrationState, *, socket: str, report: ProgressCallback) -> None:
    """Wait until every service has as many ready tasks as it had in the old swarm.

    Fewer suffice if the service has since been scaled down or removed, or is a completed job. Raises
    Unavailable on timeout.
    """
    deadline = time.monotonic() + CONVERGE_TIMEOUT
    missing = {service: len(tasks) for service, tasks in migration.running.items()}
    while missing:
        with suppress(*REQUEST_ERRORS):
            _remove_converged(missing, socket=socket, report=report)
        if missing and time.monotonic() > deadline:
            raise Unavailable(
                f"timed out waiting for {format_count(len(missing), 'service')} to converge. Run `shoal "
                "service ls` and `shoal service why NAME` for details"
            )
        time.sleep(_POLL_INTERVAL)


def _remove_converged(missing: dict[str, int], *, socket: str, report: ProgressCallback) -> None:
    """Remove deleted and converged services from `missing`. Raises one of FAILURES."""
    existing = {service["ID"] for service in call_api(socket, "/services", timeout=10)}
    for service in missing.keys() - existing:
        del missing[service]
    for service, tasks in list(missing.items()):
        status = call_api(socket, f"/shoal/services/{service}/why", timeout=10)
        still_desired = status["DesiredTasks"] - status.get("CompletedTasks", 0)
        if status["RunningTasks"] >= min(tasks, still_desired):
            del missing[service]
            report(f"{status['Name']} is ready")
