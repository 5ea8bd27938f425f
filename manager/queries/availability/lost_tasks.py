"""Which tasks wait for a down node instead of being replaced. Pure.

Silence doesn't show that a task has stopped, so two kinds of task keep their slot, like stateful replicas
(`identity`):

- A *sole writer* has data that another node could mount, or would find empty: a replica of a database, or
  a task with `--on-disconnect stop` that writes to a host path or a remote volume. A pinned task is no such
  writer, because its volume already keeps its replacement on the node.
- An *unrepeatable* task does work that its user doesn't want retried.

Every proof that such a task has stopped is written as a terminal state: its node's report, the end of its
lease (`manager.volumes.shared_storage`), or the removal of its node.
"""

from collections.abc import Iterator

from manager.data.external_volumes import is_node_volume
from manager.data.fencing import get_fence_timeout
from manager.data.pins import has_local_data
from manager.data.replicas import get_project_id
from manager.data.volumes import get_pinned_volumes, is_slot_pinned
from manager.queries.availability.identity import is_on_down_node
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service, Task, Template
from shoal_common.api.services.fencing import ON_DISCONNECT_STOP
from shoal_common.api.services.replicas import NO_RESTART_LABEL
from shoal_common.api.specs import ContainerSpec
from shoal_common.api.states import TaskState
from shoal_common.api.storage.databases import (
    DataDirectory,
    Protection,
    has_one_replica,
    list_data_mounts,
    list_database_mounts,
    list_server_mounts,
    recognize_database,
)
from shoal_common.api.storage.volume_options import is_local_volume


