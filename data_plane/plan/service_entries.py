"""Computes one service's data plane entries on a node: backends, FDB entries, DNS names and published ports.

No I/O. `service_state` aggregates the entries of all services.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import count

import msgspec
from msgspec.structs import replace

from cluster.api.addresses import derive_ipv6
from cluster.api.endpoint import (
    CLIENT_IP,
    Backend,
    OverlayNetwork,
    Peer,
    ServiceEndpoint,
    ServiceNetwork,
    format_port_key,
)
from cluster.api.ids import Id
from cluster.api.roles import PRIMARY, ROLE_SUFFIXES
from cluster.api.specs import PortConfig
from cluster.api.values import Value
from data_plane.plan.node_state import LocalTask, NodeNetworkState
from data_plane.plan.object_names import ROUTING_MESH_IPV6_SUBNET, routing_mesh_address
from data_plane.plan.published_ports import PublishedPort
from data_plane.plan.roles import RoleBackends, group_by_role
from data_plane.plan.vip import VipBackends, VipTranslation, build_vip_translation
from data_plane.plan.zone import NameTargets, ServiceNames

_SHORT_ID_LENGTH = 12
"""Length of a short container ID, which is also the container's default hostname."""
_AFFINITY_INDEXES, _AFFINITY_STRIDE = 4, 500
"""The routing mesh can distinguish about 2,000 sticky slots."""


class ServiceOnNetwork(Value, frozen=True, kw_only=True):
    """A service's entries on one network."""

    translations: Mapping[str, VipTranslation] = {}
    """Maps the service's VIP, if any, to its translation."""
    remote: Mapping[str, str] = {}
    """Maps each remote task address to its node's data path address. Includes tasks that are not ready,
    because they can already send packets.
    """
    dns_names: ServiceNames = ServiceNames()


NOT_ON_NETWORK = ServiceOnNetwork()


class ServiceEntries(Value, frozen=True, kw_only=True):
    """All data plane entries of one service."""

    service: str = ""
    """The service name. Empty for a network's attachments."""
    on_networks: Mapping[Id, ServiceOnNetwork] = {}
    published: tuple[PublishedPort, ...] = ()


class LocalBackend(Value, frozen=True, kw_only=True):
    """The load balancing state of a local task."""

    task_id: Id
    deregistered: bool = msgspec.field(name="Withdrawn")
    address: str
    """The address that this node forwards connections to. Empty until it is known."""
    closed: bool = False
    was_ready: bool = False
    demoted: bool = False
    """See `LocalTask` for these three."""
    ipv6: str = ""
    """The IPv6 address that this node forwards connections to, if any."""


