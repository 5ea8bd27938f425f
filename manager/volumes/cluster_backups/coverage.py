"""What a cluster backup includes, and what it leaves out. Pure."""

from collections.abc import Iterator

from cluster.api.cluster_backups import LOST_NODE, PENDING_RESTORE_NODE, ClusterBackups
from cluster.api.objects import Service, Volume
from cluster.api.specs import Mode, service_mode
from cluster.api.sticky_paths import is_host_path, is_subpath
from cluster.api.volume_options import is_local_volume
from cluster.api.volumes import SCHEDULE_OFF
from manager.store.backup_policies import get_backup_policy
from manager.store.replicas import keeps_anonymous_volumes
from manager.store.snapshot import Snapshot
from manager.store.volume_data import find_data_in_use
from manager.store.volumes import get_sticky_label, resolve_volume_name


def get_enabled_backups(snapshot: Snapshot) -> ClusterBackups | None:
    backups = None if snapshot.cluster is None else snapshot.cluster.backups
    return backups if backups is not None and backups.is_enabled else None


def list_covered_volumes(snapshot: Snapshot) -> list[Volume]:
    if get_enabled_backups(snapshot) is None:
        return []
    return [
        volume
        for _, volume in sorted(snapshot.volumes.items())
        if volume.has_data and not _explain_exclusion(snapshot, volume)
    ]


def _explain_exclusion(snapshot: Snapshot, volume: Volume) -> str:
    if volume.primary_node in (LOST_NODE, PENDING_RESTORE_NODE):
        return "not restored"
    schedule = get_backup_policy(snapshot, volume.id).schedule
    if schedule == SCHEDULE_OFF:
        return "backups are turned off"
    return "host path without a backup schedule" if is_host_path(volume.id) and not schedule else ""


def find_uncovered_data(snapshot: Snapshot) -> dict[str, str]:
    """Return the volumes and host paths that cluster backups omit, with the reason for each."""
    uncovered = {name: "not sticky" for name in find_data_in_use(snapshot) if name not in snapshot.volumes}
    for service in snapshot.services.values():
        uncovered.update(_iter_uncovered_mounts(snapshot, service))
    for volume in snapshot.volumes.values():
        if volume.has_data and (reason := _explain_exclusion(snapshot, volume)):
            uncovered[volume.id] = reason
    return dict(sorted(uncovered.items()))


def _iter_uncovered_mounts(snapshot: Snapshot, service: Service) -> Iterator[tuple[str, str]]:
    template = snapshot.templates[service.id, service.template_version]
    is_global = service_mode(service.spec) in (Mode.GLOBAL, Mode.GLOBAL_JOB)
    for mount in template.spec.container.mounts:
        if mount.type == "bind":
            if not any(is_subpath(mount.source, path) for path in service.extensions.sticky_paths):
                yield mount.source, "host path"
        elif mount.type != "volume":
            continue
        elif not mount.source:
            if is_global or not keeps_anonymous_volumes(snapshot, template, service.id):
                yield f"{service.spec.name}:{mount.target}", "anonymous volume"
        elif not is_local_volume(mount):
            yield mount.source, "stored by a volume driver or on a server"
        elif is_global or not (name := resolve_volume_name(mount, template, service.id, 1)):
            yield mount.source, "separate volume on each node"
        elif get_sticky_label(mount) == "false" or (mount.read_only and name not in snapshot.volumes):
            yield mount.source, "not sticky"