def is_held(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task may be running on a down node, and must not be replaced."""
    return (
        is_on_down_node(snapshot, task)
        and may_have_started(task)
        and (is_unrepeatable(snapshot, task) or is_sole_writer(snapshot, task))
    )


def may_have_started(task: Task) -> bool:
    """Return True if the task's node may have been told to start it, and has not reported its end."""
    return TaskState.ASSIGNED <= task.state <= TaskState.RUNNING and task.desired_state > TaskState.READY


# -- work that may not be retried ----------------------------------------------------------------------------
def is_unrepeatable(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task is still wanted, and its restart policy allows no further attempt."""
    return task.is_desired and forbids_retry(snapshot, task)


def forbids_retry(snapshot: Snapshot, task: Task) -> bool:
    service, template = snapshot.services.get(task.service_id), snapshot.template_of(task)
    # A sidecar follows its main task, and a pre-start hook has its own deadline.
    if service is None or task.main_task_id or service.hook_run is not None:
        return False
    policy = template.spec.restart_policy
    if policy is None:
        return service.runs is not None and service.runs.schedule is not None
    if service.job_status is not None:
        is_last_attempt = not policy.window and 0 < (policy.max_attempts or 0) <= task.restarts
        return policy.condition == "none" or is_last_attempt
    # In a project, this condition is also Compose's default.
    is_explicit = NO_RESTART_LABEL in template.service_labels or not get_project_id(snapshot, template)
    return policy.condition == "none" and is_explicit


# -- data with one writer ------------------------------------------------------------------------------------
def is_sole_writer(snapshot: Snapshot, task: Task) -> bool:
    """Return True if no successor may start while the task may be running, and no pin ensures that."""
    service, container = snapshot.services.get(task.service_id), snapshot.template_of(task).spec.container
    if not task.slot or not container.mounts:
        return False
    is_server = bool(
        list_server_mounts(container) if service is None else list_database_mounts(service.spec, container)
    )
    is_leased = _may_share_data(snapshot, task) and bool(get_fence_timeout(snapshot, task))
    return (is_server or is_leased) and not get_pinned_volumes(snapshot, task)


def awaits_lease(snapshot: Snapshot, task: Task) -> bool:
    """Return True if a held task is replaced after its lease, because other nodes may have its data."""
    template = snapshot.template_of(task)
    if template.stateful or not get_fence_timeout(snapshot, task) or is_unrepeatable(snapshot, task):
        return False
    return not has_local_data(snapshot, task)


def _may_share_data(snapshot: Snapshot, task: Task) -> bool:
    mounts = list_data_mounts(snapshot.template_of(task).spec.container)
    return not all(is_node_volume(snapshot, task, mount) for mount in mounts)


def find_previous_writer(snapshot: Snapshot, service: Service, slot: int) -> Task | None:
    """Return a task that must stop before the slot starts another one, or None."""
    if not slot or not service.spec.task_template.container.mounts:
        return None
    is_server = bool(list_database_mounts(service.spec))
    if not is_server and service.extensions.on_disconnect != ON_DISCONNECT_STOP:
        return None
    if is_slot_pinned(snapshot, service, slot):
        return None
    if is_server:
        tasks = [*_iter_same_replica(snapshot, service, slot)]
    else:
        tasks = [task for task in snapshot.tasks_of_slot(service.id, slot) if is_on_down_node(snapshot, task)]
    writers = (task for task in tasks if _may_write(snapshot, task) and is_sole_writer(snapshot, task))
    return min(writers, key=lambda task: task.id, default=None)


def _iter_same_replica(snapshot: Snapshot, service: Service, slot: int) -> Iterator[Task]:
    """Yield the tasks that may have the data of a database's replica. An only replica can change slots."""
    leftovers = _iter_leftovers(snapshot, snapshot.templates[service.id, service.template_version])
    yield from snapshot.tasks_of_slot(service.id, slot)
    yield from (task for task in leftovers if task.slot == slot or _may_inherit(snapshot, service, task))
    if has_one_replica(service.spec):
        yield from (
            task for task in snapshot.tasks_of(service.id).values() if _may_inherit(snapshot, service, task)
        )


def _may_inherit(snapshot: Snapshot, service: Service, task: Task) -> bool:
    """Return True if the service's only replica could mount what the task of another slot writes to."""
    template = snapshot.template_of(task)
    is_numbered = all(".Task.Slot" in mount.source for mount in list_server_mounts(template.spec.container))
    return has_one_replica(service.spec) and not is_numbered and not has_local_data(snapshot, task)


def _may_write(snapshot: Snapshot, task: Task) -> bool:
    node = snapshot.nodes.get(task.node_id)
    if node is None or not may_have_started(task):
        return False
    is_stranded = node.description.engine_unavailable and task.state < TaskState.STARTING
    return not is_stranded or is_on_down_node(snapshot, task)


def _iter_leftovers(snapshot: Snapshot, template: Template) -> Iterator[Task]:
    """Yield the tasks of removed services that have the template's name or one of its shared directories."""
    container = template.spec.container
    shared = {mount.source for mount in container.mounts if not is_local_volume(mount)}
    directories = [directory for directory in _list_directories(container) if directory.source in shared]
    for task in _iter_removed_tasks(snapshot):
        other = snapshot.template_of(task)
        if other.service_name == template.service_name or any(
            directory.overlaps(one)
            for one in _list_directories(other.spec.container)
            for directory in directories
        ):
            yield task


def _list_directories(container: ContainerSpec) -> list[DataDirectory]:
    directories = recognize_database(container).list_directories(Protection.AWAIT_REMOVED_SERVER)
    return [directory for directory in directories if "{{" not in directory.source]


def _iter_removed_tasks(snapshot: Snapshot) -> Iterator[Task]:
    for service_id in snapshot.indexes.by_service:
        if service_id not in snapshot.services:
            yield from snapshot.tasks_of(service_id).values()


def awaits_removed_server(snapshot: Snapshot, container: ContainerSpec) -> bool:
    """Return True while a removed service is still shutting down on one of the container's directories.

    A database writes its last data then, which a renamed successor would miss or overwrite.
    """
    if not (directories := _list_directories(container)):
        return False
    return any(
        directory.overlaps(other)
        for task in _iter_removed_tasks(snapshot)
        if TaskState.STARTING <= task.state <= TaskState.RUNNING
        if task.node_id in snapshot.nodes and not is_on_down_node(snapshot, task)
        for other in _list_directories(snapshot.template_of(task).spec.container)
        for directory in directories
    )
