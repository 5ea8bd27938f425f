"""Computes the desired kernel state from the node's network state. No I/O.

The result is level-triggered: its meaning depends only on the current state. The previous plan supplies the
parts that are unchanged, and the order of the backend indexes. `kernel.reconcile` applies it.
"""

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Network
from operator import is_

import msgspec
from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import MIN_IPV6_MTU
from shoal_common.api.network.endpoint import OverlayNetwork, Peer
from shoal_common.api.values import Value
from worker.data_plane.plan.balancing import DRAW_MAP, build_draw_chains, build_draw_map, select_draw_sizes
from worker.data_plane.plan.closed_ports import list_closed_ports, with_closed_ports
from worker.data_plane.plan.encryption import (
    ENCRYPTED_OVERHEAD,
    CryptNode,
    CryptPlan,
    EncryptedNetwork,
    get_crypt_port,
)
from worker.data_plane.plan.flows import LostDestinations, ServedPort, build_served_ports
from worker.data_plane.plan.host_firewall import TaskBridge
from worker.data_plane.plan.ipv6_table import build_ipv6_table
from worker.data_plane.plan.isolation import build_isolation_chains, build_isolation_sets
from worker.data_plane.plan.lost_tasks import find_lost_destinations
from worker.data_plane.plan.marks import shoal_mark
from worker.data_plane.plan.node_state import EndpointView, EngineDnsMode, LocalTask, NodeNetworkState
from worker.data_plane.plan.object_names import (
    GATEWAY_BRIDGE,
    ROUTING_MESH_DEVICE,
    ROUTING_MESH_IPV6_SUBNET,
    ROUTING_MESH_VNI,
    TABLE,
    bridge_name_for,
    routing_mesh_address,
    tap_name_for,
    vxlan_name_for,
)
from worker.data_plane.plan.port_elements import PortGroup, PortSettings, build_port_group
from worker.data_plane.plan.published_ports import (
    NO_CONFLICTS,
    Port,
    PortConflicts,
    PublishedPort,
    Topology,
    build_published_port_chains,
    build_published_port_sets,
)
from worker.data_plane.plan.service_state import NO_SERVICES, NetworkContents, PortNumber, ServiceState
from worker.data_plane.plan.shards import EMPTY_MAP, ShardedMap, diff_maps
from worker.data_plane.plan.tables import Table
from worker.data_plane.plan.vip import VipTranslation, build_vip_table
from worker.data_plane.plan.zone import DNS_SERVER_PORTS
from worker.interfaces import BridgeNetwork

# The outer headers of IPv4 (20), UDP (8) and VXLAN (8), and the inner Ethernet header (14).
VXLAN_OVERHEAD = 50
WIREGUARD_OVERLAY_MTU = 1450
"""Minimum MTU of overlay devices over WireGuard. Tasks started before WireGuard was enabled send packets of
this size, and a bridge cannot signal a lower MTU. Fragmentation happens inside the mesh.
"""


class Tunnel(Value, frozen=True, kw_only=True):
    """A VXLAN device and the remote addresses reached through it.

    An overlay's device is attached to the engine's bridge, whereas the routing mesh device has its own
    address. An encrypted overlay has a TAP device instead of a VXLAN device, so that packets cannot leak in
    cleartext.
    """

    key: str
    """Key for error reports: the network ID, or the device name for the routing mesh."""
    device: str
    vni: int
    local: str
    """Source address of the outer packets. If empty, the route determines it."""
    port: int
    mtu: int
    bridge: str = ""
    address: str = ""
    prefix: int = 0
    entries: Mapping[str, str] = {}
    """Maps each remote task or routing mesh address to its node's data path address."""
    encrypted: bool = False
    ipv6_subnet: str = ""
    """If set, each entry is also programmed for the corresponding IPv6 address."""


