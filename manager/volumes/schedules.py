"""Volume backup schedules. No I/O."""

from collections.abc import Mapping

from manager.data.volumes import (
    VolumeUsers,
    find_mounting_services,
    get_movable_volumes,
)
from manager.jobs.cron import parse_schedule_or_never
from manager.queries.backups.backup_policies import get_stored_policy
from manager.store.memo import cache_latest
from manager.store.snapshot import Snapshot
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
    return by_volume


def next_backup_time(snapshot: Snapshot, volume: Volume) -> int | None:
    """Return the time of the volume's next scheduled backup, or None."""
    schedule = find_scheduled_backups(snapshot).get(volume.id) if volume.scheduled_through else None
    if schedule is None:
        return None
    return parse_schedule_or_never(schedule, "").next_after(volume.scheduled_through)
