"""Cache of the service endpoints and data plane state shared by all node sessions.

`EndpointCache.advance` recomputes only what a change affects, and returns which nodes need an update.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from manager.dispatcher import web
from manager.dispatcher.affected_sessions import AffectedObjects, is_service_gone
from manager.dispatcher.assign import to_overlay_network
from manager.dispatcher.chunks import split_endpoint_update
from manager.dispatcher.peers import DataPlaneSettings, data_plane_settings, list_peers
from manager.dispatcher.service_endpoints import (
    build_endpoint_in_steps,
    build_service_endpoint,
    diff_endpoints,
    drain_endpoint,
    is_deregistration,
    update_backends,
    update_settings,
)
from manager.store.snapshot import Snapshot
from shoal_common.aio.time_slicing import BATCH_SIZE, Steps
from shoal_common.api.assignment import Endpoints
from shoal_common.api.ids import Id
from shoal_common.api.ingress.web import WebProxyConfig
from shoal_common.api.network.endpoint import (
    BackendChanges,
    DataKey,
    EndpointUpdate,
    OverlayNetwork,
    Peer,
    PeerChanges,
    ServiceEndpoint,
    is_encrypted,
)

EMPTY_SCOPE: frozenset[Id] = frozenset()
MAX_CACHED_DELTAS = 32

_INGRESS_DISABLED = WebProxyConfig(enabled=False)


class UpdateScope(Struct, frozen=True, gc=False):
    """The nodes that need a data plane update after a change."""

    services: Mapping[Id, frozenset[Id] | None]
    """For each changed service, the networks whose nodes need it, or None for all nodes."""
    all_nodes: bool
    """True if cluster-wide state may also have changed."""


class BackendDelta(NamedTuple):
    """The difference between two versions of a service's endpoint."""

    before: ServiceEndpoint
    after: ServiceEndpoint
    changes: BackendChanges | None
    """None if the endpoint must be sent in full."""
    requires_ack: bool
    """True if a task may be waiting for all nodes to apply this change."""