class KernelPlan(Value, frozen=True, kw_only=True):
    """The desired kernel network state of this node."""

    tunnels: Mapping[str, Tunnel] = {}
    """Keyed by device name."""
    return_paths: Mapping[int, str] = {}
    """Routing mesh address by peer node number. Each peer gets a routing rule."""
    node_table: Table | None = None
    """None until the managers have described this node. The kernel is then left untouched."""
    node: NodeRules | None = None
    """The inputs of `node_table`, apart from the published ports."""
    sandboxes: Mapping[Id, SandboxRules] = {}
    """Keyed by task ID. Tasks on the same networks share one object."""
    addresses: Mapping[Id, frozenset[str]] = {}
    """Overlay addresses of tasks and attached containers, used to configure their interfaces."""
    replica_addresses: Mapping[Id, Mapping[str, bool]] = {}
    """The addresses of each running stateful replica, mapped to False if a task on another node has taken
    them over.
    """
    attached: frozenset[Id] = frozenset()
    """Standalone containers, which can disconnect while running and reconnect with a new interface."""
    served_ports: ShardedMap[Port, ServedPort] = EMPTY_MAP
    """The backends of each published port. Changes trigger conntrack cleanup."""
    lost: LostDestinations = LostDestinations()
    bridges: tuple[TaskBridge, ...] = ()
    """Bridges that have local tasks."""
    mark_base: int = 20
    encryption: CryptPlan | None = None
    """None if there are no encrypted networks. Omits the keys, because this object is long-lived."""
    port_groups: ShardedMap[PortNumber, PortGroup] = EMPTY_MAP
    """The elements of the published ports in `node_table`."""
    services: ServiceState = NO_SERVICES
    layout: _LayoutInputs | None = None
    """This and `services` are inputs, which the next plan compares with its own."""

    @property
    def has_http_ingress(self) -> bool:
        return self.node_table is not None and "web" in self.node_table.sets

    @property
    def forwards_ipv6(self) -> bool:
        ipv6 = self.node_table and self.node_table.ipv6
        return ipv6 is not None and "published6" in ipv6.sets


EMPTY_KERNEL_PLAN = KernelPlan()


class SandboxRules(Value, frozen=True, kw_only=True):
    """The nftables rules of one task's namespace."""

    networks: tuple[NetworkContents, ...] = msgspec.field(name="On")
    dns_server: str = msgspec.field(default="", name="NameServer")
    """The gateway that serves DNS for 127.0.0.11. Empty if the engine's resolver serves it."""
    table: Table

    @property
    def has_ipv6(self) -> bool:
        return self.table.ipv6 is not None

    @property
    def translations(self) -> tuple[Mapping[str, VipTranslation], ...]:
        """One map from VIP to translation per network."""
        return tuple(contents.translations.resolved for contents in self.networks)


class NodeRules(Value, frozen=True, kw_only=True):
    """The inputs of the node's nftables table, apart from the published ports."""

    mark_base: int = 20
    vxlan_port: int = 4789
    vnis: tuple[int, ...] = ()
    crypt_port: int = 0
    nodes: tuple[str, ...] = ()
    bridges: tuple[str, ...] = ()
    topology: Topology = Topology()
    conflicts: PortConflicts = NO_CONFLICTS
    proxy_uid: int = msgspec.field(default=0, name="ProxyUser")
    dns_port: int = msgspec.field(default=DNS_SERVER_PORTS[0], name="NamesPort")
    has_wireguard: bool = msgspec.field(default=False, name="HasTunnel")
    requires_wireguard: bool = msgspec.field(default=False, name="IsInTunnel")
    """True if node-to-node traffic from outside the WireGuard mesh is dropped."""
    ipv6_relayed_ports: frozenset[Port] | None = msgspec.field(default=None, name="Relayed")
    """Ports whose IPv6 clients the daemon proxies. None means all ports, because this host must not forward
    IPv6 or no service needs it.
    """
    closed_ports: frozenset[int] = frozenset()
    has_ipv6_stack: bool = True

    @property
    def port_settings(self) -> PortSettings:
        return PortSettings(
            conflicts=self.conflicts,
            mesh_subnet=self.topology.mesh_subnet,
            ipv6_relayed_ports=self.ipv6_relayed_ports,
        )

    def build_table(
        self,
        ports: Sequence[PublishedPort],
        groups: Mapping[PortNumber, PortGroup] | None = None,
        previous_sizes: Iterable[int] = (),
    ) -> Table:
        """Build the table. This is slow with many ports or nodes, so `build_kernel_plan` reuses the result.

        `groups` are the elements of the ports, if they are known. See `select_draw_sizes` for
        `previous_sizes`.
        """
        if groups is None:
            by_number: dict[PortNumber, list[PublishedPort]] = {}
            for port in ports:
                by_number.setdefault((port.protocol, port.port), []).append(port)
            groups = {key: build_port_group(shared, self.port_settings) for key, shared in by_number.items()}
        sizes = select_draw_sizes({size for group in groups.values() for size in group.sizes}, previous_sizes)
        chains = build_published_port_chains(ports, mark_base=self.mark_base, proxy_uid=self.proxy_uid)
        chains |= build_isolation_chains(
            vxlan_port=self.vxlan_port,
            vnis=self.vnis,
            crypt_port=self.crypt_port,
            dns_port=self.dns_port,
            wireguard_mark=shoal_mark(self.mark_base) if self.has_wireguard else 0,
            requires_wireguard=self.requires_wireguard,
        )
        sets = build_published_port_sets(
            ports, self.topology, mark_base=self.mark_base, conflicts=self.conflicts
        )
        sets |= build_isolation_sets(nodes=self.nodes, bridges=self.bridges, has_wireguard=self.has_wireguard)
        ipv6 = None
        if self.ipv6_relayed_ports is not None:
            ipv6 = build_ipv6_table(ports, self.topology, bridges=self.bridges, mark_base=self.mark_base)
        table = Table(family="ip", name=TABLE, chains=chains, sets=sets, ipv6=ipv6)
        table = with_closed_ports(table, self.closed_ports, has_ipv6=self.has_ipv6_stack)
        return _with_draws(table, sizes).with_groups(groups)

    def adapt_table(self, table: Table, old: NodeRules) -> Table | None:
        """Return the table of `old` for these rules, or None if more than nodes and subnets have changed."""
        if replace(old, nodes=self.nodes, topology=self.topology) != self:
            return None
        # They are in sets that don't depend on the ports.
        families = [
            replace(current, sets={**current.sets, **new.sets, DRAW_MAP: current.sets[DRAW_MAP]})
            for current, new in zip(table.families, self.build_table(()).families, strict=True)
        ]
        return replace(families[0], ipv6=families[1] if table.ipv6 else None)


