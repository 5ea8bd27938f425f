"""Which backup each volume gets when a whole service is restored. Pure.

Replicas are backed up at different times, so their backups disagree. The replica with the best backup is the
*source*, and every task learns its number (`RestoreSignal`). No replica keeps its current data, which is
newer and would overwrite the rest: one without a backup is emptied.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from manager.data.claims import get_stateful_owner, iter_owned_volumes
from manager.data.copy_records import BackupUnit
from manager.data.mounts import Writers, describe_data
from manager.data.stateful_volumes import get_replica_volumes
from manager.data.volumes import (
    VolumeUsers,
    find_mounting_services,
    is_primary_available,
)
from manager.queries.backups.copies import find_known_copies, list_service_copies
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Volume
from shoal_common.api.specs import replica_count
from shoal_common.api.storage.volumes import EMPTY_BACKUP, VolumeBackup


class ServiceBackups(NamedTuple):
    backups: Mapping[str, VolumeBackup]
    """By volume name. Other volumes are left unchanged."""
    source_slot: int = 0
    """0 if the service is not stateful, and for an undo."""


def list_service_volumes(snapshot: Snapshot, service: Service) -> dict[int, tuple[str, ...]]:
    """Return the sticky volumes that each slot writes to.

    This includes the reachable data of replicas that were scaled away, because they may return.
    """
    replicas = replica_count(service.spec)
    slots = {1, *range(1, replicas + 1)} | {
        owner.slot
        for owner in iter_owned_volumes(snapshot, service.spec.name)
        if owner.is_stateful
        and (not replicas or is_primary_available(snapshot, snapshot.volumes[owner.name]))
    }
    template, by_slot = snapshot.templates[service.id, service.template_version], {}
    for slot in sorted(slots):
        mounts = describe_data(snapshot, template, service.id, slot)
        written = {data.source for data in mounts if data.writers is not Writers.NONE}
        read_only = {data.source for data in mounts} - written
        names = get_replica_volumes(snapshot, service, slot)
        by_slot[slot] = tuple(name for name in names if name not in read_only)
    return by_slot


def list_placed_volumes(snapshot: Snapshot, service: Service) -> Sequence[Volume]:
    """Return those of the service's volumes that have a primary node."""
    names = dict.fromkeys(
        name for names in list_service_volumes(snapshot, service).values() for name in names
    )
    return [volume for name in names if (volume := snapshot.volumes.get(name)) and volume.primary_node]


def list_service_units(snapshot: Snapshot, service: Service) -> Sequence[BackupUnit]:
    """Return the copies that a restore of the service replaces."""
    return [*list_placed_volumes(snapshot, service), *list_service_copies(snapshot, service)]


def find_other_users(
    snapshot: Snapshot, service_ids: Collection[Id], names: Iterable[str]
) -> dict[str, list[str]]:
    """Return the other services that mount each of the volumes, for those that have any."""
    users = {
        name: sorted(
            other.spec.name
            for other in _find_users(snapshot, name)
            if other.id not in service_ids and not other.hook_run
        )
        for name in sorted(names)
    }
    return {name: found for name, found in users.items() if found}


def _find_users(snapshot: Snapshot, unit_id: Id) -> Iterable[Service]:
    if unit_id not in snapshot.volumes and (copy := find_known_copies(snapshot).get(unit_id)) is not None:
        return {service.id: service for service, _ in copy.writers}.values()
    return find_mounting_services(snapshot, unit_id)


def assign_backups(snapshot: Snapshot, service: Service, own: Mapping[str, VolumeBackup]) -> ServiceBackups:
    """Choose the source, given the volumes' own backups. The result is empty if no replica has one."""
    placed = [unit.id for unit in list_service_units(snapshot, service)]
    backups = {name: own[name] for name in placed if name in own}
    if not service.extensions.stateful:
        return ServiceBackups(backups)
    by_slot, replicas = list_service_volumes(snapshot, service), replica_count(service.spec)
    ranks = {
        slot: _rank_backups(found)
        for slot, names in by_slot.items()
        if (slot <= replicas or not replicas)
        and (found := [backups[name] for name in names if name in backups])
    }
    if not ranks:
        return ServiceBackups({})
    source = max(ranks, key=ranks.__getitem__)
    for slot, names in by_slot.items():
        for name, source_name in zip(names, by_slot[source], strict=False):
            if name not in placed or source_name not in backups or name == source_name:
                continue
            backup = backups.get(name, EMPTY_BACKUP)
            # Only the primary can load a dump, and a replica that was scaled away has no task for it.
            has_dump = backup.is_dump or backups[source_name].is_dump
            is_emptied = has_dump and (service.extensions.primary is not None or slot > replicas)
            backups[name] = EMPTY_BACKUP if is_emptied else backup
    return ServiceBackups(backups, source)


def _rank_backups(backups: Sequence[VolumeBackup]) -> tuple[bool, int, int]:
    is_sound = not any(backup.is_lagging or backup.suspect_reason for backup in backups)
    return is_sound, len(backups), min(backup.at for backup in backups)


def assign_recorded_backups(snapshot: Snapshot, service: Service) -> ServiceBackups:
    """Like `assign_backups`, for the backups in the volumes' records."""
    volumes = list_placed_volumes(snapshot, service)
    return assign_backups(
        snapshot, service, {volume.id: volume.backup for volume in volumes if volume.backup}
    )


def is_replica_lagging(snapshot: Snapshot, volume: BackupUnit) -> bool:
    """Return True if the volume's replica is not ready although another one is. It may be stale or empty."""
    if (owner := get_stateful_owner(snapshot, volume.id)) is None:
        return False
    for service_id in {task.service_id for task in VolumeUsers(snapshot).find_tasks(volume.id)}:
        tasks = snapshot.tasks_of(service_id).values()
        ready = {task.slot for task in tasks if task.is_ready and snapshot.template_of(task).stateful}
        if ready and owner.slot not in ready:
            return True
    return False
