"""Collection of host facts, with or without a running daemon.

Sources are the state directory, the runtime directory, the engine, the managers and the kernel.
"""

import os
import platform
import re
import shutil
import ssl
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from cryptography import x509

from node_agent.config import Config
from node_agent.host.addresses import split_port
from node_agent.host.disks import Disk, probe_write_error, stat_disks
from node_agent.host_tools.doctor import gather_kernel
from node_agent.host_tools.doctor.facts import (
    DaemonFacts,
    EngineFacts,
    HostFacts,
    HttpIngressFacts,
    MemberFacts,
    PortConflict,
)
from node_agent.host_tools.doctor.gather_engine import inspect_engine
from node_agent.host_tools.doctor.gather_mesh import measure_black_holes, probe_unreachable_nodes
from node_agent.host_tools.doctor.gather_socket import inspect_docker_socket
from node_agent.host_tools.doctor.gather_swarm import fetch_swarm_facts, probe_managers, read_snapshot_facts
from node_agent.host_tools.find_daemon import (
    DaemonProcess,
    format_daemon_command,
    format_shoald_command,
    matches_daemon,
)
from node_agent.state.directory import ADDRESS_HISTORY_FILE, NodeMetadata, find_corrupt_file
from node_agent.state.key_files import KeyFiles
from shoal_common.api.errors import ShoalError
from shoal_common.api.reports import SSH_SERVER
from shoal_common.api.states import Role
from shoal_common.kernel.mountinfo import read_process_mounts
from shoal_common.kernel.ports import is_local_address
from shoal_common.rpc.identity import parse_certificate
from shoal_common.system.replaced_code import list_replaced_libraries
from worker.data_plane import runtime_files
from worker.data_plane.datapath_factory import DATAPATH_FILE
from worker.data_plane.kernel.port_reservations import find_port_owners
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.object_names import ROUTING_MESH_DEVICE
from worker.data_plane.plan.published_ports import PROXY_PORTS, is_ssh_port
from worker.data_plane.runtime_files import STATE_FILE
from worker.data_plane.userspace.driver import SOCKET
from worker.data_plane.web.driver import probe_version, probe_version_problem, proxy_config_path
from worker.engines.host_dns import read_text_or_empty


def gather_facts(config: Config, daemons: Sequence[DaemonProcess], peers: Sequence[str] = ()) -> HostFacts:
    """Collect all host facts. If a daemon is running, `config` must be its configuration."""
    is_root = os.geteuid() == 0
    member, state_error = read_membership(config.data)
    if (
        is_root
        and (corruption := find_corrupt_file(config.data, KeyFiles(config.data / "swarm"))) is not None
    ):
        state_error = corruption.summary
    # The data plane persists its state across restarts, so no daemon is needed to read it.
    network_state = runtime_files.StateFile(config.runtime / "network" / STATE_FILE).load()
    nodes = {peer.node_id: peer.addr for peer in network_state.view.peers.values()}
    local_address = nodes.pop("" if member is None else member.node_id, "")

    own_daemon = next((process for process in daemons if matches_daemon(config, process)), None)
    other_pids = tuple(process.pid for process in daemons if process is not own_daemon)
    daemon = msgspec.structs.replace(_inspect_daemon(config, own_daemon), other_pids=other_pids)
    engine_facts = inspect_engine(config, daemon.pid)
    swarm = fetch_swarm_facts(config, engine_facts) if daemon.pid else None

    kernel = gather_kernel.inspect_kernel(network_state.view.mark_base, local_address, tuple(nodes.values()))
    disks = tuple(inspect_disks(config, engine_facts))
    # Test with a real write, because the kernel remounts a filesystem read-only after an error.
    write_errors = {disk.path: probe_write_error(Path(disk.path)) for disk in disks}
    facts = HostFacts(
        now=time.time(),
        is_root=is_root,
        member=member,
        state_error=state_error,
        network_state=network_state,
        daemon=daemon,
        swarm=swarm,
        engine=engine_facts,
        docker_socket=inspect_docker_socket(config, engine_facts),
        api_certificates=dict(_read_api_certificate_expiry(config)),
        missing_features=gather_kernel.probe_missing_features(),
        snapshots=read_snapshot_facts(member, swarm) if is_root else None,
        disks=disks,
        required_peers=tuple(peers),
        haproxy_version=probe_version("haproxy"),
        restic_version=_read_restic_version(),
        python_version=platform.python_version(),
        is_python_prerelease=sys.version_info.releaselevel != "final",
        openssl_version=" ".join(ssl.OPENSSL_VERSION.split()[:2]),
        unwritable={path: problem for path, problem in write_errors.items() if problem},
        **probe_managers(member, swarm)._asdict(),
        **kernel._asdict(),
    )
    # Runtime files are only leftovers if no daemon is running.
    if not daemon.pid:
        return msgspec.structs.replace(facts, leftovers=tuple(_find_leftovers(config.runtime)))

    # The remaining probes need a daemon, because service traffic does not flow without one.
    helpers = tuple(_find_helper_pids(config))
    if member is not None and ROUTING_MESH_DEVICE in kernel.links:
        facts = msgspec.structs.replace(
            facts,
            unreachable_nodes=probe_unreachable_nodes(network_state, member.node_id, peers),
            black_holes=measure_black_holes(network_state, member.node_id, kernel.links),
        )
    return msgspec.structs.replace(
        facts,
        port_conflicts=tuple(_find_port_conflicts(network_state, (daemon.pid, *helpers))),
        http_ingress=_inspect_http_ingress(network_state, helpers),
    )