def _with_draws(table: Table, sizes: frozenset[int]) -> Table:
    return replace(
        table,
        chains={**table.chains, **build_draw_chains(sizes, table.family)},
        sets={**table.sets, DRAW_MAP: build_draw_map(sizes)},
        draw_sizes=sizes,
        ipv6=table.ipv6 and _with_draws(table.ipv6, sizes),
    )


class _LayoutInputs(Value, frozen=True, kw_only=True):
    """Everything that the devices and `NodeRules` depend on. See `build_kernel_plan`."""

    view: EndpointView
    """Only the peers and the settings."""
    local_peer: Peer
    networks: Sequence[OverlayNetwork]
    bridges: tuple[BridgeNetwork, ...]
    underlay_mtu: int
    gateway: BridgeNetwork | None
    conflicts: PortConflicts
    proxy_uid: int
    dns_port: int
    ipv6_relayed_ports: frozenset[Port] | None
    closed_ports: frozenset[int]
    has_ipv6_stack: bool


def build_kernel_plan(
    state: NodeNetworkState,
    services: ServiceState,
    *,
    node_id: Id,
    underlay_mtu: int,
    is_behind_nat: bool = False,
    gateway: BridgeNetwork | None = None,
    conflicts: PortConflicts = NO_CONFLICTS,
    proxy_uid: int = 0,
    dns_port: int = DNS_SERVER_PORTS[0],
    ipv6_relayed_ports: frozenset[Port] | None = None,
    has_ipv6_stack: bool = True,
    previous: KernelPlan = EMPTY_KERNEL_PLAN,
) -> KernelPlan:
    """Compute the desired kernel state.

    - `is_behind_nat`: this node's advertised address is not on any of its interfaces.
    - `gateway`: the local gateway bridge, whose subnet the engine chose, or None if it does not exist.
    - `conflicts`: published ports that other processes use.
    - `proxy_uid`, `dns_port`: the HTTP ingress proxy's user ID and the DNS server's port.
    - `ipv6_relayed_ports`: see `NodeRules`.
    - `has_ipv6_stack`: False if the kernel has no IPv6 at all.
    - `previous`: the last result, whose parts are reused if their inputs are unchanged.
    """
    view = state.view
    local_peer = view.peers.get(node_id)
    # Leave the kernel untouched until a manager has described this node.
    if local_peer is None:
        return KernelPlan()
    if is_behind_nat:
        # Let the route determine the source address.
        local_peer = replace(local_peer, addr="")

    layout = _LayoutInputs(
        view=replace(view, version=0, networks=EMPTY_MAP, services=EMPTY_MAP),
        local_peer=local_peer,
        networks=_get_used_networks(state),
        bridges=state.bridges,
        underlay_mtu=underlay_mtu,
        gateway=gateway,
        conflicts=conflicts,
        proxy_uid=proxy_uid,
        dns_port=dns_port,
        ipv6_relayed_ports=ipv6_relayed_ports,
        closed_ports=list_closed_ports(state),
        has_ipv6_stack=has_ipv6_stack,
    )
    plan = previous if layout == previous.layout else _build_layout(layout)
    assert plan.node is not None
    tunnels = {
        name: replace(tunnel, entries=services.get_network(tunnel.key).remote.resolved)
        if tunnel.bridge
        else tunnel
        for name, tunnel in plan.tunnels.items()
    }
    node_table, port_groups, served_ports = _build_ports(plan.node, services, previous)
    running = [task for task in state.tasks.values() if task.pid and task.addresses]
    return replace(
        plan,
        tunnels=tunnels,
        node_table=node_table,
        sandboxes=_build_sandboxes(state, running, services, previous.sandboxes),
        addresses={task.task_id: frozenset(task.addresses.values()) for task in running},
        replica_addresses=_find_replica_addresses(view, running, services),
        attached=frozenset([key for key, task in state.tasks.items() if task.is_attachment]),
        served_ports=served_ports,
        lost=find_lost_destinations(state),
        encryption=plan.encryption
        and replace(plan.encryption, networks=_list_encrypted_networks(tunnels.values())),
        port_groups=port_groups,
        services=services,
        layout=layout,
    )


