"""Whether two versions of a service write to the same data, so that a rollback may be a downgrade. Pure."""

from posixpath import normpath

from manager.data.mounts import get_sticky_label
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task
from shoal_common.api.specs import Mount, ServiceSpec
from shoal_common.api.storage.databases import list_data_mounts
from shoal_common.api.storage.scratch_mounts import SCRATCH_DIRECTORIES
from shoal_common.api.storage.volume_options import is_local_volume


def _list_data_sources(spec: ServiceSpec) -> set[str]:
    return {mount.source for mount in list_data_mounts(spec.task_template.container)}


def uses_data_of(snapshot: Snapshot, task: Task, spec: ServiceSpec) -> bool:
    template = snapshot.template_of(task)
    if (template.stateful or task.status.anonymous_volumes) and template.service_name == spec.name:
        return True
    return any(
        mount.source in _list_data_sources(spec) for mount in list_data_mounts(template.spec.container)
    )


def map_lasting_data(spec: ServiceSpec) -> dict[str, str]:
    """Return the volume or host path at each path of the container, except for temporary files and caches."""
    return {
        normpath(mount.target): f"{mount.source} of {spec.name}" if _is_per_service(mount) else mount.source
        for mount in list_data_mounts(spec.task_template.container)
        if not _is_disposable(mount)
    }


def _is_per_service(mount: Mount) -> bool:
    return any(field in mount.source for field in (".Service.Name", ".Service.ID"))


def _is_disposable(mount: Mount) -> bool:
    if label := get_sticky_label(mount):
        return label == "false" and is_local_volume(mount)
    return normpath(mount.target) in SCRATCH_DIRECTORIES
