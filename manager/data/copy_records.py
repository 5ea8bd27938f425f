"""Reads the stored records of copies, and says what their restores mean for placement. Pure.

The unit of a backup is a copy. A volume's record stands for its primary copy, and each other copy that is
backed up has a `VolumeCopy`.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from manager.data.copies import find_claim
from manager.data.mounts import DataMount
from manager.data.pins import find_owner
from manager.store.memo import cache_latest
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task, Volume
from shoal_common.api.storage.cluster_backups import PENDING_RESTORE_NODE
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volume_copies import VolumeCopy
from shoal_common.api.storage.volumes import BackupPolicy

type BackupUnit = Volume | VolumeCopy


def list_backup_units(snapshot: Snapshot) -> list[BackupUnit]:
    return [*snapshot.volumes.values(), *snapshot.copies.values()]


def find_backup_unit(snapshot: Snapshot, unit_id: Id) -> BackupUnit | None:
    return snapshot.volumes.get(unit_id) or snapshot.copies.get(unit_id)


def get_name_on_node(unit: BackupUnit) -> str:
    return unit.name if isinstance(unit, VolumeCopy) else unit.id


def is_pending(unit: BackupUnit) -> bool:
    """Return True if only a backup has the data, because the cluster was restored."""
    return unit.primary_node == PENDING_RESTORE_NODE


def get_destination(unit: BackupUnit) -> Id:
    """Return the node that has the data, or that is about to."""
    return unit.primary_node if unit.restore is None else unit.restore.target


class _Index(NamedTuple):
    by_name: dict[str, list[VolumeCopy]]
    by_place: dict[tuple[str, Id], VolumeCopy]
    unavailable: dict[str, list[VolumeCopy]]
    policies: dict[str, BackupPolicy]


@cache_latest
def _build_index(copies: Mapping[Id, VolumeCopy]) -> _Index:
    index = _Index({}, {}, {}, {})
    for _, copy in sorted(copies.items()):
        for name in {copy.name, copy.source}:
            index.by_name.setdefault(name, []).append(copy)
            index.by_place[name, get_destination(copy)] = copy
            if copy.backup_policy is not None:
                index.policies.setdefault(name, copy.backup_policy)
        if copy.is_blocked or is_pending(copy):
            index.unavailable.setdefault(copy.source, []).append(copy)
    return index


def list_copy_records(snapshot: Snapshot, name: str) -> Sequence[VolumeCopy]:
    return _build_index(snapshot.copies).by_name.get(name, ()) if snapshot.copies else ()


def find_copy_record(snapshot: Snapshot, name: str, node_id: Id) -> VolumeCopy | None:
    return _build_index(snapshot.copies).by_place.get((name, node_id)) if snapshot.copies else None


def find_copy_policy(snapshot: Snapshot, name: str) -> BackupPolicy | None:
    """Return the policy that is stored with any copy of the volume. It applies to all, also to new ones."""
    return _build_index(snapshot.copies).policies.get(name) if snapshot.copies else None


def is_name_taken(snapshot: Snapshot, name: str, node_id: Id) -> bool:
    """Return True if the node has a recorded copy of the volume, or is about to get one."""
    volume, copy = snapshot.volumes.get(name), find_copy_record(snapshot, name, node_id)
    return (copy is not None and copy.has_data) or (volume is not None and get_destination(volume) == node_id)


# -- placement during and after a restore --------------------------------------------------------------------
def explain_restore_wait(snapshot: Snapshot, task: Task, mounts: Sequence[DataMount], node_id: Id) -> str:
    """Return the restore that keeps the task from starting on the node, or "".

    A replica waits for its own copy. If no node is left for that, one that need not stay with its data may
    join another copy, but never starts on an empty volume.
    """
    for data, copy in _iter_unavailable_copies(snapshot, mounts):
        is_wanted_here = copy.restore is not None and copy.restore.target == node_id
        if not is_wanted_here:
            if not _is_holder(snapshot, task, copy):
                continue
            has_node = copy.restore is not None or copy.restore_result is not None
            is_bound = data.stays or (has_node and any(claim.slot for claim in copy.holders))
            if not is_bound and is_name_taken(snapshot, data.name, node_id):
                continue
        return f"{describe_volume(copy.id)} {'is being restored' if copy.restore else 'is not restored yet'}"
    return ""


def _iter_unavailable_copies(
    snapshot: Snapshot, mounts: Sequence[DataMount]
) -> Iterator[tuple[DataMount, VolumeCopy]]:
    unavailable = _build_index(snapshot.copies).unavailable
    return ((data, copy) for data in mounts for copy in unavailable.get(data.name, ()))


def _is_holder(snapshot: Snapshot, task: Task, copy: VolumeCopy) -> bool:
    name, slot = snapshot.template_of(task).service_name, task.slot
    if (owner := find_owner(snapshot, task)) is not None:
        name, slot = owner[0].spec.name, owner[1]
    return any(claim.service_name == name and claim.slot in (0, slot) for claim in copy.holders)


def find_restored_node(snapshot: Snapshot, task: Task, mounts: Sequence[DataMount]) -> Id:
    """Return the node on which the replica's copy was restored, if it has started no task since."""
    for data in mounts:
        if not list_copy_records(snapshot, data.name):
            continue
        if (claim := find_claim(snapshot, task.service_id, task.slot, data)) is not None:
            copy = find_copy_record(snapshot, data.name, claim.node_id)
            if copy is not None and copy.restore_result and copy.restore_result.at >= claim.written_at:
                return claim.node_id
    return ""