def _build_ports(
    node: NodeRules, services: ServiceState, previous: KernelPlan
) -> tuple[Table, ShardedMap[PortNumber, PortGroup], ShardedMap[Port, ServedPort]]:
    """Return the node's table, and `KernelPlan.port_groups` and `served_ports`."""
    old, table = previous.node, previous.node_table
    if old is node and table is not None and services.ports is previous.services.ports:
        return table, previous.port_groups, previous.served_ports
    changed, removed = diff_maps(previous.services.ports, services.ports)
    numbers: Iterable[PortNumber] = changed
    settings, gateways = node.port_settings, node.topology.gateways
    if old is not node and (
        old is None or (old.port_settings, old.topology.gateways) != (settings, gateways)
    ):
        numbers = services.ports
    groups, served, sizes = {}, dict[Port, ServedPort](), set[int]()
    for number in numbers:
        ports = services.list_ports(number)
        groups[number] = build_port_group(ports, settings, previous.port_groups.get(number))
        served |= build_served_ports(ports, node.conflicts, gateways)
        sizes |= groups[number].sizes
    unserved = [port.key for number in (*changed, *removed) for port in previous.services.list_ports(number)]
    port_groups = previous.port_groups.with_changes(groups, removed)
    if table is None or old is None or services.outlines is not previous.services.outlines:
        table = None
    elif old is not node:
        table = node.adapt_table(table, old)
    if table is not None and sizes <= table.draw_sizes:
        table = table.with_groups(port_groups)
    else:
        previous_sizes = () if previous.node_table is None else previous.node_table.draw_sizes
        table = node.build_table(services.published, port_groups, previous_sizes)
    return table, port_groups, previous.served_ports.with_changes(served, unserved)


