"""The copies without a pin that backups know of, and whether each is backed up. Pure.

A copy is known from a claim, or from its record. The record appears with the first backup, or when a survey
finds the copy on a node, and lasts until that node no longer has it.
"""

import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import NamedTuple

from msgspec.structs import replace

from manager.data.claims import can_store_claims, is_automatic
from manager.data.copy_records import find_copy_record, is_pending, list_copy_records
from manager.data.mounts import Storage
from manager.data.omissions import Omission, explain_unsaved_mount, is_on_share, is_saved_unasked
from manager.data.volume_stacks import get_volume_stacks
from manager.data.written_copies import (
    Writer,
    WrittenCopy,
    find_written_copies,
    group_writers,
    is_member,
    list_primary_nodes,
)
from manager.queries.backups.backup_policies import get_stored_policy
from manager.store.memo import cache_latest
from manager.store.snapshot import Snapshot
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Volume
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.cluster_backups import ClusterBackups
from shoal_common.api.storage.sticky_paths import is_host_path, list_parents
from shoal_common.api.storage.volume_copies import COPY_SEPARATOR, VolumeCopy
from shoal_common.api.storage.volumes import SCHEDULE_OFF

_TAG_SAFE_HOSTNAME = re.compile(r"[\w.-]+")


class KnownCopy(NamedTuple):
    record: VolumeCopy
    """Its version is 0 until it is stored."""
    writers: Sequence[Writer]
    holders: Sequence[Claim]
    schedule: str
    omission: Omission | None
    """Why it is not backed up, unless a user asks for one backup."""
    obstacle: Omission | None
    """Why it can't be backed up at all."""


def get_enabled_backups(snapshot: Snapshot) -> ClusterBackups | None:
    backups = None if snapshot.cluster is None else snapshot.cluster.backups
    return backups if backups is not None and backups.is_enabled else None


def is_application_path(volume: Volume) -> bool:
    """Return True for the host path of a project or a database. Others may be whole media libraries."""
    return is_host_path(volume.id) and (bool(volume.project_path) or is_automatic(volume))


@cache_latest
def find_known_copies(snapshot: Snapshot) -> Mapping[Id, KnownCopy]:
    """Return the copies on the cluster's nodes, sorted by ID."""
    if not can_store_claims(snapshot):
        return {}
    written, known = find_written_copies(snapshot), dict[Id, KnownCopy]()
    unclaimed = [
        record
        for record in snapshot.copies.values()
        if record.has_data and is_member(snapshot, record.primary_node)
        if (record.name, record.primary_node) not in written
        and record.primary_node not in list_primary_nodes(snapshot, record.source)
    ]
    writers = group_writers(snapshot) if unclaimed else {}
    for record in unclaimed:
        known[record.id] = _assess(snapshot, record, WrittenCopy(writers.get(record.source, []), []))
    for (name, node_id), copy in sorted(written.items()):
        stored = find_copy_record(snapshot, name, node_id)
        if stored is not None and is_pending(stored):
            continue
        source = copy.writers[0].data.name
        record = stored or build_copy_record(snapshot, name, node_id, source=source)
        if not record.has_data and any(claim.written_at > record.updated_at for claim in copy.holders):
            record = replace(record, has_data=True)
        known[record.id] = _assess(snapshot, record, copy)
    return dict(sorted(_merge_nested_paths(known).items()))


def _merge_nested_paths(known: dict[Id, KnownCopy]) -> dict[Id, KnownCopy]:
    """A directory's backup includes the paths below it, whose own restores would collide with it."""
    covered = {
        (copy.record.name, copy.record.primary_node): copy_id
        for copy_id, copy in known.items()
        if copy.omission is None and is_host_path(copy_id)
    }
    for copy_id, copy in [*known.items()] if covered else ():
        parents = (covered.get((path, copy.record.primary_node)) for path in list_parents(copy.record.name))
        if (outer_id := next(filter(None, parents), None)) is not None:
            outer = known[outer_id]
            writers, holders = (*outer.writers, *copy.writers), (*outer.holders, *copy.holders)
            known[outer_id] = outer._replace(writers=writers, holders=holders)
            del known[copy_id]
    return known


def list_known_copies(snapshot: Snapshot, name: str) -> list[KnownCopy]:
    """Return the copies with this name or ID that can be backed up and restored."""
    return [
        copy
        for copy in find_known_copies(snapshot).values()
        if name in (copy.record.id, copy.record.name) and copy.obstacle is None
    ]


def list_service_copies(snapshot: Snapshot, service: Service) -> list[VolumeCopy]:
    """Return the copies that the service's replicas last wrote."""
    return [copy.record for copy in _group_by_holder(snapshot).get(service.spec.name, {}).values()]


