"""Incremental aggregation of all services' data plane entries, by network. No I/O.

An update costs time proportional to the change. When one task changes, only its entries and its service's are
recomputed, and the enclosing maps share the rest of their structure (see `shards`). Diffing against the old
maps can then skip all other tasks. Apart from the order of the backend indexes, the result depends only on
the current state.
"""

from collections.abc import Iterable, Mapping

import msgspec

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import Backend, OverlayNetwork, Peer, ServiceEndpoint
from shoal_common.api.values import Value
from worker.data_plane.plan.gaps import select_awaited
from worker.data_plane.plan.node_state import Gap, NodeNetworkState
from worker.data_plane.plan.published_ports import PublishedPort
from worker.data_plane.plan.service_changes import diff_services
from worker.data_plane.plan.service_entries import (
    NOT_ON_NETWORK,
    LocalBackend,
    NodeContext,
    ServiceEntries,
    ServiceOnNetwork,
    build_attachment_entries,
    group_local_backends,
)
from worker.data_plane.plan.service_model import ServiceModel
from worker.data_plane.plan.shards import ShardedMap, diff_maps
from worker.data_plane.plan.vip import VipTranslation
from worker.data_plane.plan.zone import ServiceNames

type OwnerChange[V] = tuple[Id, V, V]
"""(owner ID, old value, new value)."""
PortNumber = tuple[str, int]
"""(protocol, port number)."""
_NO_ENTRIES = ServiceEntries()
_NO_LOCAL_BACKENDS: Mapping[Id, LocalBackend] = {}


class MergedMap[V](Value, frozen=True, kw_only=True):
    """A map in which several owners can claim the same key. The highest owner ID wins.

    Conflicts occur just after an address is reassigned.
    """

    claims: ShardedMap[str, Mapping[Id, V]] = ShardedMap()
    resolved: ShardedMap[str, V] = msgspec.field(default=ShardedMap(), name="Held")


class NetworkContents(Value, frozen=True, kw_only=True):
    """The aggregated entries of all services on one network."""

    translations: MergedMap[VipTranslation] = MergedMap()
    """Keyed by VIP."""
    remote: MergedMap[str] = MergedMap()
    """See `ServiceOnNetwork.remote`."""
    dns_names: ShardedMap[Id, ServiceNames] = ShardedMap()
    """Keyed like `ServiceState.entries`."""


EMPTY_NETWORK = NetworkContents()


class ServiceState(Value, frozen=True, kw_only=True):
    """The aggregated entries of all services."""

    entries: ShardedMap[Id, ServiceEntries] = msgspec.field(default=ShardedMap(), name="Parts")
    """Keyed by owner: a service ID, `format_task_owner`, or the network ID for a network's attachments."""
    networks: Mapping[Id, NetworkContents] = {}
    ports: ShardedMap[PortNumber, Mapping[Id, tuple[PublishedPort, ...]]] = ShardedMap()
    """Each number's ports by service ID, in order. Several services can publish it on different addresses."""
    outlines: ShardedMap[Id, tuple[object, ...]] = ShardedMap()
    """`PublishedPort.outline` of each service's ports. It stays the same object while they are equal, so that
    work for all ports can be skipped.
    """
    last_served: Mapping[Id, NetworkContents] = {}
    """The entries of `NodeNetworkState.last_served` by network. Empty unless a local task is stopping."""

    @property
    def published(self) -> tuple[PublishedPort, ...]:
        """All ports, in an order that does not depend on the order in which services arrive."""
        return tuple(port for number in sorted(self.ports) for port in self.list_ports(number))

    def list_ports(self, number: PortNumber) -> list[PublishedPort]:
        return [port for ports in self.ports.get(number, {}).values() for port in ports]

    def get_network(self, network_id: Id) -> NetworkContents:
        """Return a network's contents, which are empty for an unknown network."""
        return self.networks.get(network_id, EMPTY_NETWORK)

    def get_network_for_stopping_task(self, network_id: Id) -> NetworkContents:
        """Like `get_network`, but VIPs without backends lead to the tasks that served last."""
        contents, last = self.get_network(network_id), self.last_served.get(network_id)
        if last is None:
            return contents
        resolved = contents.translations.resolved.with_changes(last.translations.resolved, ())
        return msgspec.structs.replace(contents, translations=MergedMap(resolved=resolved))


NO_SERVICES = ServiceState()


def with_service_entries(before: ServiceState, entries: Mapping[Id, ServiceEntries | None]) -> ServiceState:
    """Return the state with these entries by owner, or `before` if they are equal. None deletes an entry."""
    changed, removed, changes = {}, [], []
    for owner, new in entries.items():
        old = before.entries.get(owner)
        if old == new:
            continue
        if new is None:
            removed.append(owner)
        else:
            changed[owner] = new
        changes.append((owner, old or _NO_ENTRIES, new or _NO_ENTRIES))
    if not changes:
        return before
    state = msgspec.structs.replace(
        before,
        entries=before.entries.with_changes(changed, removed),
        networks=_update_networks(before, changes),
    )
    publishers = [
        (owner, old.published, new.published) for owner, old, new in changes if old.published != new.published
    ]
    return _update_ports(state, publishers) if publishers else state


