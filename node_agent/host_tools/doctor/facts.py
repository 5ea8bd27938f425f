"""Host facts that the doctor checks evaluate."""

from collections.abc import Mapping

import msgspec

from node_agent.host.disks import Disk
from shoal_common.api.network.wireguard import WIREGUARD_PORT, WireGuardSettings, is_mesh_address
from shoal_common.api.values import Value
from shoal_common.kernel.routes import Route
from shoal_common.kernel.rtnetlink import Link
from worker.data_plane.datapath_factory import USERSPACE
from worker.data_plane.kernel.overlay import Underlay
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.packet_filter import Firewall


class EngineFacts(Value, frozen=True, kw_only=True):
    """The container engine that the daemon uses."""

    address: str = ""
    """Empty if no engine was found."""
    engine_id: str = ""
    """ID under which a daemon claims the engine."""
    holder: str = ""
    """Another shoald, in a different network namespace, that has claimed the engine."""
    startable: bool = False
    """True if an engine is installed that Shoal can start."""
    problem: str = ""
    log: str = "journalctl -u docker"
    """Log file or command that shows the engine's log."""
    data_root: str = ""
    """Directory for images, containers and volumes."""
    version: str = ""
    api: str = ""
    cgroup_version: str = ""
    in_swarm: bool = False
    live_restore: bool = False
    config_without_live_restore: str = msgspec.field(default="", name="Forgetful")
    """Configuration file path, set if `live-restore` is active but would be lost on restart."""
    warnings: tuple[str, ...] = ()
    networks: Mapping[str, str] = {}
    """Cluster network for each Shoal-managed engine network, by name."""
    standalone_containers: Mapping[str, tuple[str, ...]] = msgspec.field(default={}, name="OthersOn")
    """Containers other than tasks on each Shoal-managed network, by network name."""
    task_containers: Mapping[str, str] = {}
    """Cluster ID of each task container, by container name."""

    @property
    def url(self) -> str:
        if "://" in self.address:
            return self.address
        return f"unix://{self.address}"


class SocketFacts(Value, frozen=True, kw_only=True):
    """State of the default Docker socket path."""

    path: str = ""
    """Empty if the path was not checked."""
    is_granted: bool = msgspec.field(default=False, name="WasGiven")
    """True if `shoald docker-socket take` assigned the path to Shoal."""
    is_ours: bool = False
    """True if the path leads to Shoal's socket."""
    is_served: bool = False
    """True if the path is in Shoal's `hosts` setting."""
    is_responding: bool = msgspec.field(default=False, name="Answers")
    """True if shoald responds on the path."""
    exists: bool = False
    is_engine_socket: bool = msgspec.field(default=False, name="IsEngines")
    """True if the path is the socket of the engine that Shoal uses."""
    moved_path: str = msgspec.field(default="", name="Moved")
    """New path of the engine's socket, if it was moved."""
    containers: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    """Services whose tasks still mount a previous socket. `containers` lists such standalone containers."""


class DaemonFacts(Value, frozen=True, kw_only=True):
    """The shoald process on this host."""

    pid: int = 0
    """0 if the daemon is not running."""
    command: str = "shoald"
    """Command line, including the directory flags."""
    other_pids: tuple[int, ...] = msgspec.field(default=(), name="Beside")
    """Other daemons in the same network namespace."""
    descriptors: int = 0
    descriptor_limit: int = 0
    replaced_libraries: tuple[str, ...] = ()
    data_plane: str = ""
    """Data plane mode: `nftables`, `userspace, because ...`, or empty if unknown."""

    @property
    def is_userspace(self) -> bool:
        """True if the data plane runs in userspace and needs no kernel features."""
        return self.data_plane.startswith(USERSPACE)


class SwarmFacts(Value, frozen=True, kw_only=True):
    """The node's swarm status, as reported by its daemon."""

    address: str
    """API address of the daemon."""
    problem: str = ""
    """Error message if the daemon did not respond."""
    state: str = ""
    """As in `docker info`: inactive, pending, active, error, locked."""
    error: str = ""
    warnings: tuple[str, ...] = ()
    managers: tuple[str, ...] = ()
    labels: Mapping[str, str] = {}
    """Cluster labels. Available only on managers."""


class SnapshotFacts(Value, frozen=True, kw_only=True):
    """Status of this manager's scheduled snapshots."""

    directory: str = msgspec.field(name="Folder")
    interval: int = msgspec.field(name="Every")
    """In seconds."""
    newest: float | None
    """Unix time of the newest snapshot."""


class MemberFacts(Value, frozen=True, kw_only=True):
    """Cluster membership, as recorded in the state directory."""

    node_id: str
    cluster_id: str
    is_manager: bool
    listen_port: int
    address: str = ""
    """Advertised address, as host:port."""
    own_addresses: tuple[str, ...] = ()
    """Advertised addresses that have been assigned to a local interface."""
    managers: tuple[str, ...] = ()
    certificate_not_before: float = msgspec.field(default=0.0, name="CertificateBegins")
    certificate_not_after: float = msgspec.field(default=0.0, name="CertificateEnds")
    """Unix time, or 0 if the certificate is unreadable."""
    tunnel: WireGuardSettings | None = None
    """WireGuard settings, if the cluster has a WireGuard mesh."""