@cache_latest
def _group_by_holder(snapshot: Snapshot) -> Mapping[str, Mapping[Id, KnownCopy]]:
    groups: dict[str, dict[Id, KnownCopy]] = {}
    for copy in find_known_copies(snapshot).values():
        is_data = copy.omission in (None, Omission.TURNED_OFF) or copy.record.backup is not None
        for claim in copy.holders if is_data and copy.obstacle is None else ():
            groups.setdefault(claim.service_name, {})[copy.record.id] = copy
    return groups


def find_predecessor(snapshot: Snapshot, name: str) -> VolumeCopy | None:
    """Return the record under which the primary copy was last backed up, before it became the primary."""
    volume, nodes = snapshot.volumes.get(name), list_primary_nodes(snapshot, name)
    if volume is None or volume.backup is not None:
        return None
    records = (one for one in list_copy_records(snapshot, name) if one.backup and one.primary_node in nodes)
    return max(records, key=lambda one: one.primary_node == volume.primary_node, default=None)


def format_copy_id(snapshot: Snapshot, name: str, node_id: Id) -> Id:
    """Name the copy after its host, so that its history continues if the host rejoins or is replaced."""
    hostname = snapshot.hostname_of(node_id)
    copy_id = f"{name}{COPY_SEPARATOR}{hostname}"
    other = snapshot.copies.get(copy_id)
    is_taken = (
        other is not None
        and (other.name, other.primary_node) != (name, node_id)
        and (is_pending(other) or is_member(snapshot, other.primary_node))
    )
    is_usable = _TAG_SAFE_HOSTNAME.fullmatch(hostname) and _count_hostnames(snapshot.nodes)[hostname] == 1
    return copy_id if is_usable and not is_taken else f"{name}{COPY_SEPARATOR}{node_id}"


@cache_latest
def _count_hostnames(nodes: Mapping[Id, Node]) -> Counter[str]:
    return Counter(node.description.hostname for node in nodes.values() if not node.has_left)


def build_copy_record(snapshot: Snapshot, name: str, node_id: Id, *, source: str = "") -> VolumeCopy:
    copy_id = format_copy_id(snapshot, name, node_id)
    return replace(
        snapshot.copies.get(copy_id) or VolumeCopy(id=copy_id, name=name, source=source or name),
        primary_node=node_id,
        hostname=snapshot.hostname_of(node_id),
        has_data=True,
        stacks=_get_stacks(snapshot)(name),
    )


@cache_latest
def _get_stacks(snapshot: Snapshot) -> Callable[[str], tuple[str, ...]]:
    """Each lookup visits all nodes, and a global service has as many copies."""
    return cache(partial(get_volume_stacks, snapshot))


def _assess(snapshot: Snapshot, record: VolumeCopy, copy: WrittenCopy) -> KnownCopy:
    options = (writer.service.extensions.backup_schedule for writer in copy.writers)
    stored = get_stored_policy(snapshot, record.source).schedule
    schedule = next(filter(None, options), stored)
    backups, obstacle = get_enabled_backups(snapshot), None
    if is_on_share(snapshot, record, copy.holders) or any(
        writer.data.storage is Storage.REMOTE for writer in copy.writers
    ):
        obstacle = Omission.REMOTE
    elif backups is not None and backups.omissions.get(record.name) == Omission.SINGLE_FILE:
        obstacle = Omission.SINGLE_FILE
    elif snapshot.nodes[record.primary_node].description.feature_level < LEVEL_3_0:
        obstacle = Omission.NEEDS_UPGRADE  # it would save the copy under the primary's name
    reasons = [
        explain_unsaved_mount(service, data, is_scheduled=bool(schedule)) for service, data in copy.writers
    ]
    if not record.has_data:
        omission: Omission | None = Omission.NOT_CREATED
    elif reasons and all(reasons):  # one writer is enough
        omission = reasons[0]
    elif schedule == SCHEDULE_OFF:
        omission = Omission.TURNED_OFF
    elif is_host_path(record.name) and not stored:
        omission = _explain_unchosen_path(backups, record, copy.writers)
        omission = obstacle if omission in (None, Omission.HOST_PATH) and obstacle else omission
    elif not copy.writers and record.backup is None:
        omission = Omission.NOT_CREATED  # it may have been a removed service's cache
    else:
        omission = obstacle
    return KnownCopy(record, copy.writers, copy.holders, schedule, omission, obstacle)


def _explain_unchosen_path(
    backups: ClusterBackups | None, record: VolumeCopy, writers: Sequence[Writer]
) -> Omission | None:
    if backups is None:
        return Omission.HOST_PATH
    if (is_chosen := backups.host_paths.get(record.source)) is not None:
        return None if is_chosen else Omission.TURNED_OFF
    is_included = any(
        is_saved_unasked(data) or (data.volume is not None and is_application_path(data.volume))
        for _, data in writers
    )
    return None if is_included else Omission.HOST_PATH