def _update_ports(
    before: ServiceState, changes: Iterable[OwnerChange[tuple[PublishedPort, ...]]]
) -> ServiceState:
    claims: dict[PortNumber, dict[Id, tuple[PublishedPort, ...]]] = {}
    outlines: dict[Id, tuple[object, ...]] = {}
    for owner, old, new in changes:
        for port in (*old, *new):
            number = port.protocol, port.port
            if number not in claims:
                claims[number] = dict(before.ports.get(number, ()))
            claims[number].pop(owner, None)
        for port in new:
            owners = claims[port.protocol, port.port]
            owners[owner] = (*owners.get(owner, ()), port)
        outline = tuple([port.outline for port in new])
        if outline != before.outlines.get(owner):
            outlines[owner] = outline
    return msgspec.structs.replace(
        before,
        ports=before.ports.with_changes(
            {number: dict(sorted(owners.items())) for number, owners in claims.items() if owners},
            [number for number, owners in claims.items() if not owners],
        ),
        outlines=before.outlines.with_changes(
            {owner: outline for owner, outline in outlines.items() if outline},
            [owner for owner, outline in outlines.items() if not outline],
        ),
    )


def _update_networks(
    before: ServiceState, entry_changes: Iterable[OwnerChange[ServiceEntries]]
) -> dict[Id, NetworkContents]:
    """Return the contents of all networks, rebuilding only those that the changes affect."""
    by_network: dict[Id, list[OwnerChange[ServiceOnNetwork | None]]] = {}
    for owner, old, new in entry_changes:
        for network_id in {*old.on_networks, *new.on_networks}:
            change = (owner, old.on_networks.get(network_id), new.on_networks.get(network_id))
            by_network.setdefault(network_id, []).append(change)
    networks = dict(before.networks)
    for network_id, changes in by_network.items():
        after = _apply_network_changes(before.get_network(network_id), changes)
        if after.dns_names:
            networks[network_id] = after
        else:
            networks.pop(network_id, None)
    return networks


def _apply_network_changes(
    before: NetworkContents, changes: list[OwnerChange[ServiceOnNetwork | None]]
) -> NetworkContents:
    """Apply service changes to a network's contents, in time proportional to the number of changes."""
    translations, remote = [], []
    names: dict[Id, ServiceNames] = {}
    removed = []
    for owner, old, new in changes:
        if new is None:
            removed.append(owner)
        elif old is None or old.dns_names != new.dns_names:
            names[owner] = new.dns_names
        old_entries, new_entries = old or NOT_ON_NETWORK, new or NOT_ON_NETWORK
        if old_entries.translations != new_entries.translations:
            translations.append((owner, old_entries.translations, new_entries.translations))
        if old_entries.remote != new_entries.remote:
            remote.append((owner, old_entries.remote, new_entries.remote))
    return NetworkContents(
        translations=apply_claims(before.translations, translations),
        remote=apply_claims(before.remote, remote),
        dns_names=before.dns_names.with_changes(names, removed),
    )


def apply_claims[V](before: MergedMap[V], changes: Iterable[OwnerChange[Mapping[str, V]]]) -> MergedMap[V]:
    """Return the map with the owners' changes applied and conflicts resolved."""
    touched: dict[str, dict[Id, V]] = {}

    def get_claims(key: str) -> dict[Id, V]:
        if key not in touched:
            touched[key] = dict(before.claims.get(key, {}))
        return touched[key]

    for owner, old, new in changes:
        for key in old.keys() - new.keys():
            get_claims(key).pop(owner, None)
        for key, value in new.items():
            if old.get(key) is not value:
                get_claims(key)[owner] = value
    if not touched:
        return before

    claimed = {key: claims for key, claims in touched.items() if claims}
    unclaimed = [key for key, claims in touched.items() if not claims]
    # Every node must pick the same owner.
    values = {key: claims[max(claims)] for key, claims in claimed.items()}
    return MergedMap(
        claims=before.claims.with_changes(claimed, unclaimed),
        resolved=before.resolved.with_changes(values, unclaimed),
    )