def _build_layout(inputs: _LayoutInputs) -> KernelPlan:
    """Compute the parts of the plan that don't depend on tasks. This takes time for each node."""
    view, local_peer, networks, underlay_mtu = (
        inputs.view,
        inputs.local_peer,
        inputs.networks,
        inputs.underlay_mtu,
    )
    # One tunnel per overlay network, plus the routing mesh.
    bridge_mtus = {bridge.bridge: bridge.mtu for bridge in inputs.bridges}
    tunnels = [
        _build_overlay_tunnel(network, view, local_peer, underlay_mtu, bridge_mtus=bridge_mtus)
        for network in networks
    ]
    mesh_nodes: Mapping[str, str] = {}
    if view.ingress_subnet:
        mesh_tunnel = _build_routing_mesh_tunnel(
            view, local_peer, underlay_mtu, has_ipv6=inputs.ipv6_relayed_ports is not None
        )
        mesh_nodes = mesh_tunnel.entries
        tunnels.append(mesh_tunnel)

    bridges = _build_task_bridges(networks, inputs.gateway)
    topology = _build_topology(view, local_peer, bridges, mesh_nodes)
    has_encrypted = any(tunnel.encrypted for tunnel in tunnels)
    node = NodeRules(
        mark_base=view.mark_base,
        vxlan_port=view.vxlan_port,
        # Encrypted networks have no VXLAN device.
        vnis=tuple(tunnel.vni for tunnel in tunnels if not tunnel.encrypted),
        # Without encrypted networks, another process may be using this port.
        crypt_port=get_crypt_port(view.vxlan_port) if has_encrypted else 0,
        nodes=_collect_node_addresses(view),
        bridges=tuple(tunnel.bridge for tunnel in tunnels if tunnel.bridge),
        topology=topology,
        conflicts=inputs.conflicts,
        proxy_uid=inputs.proxy_uid,
        dns_port=inputs.dns_port,
        has_wireguard=view.wireguard is not None,
        requires_wireguard=view.requires_wireguard,
        ipv6_relayed_ports=inputs.ipv6_relayed_ports,
        closed_ports=inputs.closed_ports,
        has_ipv6_stack=inputs.has_ipv6_stack,
    )
    return KernelPlan(
        tunnels={tunnel.device: tunnel for tunnel in tunnels},
        return_paths=topology.mesh_address_by_number,
        node=node,
        bridges=bridges,
        mark_base=view.mark_base,
        encryption=_build_crypt_plan(view, local_peer, tunnels, underlay_mtu),
    )


def _collect_node_addresses(view: EndpointView) -> tuple[str, ...]:
    """Return the source addresses of all cluster nodes."""
    addresses = list[str]()
    for peer in view.peers.values():
        # During migration to WireGuard, some nodes still send from their previous address.
        addresses += filter(None, (peer.addr, peer.alternate_addr))
    return tuple(addresses)


def _get_used_networks(state: NodeNetworkState) -> list[OverlayNetwork]:
    """Return the networks that local tasks are attached to."""
    networks = state.networks
    return [networks[key] for key in state.used_networks if key in networks]


def _build_task_bridges(
    networks: Iterable[OverlayNetwork], gateway: BridgeNetwork | None
) -> tuple[TaskBridge, ...]:
    """Return the bridges that have local tasks, with the gateway bridge last."""
    bridges = [
        TaskBridge(
            name=bridge_name_for(network.network_id),
            subnet=network.subnet,
            gateway=network.gateway,
            has_egress=not network.internal,
            ipv6_subnet=network.ipv6_subnet,
        )
        for network in networks
    ]
    if gateway is not None:
        bridges.append(TaskBridge(name=GATEWAY_BRIDGE, subnet=gateway.subnet, gateway=gateway.gateway))
    return tuple(bridges)


def _build_topology(
    view: EndpointView, local_peer: Peer, bridges: Sequence[TaskBridge], mesh_nodes: Mapping[str, str]
) -> Topology:
    """Collect the node and bridge data that the published port rules need."""
    subnets, outbound, internal = list[str](), list[str](), list[str]()
    ipv6_subnets, ipv6_outbound = list[str](), list[str]()
    gateways = {}
    for bridge in bridges:
        gateways[bridge.gateway] = bridge.name
        subnets.append(bridge.subnet)
        if bridge.ipv6_subnet:
            ipv6_subnets.append(bridge.ipv6_subnet)
        if not bridge.has_egress:
            internal.append(bridge.name)
            continue
        outbound.append(bridge.subnet)
        if bridge.ipv6_subnet:
            ipv6_outbound.append(bridge.ipv6_subnet)

    non_mesh_nodes = list[str]()
    node_ipv6_addresses = {}
    for peer in view.peers.values():
        if not peer.in_routing_mesh:
            non_mesh_nodes.append(peer.addr)
        if peer.ipv6 and view.ingress_subnet:
            node_ipv6_addresses[routing_mesh_address(view.ingress_subnet, peer.number)] = peer.ipv6
    return Topology(
        mesh_address_by_number=_build_return_paths(view, local_peer),
        node_by_mesh_address=mesh_nodes,
        subnets=tuple(subnets),
        egress_subnets=tuple(outbound),
        internal_bridges=tuple(internal),
        gateways=gateways,
        # Sort, so that a change in order does not rebuild the node's table.
        non_mesh_nodes=tuple(sorted(non_mesh_nodes)),
        mesh_subnet=view.ingress_subnet,
        ipv6_subnets=tuple(ipv6_subnets),
        ipv6_egress_subnets=tuple(ipv6_outbound),
        node_ipv6_addresses=node_ipv6_addresses,
    )