def _read_restic_version() -> tuple[int, ...]:
    match = re.match(r"restic (\d+)\.(\d+)", gather_kernel.run_for_output("restic", "version"))
    return () if match is None else tuple(map(int, match.groups()))


def _read_api_certificate_expiry(config: Config) -> Iterator[tuple[str, float]]:
    """Yield (path, expiry) for the API server certificate and the client CA, skipping unreadable files."""
    for path in filter(None, (config.tlscert, config.tlscacert)):
        with suppress(OSError, ValueError):
            certificate = x509.load_pem_x509_certificate(Path(path).read_bytes())
            yield path, certificate.not_valid_after_utc.timestamp()


# -- local daemon --------------------------------------------------------------------------------------------
def read_membership(data_dir: Path) -> tuple[MemberFacts | None, str]:
    """Read the membership from a state directory without locking it. Returns (membership, error message)."""
    directory = data_dir / "swarm"
    try:
        node = msgspec.json.decode((directory / "node.json").read_bytes(), type=NodeMetadata)
    except FileNotFoundError:
        return None, ""
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
        return None, f"cannot read {directory / 'node.json'}: {error}"
    member = MemberFacts(
        node_id=node.node_id,
        cluster_id=node.cluster_id,
        # Set below from the certificate, the only record of the role.
        is_manager=False,
        listen_port=split_port(node.listen_addr)[1],
        address=node.advertise_addr,
        tunnel=node.tunnel,
        managers=tuple(manager.addr for manager in node.managers),
        own_addresses=tuple(read_text_or_empty(directory / ADDRESS_HISTORY_FILE).split()),
    )
    with suppress(OSError, ShoalError):  # the node is a member even without a readable certificate
        certificate = parse_certificate((directory / "node.crt").read_bytes())
        member = msgspec.structs.replace(
            member,
            is_manager=certificate.role is Role.MANAGER,
            certificate_not_before=certificate.not_before,
            certificate_not_after=certificate.not_after,
        )
    return member, ""


def _inspect_daemon(config: Config, daemon: DaemonProcess | None) -> DaemonFacts:
    """Return the running daemon's facts, or only its start command if it is not running."""
    if daemon is None:
        return DaemonFacts(command=format_shoald_command(config))
    process = Path("/proc") / str(daemon.pid)
    try:
        limits = (process / "limits").read_text()
        descriptors = len(os.listdir(process / "fd"))
    except OSError:  # the process just exited
        return DaemonFacts(command=format_daemon_command(daemon))
    data_plane = config.runtime / "network" / DATAPATH_FILE
    return DaemonFacts(
        pid=daemon.pid,
        command=format_daemon_command(daemon),
        descriptors=descriptors,
        replaced_libraries=tuple(list_replaced_libraries(daemon.pid)),
        descriptor_limit=_parse_open_file_limit(limits),
        data_plane=data_plane.read_text().strip() if data_plane.exists() else "",
    )