class NodeContext(Value, frozen=True, kw_only=True):
    """Cluster-wide inputs for computing a service's entries."""

    local_peer: Peer = msgspec.field(name="Me")
    peers: Mapping[Id, Peer]
    mesh_subnet: str = msgspec.field(name="LinkSubnet")
    unreachable: frozenset[Id]
    ipv6_subnets: Mapping[Id, str] = {}
    """IPv6 subnet by network ID, for networks with IPv6."""

    def get_remote_peer(self, backend: Backend) -> Peer | None:
        """Return the backend's node, or None if the backend is local or its node is unknown."""
        if backend.node_id == self.local_peer.node_id:
            return None
        return self.peers.get(backend.node_id)

    def get_peer_address(self, peer: Peer) -> str:
        """Return the address for reaching a peer's published ports, or "" if it is not known yet.

        Uses the routing mesh address if both nodes are in the mesh.
        """
        if not (self.local_peer.in_routing_mesh and peer.in_routing_mesh):
            return peer.addr
        if not self.mesh_subnet:
            return ""
        return routing_mesh_address(self.mesh_subnet, peer.number)

    def assign_sticky_slots(self, backends: Iterable[Backend]) -> dict[Id, int]:
        """Give each task a unique number for sticky sessions, which is the same on all nodes.

        It is based on the task's slot, or on its node number for a global service. Tasks that were created
        without an affinity index can collide. The last ready one then keeps the number, as on older nodes.
        """
        owners, displaced = dict[int, Id](), list[tuple[int, Id]]()
        for backend in sorted(
            backends, key=lambda backend: (backend.ready, backend.fallback, backend.task_id), reverse=True
        ):
            number = (
                self._get_ordinal(backend) + backend.affinity_index % _AFFINITY_INDEXES * _AFFINITY_STRIDE
            )
            if owners.setdefault(number, backend.task_id) != backend.task_id:
                displaced.append((number, backend.task_id))
        for number, task_id in displaced:
            owners[next(free for free in count(number + _AFFINITY_STRIDE) if free not in owners)] = task_id
        return {task_id: number for number, task_id in owners.items()}

    def _get_ordinal(self, backend: Backend) -> int:
        """Return the task's slot, or its node's number for a global service."""
        return backend.slot or (peer.number if (peer := self.peers.get(backend.node_id)) else 0)

    def arrange(self, backends: list[Backend]) -> list[Backend]:
        """Order backends so that most keep their position when another one is added or removed.

        Each takes the position of its ordinal if it can, and the others fill the gaps. In a sorted list, a
        removal would shift all later backends, and every sandbox would rewrite their map elements.
        """
        placed: dict[int, Backend] = {}
        others = []
        for backend in sorted(backends, key=lambda backend: backend.task_id):
            ordinal = self._get_ordinal(backend)
            if 0 < ordinal <= len(backends) and ordinal not in placed:
                placed[ordinal] = backend
            else:
                others.append(backend)
        fillers = iter(others)
        return [placed.get(position) or next(fillers) for position in range(1, len(backends) + 1)]

    def filter_preferred(self, service: ServiceEndpoint, ready: Iterable[Backend]) -> list[Backend]:
        """Return the local backends if the service prefers them, otherwise an empty list."""
        return [
            backend
            for backend in ready
            if service.prefer_local and backend.node_id == self.local_peer.node_id
        ]

    def filter_reachable(self, ready: list[Backend]) -> list[Backend]:
        """Exclude backends on unreachable nodes.

        If none would remain, keep all of them, because this node may be the one that is partitioned.
        """
        return [backend for backend in ready if backend.node_id not in self.unreachable] or ready

    def exclude_firewalled(self, ready: list[Backend]) -> list[Backend]:
        """Exclude backends on nodes that are blocked by their host firewall, unless none would remain."""
        firewalled = {node_id for node_id, peer in self.peers.items() if peer.firewalled}
        return [backend for backend in ready if backend.node_id not in firewalled] or ready


# -- Local tasks ---------------------------------------------------------------------------------------------
def group_local_backends(state: NodeNetworkState) -> dict[Id, tuple[LocalBackend, ...]]:
    """Group the local tasks by service, including removed tasks that the managers still list."""
    networks = state.networks
    by_service: dict[Id, tuple[LocalBackend, ...]] = {}
    for task in state.tasks.values():
        backend = LocalBackend(
            task_id=task.task_id,
            deregistered=task.deregistered,
            address=get_backend_address(task, networks),
            ipv6=get_backend_ipv6(task, networks),
            closed=task.closed,
            was_ready=task.was_ready,
            demoted=task.demoted,
        )
        by_service[task.service_id] = (*by_service.get(task.service_id, ()), backend)
    for task_id, service_id in state.removed_tasks.items():
        backend = LocalBackend(task_id=task_id, deregistered=True, demoted=True, address="")
        by_service[service_id] = (*by_service.get(service_id, ()), backend)
    return by_service


def get_backend_address(task: LocalTask, networks: Mapping[Id, OverlayNetwork]) -> str:
    """Return the task's address on its first non-internal network, or else on the gateway bridge.

    That network has the default route, so replies return through this node.
    """
    for network_id, address in task.addresses.items():
        network = networks.get(network_id)
        if network is not None and not network.internal:
            return address
    return task.gateway_address


def get_backend_ipv6(task: LocalTask, networks: Mapping[Id, OverlayNetwork]) -> str:
    """Return the task's address on its first non-internal IPv6 network, or ""."""
    for network_id, address in task.addresses.items():
        network = networks.get(network_id)
        if network is not None and network.ipv6_subnet and not network.internal:
            return derive_ipv6(network.ipv6_subnet, address)
    return ""


# -- Services and network attachments ------------------------------------------------------------------------
def build_service_entries(
    service: ServiceEndpoint, nodes: NodeContext, local_backends: tuple[LocalBackend, ...]
) -> ServiceEntries:
    """Compute a service's entries.

    Deregistered and removed local tasks are excluded immediately, even if the managers still list them.
    """
    deregistered = {task.task_id for task in local_backends if task.deregistered}
    available = [backend for backend in service.backends if backend.task_id not in deregistered]
    ready = [backend for backend in available if backend.ready]
    ready = nodes.filter_reachable(ready or [backend for backend in available if backend.fallback])
    demoted = {task.task_id for task in local_backends if task.demoted}
    roles = group_by_role(service.backends, deregistered=deregistered, demoted=demoted)
    # Firewalled nodes are excluded only here: the firewall blocks published ports, not overlays.
    published = _build_published_ports(
        service, service.ports, nodes, nodes.exclude_firewalled(ready), local_backends
    )
    return ServiceEntries(
        service=service.name,
        on_networks={
            **_build_detached_entries(service, nodes),
            **{
                network.network_id: _build_network_entries(service, network, nodes, ready, roles)
                for network in service.networks
            },
        },
        published=published + _build_primary_ports(service, nodes, roles, local_backends),
    )