def _build_return_paths(view: EndpointView, local_peer: Peer) -> dict[int, str]:
    """Map each peer's node number to its routing mesh address."""
    if not view.ingress_subnet:
        return {}
    numbers = sorted(peer.number for peer in view.peers.values() if peer.node_id != local_peer.node_id)
    return {number: routing_mesh_address(view.ingress_subnet, number) for number in numbers}


# -- Overlays and the routing mesh ---------------------------------------------------------------------------
def compute_network_mtu(network: OverlayNetwork, underlay_mtu: int, *, has_wireguard: bool = False) -> int:
    """Return the MTU of a network's interfaces.

    IPv6 networks keep the IPv6 minimum MTU even if the WireGuard MTU is lower. Their packets are then
    fragmented inside the mesh.
    """
    minimum = MIN_IPV6_MTU if has_wireguard and network.ipv6_subnet else 0
    return network.mtu or max(minimum, max_overlay_mtu(underlay_mtu, encrypted=network.encrypted))


def max_overlay_mtu(underlay_mtu: int, *, encrypted: bool) -> int:
    """Return the largest overlay MTU that avoids fragmentation on the underlay."""
    overhead = ENCRYPTED_OVERHEAD if encrypted else VXLAN_OVERHEAD
    return underlay_mtu - overhead


def _build_overlay_tunnel(
    network: OverlayNetwork,
    view: EndpointView,
    local_peer: Peer,
    underlay_mtu: int,
    *,
    bridge_mtus: Mapping[str, int],
) -> Tunnel:
    """Return an overlay's tunnel, without entries."""
    if network.encrypted:
        device = tap_name_for(network.network_id)
    else:
        device = vxlan_name_for(network.network_id)
    return Tunnel(
        key=network.network_id,
        device=device,
        bridge=bridge_name_for(network.network_id),
        vni=network.vni,
        local=local_peer.addr,
        port=view.vxlan_port,
        mtu=max(
            compute_network_mtu(network, underlay_mtu),
            WIREGUARD_OVERLAY_MTU if view.wireguard is not None else 0,
            # A bridge and its tasks keep their MTU if the underlay's drops later, for example when a VPN
            # comes up. The bridge would silently drop the frames that exceed the tunnel's.
            bridge_mtus.get(bridge_name_for(network.network_id), 0),
        ),
        encrypted=network.encrypted,
        ipv6_subnet=network.ipv6_subnet,
    )


def _build_crypt_plan(
    view: EndpointView, local_peer: Peer, tunnels: Iterable[Tunnel], underlay_mtu: int
) -> CryptPlan | None:
    """Return the encryption helper's plan for all encrypted networks, or None if there are none."""
    networks = _list_encrypted_networks(tunnels)
    if not networks:
        return None
    return CryptPlan(
        local_node=_to_crypt_node(local_peer),
        port=get_crypt_port(view.vxlan_port),
        mtu=underlay_mtu,
        peers=tuple(
            _to_crypt_node(peer) for peer in view.peers.values() if peer.node_id != local_peer.node_id
        ),
        networks=networks,
    )


def _list_encrypted_networks(tunnels: Iterable[Tunnel]) -> tuple[EncryptedNetwork, ...]:
    return tuple(
        EncryptedNetwork(network_id=tunnel.key, device=tunnel.device, vni=tunnel.vni, entries=tunnel.entries)
        for tunnel in tunnels
        if tunnel.encrypted
    )


def _to_crypt_node(peer: Peer) -> CryptNode:
    return CryptNode(node_id=peer.node_id, number=peer.number, address=peer.addr)


def _build_routing_mesh_tunnel(
    view: EndpointView, local_peer: Peer, underlay_mtu: int, *, has_ipv6: bool
) -> Tunnel:
    """Return the routing mesh tunnel, which carries published port traffic to tasks on other nodes."""
    subnet = view.ingress_subnet
    other_peers = (peer for peer in view.peers.values() if peer.node_id != local_peer.node_id)
    return Tunnel(
        key=ROUTING_MESH_DEVICE,
        device=ROUTING_MESH_DEVICE,
        address=routing_mesh_address(subnet, local_peer.number),
        prefix=IPv4Network(subnet, strict=False).prefixlen,
        vni=ROUTING_MESH_VNI,
        local=local_peer.addr,
        port=view.vxlan_port,
        mtu=max(
            underlay_mtu - VXLAN_OVERHEAD, MIN_IPV6_MTU if has_ipv6 and view.wireguard is not None else 0
        ),
        entries={routing_mesh_address(subnet, peer.number): peer.addr for peer in other_peers},
        ipv6_subnet=ROUTING_MESH_IPV6_SUBNET if has_ipv6 else "",
    )


