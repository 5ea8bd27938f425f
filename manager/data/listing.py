"""Lists the volumes that tasks mount, along with their cluster state. No I/O.

Sticky host paths are included.
"""

from collections.abc import Sequence

from msgspec import Struct

from manager.data.replicas import expand_for_task, get_replica_mounts, keeps_anonymous_volumes
from manager.data.volumes import VolumeUsers, get_pinned_volumes
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task, Volume
from shoal_common.api.services.templates import TemplateError
from shoal_common.api.specs import Mount
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.api.storage.volume_options import is_local_volume

_REMOTE_FS_NOTES = {"nfs": "on an NFS server", "nfs4": "on an NFS server", "cifs": "on a CIFS share"}


class ListedVolume(Struct, frozen=True, kw_only=True, gc=False):
    name: str
    volume: Volume | None
    """The volume record, or None if tasks are not pinned to the volume."""
    note: str
    """Why tasks are not pinned to the volume; empty if they are."""
    tasks: tuple[Task, ...]
    """Tasks that use or are waiting for the volume."""
    is_suspect: bool = False
    """True if the volume may have moved after the state that the cluster was recovered from was saved."""


def list_volumes(snapshot: Snapshot) -> list[ListedVolume]:
    """Return the named volumes of all tasks, plus unused ones that have a record, sorted by name."""
    tasks: dict[str, dict[str, Task]] = {name: {} for name in snapshot.volumes}
    notes: dict[str, str] = {}
    unpinned = {copy.name for copy in snapshot.copies.values() if copy.has_data} - tasks.keys()
    tasks |= {name: {} for name in unpinned}
    for (service_id, version), template in snapshot.templates.items():
        has_mounts = template.spec.container.mounts or template.sticky_paths
        if not has_mounts and not keeps_anonymous_volumes(snapshot, template, service_id):
            continue
        for task in snapshot.tasks_of(service_id).values():
            if task.template_version != version:
                continue
            if task.state.is_terminal or not task.is_desired:
                continue
            pinned = get_pinned_volumes(snapshot, task)
            for path in filter(is_host_path, pinned):
                tasks.setdefault(path, {})[task.id] = task
            for mount in _filter_named_volumes(get_replica_mounts(snapshot, template, slot_of(task))):
                name = _resolve_volume_name(snapshot, mount, task)
                tasks.setdefault(name, {})[task.id] = task
                notes.setdefault(name, "" if name in pinned else _explain_not_sticky(mount, task))
    # Only a recovered cluster can be missing a volume's most recent tasks.
    users = VolumeUsers(snapshot) if snapshot.recovered_at else None
    listed = []
    for name, by_id in sorted(tasks.items()):
        volume = snapshot.volumes.get(name)
        listed.append(
            ListedVolume(
                name=name,
                volume=volume,
                note=notes.get(name, "not sticky" if name in unpinned else "") if volume is None else "",
                tasks=tuple(by_id[task_id] for task_id in sorted(by_id)),
                is_suspect=volume is not None
                and users is not None
                and bool(users.find_suspect_tasks(volume)),
            )
        )
    return listed


# -- mounts --------------------------------------------------------------------------------------------------
def _filter_named_volumes(mounts: Sequence[Mount]) -> Sequence[Mount]:
    return [mount for mount in mounts if mount.type == "volume" and mount.source]


def _resolve_volume_name(snapshot: Snapshot, mount: Mount, task: Task) -> str:
    """Return the volume name with node and task template placeholders expanded."""
    try:
        return expand_for_task(snapshot, task, mount.source)
    except TemplateError:
        return mount.source


def _explain_not_sticky(mount: Mount, task: Task) -> str:
    driver = mount.driver
    if driver is not None and driver.name not in ("", "local"):
        return f"managed by driver {driver.name}"
    if driver is not None and driver.options:
        note = _REMOTE_FS_NOTES.get(driver.options.get("type", ""))
        return note or "set by driver options"
    assert is_local_volume(mount)
    return "not sticky" if task.slot else "one per node"
