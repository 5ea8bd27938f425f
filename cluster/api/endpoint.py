"""The data for a node's data plane: its peers, its networks, and the tasks of each service.

Endpoints come from the replicated store, with a Raft index as version, over the node's session. There is no
gossip.
"""

from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from cluster.api.ids import Id
from cluster.api.specs import Labels, PortConfig
from cluster.api.values import Value
from cluster.api.web import WebAnswers, WebSite
from cluster.api.wireguard import TunnelEnd, TunnelPlan

CLIENT_IP = "client-ip"
MTU = "com.docker.network.driver.mtu"
"""The option of a network that says how large its packets are."""
_MTUS = range(68, 65_536)
"""The minimum for IPv4, and the maximum of a Linux interface."""


# -- nodes and networks --------------------------------------------------------------------------------------
class Peer(Value, frozen=True, kw_only=True):
    """A node as the others reach it. `number` (1..4094) is its place on the node link and in packet marks."""

    node_id: Id
    number: int
    addr: str
    """The data path address, to which VXLAN packets go."""
    hostname: str = ""
    linked: bool = True
    """False if its daemon cannot program the kernel. Then it is not on the node link, and its published ports
    are reached at its address.
    """
    deaf: bool = False
    """True if its own firewall drops other nodes' connections to published ports.

    Tasks elsewhere are then preferred.
    """
    tunnel: TunnelEnd | None = None
    """Its WireGuard device, if the swarm has a tunnel."""
    also: str = ""
    """Its address in the tunnel, or outside of it, from which its packets may come while the swarm moves."""
    relays: bool = False
    """True if it passes packets on between nodes that do not reach each other, and is there now."""
    ipv6: tuple[str, ...] = msgspec.field(default=(), name="IPv6")
    """The host's own IPv6 addresses. A connection from one of them that returns to that host needs another
    source address, or its replies would not pass the node that forwarded it.
    """
    serves_names: bool = True
    """False if the swarm's settings leave it out when host names are served."""


class NetworkAttachment(Value, frozen=True, kw_only=True):
    """A container that joined an attachable network by itself (`docker run --network`) and is not a task."""

    id: Id
    node_id: Id
    address: str
    """Without prefix length."""
    name: str = ""
    """The container's; tasks on the network resolve it."""
    aliases: tuple[str, ...] = ()
    stopped: bool = False
    """True if it has stopped: it keeps its address, but its name does not resolve."""


def is_encrypted(options: Labels) -> bool:
    """True if a network's options ask for encryption: `--opt encrypted`, alone or with any true value."""
    # `--opt encrypted` without a value arrives as an empty text, which means yes.
    return options.get("encrypted", "false").lower() not in ("false", "0", "f")


def mtu_in(options: Labels) -> int | None:
    """Return the MTU in a network's options, 0 without one, or None if no interface supports it."""
    text = options.get(MTU, "") or "0"
    # `int` refuses texts with thousands of digits.
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        return None
    mtu = int(text)
    return mtu if mtu == 0 or mtu in _MTUS else None


class OverlayNetwork(Value, frozen=True, kw_only=True):
    network_id: Id
    name: str
    subnet: str
    gateway: str
    vni: int
    internal: bool = False
    attachable: bool = False
    mtu: int = 0
    """0: derived from the underlay."""
    options: Labels = {}
    attachments: tuple[NetworkAttachment, ...] = msgspec.field(default=(), name="Guests")
    ipv6_subnet: str = msgspec.field(default="", name="IPv6Subnet")
    """Empty if its tasks have IPv4 addresses only; see `cluster.api.addresses.ipv6_of`."""
    ipv6_gateway: str = msgspec.field(default="", name="IPv6Gateway")

    @property
    def encrypted(self) -> bool:
        return is_encrypted(self.options)


class DataKey(Value, frozen=True, kw_only=True):
    """A key with which packets of encrypted networks are encrypted.

    It is only in memory and in the encrypted log, and never shown.
    """

    id: int
    """1.. in the order in which they were drawn."""
    key: bytes
    """32 bytes."""
    made_at: int = 0
    """ns, the leader's wall clock."""

    # The usual form would show the key in logs.
    def __repr__(self) -> str:
        return f"DataKey(id={self.id})"


# -- services ------------------------------------------------------------------------------------------------
class Backend(Value, frozen=True, kw_only=True):
    """A task of a service, from the time when it has addresses until it is removed.

    All backends have forwarding entries, but only `ready` ones get traffic.
    """

    task_id: Id
    node_id: Id
    slot: int = 0
    ready: bool = False
    addresses: Labels = {}
    """network id -> address without prefix length."""
    container_name: str = ""
    """SERVICE.SLOT.TASKID"""
    container_id: str = ""
    """Empty until the container exists."""
    # The next four need no feature level: an older node ignores them.
    names: tuple[str, ...] = ()
    """Further DNS names of the container: its hostname, and the name that Compose would give it."""
    reverse_name: str = ""
    """The name for its addresses in a reverse lookup, if that is not `container_name`."""
    started: bool = False
    """Set with `names`: True once it is started. It then has priority over a prepared task with its names."""
    fallback: bool = False
    """True if it is not ready, but gets traffic while the service has no ready task. Only in projects."""