# -- Sandboxes -----------------------------------------------------------------------------------------------
def _build_sandboxes(
    state: NodeNetworkState,
    running: Iterable[LocalTask],
    services: ServiceState,
    previous: Mapping[Id, SandboxRules],
) -> dict[Id, SandboxRules]:
    """Return each task's rules: the VIPs of its networks, and DNS redirection to one of their gateways."""
    networks = state.networks
    shared: dict[tuple[object, ...], SandboxRules] = {}
    sandboxes = {}
    for task in running:
        network_ids = tuple(sorted(task.addresses))
        dns_server = _select_dns_server(task, network_ids, networks)
        # Build one table for all tasks on the same networks.
        has_last_served = task.stopping and bool(services.last_served)
        key = (dns_server, has_last_served, *network_ids)
        if key not in shared:
            get_network = services.get_network_for_stopping_task if has_last_served else services.get_network
            contents = tuple(map(get_network, network_ids))
            has_ipv6 = any(networks[key].ipv6_subnet for key in network_ids if key in networks)
            shared[key] = _build_sandbox_rules(
                contents, dns_server, previous.get(task.task_id), has_ipv6=has_ipv6
            )
        sandboxes[task.task_id] = shared[key]
    return sandboxes


def _find_replica_addresses(
    view: EndpointView, running: Iterable[LocalTask], services: ServiceState
) -> dict[Id, dict[str, bool]]:
    """See `KernelPlan.replica_addresses`."""
    addresses: dict[Id, dict[str, bool]] = {}
    for task in running:
        service = view.services.get(task.service_id)
        for network in () if service is None else service.networks:
            if network.replicas and (address := task.addresses.get(network.network_id)):
                remote = services.get_network(network.network_id).remote.resolved
                addresses.setdefault(task.task_id, {})[address] = address not in remote
    return addresses


def _select_dns_server(
    task: LocalTask, network_ids: Iterable[Id], networks: Mapping[Id, OverlayNetwork]
) -> str:
    """Return the gateway that serves DNS for 127.0.0.11, or "" if the engine's resolver serves it."""
    if task.engine_dns_mode is EngineDnsMode.FIRST:
        return ""
    gateways = (networks[network_id].gateway for network_id in network_ids if network_id in networks)
    return next(gateways, "")


def _build_sandbox_rules(
    networks: tuple[NetworkContents, ...], dns_server: str, previous: SandboxRules | None, *, has_ipv6: bool
) -> SandboxRules:
    """Return the rules for tasks on these networks. Returns `previous` itself if nothing changed."""
    if previous is not None and (previous.dns_server, previous.has_ipv6) != (dns_server, has_ipv6):
        previous = None
    if previous is not None and _are_same_objects(previous.networks, networks):
        return previous
    vips = [contents.translations.resolved for contents in networks]
    if previous is not None and _has_draw_chains(previous, vips):
        table = previous.table.with_groups(*vips)
    else:
        sizes = () if previous is None else previous.table.draw_sizes
        table = build_vip_table(*vips, dns_server=dns_server, has_ipv6=has_ipv6, previous_sizes=sizes)
    return SandboxRules(networks=networks, dns_server=dns_server, table=table)


def _has_draw_chains(rules: SandboxRules, vips: Sequence[Mapping[str, VipTranslation]]) -> bool:
    """Return True if the chains of `rules` also provide for these translations."""
    return len(vips) == len(rules.networks) and all(
        translation.pools[0].size in rules.table.draw_sizes
        for old, new in zip(rules.translations, vips, strict=True)
        for translation in diff_maps(old, new)[0].values()
    )


def _are_same_objects(old: Sequence[object], new: Sequence[object]) -> bool:
    """Compare the items by identity, because a deep comparison would be slow."""
    return len(old) == len(new) and all(map(is_, old, new, strict=False))