class PortConflict(Value, frozen=True, kw_only=True):
    """A published port that is in use by another process."""

    protocol: str
    port: int
    service: str
    process: str = msgspec.field(name="By")


class HttpIngressFacts(Value, frozen=True, kw_only=True):
    """HTTP ingress prerequisites on this host."""

    count: int
    """Number of HTTP routes across all services."""
    has_proxy: bool = True
    """True if HAProxy is installed."""
    version_problem: str = ""
    """Error message if the installed HAProxy is too old."""
    port_conflicts: Mapping[int, str] = msgspec.field(default={}, name="Taken")
    """Process that holds each port the proxy needs."""


class HostFacts(Value, frozen=True, kw_only=True):
    """Everything gathered about the host."""

    now: float = 0.0
    is_root: bool = True
    member: MemberFacts | None = None
    state_error: str = msgspec.field(default="", name="Damage")
    """Error that prevents determining whether the host is a cluster member."""
    network_state: NodeNetworkState = msgspec.field(default=NodeNetworkState(), name="Known")
    """Last state saved by the data plane."""
    daemon: DaemonFacts = DaemonFacts()
    swarm: SwarmFacts | None = None
    """None if no daemon is running."""
    engine: EngineFacts = EngineFacts()
    docker_socket: SocketFacts = SocketFacts()
    api_certificates: Mapping[str, float] = {}
    """Expiry (Unix time) of each TLS certificate for the TCP API, by file path."""
    settings: Mapping[str, str] = {}
    """Sysctl values by dotted name. Unsupported sysctls are omitted."""
    links: Mapping[str, Link] = {}
    addresses: Mapping[str, str] = {}
    """Interface name by address."""
    underlay: Underlay = Underlay(0, "")
    """Route to the other nodes, or the host's uplink if there are none."""
    narrow_paths: Mapping[str, int] = {}
    """Path MTU by node address, where a router reported one below the interface MTU."""
    routes: tuple[Route, ...] = ()
    routing_rules: int = 0
    """Number of Shoal's policy routing rules."""
    tables: tuple[str, ...] = ()
    """Shoal's nftables tables in the host namespace."""
    accepts_in: tuple[str, ...] = ()
    """Locations in Docker's firewall rules that contain Shoal's accept rules."""
    firewalls: tuple[Firewall, ...] = ()
    is_firewall_unreadable: bool = False
    haproxy_version: tuple[int, ...] = ()
    restic_version: tuple[int, ...] = ()
    """Empty if restic is missing or a custom build."""
    python_version: str = ""
    is_python_prerelease: bool = False
    openssl_version: str = ""
    """The name and version of the TLS library that Python uses."""
    missing_features: Mapping[str, str] = msgspec.field(default={}, name="Lacking")
    """Kernel error for each unavailable feature that the data plane needs."""
    unreachable_nodes: Mapping[str, str] = msgspec.field(default={}, name="Heard")
    """Nodes that do not respond over the routing mesh, and whether their host responds."""
    required_peers: tuple[str, ...] = ()
    """IDs of the nodes that are known to be up, so that their silence is a failure."""
    black_holes: Mapping[str, int] = {}
    """Working MTU of each node that full-size packets do not reach."""
    skews: Mapping[str, float] = {}
    """Clock skew in seconds, by manager. Positive if the manager is ahead."""
    silent: Mapping[str, str] = {}
    """Connection error of each unreachable manager."""
    clockless: Mapping[str, str] = {}
    """Error of each reachable manager whose time could not be fetched."""
    snapshots: SnapshotFacts | None = msgspec.field(default=None, name="Saved")
    """None if scheduled snapshots are disabled."""
    disks: tuple[Disk, ...] = ()
    unwritable: Mapping[str, str] = {}
    """Write error of each directory that Shoal cannot write to."""
    port_conflicts: tuple[PortConflict, ...] = msgspec.field(default=(), name="Taken")
    http_ingress: HttpIngressFacts | None = msgspec.field(default=None, name="Names")
    """None if no service uses HTTP ingress."""
    leftovers: tuple[str, ...] = ()
    """Stale files and mounts in the runtime directory while no daemon is a cluster member."""

    @property
    def uses_wireguard(self) -> bool:
        """True if all traffic to other nodes goes through the WireGuard mesh."""
        member = self.member
        return (
            member is not None
            and member.tunnel is not None
            and is_mesh_address(member.address, member.tunnel.subnet)
        )

    @property
    def wireguard_remediation(self) -> str:
        """Firewall remediation for a WireGuard mesh, where no other port needs to be open."""
        tunnels = [
            peer.wireguard for peer in self.network_state.view.peers.values() if peer.wireguard is not None
        ]
        ports = sorted({endpoint.rpartition(":")[2] for tunnel in tunnels for endpoint in tunnel.endpoints})
        allowed = " and ".join(f"{port}/udp" for port in ports or (WIREGUARD_PORT,))
        return (
            f"allow {allowed} (WireGuard) to the public nodes, including in the hosting provider's firewall"
        )