class ServiceNetwork(Value, frozen=True, kw_only=True):
    network_id: Id
    vip: str = ""
    """Without prefix length; empty in dnsrr mode."""
    aliases: tuple[str, ...] = ()


class ServiceEndpoint(Value, frozen=True, kw_only=True):
    service_id: Id
    name: str
    version: int = 0
    """The Raft index of the last change to the service or one of its tasks."""
    dnsrr: bool = False
    affinity: str = ""
    """`client-ip` sends all connections of a client address to one task; empty for no affinity."""
    prefer_local: bool = False
    """True if tasks on the node where a connection starts or arrives are preferred."""
    stack: str = ""
    """Its stack, if any. Tasks first find the services of their own stack."""
    networks: tuple[ServiceNetwork, ...] = ()
    ports: tuple[PortConfig, ...] = ()
    """The ingress ports with their numbers. Ports in host mode belong to the tasks."""
    backends: tuple[Backend, ...] = ()
    web: WebSite | None = None
    """Its host names; None without any."""
    ipv6: bool = msgspec.field(default=False, name="IPv6")
    """True if clients outside can reach its tasks at IPv6 addresses of their own."""


# -- what nodes are sent -------------------------------------------------------------------------------------
class BackendChanges(Value, frozen=True, kw_only=True):
    """The tasks of a service that have changed. Everything else of its endpoint is as before.

    A service may have thousands of tasks, and every node on its networks hears of each change.
    """

    service_id: Id
    version: int
    backends: tuple[Backend, ...] = ()
    """Tasks that are new or different."""
    gone: tuple[Id, ...] = ()

    def applied_to(self, service: ServiceEndpoint) -> ServiceEndpoint:
        """Return the endpoint after the changes."""
        backends = {backend.task_id: backend for backend in service.backends}
        for task_id in self.gone:
            backends.pop(task_id, None)
        backends.update((backend.task_id, backend) for backend in self.backends)
        return replace(service, version=self.version, backends=in_order(backends.values()))


def in_order(backends: Iterable[Backend]) -> tuple[Backend, ...]:
    """Return the backends as an endpoint lists them."""
    return tuple(sorted(backends, key=lambda backend: (backend.slot, backend.task_id)))


class PeerChanges(Value, frozen=True, kw_only=True):
    """The peers that have changed. All others are as before."""

    peers: tuple[Peer, ...] = ()
    """The peers that are new or different."""
    gone: tuple[Id, ...] = ()


class EndpointUpdate(Value, frozen=True, kw_only=True):
    """A change of the data plane's desired state.

    If `complete`, it replaces everything; otherwise it only lists what has changed.
    """

    version: int
    """The Raft index of the state behind these endpoints. The node acknowledges it once its kernel has all of
    them. Stopping tasks wait until every ready node has done so (`EndpointsSettled`).
    """
    awaited: bool = True
    """False if nothing can wait for these changes. Then the node need not acknowledge them."""
    complete: bool = False
    # None here and below: nothing has changed. An empty tuple means that there is none now.
    peers: tuple[Peer, ...] | None = None
    """All peers, if any has changed."""
    networks: tuple[OverlayNetwork, ...] | None = None
    """All networks of this node, if any has changed."""
    services: tuple[ServiceEndpoint, ...] = ()
    gone_services: tuple[Id, ...] = ()
    backend_changes: tuple[BackendChanges, ...] = ()
    """Changes of services that the node has. Only for nodes that know them (`features.ENDPOINT_STEPS`)."""
    peer_changes: PeerChanges | None = None
    """Instead of `peers`, for the same nodes."""
    # As in Docker without `--data-path-port`.
    vxlan_port: int = 4789
    mark_base: int = 20
    ingress_subnet: str = ""
    """The subnet of the node link, at least a /20. A node's address is the subnet's base plus its number."""
    data_keys: tuple[DataKey, ...] | None = None
    """All valid keys, if any has changed. A node without encrypted networks gets none."""
    web: WebAnswers | None = None
    """What the proxy of this node needs beside the services' names, when any of it changed."""
    tunnel: TunnelPlan | None = None
    """The tunnel between the nodes; None without one."""

    def peers_after(self, before: Mapping[Id, Peer]) -> Mapping[Id, Peer]:
        """Return all peers after the update, by node. They are the same object if none has changed."""
        if self.peers is not None:
            return {peer.node_id: peer for peer in self.peers}
        if self.peer_changes is None:
            # A complete update that names no peers means that there are none.
            return {} if self.complete else before
        after = {node_id: peer for node_id, peer in before.items() if node_id not in self.peer_changes.gone}
        after.update((peer.node_id, peer) for peer in self.peer_changes.peers)
        return {peer.node_id: peer for peer in sorted(after.values(), key=lambda peer: peer.number)}
