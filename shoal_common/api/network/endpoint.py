"""Data plane state sent to each node: peers, overlay networks and service backends.

Endpoints come from the replicated store over the node's session, versioned by Raft index. There is no gossip.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter, indexOf

import msgspec
from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.ingress.web import WebProxyConfig, WebSite
from shoal_common.api.network.wireguard import WireGuardPlan, WireGuardStatus
from shoal_common.api.specs import Labels, NetworkSpec, PortConfig
from shoal_common.api.values import Value

CLIENT_IP = "client-ip"
MTU_OPTION = "com.docker.network.driver.mtu"
"""Network driver option that sets the MTU."""
_VALID_MTUS = range(68, 65_536)
"""From the IPv4 minimum to the maximum for a Linux interface."""
_TASK_ID, _CANONICAL_ORDER = attrgetter("task_id"), attrgetter("slot", "task_id")
_MAX_SEARCHED_BACKENDS = 4
"""Up to this many changes, searching a service's backends is faster than indexing and sorting them."""


# -- Nodes and networks --------------------------------------------------------------------------------------
class Peer(Value, frozen=True, kw_only=True):
    """A node's data plane identity. `number` (1..4094) sets its routing mesh address and packet marks."""

    node_id: Id
    number: int
    addr: str
    """Data path address, the destination of VXLAN packets."""
    hostname: str = ""
    in_routing_mesh: bool = msgspec.field(default=True, name="Linked")
    """False if the node's daemon cannot program the kernel. Its published ports are then reached at its own
    address.
    """
    firewalled: bool = msgspec.field(default=False, name="Deaf")
    """True if the host firewall drops connections from other nodes to published ports. Tasks on other nodes
    are then preferred.
    """
    wireguard: WireGuardStatus | None = msgspec.field(default=None, name="Tunnel")
    """The node's WireGuard status, if the cluster uses WireGuard."""
    wireguard_port: int = 0
    """The port that the node is asked to use, or 0. Other nodes use the endpoints that it reports."""
    alternate_addr: str = msgspec.field(default="", name="Also")
    """Second accepted source address, inside or outside the mesh, while the cluster migrates to or from
    WireGuard.
    """
    is_relay: bool = msgspec.field(default=False, name="Relays")
    """True if the node is available to relay packets between nodes that cannot reach each other."""
    ipv6: tuple[str, ...] = msgspec.field(default=(), name="IPv6")
    """The host's IPv6 addresses. Hairpin connections from them need source NAT, or replies would bypass the
    forwarding node.
    """
    serves_http_ingress: bool = msgspec.field(default=True, name="ServesNames")
    """False if the cluster settings exclude the node from HTTP ingress."""


class NetworkAttachment(Value, frozen=True, kw_only=True):
    """Attachment of a standalone container (`docker run --network`) to an attachable network."""

    id: Id
    node_id: Id
    address: str
    """IP address without a prefix length."""
    name: str = ""
    """Container name, resolvable by tasks on the network."""
    aliases: tuple[str, ...] = ()
    stopped: bool = False
    """True if a stopped container still has its address. Its names don't resolve."""


def is_encrypted(options: Labels) -> bool:
    """Return True if the network options enable encryption (`--opt encrypted`)."""
    # A bare `--opt encrypted` arrives as an empty string, which means true.
    return options.get("encrypted", "false").lower() not in ("false", "0", "f")


def parse_mtu_option(options: Labels) -> int | None:
    """Return the MTU from the network options, 0 if it is unset, or None if it is invalid."""
    text = options.get(MTU_OPTION, "") or "0"
    # `int` rejects strings with thousands of digits.
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        return None
    mtu = int(text)
    return mtu if mtu == 0 or mtu in _VALID_MTUS else None


class OverlayNetwork(Value, frozen=True, kw_only=True):
    network_id: Id
    name: str
    subnet: str
    gateway: str
    vni: int
    internal: bool = False
    attachable: bool = False
    mtu: int = 0
    """0 derives the MTU from the underlay."""
    options: Labels = {}
    attachments: tuple[NetworkAttachment, ...] = msgspec.field(default=(), name="Guests")
    ipv6_subnet: str = msgspec.field(default="", name="IPv6Subnet")
    """Empty for an IPv4-only network. See `shoal_common.api.network.addresses.derive_ipv6`."""
    ipv6_gateway: str = msgspec.field(default="", name="IPv6Gateway")
    # The next two fields are only displayed.
    spec: NetworkSpec | None = None
    created_at: int = 0

    @property
    def encrypted(self) -> bool:
        return is_encrypted(self.options)


class DataKey(Value, frozen=True, kw_only=True):
    """Data plane key for encrypted overlay networks.

    Stored only in memory and the encrypted Raft log, and never displayed.
    """

    id: int
    """Sequence number, starting at 1."""
    key: bytes
    """32 bytes."""
    created_at: int = msgspec.field(default=0, name="MadeAt")
    """The leader's wall-clock time, in nanoseconds."""

    # The default repr would leak the key into logs.
    def __repr__(self) -> str:
        return f"DataKey(id={self.id})"


