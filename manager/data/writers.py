"""Which earlier task must stop before its successor starts, where no pin keeps both on one node. Pure.

- A *sole writer* has data that another node could mount, or would find empty: a replica of a database, or
  a task with `--on-disconnect stop` that writes to a host path or a remote volume. A pinned task is no such
  writer, because its volume already keeps its replacement on the node.
- A *presumed writer* is an only replica of any image that writes to a host path or a remote volume. It waits
  only while its host answers, because containers outlive their daemon (`manager.volumes.host_watch`).
- A *removed server* is a database that is still shutting down on a directory of the new task.

The orchestrator asks `find_previous_writer` before a start, and the scheduler `awaits_removed_server` before
an assignment. Servers that are all meant to run don't take turns, so `manager.data.directories` keeps them
apart.
"""

from collections.abc import Container, Iterable, Iterator, Sequence

from manager.data.external_volumes import is_node_volume
from manager.data.fencing import get_fence_timeout
from manager.data.pins import has_local_data
from manager.data.shareable_mounts import writes_outside_node
from manager.data.volumes import get_pinned_volumes, is_slot_pinned
from manager.store.memo import cache_latest
from manager.store.sidecars import find_main_service
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task, Template
from shoal_common.api.services.fencing import ON_DISCONNECT_STOP
from shoal_common.api.specs import ContainerSpec
from shoal_common.api.states import NodeState, TaskState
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


def may_have_started(task: Task) -> bool:
    """Return True if the task's node may have been told to start it, and has not reported its end."""
    return TaskState.ASSIGNED <= task.state <= TaskState.RUNNING and task.desired_state > TaskState.READY


def _is_on_down_node(snapshot: Snapshot, task: Task) -> bool:
    node = snapshot.nodes.get(task.node_id)
    return node is not None and node.status.state is NodeState.DOWN


def blocks_successor(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task's data forbids a successor for as long as the task may be running."""
    return is_sole_writer(snapshot, task) or _awaits_host(snapshot, task)


def is_host_presumed_up(node: Node | None) -> bool:
    """Return True if the node is down, and its presumed writers wait for its host to stop answering."""
    return node is not None and node.status.outage is not None and node.status.outage.host_presumed_up


def has_presumed_writer(snapshot: Snapshot, node_id: Id) -> bool:
    tasks = snapshot.tasks_on(node_id).values()
    return any(may_have_started(task) and is_presumed_writer(snapshot, task) for task in tasks)


def is_presumed_writer(snapshot: Snapshot, task: Task) -> bool:
    """Return True for an only replica whose replacement could write to the same files, if no pin stops it."""
    if not task.slot or not writes_outside_node(snapshot, task):
        return False
    # A removed service may be created again. Only an only replica waits for its tasks.
    service = snapshot.services.get(task.service_id)
    is_alone = service is None or _has_one_main_replica(snapshot, service)
    return is_alone and not get_pinned_volumes(snapshot, task)


def _has_one_main_replica(snapshot: Snapshot, service: Service) -> bool:
    """A sidecar has as many replicas as its main service."""
    template = snapshot.templates.get((service.id, service.template_version))
    main = None if template is None else find_main_service(snapshot, template)
    return has_one_replica((main or service).spec)


def _awaits_host(snapshot: Snapshot, task: Task) -> bool:
    return is_host_presumed_up(snapshot.nodes.get(task.node_id)) and is_presumed_writer(snapshot, task)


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


def _may_share_data(snapshot: Snapshot, task: Task) -> bool:
    mounts = list_data_mounts(snapshot.template_of(task).spec.container)
    return not all(is_node_volume(snapshot, task, mount) for mount in mounts)


# -- earlier tasks of a replica ------------------------------------------------------------------------------
def find_previous_writer(snapshot: Snapshot, service: Service, slot: int) -> Task | None:
    """Return a task that must stop before the slot starts another one, or None."""
    if not slot or not service.spec.task_template.container.mounts:
        return None
    return _find_sole_writer(snapshot, service, slot) or _find_presumed_writer(snapshot, service)


def _find_presumed_writer(snapshot: Snapshot, service: Service) -> Task | None:
    """An only replica can change slots, and its service can be removed and created again."""
    if not _has_one_main_replica(snapshot, service):
        return None
    writers = (
        task
        for node in filter(is_host_presumed_up, snapshot.nodes.values())
        for task in snapshot.tasks_on(node.id).values()
        if snapshot.template_of(task).service_name == service.spec.name
        if may_have_started(task) and is_presumed_writer(snapshot, task)
    )
    return min(writers, key=lambda task: task.id, default=None)


def _find_sole_writer(snapshot: Snapshot, service: Service, slot: int) -> Task | None:
    is_server = bool(list_database_mounts(service.spec))
    if not is_server and service.extensions.on_disconnect != ON_DISCONNECT_STOP:
        return None
    if is_slot_pinned(snapshot, service, slot):
        return None
    if is_server:
        tasks = [*_iter_same_replica(snapshot, service, slot)]
    else:
        tasks = [
            task for task in snapshot.tasks_of_slot(service.id, slot) if _is_on_down_node(snapshot, task)
        ]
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
    return not is_stranded or _is_on_down_node(snapshot, task)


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


# -- removed services ----------------------------------------------------------------------------------------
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
        if task.node_id in snapshot.nodes and not _is_on_down_node(snapshot, task)
        for other in _list_directories(snapshot.template_of(task).spec.container)
        for directory in directories
    )


def _list_directories(container: ContainerSpec) -> list[DataDirectory]:
    """Return the directories of a server or a tool whose names are the same for every replica."""
    directories = recognize_database(container).list_directories(Protection.AWAIT_REMOVED_SERVER)
    return [directory for directory in directories if "{{" not in directory.source]


def _iter_removed_tasks(snapshot: Snapshot) -> Iterator[Task]:
    for service_id in _list_removed_services(snapshot.indexes.by_service, snapshot.services):
        yield from snapshot.tasks_of(service_id).values()


@cache_latest
def _list_removed_services(with_tasks: Iterable[Id], services: Container[Id]) -> Sequence[Id]:
    return [service_id for service_id in with_tasks if service_id not in services]
