"""Chooses the new node of each copy that a restored cluster has inherited. Pure.

A node can hold one copy of a name, and a replica needs all of its copies on one node. So the copies that a
replica used together form a group, which includes its primary copies. A group goes to the node with its old
hostname, or else to a free node that can run its services. A copy for which no node is left waits until one
joins, also after the cluster's activation.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from manager.data.claims import list_claims
from manager.data.copies import settle
from manager.data.copy_records import (
    BackupUnit,
    get_destination,
    is_name_taken,
    is_pending,
    list_backup_units,
    list_copy_records,
)
from manager.data.volumes import VolumeUsers
from manager.data.written_copies import expand_for_node
from manager.scheduler.filters import check_node_filters
from manager.scheduler.requirements import build_requirements
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.ids import Id, IdGenerator
from shoal_common.api.objects import Node, Service, Volume
from shoal_common.api.states import Kind
from shoal_common.api.storage.claims import PRIMARY_COPY, Claim
from shoal_common.api.storage.volume_copies import VolumeCopy
from shoal_common.api.storage.volumes import VolumeRestore

MAX_RANKED_NODES = 50


class _Group(NamedTuple):
    units: list[BackupUnit]
    """Those that need a node."""
    hostname: str
    candidates: Collection[Id]
    is_claimed: bool
    namesake: Id
    """The candidate with the old hostname, if any."""

    @property
    def names(self) -> set[str]:
        return {unit.source if isinstance(unit, VolumeCopy) else unit.id for unit in self.units}

    @property
    def is_primary(self) -> bool:
        return any(isinstance(unit, Volume) for unit in self.units)

    @property
    def favorite(self) -> Id:
        """The node that other groups should leave to this one, if any."""
        return self.namesake or (next(iter(self.candidates)) if len(self.candidates) == 1 else "")


def can_run(snapshot: Snapshot, service: Service, node: Node) -> bool:
    requirements = build_requirements(snapshot.templates[service.id, service.template_version])
    return check_node_filters(requirements.node_requirements, node) is None


def is_unplaced(unit: BackupUnit) -> bool:
    return is_pending(unit) and unit.restore is None and unit.restore_result is None


def place_copies(
    snapshot: Snapshot, nodes: Sequence[Node], generate_id: IdGenerator
) -> tuple[list[Put], dict[str, Id]]:
    """Return the changes that start the copies' restores, and the nodes for the related primary copies."""
    if not any(map(is_unplaced, snapshot.copies.values())):
        return [], {}
    restore, groups = snapshot.cluster_restore, [*_iter_groups(snapshot, nodes)]
    placements = {} if restore is None else dict(restore.placements)
    taken = {*placements.items()}
    wanted = Counter((name, group.favorite) for group in groups for name in group.names)
    load, successors, changes = Counter[Id](), dict[str, Id](), list[Put]()
    pools: dict[tuple[int, frozenset[str]], deque[Id]] = {}

    def is_free(node_id: Id, names: Collection[str]) -> bool:
        return not any((name, node_id) in taken or is_name_taken(snapshot, name, node_id) for name in names)

    # With too few nodes, data that a replica is using comes first.
    groups.sort(
        key=lambda one: (not one.is_claimed, not one.is_primary, not one.namesake, len(one.candidates))
    )
    for group in groups:
        names, favorite = group.names, group.favorite
        wanted.subtract((name, favorite) for name in names)
        # Groups with the same services and names, such as a global service's, use up one list of nodes.
        pool = pools.get(key := (id(group.candidates), frozenset(names)))
        if pool is None:
            pool = pools[key] = deque(group.candidates)
        while pool and not is_free(pool[0], names):
            pool.popleft()
        if not pool:
            continue
        successor = successors.get(group.hostname, "")
        preferred = [one for one in (favorite, successor) if one in group.candidates]
        node_id = min(
            (one != favorite, any(wanted[name, one] for name in names), one != successor, load[one], one)
            for one in (*preferred, *islice(pool, MAX_RANKED_NODES))
            if is_free(one, names)
        )[-1]
        taken.update((name, node_id) for name in names)
        successors.setdefault(group.hostname, node_id)
        load[node_id] += 1
        for unit in group.units:
            if isinstance(unit, Volume):
                placements[unit.id] = node_id
            else:
                assert unit.backup is not None
                skips_damaged = restore is not None and restore.skips_damaged
                job = VolumeRestore(
                    id=generate_id(), backup=unit.backup, target=node_id, skips_damaged=skips_damaged
                )
                started = replace(unit, name=_get_new_name(snapshot, unit, node_id), restore=job)
                changes.append(Put(object=started, base=unit.version))
    return changes, placements