# -- Change tracking -----------------------------------------------------------------------------------------
class ServiceTracker:
    """Keeps the last `ServiceState` and its inputs, and recomputes only the tasks that a change affects.

    The first update of a new tracker is the full computation.
    """

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self._inputs = NodeNetworkState()
        self._nodes: NodeContext | None = None
        self._local: Mapping[Id, Mapping[Id, LocalBackend]] = {}
        self._attached: Mapping[Id, OverlayNetwork] = {}
        self._models: dict[Id, ServiceModel] = {}
        self._gaps: Mapping[Id, Gap] = {}
        self._last_served: tuple[Mapping[Id, ServiceEndpoint], NodeContext] | None = None
        self._state = NO_SERVICES

    def update(self, state: NodeNetworkState, local_peer: Peer | None) -> ServiceState:
        """Return the `ServiceState` for `state`. `local_peer` is None until a manager has described this
        node.
        """
        if local_peer is None:
            return NO_SERVICES
        try:
            self._state = with_service_entries(self._state, self._compute_entries(state, local_peer))
            self._update_last_served(state)
        except BaseException:
            # The models may have half of the change, so the next update starts over.
            self._reset()
            raise
        return self._state

    def _update_last_served(self, state: NodeNetworkState) -> None:
        assert self._nodes is not None
        is_needed = state.last_served and any(task.stopping for task in state.tasks.values())
        inputs = (state.last_served, self._nodes) if is_needed else None
        if inputs == self._last_served:
            return
        self._last_served = inputs
        entries: dict[Id, ServiceEntries | None] = {}
        for service in state.last_served.values() if is_needed else ():
            backends = {backend.task_id: backend for backend in service.backends}
            entries |= ServiceModel(service).update(backends, _NO_LOCAL_BACKENDS, self._nodes)
        networks = with_service_entries(NO_SERVICES, entries).networks
        self._state = msgspec.structs.replace(self._state, last_served=networks)

    def _compute_entries(self, state: NodeNetworkState, local_peer: Peer) -> dict[Id, ServiceEntries | None]:
        """Return the entries that may have changed, by owner."""
        before, self._inputs = self._inputs, state
        networks, services = state.networks, state.view.services
        nodes = NodeContext(
            local_peer=local_peer,
            peers=state.view.peers,
            mesh_subnet=state.view.ingress_subnet,
            unreachable=state.unreachable,
            ipv6_subnets={
                key: network.ipv6_subnet for key, network in networks.items() if network.ipv6_subnet
            },
        )
        changed_nodes, self._nodes = _find_changed_nodes(self._nodes, nodes), nodes

        attached = {key: network for key, network in networks.items() if network.attachments}
        entries: dict[Id, ServiceEntries | None] = dict.fromkeys(self._attached.keys() - attached.keys())
        for key, network in attached.items():
            old = self._attached.get(key)
            if changed_nodes is None or changed_nodes or (old is not network and old != network):
                entries[key] = build_attachment_entries(network, nodes)
        self._attached = attached

        # Collect the changed backends of each service, then apply them.
        pending: dict[Id, dict[Id, Backend | None]] = {}
        changes = diff_services(before.view.services, services)
        redefined = {key for key, change in changes.items() if change.is_redefined}
        old_gaps, self._gaps = self._gaps, select_awaited(state)
        redefined.update(key for key, _ in old_gaps.items() ^ self._gaps.items())
        for key in redefined if changed_nodes is not None else redefined | services.keys():
            entries |= self._replace_model(key, services.get(key))
            if key in services:
                pending[key] = {backend.task_id: backend for backend in services[key].backends}
        for key, change in changes.items():
            if key in services and key not in pending:
                pending[key] = dict.fromkeys([backend.task_id for backend in change.removed])
                pending[key].update({backend.task_id: backend for backend in change.backends})
        for key, model in self._models.items() if changed_nodes else ():
            for task_id, backend in model.backends.items():
                if backend.node_id in (changed_nodes or ()):
                    pending.setdefault(key, {}).setdefault(task_id, backend)
        if (before.tasks, before.removed_tasks, before.networks) != (
            state.tasks,
            state.removed_tasks,
            networks,
        ):
            old_local, self._local = self._local, group_local_backends(state)
            for key in (*old_local, *self._local):
                if key in services and old_local.get(key) != self._local.get(key):
                    pending.setdefault(key, {})
        for key, backends in pending.items():
            entries |= self._models[key].update(backends, self._local.get(key, _NO_LOCAL_BACKENDS), nodes)
        return entries

    def _replace_model(self, service_id: Id, service: ServiceEndpoint | None) -> dict[Id, None]:
        """Start a service over, or forget it. Return the deletions of its entries."""
        old = self._models.pop(service_id, None)
        if service is not None:
            self._models[service_id] = ServiceModel(
                service, self._state.entries.get(service_id), self._gaps.get(service_id)
            )
        return {} if old is None else dict.fromkeys(old.list_owners())


def _find_changed_nodes(before: NodeContext | None, after: NodeContext) -> set[Id] | None:
    """Return the nodes whose tasks must be recomputed, or None if all services must be."""
    if before is None or _get_shared_inputs(before) != _get_shared_inputs(after):
        return None
    peers, removed = diff_maps(before.peers, after.peers)
    changed = {key for key, peer in peers.items() if before.peers.get(key) != peer}
    return changed.union(removed, before.unreachable ^ after.unreachable)


def _get_shared_inputs(nodes: NodeContext) -> tuple[object, ...]:
    return nodes.local_peer.node_id, nodes.local_peer.in_routing_mesh, nodes.mesh_subnet, nodes.ipv6_subnets
