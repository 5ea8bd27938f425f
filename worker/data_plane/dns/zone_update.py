"""Incremental zone updates from the daemon to the DNS server. No I/O."""

from collections.abc import Mapping

import msgspec

from shoal_common.api.ids import Id
from worker.data_plane.plan.shards import ShardedMap, diff_maps, to_dict
from worker.data_plane.plan.zone import DnsClient, NetworkZone, ServiceNames, Zone

PROTOCOL = 11


class NetworkPatch(msgspec.Struct, frozen=True, kw_only=True):
    """Changes to the service names of one network."""

    network_id: Id
    services: Mapping[str, ServiceNames] = {}
    removed: tuple[str, ...] = msgspec.field(default=(), name="gone")


class ZoneUpdate(msgspec.Struct, frozen=True, kw_only=True, tag="feed"):
    """A zone delta. `complete` replaces the whole zone; `networks` replaces individual networks."""

    complete: bool = False
    networks: tuple[NetworkZone, ...] = ()
    patches: tuple[NetworkPatch, ...] = ()
    removed: tuple[Id, ...] = msgspec.field(default=(), name="gone")
    clients: tuple[DnsClient, ...] | None = msgspec.field(default=None, name="callers")


class ZoneApplied(msgspec.Struct, frozen=True, kw_only=True, tag="taken"):
    """Acknowledgment sent after an update has taken effect."""

    errors: Mapping[str, str] = msgspec.field(default={}, name="refused")
    port: int = 0
    """The port that the DNS server listens on at every gateway."""


class ListBlocked(msgspec.Struct, frozen=True, kw_only=True, tag="blocked"):
    """Asks for the names that a task's egress list has refused. The response is a list of strings."""

    task_id: Id


# -- Applying and computing updates --------------------------------------------------------------------------
def apply_zone_update(zone: Zone, update: ZoneUpdate) -> Zone:
    """Return a copy of the zone with the update applied."""
    networks: dict[Id, NetworkZone] = {}
    clients: tuple[DnsClient, ...] = ()
    if not update.complete:
        networks = {key: network for key, network in zone.networks.items() if key not in update.removed}
        clients = zone.clients
    if update.clients is not None:
        clients = update.clients
    for network in update.networks:
        networks[network.network_id] = msgspec.structs.replace(network, services=ShardedMap(network.services))
    for patch in update.patches:
        if patch.network_id in networks:
            networks[patch.network_id] = _apply_patch(networks[patch.network_id], patch)
    return Zone(networks=networks, clients=clients)


def _apply_patch(network: NetworkZone, patch: NetworkPatch) -> NetworkZone:
    services = network.services
    if not isinstance(services, ShardedMap):
        services = ShardedMap(services)
    return msgspec.structs.replace(network, services=services.with_changes(patch.services, patch.removed))


def diff_zones(before: Zone | None, after: Zone) -> ZoneUpdate | None:
    """Return the update that turns `before` into `after`, or None if they are equal."""
    if before is None:
        networks = tuple(map(_to_encodable, after.networks.values()))
        return ZoneUpdate(complete=True, networks=networks, clients=after.clients)
    replaced, patches = [], []
    for key, network in after.networks.items():
        old = before.networks.get(key)
        if old is None or _get_network_settings(old) != _get_network_settings(network):
            replaced.append(_to_encodable(network))
            continue
        patch = _diff_network(old, network)
        if patch is not None:
            patches.append(patch)
    removed = tuple(key for key in before.networks if key not in after.networks)
    clients = None if before.clients == after.clients else after.clients
    if not replaced and not patches and not removed and clients is None:
        return None
    return ZoneUpdate(networks=tuple(replaced), patches=tuple(patches), removed=removed, clients=clients)


def _to_encodable(network: NetworkZone) -> NetworkZone:
    """Return a copy whose services are a plain dict, which msgspec can encode."""
    return msgspec.structs.replace(network, services=to_dict(network.services))


def _get_network_settings(network: NetworkZone) -> tuple[str, str, str, bool, str]:
    return network.name, network.subnet, network.gateway, network.is_synced, network.ipv6_subnet


def _diff_network(before: NetworkZone, after: NetworkZone) -> NetworkPatch | None:
    services, removed = diff_by_value(before.services, after.services)
    if not (services or removed):
        return None
    return NetworkPatch(network_id=after.network_id, services=services, removed=removed)


def diff_by_value[T](before: Mapping[str, T], after: Mapping[str, T]) -> tuple[dict[str, T], tuple[str, ...]]:
    """Return the added or changed items, and the removed keys."""
    changed, removed = diff_maps(before, after)
    # A rebuilt value is a new object, but may equal the old value.
    return {key: value for key, value in changed.items() if before.get(key) != value}, removed