def build_attachment_entries(network: OverlayNetwork, nodes: NodeContext) -> ServiceEntries:
    """Compute the entries of a network's standalone containers: addresses, and DNS names while running."""
    remote: dict[str, str] = {}
    names: dict[str, NameTargets] = {}
    ptr_records: dict[str, str] = {}
    for attachment in network.attachments:
        address = attachment.address
        peer = nodes.peers.get(attachment.node_id)
        if peer is not None and attachment.node_id != nodes.local_peer.node_id:
            remote[address] = peer.addr
        # As in Docker, a stopped container keeps its address, but its name does not resolve.
        if attachment.stopped:
            continue
        for name in (attachment.name, *attachment.aliases):
            if name:
                # Containers can share an alias, which then resolves to all of them.
                existing = names.get(name.lower(), NameTargets()).tasks
                names[name.lower()] = NameTargets(tasks=(*existing, address))
        if attachment.name:
            ptr_records[address] = attachment.name
    dns_names = ServiceNames(names=names, ptr_records=ptr_records)
    return ServiceEntries(
        on_networks={network.network_id: ServiceOnNetwork(remote=remote, dns_names=dns_names)}
    )


# -- Per-network entries -------------------------------------------------------------------------------------
def _build_detached_entries(service: ServiceEndpoint, nodes: NodeContext) -> dict[Id, ServiceOnNetwork]:
    """Return forwarding entries for remote tasks on networks that their service no longer uses.

    After a service leaves a network or is removed, its tasks have no DNS names, but still need replies while
    they shut down.
    """
    current = {network.network_id for network in service.networks}
    remote: dict[Id, dict[str, str]] = {}
    for backend in service.backends:
        for network_id, address in backend.addresses.items():
            if network_id not in current and (peer := nodes.get_remote_peer(backend)) is not None:
                remote.setdefault(network_id, {})[address] = peer.addr
    return {network_id: ServiceOnNetwork(remote=addresses) for network_id, addresses in remote.items()}


def _build_network_entries(
    service: ServiceEndpoint,
    network: ServiceNetwork,
    nodes: NodeContext,
    ready: list[Backend],
    roles: RoleBackends,
) -> ServiceOnNetwork:
    """Compute a service's VIP translation, remote task entries and DNS names on one network."""
    network_id, vip = network.network_id, network.vip
    ready_addresses = _collect_addresses(ready, network_id)
    names = _build_service_names(service, network, ready_addresses)
    remote: dict[str, str] = {}
    ptr_records: dict[str, str] = {}
    by_container_id: dict[str, NameTargets] = {}
    for backend in service.backends:
        address = backend.addresses.get(network_id)
        if not address:
            continue
        peer = nodes.get_remote_peer(backend)
        if peer is not None:
            remote[address] = peer.addr
        if backend.container_name:
            names[backend.container_name.lower()] = NameTargets(tasks=(address,))
            ptr_records[address] = backend.reverse_name or backend.container_name
        # The short ID is the default hostname, which some entrypoints resolve to find their own address.
        if backend.container_id:
            by_container_id[backend.container_id[:_SHORT_ID_LENGTH]] = NameTargets(tasks=(address,))

    ptr_records |= {address: hostname for hostname, address in network.replicas.items()}
    host_names = _build_container_names(service.backends, network_id) | _build_replica_names(service, network)

    choices = {}
    if vip:
        choices[vip] = _build_vip_backends(service, network_id, nodes, ready)
        ptr_records[vip] = service.name
    for role, role_vip in network.role_vips.items():
        choice = choices[role_vip] = _build_role_backends(service, network_id, nodes, roles, role)
        suffix = ROLE_SUFFIXES[role]
        ptr_records[role_vip] = service.name + suffix
        # Like a hostname, a role name gives way to a service that has the same name.
        targets = NameTargets(vips=(role_vip,), tasks=choice.ready, is_container=True)
        host_names |= {f"{name}{suffix}".lower(): targets for name in (service.name, *network.aliases)}
    ipv6_subnet = nodes.ipv6_subnets.get(network_id, "")
    translations = {
        address: build_vip_translation(address, choice, ipv6_subnet=ipv6_subnet)
        for address, choice in choices.items()
    }
    return ServiceOnNetwork(
        translations=translations,
        remote=remote,
        dns_names=ServiceNames(
            names=host_names | names | by_container_id,
            stack=service.stack,
            ptr_records=ptr_records,
        ),
    )


