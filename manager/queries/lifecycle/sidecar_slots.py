"""Pairing of sidecar tasks with the tasks of their main service. Pure.

A sidecar mirrors its main service's slots, up to the sidecar's replica count. A sidecar task is created once
the main task is assigned to a node. It is replaced as soon as the main task exits or is marked for shutdown,
because it shares that task's network. See `shoal_common.api.services.sidecars`.
"""

from collections.abc import Iterator
from itertools import count

from manager.data.volumes import is_awaiting_volume_move
from manager.queries.lifecycle.drift import is_node_schedulable
from manager.store.indexes import Slot
from manager.store.sidecars import find_main_service, find_main_slots, find_main_tasks
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service, Task, Template
from shoal_common.api.services.exit_reasons import WAITING_FOR_SERVICE
from shoal_common.api.services.sidecars import get_debugged_task_id, is_one_off, parse_main_service
from shoal_common.api.specs import Mode, replica_count, service_mode
from shoal_common.api.states import NodeState, TaskState


def get_sidecar_template(snapshot: Snapshot, service: Service) -> Template | None:
    """Return the service's current template if the service is a sidecar, otherwise None."""
    template = snapshot.templates.get((service.id, service.template_version))
    if template is not None and template.companion_of:
        return template
    return None


def find_main_task(snapshot: Snapshot, sidecar: Template, slot: Slot) -> Task | None:
    """Return the main task for a new sidecar task in this slot, or None if none is assigned yet.

    During an update the main slot may hold two tasks. The one in the more advanced state is preferred.
    """
    candidates = []
    for task in find_main_tasks(snapshot, sidecar, slot):
        node = snapshot.nodes.get(task.node_id)
        if task.state < TaskState.ASSIGNED or node is None or node.status.state is not NodeState.READY:
            continue
        # A task that stays on a draining node until its volumes move still needs its sidecars.
        is_debugged = bool(get_debugged_task_id(sidecar.service_labels))
        if is_debugged or is_node_schedulable(node) or is_awaiting_volume_move(snapshot, task):
            candidates.append(task)
    return max(candidates, key=lambda task: (task.state, task.id), default=None)


def iter_slot_numbers(snapshot: Snapshot, service: Service, first_free: int) -> Iterator[int]:
    """Yield the slot numbers available to the service, in ascending order."""
    sidecar = get_sidecar_template(snapshot, service)
    for number in count(first_free):
        if sidecar is not None and not find_main_tasks(snapshot, sidecar, (service.id, number, "")):
            # Only a scan tells a gap from the end of the main service's slots.
            yield from (later for later in find_main_slots(snapshot, sidecar) if later > number)
            return
        yield number


def lacks_main_slot(snapshot: Snapshot, service: Service, slot: Slot) -> bool:
    """Return True if the service is a sidecar whose main service has all its replicas in other slots."""
    sidecar = get_sidecar_template(snapshot, service)
    main = None if sidecar is None else find_main_service(snapshot, sidecar)
    if sidecar is None or main is None or not slot[1] or find_main_tasks(snapshot, sidecar, slot):
        return False
    is_replicated = service_mode(main.spec) is Mode.REPLICATED
    return is_replicated and 0 < replica_count(main.spec) <= len(find_main_slots(snapshot, sidecar))


def explain_missing_sidecar_tasks(snapshot: Snapshot, service: Service) -> str:
    """Describe why a sidecar has fewer tasks than desired, or return an empty string."""
    sidecar = get_sidecar_template(snapshot, service)
    if sidecar is None:
        return ""
    main = find_main_service(snapshot, sidecar)
    if main is None:
        return f"{WAITING_FOR_SERVICE}{parse_main_service(sidecar.companion_of).name}, which does not exist"
    if is_one_off(service.spec):
        return "" if snapshot.tasks_of(service.id) else f"{WAITING_FOR_SERVICE}{main.spec.name}"
    if service_mode(service.spec) is not service_mode(main.spec):
        return (
            f"a sidecar must use the same mode as its main service, but service {main.spec.name} is "
            f"{service_mode(main.spec)}"
        )
    if service_mode(service.spec) is not Mode.REPLICATED:
        return ""
    numbers = find_main_slots(snapshot, sidecar)
    for number in numbers[: replica_count(service.spec)]:
        has_task = any(task.is_desired for task in snapshot.tasks_of_slot(service.id, number))
        if not has_task and find_main_task(snapshot, sidecar, (service.id, number, "")) is None:
            return f"waiting for {main.spec.name}.{number} to be scheduled"
    if len(numbers) < replica_count(service.spec):
        return (
            f"sidecar replicas are limited to {len(numbers)}, one for each task of service {main.spec.name}"
        )
    return ""