# -- Services ------------------------------------------------------------------------------------------------
Rewrite = tuple[str, str, tuple[str, ...], str]
"""(route address, `WebRoute.matches`, `WebRules.strip`, `WebRules.add`)"""


def format_port_key(protocol: str, published_port: int) -> str:
    return f"{published_port}/{protocol or 'tcp'}"


class Backend(Value, frozen=True, kw_only=True):
    """A service's task, listed from address allocation until removal.

    All backends have forwarding entries, but only `ready` ones receive traffic.
    """

    task_id: Id
    node_id: Id
    slot: int = 0
    ready: bool = False
    addresses: Labels = {}
    """IP addresses without a prefix length, keyed by network ID. Omits those that are routed to another task
    of the same stateful replica.
    """
    container_name: str = ""
    """SERVICE.SLOT.TASKID"""
    container_id: str = ""
    """Empty until the container exists."""
    names: tuple[str, ...] = ()
    """Additional DNS names: the container's hostname and its Compose-style name."""
    reverse_name: str = ""
    """Name for reverse DNS lookups, if different from `container_name`."""
    started: bool = False
    """Set only with `names`. A started task takes precedence over a prepared task with the same names."""
    fallback: bool = False
    """Not ready, but receives traffic while the service has no ready task."""
    role: str = ""
    """See `shoal_common.api.services.roles`. Several backends can claim to be the primary."""
    affinity_index: int = 0
    """See `Task.affinity_index`."""
    target_ports: Mapping[str, int] = {}
    """The container ports of an outdated task that differ from the service's, keyed by `format_port_key`.
    Only the task's own node needs them.
    """
    standby: bool = False
    """Set only with `fallback`. The service's own tasks can discover the task. See `reports.Standby`."""
    closed_ports: tuple[int, ...] = ()
    """With `standby`, the task counts as ready on all container ports but these."""
    protocols: tuple[tuple[str, str], ...] = ()
    """(route address, backend protocol) for the routes on which the task's version uses another protocol."""
    rewrites: tuple[Rewrite, ...] = ()
    """Likewise for the routes on which it expects another path."""
    node_lost: bool = False
    """True if the task has started and its node was lost, so it may be unable to close its connections."""
    abandoned: bool = False
    """Set only with `node_lost`. The task was replaced or given up, and stops if its node comes back."""
    stateless: bool = False
    """Set only with `node_lost`. Any other task of the service can serve this task's clients."""
    unconfirmed: bool = False
    """Set only with `fallback`. The task was ready when its node stopped responding to the managers."""
    reserve: bool = False
    """Set only with `fallback`. The task is ready, but runs the previous version."""


class ServiceNetwork(Value, frozen=True, kw_only=True):
    network_id: Id
    vip: str = ""
    """Virtual IP without a prefix length. Empty in dnsrr mode."""
    aliases: tuple[str, ...] = ()
    replicas: Labels = {}
    """For a stateful service, each replica's address by hostname, whether or not it has a task."""
    role_vips: Labels = {}
    """For a service with a primary check, the VIP of each role."""


class ServiceEndpoint(Value, frozen=True, kw_only=True):
    service_id: Id
    name: str
    version: int = 0
    """Raft index of the last change to the service or any of its tasks."""
    dnsrr: bool = False
    affinity: str = ""
    """Session affinity: `client-ip` routes all connections from one address to the same task. Empty for none.
    """
    prefer_local: bool = False
    """Prefer tasks on the node where a connection originates or enters the cluster."""
    stack: str = ""
    """Stack name, if any. DNS lookups prefer services in the task's own stack."""
    networks: tuple[ServiceNetwork, ...] = ()
    ports: tuple[PortConfig, ...] = ()
    """Ingress ports with their allocated numbers. Host-mode ports belong to the tasks."""
    backends: tuple[Backend, ...] = ()
    web: WebSite | None = None
    """HTTP ingress configuration, or None if the service has no hostnames."""
    ipv6: bool = msgspec.field(default=False, name="IPv6")
    """True if external clients can reach the tasks directly at their IPv6 addresses."""
    primary_ports: tuple[PortConfig, ...] = ()
    """Ingress ports that reach only the primary. They are not in `ports`."""
    has_protocol_changes: bool = False
    """False if no backend can have `protocols` or `rewrites`, which spares nodes the search."""
    expects_task: bool = False
    """True unless the service is stopped or keeps crashing, so clients may wait for a task."""
    closed_ports: tuple[int, ...] = ()
    """The container ports whose host-mode ports only the task's own host may reach."""

    @property
    def all_ports(self) -> tuple[PortConfig, ...]:
        return (*self.ports, *self.primary_ports)

    def find_backend(self, task_id: Id) -> Backend | None:
        index = _find_index(self.backends, task_id)
        return None if index is None else self.backends[index]


