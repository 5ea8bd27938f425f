"""Lookups between main services and their sidecars. Pure.

See `shoal_common.api.services.sidecars`. Sidecar and main tasks are paired by slot. A sidecar task is bound
to one main task for its lifetime, because a container cannot change namespaces.
"""

from collections.abc import Mapping
from itertools import islice

from manager.store.indexes import Slot
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Template
from shoal_common.api.services.sidecars import get_debugged_task_id, is_one_off, parse_main_service
from shoal_common.api.specs import replica_count
from shoal_common.api.states import Kind, TaskState


def find_sidecars(snapshot: Snapshot, service_id: Id) -> Mapping[Id, Template]:
    """Return the current templates of the service's sidecars, keyed by service ID."""
    service = snapshot.services.get(service_id)
    if service is None:
        return {}
    sidecars = {}
    for dependent_id in snapshot.dependents_of(service.spec.name):
        if is_one_off(snapshot.services[dependent_id].spec):
            continue
        version = snapshot.services[dependent_id].template_version
        template = snapshot.templates.get((dependent_id, version))
        if template is not None and find_main_service(snapshot, template) is service:
            sidecars[dependent_id] = template
    return sidecars


def find_main_service(snapshot: Snapshot, template: Template) -> Service | None:
    """Return the main service, or None if it does not exist or the template is not a sidecar's."""
    if not template.companion_of:
        return None
    service = snapshot.get_by_name(Kind.SERVICE, parse_main_service(template.companion_of).name)
    return service if isinstance(service, Service) else None


def find_main_tasks(snapshot: Snapshot, template: Template, slot: Slot) -> list[Task]:
    """Return the main service's active tasks in the sidecar's slot, or the task that it debugs."""
    service = find_main_service(snapshot, template)
    if service is None:
        return []
    if task_id := get_debugged_task_id(template.service_labels):
        task = snapshot.tasks_of(service.id).get(task_id)
        return [task] if task is not None and can_host_sidecars(snapshot, task) else []
    _, number, node_id = slot
    return [
        task
        for task in snapshot.tasks_of_slot(service.id, number, node_id)
        if can_host_sidecars(snapshot, task)
    ]


def find_main_slots(snapshot: Snapshot, template: Template) -> list[int]:
    """Return the main service's active slot numbers in ascending order."""
    service = find_main_service(snapshot, template)
    if service is None:
        return []
    return sorted(
        {task.slot for task in snapshot.tasks_of(service.id).values() if can_host_sidecars(snapshot, task)}
    )


def has_sidecar_in_slot(snapshot: Snapshot, main_id: Id, sidecar_id: Id, slot: int) -> bool:
    """Return True if the sidecar has a task in the main service's slot, or would get one.

    A sidecar with fewer replicas takes the first slots. A stopped one is expected back in the first.
    """
    replicas = max(replica_count(snapshot.services[sidecar_id].spec), 1)
    if slot <= replicas or any(task.is_desired for task in snapshot.tasks_of_slot(sidecar_id, slot)):
        return True
    earlier = (
        number
        for number in range(1, slot)
        if any(task.is_desired for task in snapshot.tasks_of_slot(main_id, number))
    )
    return len(list(islice(earlier, replicas))) < replicas


def can_host_sidecars(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task can host sidecars: it is neither terminal nor being shut down."""
    return task.service_id in snapshot.services and task.is_desired and not task.state.is_terminal


def is_started_one_off(snapshot: Snapshot, task: Task) -> bool:
    """Return True for a one-off sidecar whose command may have run. It ends with its main task."""
    service = snapshot.services.get(task.service_id) if task.main_task_id else None
    return service is not None and is_one_off(service.spec) and task.state >= TaskState.STARTING


def is_orphaned_sidecar(snapshot: Snapshot, task: Task) -> bool:
    """Return True for a sidecar task whose main task has terminated or is being shut down."""
    if not task.main_task_id or is_started_one_off(snapshot, task):
        return False
    main = snapshot.tasks.get(task.main_task_id)
    return main is None or not can_host_sidecars(snapshot, main)