def _build_vip_backends(
    service: ServiceEndpoint, network_id: Id, nodes: NodeContext, ready: list[Backend]
) -> VipBackends:
    return VipBackends(
        ready=_collect_addresses(nodes.arrange(ready), network_id),
        preferred=_collect_addresses(nodes.arrange(nodes.filter_preferred(service, ready)), network_id),
        has_affinity=service.affinity == CLIENT_IP,
    )


def _build_role_backends(
    service: ServiceEndpoint, network_id: Id, nodes: NodeContext, roles: RoleBackends, role: str
) -> VipBackends:
    if role != PRIMARY:
        return _build_vip_backends(service, network_id, nodes, nodes.filter_reachable(list(roles.replicas)))
    return VipBackends(
        ready=_collect_addresses(roles.primary, network_id),
        primaries={backend.task_id: backend.addresses.get(network_id, "") for backend in roles.claimants},
    )


def _build_container_names(backends: Iterable[Backend], network_id: Id) -> dict[str, NameTargets]:
    """Return the DNS names for task hostnames and replica names.

    They resolve before a task is healthy, so that members of a clustered application can discover each other.
    If tasks share a name, as during a rolling update, ready tasks take precedence, then started tasks.
    """
    by_name: dict[str, list[Backend]] = {}
    for backend in backends:
        for name in backend.names if backend.addresses.get(network_id) else ():
            by_name.setdefault(name, []).append(backend)
    names = {}
    for name, candidates in by_name.items():
        best = (
            [candidate for candidate in candidates if candidate.ready]
            or [candidate for candidate in candidates if candidate.started]
            or candidates
        )
        names[name] = NameTargets(tasks=_collect_addresses(best, network_id), is_container=True)
    return names


def _build_replica_names(service: ServiceEndpoint, network: ServiceNetwork) -> dict[str, NameTargets]:
    """Return the DNS names of a stateful service's replicas, which resolve even while they have no task.

    `STACK_db-1` identifies a replica on a network where several stacks have a `db-1`.
    """
    prefixes = ("", f"{service.stack}_".lower()) if service.stack else ("",)
    return {
        prefix + hostname: NameTargets(tasks=(address,), is_container=True)
        for hostname, address in network.replicas.items()
        for prefix in prefixes
    }


def _collect_addresses(backends: Iterable[Backend], network_id: Id) -> tuple[str, ...]:
    """Return the backends' addresses on this network, skipping backends that have none."""
    return tuple(backend.addresses[network_id] for backend in backends if backend.addresses.get(network_id))


def _build_service_names(
    service: ServiceEndpoint, network: ServiceNetwork, ready: tuple[str, ...]
) -> dict[str, NameTargets]:
    """Return a service's Docker-compatible DNS names: NAME, tasks.NAME and aliases."""
    vips = (network.vip,) if network.vip and not service.dnsrr else ()
    names = {}
    for name in (service.name, *network.aliases):
        names[name.lower()] = NameTargets(vips=vips, tasks=ready)
        names[f"tasks.{name}".lower()] = NameTargets(tasks=ready)
    return names


# -- Published ports -----------------------------------------------------------------------------------------
def _build_primary_ports(
    service: ServiceEndpoint,
    nodes: NodeContext,
    roles: RoleBackends,
    local_backends: tuple[LocalBackend, ...],
) -> tuple[PublishedPort, ...]:
    """Return the service's ports that reach only the primary."""
    if not service.primary_ports:
        return ()
    addresses = {task.task_id: task.address for task in local_backends if task.address}
    primaries = {
        backend.task_id: destination
        for backend, destination in _iter_destinations(nodes, roles.claimants, addresses)
    }
    # Only an uncontested primary may take connections from nodes that have not yet seen it stop.
    local = tuple(task for task in local_backends if primaries.keys() == {task.task_id})
    ports = _build_published_ports(service, service.primary_ports, nodes, list(roles.primary), local)
    return tuple(replace(port, primaries=primaries) for port in ports)


