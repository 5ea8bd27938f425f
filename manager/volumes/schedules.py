"""Volume backup schedules. No I/O."""

from collections.abc import Iterator, Mapping

from manager.controlapi.storage.volume_moves import resolve_pinned_volume
from manager.data.claims import can_store_claims
from manager.data.copy_records import BackupUnit
from manager.data.volumes import (
    VolumeUsers,
    find_mounting_services,
    get_movable_volumes,
)
from manager.jobs.cron import parse_schedule_or_never
from manager.queries.backups.backup_policies import get_stored_policy, is_dumped
from manager.queries.backups.copies import find_known_copies
from manager.store.memo import cache_latest
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Volume
from shoal_common.api.storage.volumes import SCHEDULE_OFF


@cache_latest
def find_scheduled_backups(snapshot: Snapshot) -> Mapping[str, str]:
    """Return the schedule of each volume that is being backed up. Scaling to 0 pauses a schedule."""
    by_volume: dict[str, str] = {}
    for service in sorted(snapshot.services.values(), key=lambda service: service.id):
        if not service.extensions.backup_schedule:
            continue
        for task in snapshot.tasks_of(service.id).values():
            if task.is_desired:
                for name in get_movable_volumes(snapshot, task):
                    # A manager of 2.0 can back up a volume only by pinning it.
                    if (
                        name in snapshot.volumes
                        or not can_store_claims(snapshot)
                        or (service.extensions.backup_cmd and is_dumped(snapshot, name))
                    ):
                        by_volume.setdefault(name, service.extensions.backup_schedule)
    users: VolumeUsers | None = None
    for name, volume in snapshot.volumes.items():
        schedule = get_stored_policy(snapshot, name).schedule
        if name in by_volume or schedule in ("", SCHEDULE_OFF) or not volume.has_data:
            continue
        users = users or VolumeUsers(snapshot)
        if any(task.is_desired for task in users.find_tasks(name)) or not find_mounting_services(
            snapshot, name
        ):
            by_volume[name] = schedule
    has_schedules = by_volume or any(copy.backup_policy for copy in snapshot.copies.values())
    if has_schedules or snapshot.find_services(ServiceKey.BACKUP_OPTIONS):
        by_volume |= _iter_scheduled_copies(snapshot)
    return by_volume


def _iter_scheduled_copies(snapshot: Snapshot) -> Iterator[tuple[Id, str]]:
    for copy_id, copy in find_known_copies(snapshot).items():
        if copy.schedule and copy.omission is None:
            services = {writer.service.id for writer in copy.writers}
            tasks = snapshot.tasks_on(copy.record.primary_node).values()
            if not services or any(task.is_desired and task.service_id in services for task in tasks):
                yield copy_id, copy.schedule


def resolve_scheduled_unit(snapshot: Snapshot, unit_id: Id) -> BackupUnit:
    """Return the record for a key of `find_scheduled_backups`. Raises NotFound or Conflict."""
    copy = None if unit_id in snapshot.volumes else find_known_copies(snapshot).get(unit_id)
    return resolve_pinned_volume(snapshot, unit_id) if copy is None else copy.record


def next_backup_time(snapshot: Snapshot, volume: Volume) -> int | None:
    """Return the time of the volume's next scheduled backup, or None."""
    schedule = find_scheduled_backups(snapshot).get(volume.id) if volume.scheduled_through else None
    if schedule is None:
        return None
    return parse_schedule_or_never(schedule, "").next_after(volume.scheduled_through)