def _find_index(backends: Sequence[Backend], task_id: Id) -> int | None:
    try:
        return indexOf(map(_TASK_ID, backends), task_id)
    except ValueError:
        return None


# -- Updates sent to nodes -----------------------------------------------------------------------------------
class BackendChanges(Value, frozen=True, kw_only=True):
    """Delta of a service's backends.

    Deltas matter because a service can have thousands of tasks, and each change goes to every node on its
    networks.
    """

    service_id: Id
    version: int
    backends: tuple[Backend, ...] = ()
    """Added or updated backends."""
    removed: tuple[Id, ...] = msgspec.field(default=(), name="Gone")
    settings: ServiceEndpoint | None = None
    """The rest of the endpoint, without backends, if it has changed too."""

    def apply_to(self, service: ServiceEndpoint) -> ServiceEndpoint:
        """Return a copy of the endpoint with the delta applied."""
        if self.settings is not None:
            service = replace(self.settings, backends=service.backends)
        if len(self.removed) + len(self.backends) > _MAX_SEARCHED_BACKENDS:
            by_id = {backend.task_id: backend for backend in service.backends}
            for task_id in self.removed:
                by_id.pop(task_id, None)
            by_id.update((backend.task_id, backend) for backend in self.backends)
            return replace(service, version=self.version, backends=sort_backends(by_id.values()))
        backends = list(service.backends)
        for task_id in self.removed:
            if (index := _find_index(backends, task_id)) is not None:
                del backends[index]
        for backend in self.backends:
            index = bisect_left(backends, _CANONICAL_ORDER(backend), key=_CANONICAL_ORDER)
            if index < len(backends) and backends[index].task_id == backend.task_id:
                backends[index] = backend
                continue
            if (index := _find_index(backends, backend.task_id)) is not None:
                del backends[index]
            insort(backends, backend, key=_CANONICAL_ORDER)
        return replace(service, version=self.version, backends=tuple(backends))


def sort_backends(backends: Iterable[Backend]) -> tuple[Backend, ...]:
    """Return the backends in canonical order: by slot, then by task ID."""
    return tuple(sorted(backends, key=_CANONICAL_ORDER))


class PeerChanges(Value, frozen=True, kw_only=True):
    """Delta of the peer list."""

    peers: tuple[Peer, ...] = ()
    """Added or updated peers."""
    removed: tuple[Id, ...] = msgspec.field(default=(), name="Gone")


class EndpointUpdate(Value, frozen=True, kw_only=True):
    """Update to the data plane's desired state: a full replacement if `complete`, otherwise a delta."""

    version: int
    """Raft index that the update reflects. The node acknowledges it after programming the kernel. Stopping
    tasks wait until all ready nodes have done so (`EndpointsSettled`).
    """
    awaited: bool = True
    """False if nothing can be waiting on this update, so the node need not acknowledge it."""
    complete: bool = False
    # In the following fields, None means unchanged and an empty tuple clears the list.
    peers: tuple[Peer, ...] | None = None
    """Full peer list, if any peer changed."""
    networks: tuple[OverlayNetwork, ...] | None = None
    """Full list of the node's networks, if any changed."""
    services: tuple[ServiceEndpoint, ...] = ()
    removed_services: tuple[Id, ...] = msgspec.field(default=(), name="GoneServices")
    backend_changes: tuple[BackendChanges, ...] = ()
    """Deltas for services that the node already has. Requires `features.ENDPOINT_DELTAS` on the node."""
    peer_changes: PeerChanges | None = None
    """Sent instead of `peers` to nodes that support deltas."""
    # Docker's default for `--data-path-port`.
    vxlan_port: int = 4789
    mark_base: int = 20
    ingress_subnet: str = ""
    """Routing mesh subnet, /20 or larger. A node's address is the network address plus its number."""
    data_keys: tuple[DataKey, ...] | None = None
    """All valid keys, if any changed. Not sent to nodes without encrypted networks."""
    web: WebProxyConfig | None = None
    """Ingress proxy configuration other than the services' hostnames, if it changed."""
    wireguard: WireGuardPlan | None = msgspec.field(default=None, name="Tunnel")
    """WireGuard mesh configuration, or None if WireGuard is disabled."""

    def merge_peers(self, previous: Mapping[Id, Peer]) -> Mapping[Id, Peer]:
        """Return the peers after this update, keyed by node ID. Returns `previous` itself if unchanged."""
        if self.peers is not None:
            return {peer.node_id: peer for peer in self.peers}
        if self.peer_changes is None:
            # A complete update without peers clears the list.
            return {} if self.complete else previous
        merged = {
            node_id: peer for node_id, peer in previous.items() if node_id not in self.peer_changes.removed
        }
        merged.update((peer.node_id, peer) for peer in self.peer_changes.peers)
        return {peer.node_id: peer for peer in sorted(merged.values(), key=attrgetter("number"))}