def _build_published_ports(
    service: ServiceEndpoint,
    configs: Iterable[PortConfig],
    nodes: NodeContext,
    ready: list[Backend],
    local_backends: tuple[LocalBackend, ...],
) -> tuple[PublishedPort, ...]:
    """Return the ingress-mode ports among `configs`, with their backends."""
    # Host-mode ports are published by the engine on the task's node.
    ports = [port for port in configs if port.publish_mode != "host" and port.published_port]
    if not ports:
        return ()
    addresses = {task.task_id: task.address for task in local_backends if task.address}
    local = [
        addresses[backend.task_id]
        for backend in ready
        if backend.node_id == nodes.local_peer.node_id and backend.task_id in addresses
    ]

    affinity_backends: dict[Id, str] = {}
    if service.affinity == CLIENT_IP:
        affinity_backends = {
            backend.task_id: destination
            for backend, destination in _iter_destinations(nodes, ready, addresses)
        }
    web_ports: Collection[int] = ()
    sticky_slots: dict[int, str] = {}
    if service.web is not None:
        web_ports = service.web.ports.values()
        if service.web.sticky:
            numbers = nodes.assign_sticky_slots(service.backends)
            sticky_slots = {
                numbers[backend.task_id]: destination
                for backend, destination in _iter_destinations(nodes, ready, addresses)
            }

    outdated = [
        backend for backend in service.backends if backend.target_ports and backend.task_id in addresses
    ]
    draining = _find_draining_addresses(service, local_backends)
    remote = _compute_node_weights(nodes, ready)
    non_mesh_nodes = _find_non_mesh_nodes(nodes, ready)
    ipv6 = {task.address: task.ipv6 for task in local_backends if task.address and task.ipv6}
    if service.ipv6:
        ipv6 |= {
            address: derive_ipv6(ROUTING_MESH_IPV6_SUBNET, address)
            for address in remote
            if address not in non_mesh_nodes
        }
    return tuple(
        PublishedPort(
            protocol=port.protocol or "tcp",
            port=port.published_port,
            target=port.target_port,
            host_ip=port.host_ip,
            local=tuple(sorted(local)),
            draining=draining,
            remote=remote,
            non_mesh_nodes=non_mesh_nodes,
            prefer_local=service.prefer_local,
            affinity_backends=affinity_backends,
            ipv6=ipv6,
            web=port.published_port in web_ports,
            sticky_slots=sticky_slots if port.published_port in web_ports else {},
            old_targets=_find_old_targets(port, outdated, addresses),
        )
        for port in ports
    )


def _find_old_targets(
    port: PortConfig, backends: Iterable[Backend], addresses: Mapping[Id, str]
) -> dict[str, int]:
    key = format_port_key(port.protocol, port.published_port)
    return {
        addresses[backend.task_id]: backend.target_ports[key]
        for backend in backends
        if key in backend.target_ports
    }


def _find_draining_addresses(
    service: ServiceEndpoint, local_backends: Iterable[LocalBackend]
) -> tuple[str, ...]:
    """Return the addresses of stopping local tasks that other nodes may still forward to."""
    listed_as_ready = {backend.task_id for backend in service.backends if backend.ready or backend.fallback}
    draining = []
    for task in local_backends:
        # The managers may report a task as not ready before its runner deregisters it.
        is_draining = task.deregistered or (task.was_ready and task.task_id not in listed_as_ready)
        if task.address and is_draining and not task.closed:
            draining.append(task.address)
    return tuple(sorted(draining))


def _find_non_mesh_nodes(nodes: NodeContext, ready: Iterable[Backend]) -> frozenset[str]:
    """Return the addresses of backend nodes outside the routing mesh, if this node is in the mesh."""
    # Outside the mesh, this node balances in userspace, so replies always return to the proxy.
    if not nodes.local_peer.in_routing_mesh:
        return frozenset()
    peers = [nodes.get_remote_peer(backend) for backend in ready]
    return frozenset(peer.addr for peer in peers if peer is not None and not peer.in_routing_mesh)


def _iter_destinations(
    nodes: NodeContext, ready: Iterable[Backend], addresses: Mapping[Id, str]
) -> Iterator[tuple[Backend, str]]:
    """Yield each backend with its destination: the task's address if local, otherwise its node's."""
    for backend in ready:
        peer = nodes.get_remote_peer(backend)
        if peer is None:
            destination = addresses.get(backend.task_id, "")
        else:
            destination = nodes.get_peer_address(peer)
        if destination:
            yield backend, destination


def _compute_node_weights(nodes: NodeContext, ready: Iterable[Backend]) -> dict[str, int]:
    """Return each remote node's load balancing weight: its number of ready tasks."""
    weights: dict[str, int] = {}
    for backend in ready:
        peer = nodes.get_remote_peer(backend)
        address = "" if peer is None else nodes.get_peer_address(peer)
        if address:
            weights[address] = weights.get(address, 0) + 1
    return weights