def _get_new_name(snapshot: Snapshot, copy: VolumeCopy, node_id: Id) -> str:
    names = (
        expand_for_node(snapshot, service, claim, node_id)
        for claim, service in _iter_services(snapshot, copy)
    )
    return next(names, copy.name)


def _iter_groups(snapshot: Snapshot, nodes: Sequence[Node]) -> Iterator[_Group]:
    """Yield the groups that have an unplaced copy, or a primary copy that must keep clear of one."""
    restore, users = snapshot.cluster_restore, VolumeUsers(snapshot)
    placements, old_hosts = ({}, {}) if restore is None else (restore.placements, restore.old_hosts)
    units = {unit.id: unit for unit in list_backup_units(snapshot)}
    replicas = {unit.id: {*_iter_replicas(snapshot, unit)} for unit in units.values()}
    by_replica: dict[tuple[str, int | str], list[Id]] = {}
    for unit_id, keys in replicas.items():
        for key in keys:
            by_replica.setdefault(key, []).append(unit_id)

    def needs_node(unit: BackupUnit) -> bool:
        is_placeable = isinstance(unit, VolumeCopy) or (restore is not None and unit.id not in placements)
        return is_placeable and is_unplaced(unit)

    @cache
    def list_fitting(service_ids: frozenset[Id]) -> Collection[Id]:
        services = [snapshot.services[service_id] for service_id in service_ids]
        return dict.fromkeys(
            node.id for node in nodes if all(can_run(snapshot, one, node) for one in services)
        )

    seen, by_hostname = set[Id](), {node.description.hostname: node.id for node in nodes}
    for first in sorted(units):
        is_contested = isinstance(units[first], VolumeCopy) or list_copy_records(snapshot, first)
        if first in seen or not is_contested or not needs_node(units[first]):
            continue
        members = [first]
        seen.add(first)
        for unit_id in members:
            related = {other for key in replicas[unit_id] for other in by_replica[key]}
            if unit_id in snapshot.volumes:
                related.update(name for name in users.find_colocated(unit_id) if name in units)
            members += sorted(related - seen)
            seen |= related
        group = [units[unit_id] for unit_id in members]
        services = frozenset(service.id for unit in group for _, service in _iter_services(snapshot, unit))
        places = {placements.get(unit.id) or get_destination(unit) for unit in group}
        candidates = sorted(filter(snapshot.nodes.__contains__, places)) or list_fitting(services)
        hostname = old_hosts.get(first) or units[first].hostname
        namesake = by_hostname.get(hostname, "")
        yield _Group(
            [*filter(needs_node, group)],
            hostname,
            candidates,
            bool(services),
            namesake if namesake in candidates else "",
        )


def _iter_replicas(snapshot: Snapshot, unit: BackupUnit) -> Iterator[tuple[str, int | str]]:
    """Yield each replica that used the copy. A global task counts as the replica on its old node."""
    return ((claim.service_name, claim.slot or claim.node_id) for claim, _ in _iter_services(snapshot, unit))


def _iter_services(snapshot: Snapshot, unit: BackupUnit) -> Iterator[tuple[Claim, Service]]:
    claims: Sequence[Claim | None]
    if isinstance(unit, VolumeCopy):
        claims = unit.holders
    else:
        settled = (settle(snapshot, unit, claim) for claim in list_claims(snapshot, unit.id))
        claims = [claim for claim in settled if claim and claim.slot and claim.node_id == PRIMARY_COPY]
    for claim in filter(None, claims):
        if isinstance(service := snapshot.get_by_name(Kind.SERVICE, claim.service_name), Service):
            yield claim, service
