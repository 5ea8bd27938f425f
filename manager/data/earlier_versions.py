"""Whether two versions of a service write to the same data, so that a rollback may be a downgrade. Pure."""

from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.storage.databases import list_data_mounts


def list_data_sources(spec: ServiceSpec) -> set[str]:
    return {mount.source for mount in list_data_mounts(spec.task_template.container)}


def uses_data_of(snapshot: Snapshot, task: Task, spec: ServiceSpec) -> bool:
    template = snapshot.template_of(task)
    if (template.stateful or task.status.anonymous_volumes) and template.service_name == spec.name:
        return True
    return any(mount.source in list_data_sources(spec) for mount in list_data_mounts(template.spec.container))