def _parse_open_file_limit(limits: str) -> int:
    """Return the soft open-file limit from /proc/PID/limits, or 0 if unlimited."""
    for line in limits.splitlines():
        if line.startswith("Max open files"):
            soft_limit = line.split()[3]
            return int(soft_limit) if soft_limit.isdigit() else 0
    return 0


def _find_helper_pids(config: Config) -> Iterator[int]:
    """Yield the PIDs of the daemon's helper processes: the userspace load balancer and the HTTP proxy."""
    marker_args = {
        os.fsencode(config.runtime / "network" / SOCKET),
        os.fsencode(proxy_config_path(config.runtime / "secrets")),
    }
    for command_line in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if not marker_args.isdisjoint(command_line.read_bytes().split(b"\0")):
                yield int(command_line.parent.name)


# -- port conflicts ------------------------------------------------------------------------------------------
def _find_port_conflicts(
    network_state: NodeNetworkState, own_pids: Collection[int]
) -> Iterator[PortConflict]:
    """Yield the published ports on which another process is listening."""
    for service in network_state.view.services.values():
        for port in service.ports:
            protocol = port.protocol or "tcp"
            # Host-mode ports are bound by the task itself, which would not have started on a conflict.
            if port.publish_mode == "host" or not port.published_port or protocol not in ("tcp", "udp"):
                continue
            processes = _find_other_listeners(protocol, port.published_port, port.host_ip, own_pids)
            if is_ssh_port((protocol, port.host_ip, port.published_port), network_state.ssh_listeners):
                processes = SSH_SERVER if is_local_address(port.host_ip) else ""
            if processes:
                yield PortConflict(
                    protocol=protocol, port=port.published_port, service=service.name, process=processes
                )


def _inspect_http_ingress(
    network_state: NodeNetworkState, own_pids: Collection[int]
) -> HttpIngressFacts | None:
    """Return the HTTP ingress facts, or None if no service has a hostname."""
    count = 0
    for service in network_state.view.services.values():
        if service.web:
            count += sum(1 for route in service.web.routes if route.has_target)
    if not count:
        return None
    processes = {port: _find_other_listeners("tcp", port, "", own_pids) for port in PROXY_PORTS}
    processes |= {port: SSH_SERVER for _, port in network_state.ssh_listeners if port in PROXY_PORTS}
    conflicts = {port: process for port, process in processes.items() if process}
    proxy = shutil.which("haproxy")
    version_problem = probe_version_problem(proxy) if proxy else ""
    return HttpIngressFacts(
        count=count, has_proxy=proxy is not None, version_problem=version_problem, port_conflicts=conflicts
    )


def _find_other_listeners(protocol: str, port: int, address: str, own_pids: Collection[int]) -> str:
    """Return a comma-separated list of the processes listening on a port, excluding `own_pids`."""
    own_suffixes = tuple(f"(process {pid})" for pid in own_pids)
    processes = find_port_owners(protocol, port, address)
    return ", ".join(process for process in processes if not process.endswith(own_suffixes))


# -- files ---------------------------------------------------------------------------------------------------
def inspect_disks(config: Config, engine_facts: EngineFacts) -> Iterator[Disk]:
    """Yield the distinct disks that hold the state directory and the engine data."""
    own_engine = Path(config.engine_root or config.data_root)
    used_engine = Path(engine_facts.data_root or "/var/lib/docker")
    return stat_disks((config.data, own_engine, used_engine))


def _find_leftovers(runtime: Path) -> Iterator[str]:
    """Yield descriptions of the runtime files left by an unclean daemon exit.

    Leftover secrets stay in memory until they are removed.
    """
    secrets = runtime / "secrets"
    if any(mount.mount_point == str(secrets) for mount in read_process_mounts()):
        yield f"in-memory secrets at {secrets}"
    for directory in sorted((runtime / "network" / "tasks").glob("*")):
        yield f"runtime files of task {directory.name}"
