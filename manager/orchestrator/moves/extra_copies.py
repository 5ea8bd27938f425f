"""Starts an extra copy of a task on a silent node, where a second copy is harmless. Pure.

A silent node keeps its tasks, so a service that runs nowhere else would be away until the node is down. If
the service already allows two copies, each of its slots gets another task at once, and keeps both until the
silence ends:

- If the node is back with its task, the copy is drained and removed.
- Otherwise the copy is an ordinary task, which `roles` prefers to a lost or failed one.

A copy that fails is not restarted, because the original may be working.
"""

from math import inf

from manager.data.needs import has_writable_mounts
from manager.data.volumes import has_local_volumes
from manager.jobs.states import get_effective_mode
from manager.orchestrator.context import ReconcileContext, filter_desired
from manager.orchestrator.decisions import CreateReason, Step, StopReason, stop
from manager.orchestrator.new_tasks import create
from manager.queries.availability.retries import forbids_retry
from manager.queries.availability.serving import is_serving
from manager.queries.availability.update_order import should_start_first
from manager.queries.lifecycle.policies import is_updating
from manager.queries.nodes.silence import is_on_silent_node
from manager.store.indexes import Slot
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.fencing import ON_DISCONNECT_STOP
from shoal_common.api.specs import Mode
from shoal_common.api.states import TaskState

RECHECK_INTERVAL = 1.0
"""Seconds between checks of the facts outside a slot: heartbeats, and the tasks on other nodes."""


def plan(slot: Slot, tasks: tuple[Task, ...], service: Service, context: ReconcileContext) -> Step:
    """Start or remove the slot's extra copy. The slot's other rules then wait a pass."""
    snapshot, desired = context.snapshot, filter_desired(tasks)
    for copy in desired:
        if (original := _find_original(snapshot, copy)) is None:
            continue
        if _is_redundant(copy, original, service, context):
            return stop([copy], StopReason.COPY_NOT_NEEDED, remove=True)
        context.requeue_at(context.timestamp.monotonic + RECHECK_INTERVAL, slot)
    if len(desired) != 1 or not is_on_silent_node(snapshot, task := desired[0]):
        return []
    if not _allows_copy(task, service, context):
        return []
    key = (service.id, task.node_id)
    if key not in context.needs_copy:
        context.needs_copy[key] = not _serves_elsewhere(snapshot, service.id) and _can_leave(task, context)
    if not context.needs_copy[key]:
        context.requeue_at(context.timestamp.monotonic + RECHECK_INTERVAL, slot)
        return []
    return create(service, slot, TaskState.RUNNING, CreateReason.EXTRA_COPY, context, stands_in_for=task.id)


def is_standing_by(task: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if the task is an extra copy, and its original still holds the slot."""
    original = _find_original(context.snapshot, task)
    return original is not None and _holds_slot(original, service, context)


def _find_original(snapshot: Snapshot, copy: Task) -> Task | None:
    original = snapshot.tasks.get(copy.stands_in_for) if copy.stands_in_for else None
    return original if original is not None and original.is_desired else None


def _holds_slot(original: Task, service: Service, context: ReconcileContext) -> bool:
    return original.is_ready and context.get_eviction_reason(original, service) is None


def _is_redundant(copy: Task, original: Task, service: Service, context: ReconcileContext) -> bool:
    if not _holds_slot(original, service, context):
        return copy.state.is_terminal  # its failure must not count against the restart policy
    if context.get_eviction_reason(copy, service) is not None:
        return True
    if is_on_silent_node(context.snapshot, original):
        return False
    # A host that has rebooted is back before it reports that its tasks are gone.
    return not copy.node_id or context.has_heartbeat(original.node_id, -inf)


def _allows_copy(task: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if a second copy of the task on another node is harmless, and would serve the same."""
    snapshot, options = context.snapshot, service.extensions
    template, stored = snapshot.template_of(task), snapshot.services[service.id]
    return (
        get_effective_mode(service) is Mode.REPLICATED
        and should_start_first(snapshot, service, task.slot)
        and not (has_writable_mounts(template) or has_local_volumes(template))
        and options.on_disconnect != ON_DISCONNECT_STOP
        and not forbids_retry(snapshot, task)
        and options.primary is None
        # A sidecar stays with the original.
        and not (template.companion_of or find_sidecars(snapshot, service.id))
        # A copy that can't start must not fail a rollout.
        and not (is_updating(stored) or stored.canaries is not None)
        and context.is_up_to_date(task, service)
        and _holds_slot(task, service, context)
        and not context.get_wait_reason(service)
    )


def _serves_elsewhere(snapshot: Snapshot, service_id: Id) -> bool:
    """Return True if the service has a ready task, other than an extra copy, on a node that responds."""
    return any(
        is_serving(snapshot, task) and _find_original(snapshot, task) is None
        for task in snapshot.select_tasks(service_id, lambda task: task.is_desired and task.is_ready)
    )


def _can_leave(task: Task, context: ReconcileContext) -> bool:
    """Return True if another node can run the task, and every service on its node that it may need.

    A node without its daemon doesn't learn the copy's address, so a database there couldn't reply to the
    copy, although it still serves the original.
    """
    snapshot, needed = context.snapshot, [task]
    neighbors = {
        other.service_id: other
        for _, other in sorted(snapshot.tasks_on(task.node_id).items())
        if other.is_ready
        and other.desired_state is TaskState.RUNNING
        and other.service_id in snapshot.services
        and other.service_id != task.service_id
    }
    while needed:
        current = needed.pop()
        service = snapshot.services[current.service_id]
        if current is not task and not _allows_copy(current, service, context):
            return False
        if all(snapshot.nodes[node_id].is_silent for node_id in context.list_eligible_nodes(service)):
            return False
        networks = _get_networks(snapshot, current)
        connected = [key for key, other in neighbors.items() if networks & _get_networks(snapshot, other)]
        for other in map(neighbors.pop, connected):
            if not _serves_elsewhere(snapshot, other.service_id):
                needed.append(other)
    return True


def _get_networks(snapshot: Snapshot, task: Task) -> set[Id]:
    return {network.target for network in snapshot.template_of(task).spec.networks}