class EndpointCache:
    """Service endpoints of the latest snapshot, built lazily and shared by all sessions.

    An unchanged endpoint remains the same object, so sessions can detect changes with an identity check.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self._services: dict[Id, ServiceEndpoint | None] = {}
        self._scopes: dict[Id, frozenset[Id] | None] = {}
        """Memoized results of `get_scope`."""
        self._overlays: dict[Id, OverlayNetwork] = {}
        self._peers = list_peers(snapshot)
        self._settings = data_plane_settings(snapshot)
        self.ingress_config = web.build_ingress_config(snapshot)
        """HTTP ingress configuration shared by all proxies."""
        self._attached_nodes = _index_attached_nodes(snapshot)
        self._encrypted_networks = _find_encrypted_networks(snapshot)
        self._published_services = _find_published_services(snapshot)
        self._last_ingress_diff: tuple[WebProxyConfig | None, WebProxyConfig, WebProxyConfig] | None = None
        self._last_peer_diff: tuple[tuple[Peer, ...], tuple[Peer, ...], PeerChanges] | None = None
        self._updates: dict[tuple[int, ...], tuple[list[BackendDelta], EndpointUpdate]] = {}
        """Memoized results of `build_backend_update` for this snapshot, keyed by the `id()` of each delta."""
        self._messages: deque[tuple[EndpointUpdate, list[Endpoints]]] = deque(maxlen=8)
        """Recently sent updates and their messages."""
        self._backend_deltas: dict[Id, deque[BackendDelta]] = {}
        """The deltas to each service's latest endpoint. Nodes whose own tasks changed are ahead of others."""

    def preload(self) -> Steps[None]:
        """Build the endpoints of large services, which a new leader's first session would build at once."""
        snapshot = self.snapshot
        for service_id, tasks in snapshot.indexes.by_service.items():
            if len(tasks) > BATCH_SIZE and not _is_unreachable(snapshot, service_id):
                endpoint = yield from build_endpoint_in_steps(snapshot, service_id)
                if self.snapshot is not snapshot:
                    return
                self._services.setdefault(service_id, endpoint)

    def advance(self, snapshot: Snapshot, affected: AffectedObjects) -> UpdateScope:
        """Advance to a later snapshot, recomputing only the affected objects."""
        changed_scopes: dict[Id, frozenset[Id] | None] = {}
        self._updates = {}
        for service_id in affected.services | affected.backends.keys():
            # On a cache miss, this is computed from the previous snapshot.
            previous_scope = self.get_scope(service_id)
            tasks, is_written = affected.backends.get(service_id, ()), service_id in affected.services
            if previous_scope == EMPTY_SCOPE and _is_unreachable(snapshot, service_id):
                # No node has or needs this endpoint, so rebuild it lazily.
                self._services.pop(service_id, None)
                continue
            previous = self.get_endpoint(service_id)
            endpoint: ServiceEndpoint | None
            if previous is None:
                endpoint = build_service_endpoint(snapshot, service_id)
            elif service_id not in snapshot.services:
                endpoint = drain_endpoint(update_backends(snapshot, previous, tasks))
            else:
                endpoint = update_backends(snapshot, previous, tasks)
                if is_written:
                    endpoint = update_settings(self.snapshot, snapshot, endpoint)
            if _is_equivalent(endpoint, previous):
                continue
            self._services[service_id] = endpoint
            # Include the previous scope, so that nodes that no longer need the endpoint remove it.
            scope = self._scopes[service_id] = _endpoint_scope(endpoint)
            if scope is None or previous_scope is None:
                changed_scopes[service_id] = None
            else:
                changed_scopes[service_id] = scope | previous_scope
        self._evict_gone(snapshot, affected.services)

        if snapshot.indexes.ingress_ports is not self.snapshot.indexes.ingress_ports:
            self._published_services = _find_published_services(snapshot)
        if affected.networks:
            self._attached_nodes = _index_attached_nodes(snapshot)
            self._encrypted_networks = _find_encrypted_networks(snapshot)
            for network_id in affected.networks:
                self._overlays.pop(network_id, None)
        if affected.all_nodes:
            # Every session compares its list with the new one, which is fast for identical peers.
            known = {peer.node_id: peer for peer in self._peers}
            peers = (_reuse_if_equal(known.get(peer.node_id, peer), peer) for peer in list_peers(snapshot))
            self._peers = _reuse_if_equal(self._peers, tuple(peers))
            self._settings = _reuse_if_equal(self._settings, data_plane_settings(snapshot))
        previous_ingress = self.ingress_config
        if affected.web:
            # Expensive: scans all services and certificates.
            self.ingress_config = _reuse_if_equal(previous_ingress, web.build_ingress_config(snapshot))
        self.snapshot = snapshot
        return UpdateScope(changed_scopes, affected.all_nodes or self.ingress_config is not previous_ingress)

    def _evict_gone(self, snapshot: Snapshot, service_ids: Iterable[Id]) -> None:
        """No later change affects a service that is gone, so the getters must not cache it again."""
        for service_id in service_ids:
            if is_service_gone(snapshot, service_id):
                for table in (self._services, self._scopes, self._backend_deltas):
                    table.pop(service_id, None)

    def get_endpoint(self, service_id: Id) -> ServiceEndpoint | None:
        """Return the service's endpoint, or None if the service was removed and has no tasks left."""
        if service_id not in self._services:
            if is_service_gone(self.snapshot, service_id):
                return None
            self._services[service_id] = build_service_endpoint(self.snapshot, service_id)
        return self._services[service_id]

    def get_scope(self, service_id: Id) -> frozenset[Id] | None:
        """Return the networks whose nodes need the service's name or task addresses.

        Returns None if all nodes need the service because it publishes a port.
        """
        if service_id not in self._scopes:
            if _is_unreachable(self.snapshot, service_id):
                return EMPTY_SCOPE
            self._scopes[service_id] = _endpoint_scope(self.get_endpoint(service_id))
        return self._scopes[service_id]

    def is_in_scope(self, service_id: Id, networks: Mapping[Id, OverlayNetwork]) -> bool:
        """Return True if a node on the given networks needs the service's endpoint."""
        scope = self.get_scope(service_id)
        return scope is None or not scope.isdisjoint(networks)

    def get_overlay(self, network_id: Id) -> OverlayNetwork:
        """Return the overlay configuration of a network, which must exist."""
        if network_id not in self._overlays:
            self._overlays[network_id] = to_overlay_network(
                self.snapshot.networks[network_id], self.snapshot.cluster
            )
        return self._overlays[network_id]

    def data_keys_for(self, networks: Mapping[Id, OverlayNetwork]) -> tuple[DataKey, ...]:
        """Return the data plane encryption keys, or an empty tuple if none of the networks needs them."""
        cluster = self.snapshot.cluster
        if cluster is None or cluster.wireguard_encrypts or self._encrypted_networks.isdisjoint(networks):
            return ()
        return cluster.data_keys

    def ingress_config_for(self, node_id: Id) -> WebProxyConfig | None:
        """Return the shared HTTP ingress configuration for a node, or None if no hostnames are configured."""
        if self.ingress_config is None or web.is_ingress_node(self.snapshot, node_id):
            return self.ingress_config
        return _INGRESS_DISABLED

    @property
    def peers_and_settings(self) -> tuple[tuple[Peer, ...], DataPlaneSettings]:
        return self._peers, self._settings

    def attached_networks(self, node_id: Id) -> Iterator[Id]:
        """Yield the networks on which the node has attachments."""
        for network_id, nodes in self._attached_nodes:
            if node_id in nodes:
                yield network_id

    def services_on_networks(self, networks: Iterable[Id]) -> frozenset[Id]:
        """Return the services on the given networks, some of which may have no endpoint yet.

        Services that a node needs only for their published ports are in `published_services`.
        """
        return frozenset(chain.from_iterable(map(self.snapshot.services_on, networks)))

    @property
    def published_services(self) -> frozenset[Id]:
        return self._published_services

    # Most nodes are at the same version and need the same diff, so the diff methods cache their last result.
    def diff_ingress_config(self, before: WebProxyConfig | None, after: WebProxyConfig) -> WebProxyConfig:
        """Return the incremental update from one HTTP ingress configuration to another."""
        if (
            self._last_ingress_diff is None
            or self._last_ingress_diff[0] is not before
            or self._last_ingress_diff[1] is not after
        ):
            self._last_ingress_diff = before, after, after.diff(before)
        return self._last_ingress_diff[2]

    def diff_peers(self, before: tuple[Peer, ...]) -> PeerChanges:
        """Return the changes from `before` to the current peers."""
        after = self._peers
        if (
            self._last_peer_diff is None
            or self._last_peer_diff[0] is not before
            or self._last_peer_diff[1] is not after
        ):
            previous_peers = {peer.node_id: peer for peer in before}
            changed = []
            for peer in after:
                if previous_peers.pop(peer.node_id, None) != peer:
                    changed.append(peer)
            # Only removed peers remain in `previous_peers`.
            self._last_peer_diff = (
                before,
                after,
                PeerChanges(peers=tuple(changed), removed=tuple(previous_peers)),
            )
        return self._last_peer_diff[2]

    def diff_backends(self, before: ServiceEndpoint, after: ServiceEndpoint) -> BackendDelta:
        recent = self._backend_deltas.get(after.service_id)
        if recent is None or recent[-1].after is not after:
            recent = self._backend_deltas[after.service_id] = deque(maxlen=MAX_CACHED_DELTAS)
        for delta in recent:
            if delta.before is before:
                return delta
        changes = diff_endpoints(before, after)
        requires_ack = changes is None or changes.settings is not None or is_deregistration(before, changes)
        recent.append(BackendDelta(before, after, changes, requires_ack))
        return recent[-1]

    def build_backend_update(self, deltas: list[BackendDelta]) -> EndpointUpdate:
        """Return a shared update for nodes that need only these backend changes."""
        key = tuple(map(id, deltas))
        if key not in self._updates:
            settings = self._settings
            update = EndpointUpdate(
                version=self.snapshot.version,
                awaited=any(delta.requires_ack for delta in deltas),
                backend_changes=tuple(delta.changes for delta in deltas if delta.changes is not None),
                vxlan_port=settings.vxlan_port,
                mark_base=settings.mark_base,
                ingress_subnet=settings.ingress_subnet,
                wireguard=settings.tunnel,
            )
            # Hold a reference to the deltas, so that their `id()` values are not reused.
            self._updates[key] = deltas, update
        return self._updates[key][1]

    def to_messages(self, update: EndpointUpdate) -> list[Endpoints]:
        """Split an update into messages.

        Equal updates share message objects, so that the server encodes them only once.
        """
        for cached_update, messages in self._messages:
            if cached_update is update or cached_update == update:
                return messages
        messages = split_endpoint_update(update)
        self._messages.append((update, messages))
        return messages


