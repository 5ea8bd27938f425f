"""When a task leaves a node that is drained, rebooted or no longer satisfies its constraints. Pure.

Each task moves in its service's update order. All of its waits are measured from the same start, and end at
the service's progress deadline or when the drain is forced. A job has the same deadline as in a rollout, and
the waits of its dependencies are measured from its end.
"""

from manager.data.volumes import stays_with_data
from manager.queries.availability.disruption import get_main_service, is_forced_drain
from manager.queries.availability.serving import Serving, get_serving
from manager.queries.lifecycle.deadlines import get_progress_timeout, is_job
from manager.queries.lifecycle.dependencies import get_pre_start_job, get_wait_reason
from manager.queries.lifecycle.drift import (
    EvictionReason,
    get_eviction_reason,
    get_placement_constraints,
    get_placement_version,
    has_exclusive_storage,
    is_task_unschedulable,
)
from manager.queries.services.lan import has_lan_address
from manager.store.indexes import slot_of
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.labels import DRAIN_ORDER
from shoal_common.api.objects import Task
from shoal_common.api.specs import SECOND, START_FIRST
from shoal_common.api.stacks.deployments import DEFAULT_PROGRESS_DEADLINE
from shoal_common.api.states import Availability, TaskState


def is_drained(snapshot: Snapshot, node_id: Id) -> bool:
    node = snapshot.nodes.get(node_id)
    return node is not None and node.spec.availability is Availability.DRAIN


def must_leave(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task's node is up, but is drained or no longer satisfies the task's constraints."""
    service = snapshot.services.get(task.service_id)
    if service is None:
        return False
    template = snapshot.templates.get((service.id, get_placement_version(snapshot, task, service)))
    constraints = get_placement_constraints(template.spec.placement if template else None)
    return get_eviction_reason(snapshot, task, constraints) is EvictionReason.NODE_INELIGIBLE


# -- the order within a slot ---------------------------------------------------------------------------------
def should_move_start_first(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task must leave its node, but keeps running until its replacement is ready.

    The node's `DRAIN_ORDER` label takes precedence over the service's update order. Without that label, a
    task also stops first if it has exclusive storage, or if no other node has room, because the node must
    become empty. The tasks of a stateful replica, or with an address on a LAN, never overlap.
    """
    main = snapshot.tasks.get(task.main_task_id, task)  # a sidecar moves with its main task
    if not must_leave(snapshot, main) or is_forced_drain(snapshot, task.node_id):
        return False
    service = snapshot.services[main.service_id]
    if snapshot.template_of(task).stateful or service.extensions.stateful:
        return False
    if has_lan_address(snapshot, service):
        return False
    if order := _get_requested_order(snapshot, task):
        return order == START_FIRST
    config = service.spec.update_config
    if config is None or config.order != START_FIRST or has_exclusive_storage(snapshot, service, main):
        return False
    return not _has_no_room(snapshot, main)


def _get_requested_order(snapshot: Snapshot, task: Task) -> str:
    labels = snapshot.nodes[task.node_id].spec.labels if is_drained(snapshot, task.node_id) else {}
    return labels.get(DRAIN_ORDER, "")


def _list_moves(snapshot: Snapshot, task: Task) -> list[Task]:
    """Return the attempts to start a replacement beside the task."""
    return [other for other in snapshot.tasks_of_slot(*slot_of(task)) if other.replaces == task.id]


def _has_no_room(snapshot: Snapshot, task: Task) -> bool:
    moves = (other for other in _list_moves(snapshot, task) if other.is_desired or other.is_reserve)
    return any(map(is_task_unschedulable, moves))


def is_staying(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task keeps serving without a deadline, because no replacement can start."""
    service = snapshot.services[task.service_id]
    if not task.slot or task.desired_state is not TaskState.RUNNING or service.extensions.stateful:
        return False
    if get_wait_reason(snapshot, service):
        return get_serving(snapshot, task) >= Serving.UNCONFIRMED
    return _is_start_first_requested(snapshot, task) and (
        _has_no_room(snapshot, task) or stays_with_data(snapshot, service, task.slot)
    )


def _is_start_first_requested(snapshot: Snapshot, task: Task) -> bool:
    return _get_requested_order(snapshot, task) == START_FIRST and should_move_start_first(snapshot, task)


# -- the deadline --------------------------------------------------------------------------------------------
def get_time_left(snapshot: Snapshot, task: Task, at: int) -> int:
    """Return the nanoseconds for which a task that must leave its node may still wait, or 0.

    If `at` is 0, the time is unknown, and no deadline has passed.
    """
    if is_forced_drain(snapshot, task.node_id):
        return 0
    if not at:
        return DEFAULT_PROGRESS_DEADLINE
    node, service = snapshot.nodes[task.node_id], snapshot.services[task.service_id]
    since = node.drained_at or max(node.updated_at, service.update_started_at)
    if _is_start_first_requested(snapshot, task):
        # The task stays while no node has room, so its replacement may have been placed much later.
        moves = _list_moves(snapshot, task)
        if not any(other.state.is_terminal for other in moves):
            since = max(since, min((other.state_since for other in moves if other.node_id), default=at))
    timeout = service.extensions.update_progress_deadline or DEFAULT_PROGRESS_DEADLINE
    for job in _list_awaited_jobs(snapshot, task):
        if job.state in (TaskState.COMPLETE, TaskState.FAILED):
            since = max(since, job.state_since)
        elif job.is_desired and job.state is TaskState.RUNNING:
            seconds = get_progress_timeout(snapshot, snapshot.services[job.service_id])
            timeout = max(timeout, round(seconds * SECOND))
    # A start that lies too far in the future comes from a leader with another clock.
    return since + timeout - at if abs(at - since) < timeout else 0


def _list_awaited_jobs(snapshot: Snapshot, task: Task) -> list[Task]:
    """Return the job tasks on the task's drained node that depend on it, and the task itself if it is one."""
    if not is_drained(snapshot, task.node_id):
        return []
    jobs = [task] if is_job(snapshot, snapshot.services[task.service_id]) else []
    for key in find_dependent_services(snapshot, get_owner(snapshot, task.service_id)):
        dependent = snapshot.services[key]
        for service in filter(None, (dependent, get_pre_start_job(snapshot, dependent))):
            if is_job(snapshot, service):
                jobs += (job for job in snapshot.tasks_of(service.id).values() if job.node_id == task.node_id)
    return jobs


def is_overdue(snapshot: Snapshot, task: Task, at: int) -> bool:
    """Return True if the task must leave its node now, even though its replacement is not ready."""
    return (
        must_leave(snapshot, task)
        and not get_time_left(snapshot, task, at)
        and not is_staying(snapshot, task)
    )


def find_dependent_services(snapshot: Snapshot, owner: Id) -> set[Id]:
    """Return the owners of the services that depend on `owner` or its sidecars, even indirectly."""
    found, unvisited = set[Id](), [owner]
    while unvisited:
        main_id = unvisited.pop()
        for member in (main_id, *find_sidecars(snapshot, main_id)):
            direct = snapshot.dependents_of(snapshot.services[member].spec.name)
            added = {get_owner(snapshot, other) for other in direct} - found - {owner}
            found |= added
            unvisited += added
    return found


def get_owner(snapshot: Snapshot, service_id: Id) -> Id:
    """Return the service that a sidecar or a pre-start job belongs to, or else the service itself."""
    service = snapshot.services.get(service_id)
    if service is None:
        return service_id
    if service.hook_run is not None:
        service = snapshot.services.get(service.hook_run.service_id, service)
    return get_main_service(snapshot, service).id
