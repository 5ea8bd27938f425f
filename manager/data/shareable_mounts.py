"""Whether a task writes to files that a task on another node might mount too. Pure."""

from manager.data.external_volumes import get_volume_kind
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task
from shoal_common.api.reports import VolumeKind
from shoal_common.api.specs import Mount
from shoal_common.api.storage import sticky_paths, system_paths
from shoal_common.api.storage.volume_options import get_host_path, is_local_volume


def writes_outside_node(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task can write to a remote volume, or to a host path that isn't the system's."""

    def may_be_shared(mount: Mount) -> bool:
        if path := get_host_path(mount):
            return not _is_system_path(path)
        if mount.type != "volume" or not mount.source:
            return mount.type == "bind"  # its path begins with a template
        if is_local_volume(mount):
            return get_volume_kind(snapshot, mount.source, task.node_id) not in (None, VolumeKind.PLAIN)
        return mount.driver is None or mount.driver.options.get("type") != "tmpfs"

    mounts = snapshot.template_of(task).spec.container.mounts
    return any(may_be_shared(mount) for mount in mounts if not mount.read_only)


def _is_system_path(path: str) -> bool:
    """Unlike for pins, `/mnt` and `/srv` are none, because a share may be mounted right there."""
    is_known = system_paths.is_system_path(path) or sticky_paths.is_system_path(path)
    return is_known or system_paths.is_node_setting(path) or path in ("/etc", "/tmp", "/var")