def _reuse_if_equal[T](previous: T, latest: T) -> T:
    """Return `previous` if it equals `latest`, to preserve object identity."""
    return previous if previous == latest else latest


def _is_equivalent(endpoint: ServiceEndpoint | None, previous: ServiceEndpoint | None) -> bool:
    """Return True if the endpoints are equal apart from their version."""
    if endpoint is None or previous is None:
        return endpoint is previous
    return replace(endpoint, version=previous.version) == previous


def _endpoint_scope(endpoint: ServiceEndpoint | None) -> frozenset[Id] | None:
    if endpoint is None:
        return EMPTY_SCOPE
    if endpoint.all_ports:
        return None
    scope = {network.network_id for network in endpoint.networks}
    # Old tasks may still be on a network that was removed from the service.
    return frozenset(scope.union(*map(attrgetter("addresses"), endpoint.backends)))


def _is_unreachable(snapshot: Snapshot, service_id: Id) -> bool:
    """Return True if the service has no published port, and neither it nor a task is on a network."""
    service = snapshot.services.get(service_id)
    if (
        service is not None
        and service.endpoint is not None
        and (service.endpoint.all_ports or service.endpoint.virtual_ips)
    ):
        return False
    return not any(service_id in services for services in snapshot.indexes.on_network.values())


def _index_attached_nodes(snapshot: Snapshot) -> tuple[tuple[Id, frozenset[Id]], ...]:
    """Return (network ID, attached node IDs) for each network that has attachments."""
    index = []
    for network in snapshot.networks.values():
        if network.attachments:
            nodes = frozenset(attachment.node_id for attachment in network.attachments)
            index.append((network.id, nodes))
    return tuple(index)


def _find_encrypted_networks(snapshot: Snapshot) -> frozenset[Id]:
    return frozenset(
        network.id for network in snapshot.networks.values() if is_encrypted(network.spec.options)
    )


def _find_published_services(snapshot: Snapshot) -> frozenset[Id]:
    return frozenset(chain.from_iterable(snapshot.indexes.ingress_ports.values()))
