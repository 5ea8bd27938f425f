"""The volumes in which services keep their data. Pure.

Read-only mounts, temporary files, volumes labeled as not sticky and uploaded project directories hold no such
data.
"""

from collections.abc import Mapping

from manager.data.mounts import get_sticky_label, resolve_volume_name
from manager.data.replicas import get_replica_mounts, keeps_anonymous_volumes
from manager.data.volumes import (
    VolumeUsers,
    find_mounting_services,
    get_slot_movable_volumes,
)
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.images.images import directory_image_tag
from shoal_common.api.objects import Task, Template, Volume
from shoal_common.api.storage.sticky_paths import is_host_path, is_subpath
from shoal_common.api.storage.volume_options import is_local_volume
from shoal_common.api.storage.volume_replicas import ReplicationSettings, replication_settings_from_labels


def get_data_volumes(snapshot: Snapshot, template: Template, service_id: Id, slot: int) -> set[str]:
    """Return the local volumes and sticky host paths that a slot writes to."""
    sources = {
        resolve_volume_name(mount, template, service_id, slot)
        for mount in get_replica_mounts(snapshot, template, (service_id, slot, ""))
        if not mount.read_only and not directory_image_tag(mount.source)
    }
    return {
        name
        for name in get_slot_movable_volumes(snapshot, template, service_id, slot)
        if name in sources or (is_host_path(name) and any(is_subpath(source, name) for source in sources))
    }


def list_local_data(snapshot: Snapshot, task: Task) -> list[str]:
    """Return the local volumes and host paths that a task writes to, whether or not they pin it."""
    template, names = snapshot.template_of(task), set[str]()
    for mount in get_replica_mounts(snapshot, template, slot_of(task)) if task.slot else ():
        if mount.read_only or directory_image_tag(mount.source):
            continue
        if mount.type == "bind" and not mount.source.endswith(".sock"):
            names.add(mount.source)
        elif is_local_volume(mount) and get_sticky_label(mount) != "false":
            names.add(resolve_volume_name(mount, template, task.service_id, task.slot))
    return sorted(names - {""})


def find_data_in_use(snapshot: Snapshot) -> set[str]:
    """Return the data volumes of the tasks that have a container and are meant to keep running."""
    names = set[str]()
    for (service_id, version), template in snapshot.templates.items():
        if not template.spec.container.mounts and not keeps_anonymous_volumes(snapshot, template, service_id):
            continue
        for task in snapshot.tasks_of(service_id).values():
            is_live = task.is_desired and not task.state.is_terminal and task.status.container is not None
            if is_live and task.template_version == version:
                names |= get_data_volumes(snapshot, template, service_id, task.slot)
    return names


def is_mounted(snapshot: Snapshot, name: str) -> bool:
    """Return True if the current spec of any service mounts the volume, even if it has no tasks."""
    named_by = map(snapshot.services.__getitem__, snapshot.indexes.mount_users.get(name, ()))
    return any(service.hook_run is None for service in (*named_by, *find_mounting_services(snapshot, name)))


def is_unused_missing_path(snapshot: Snapshot, volume: Volume) -> bool:
    """Return True for a host path that is gone from its node and that no service mounts."""
    return is_host_path(volume.id) and bool(volume.missing_since) and not is_mounted(snapshot, volume.id)


def is_held_only_by_history(snapshot: Snapshot, name: str) -> bool:
    """Return True if no service mounts the volume anymore, but the containers of stopped tasks do."""
    tasks = [*VolumeUsers(snapshot).find_tasks(name)]
    return bool(tasks) and all(task.state.is_terminal for task in tasks) and not is_mounted(snapshot, name)


def collect_replication_labels(snapshot: Snapshot) -> tuple[Mapping[str, ReplicationSettings], set[str]]:
    """Return the replication settings from labels, by volume, and the names of all mounted volumes."""
    labeled: dict[str, ReplicationSettings] = {}
    used: set[str] = set()
    for service in snapshot.services.values():
        template = snapshot.templates.get((service.id, service.template_version))
        if template is None or not (
            template.spec.container.mounts or keeps_anonymous_volumes(snapshot, template, service.id)
        ):
            continue
        # Global services have no slots, and their volumes are per node.
        slots = {task.slot for task in snapshot.tasks_of(service.id).values() if task.slot}
        for slot in slots:
            for mount in get_replica_mounts(snapshot, template, (service.id, slot, "")):
                name = (
                    resolve_volume_name(mount, template, service.id, slot) if mount.type == "volume" else ""
                )
                if not name:
                    continue
                try:
                    settings = replication_settings_from_labels(mount.labels)
                except ValueError:
                    continue  # already reported as a service warning
                used.add(name)
                if settings is not None:
                    labeled[name] = settings
    return labeled, used
