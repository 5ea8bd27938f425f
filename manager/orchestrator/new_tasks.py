"""Builds the tasks that the planners decide to create. Pure."""

from manager.data.replicas import choose_replica_hostname
from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.decisions import Create, CreateReason, Step
from manager.queries.lifecycle.policies import is_successor
from manager.queries.lifecycle.sidecar_slots import find_main_task, get_sidecar_template
from manager.store.indexes import Slot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import replica_count
from shoal_common.api.states import TaskState


def create(
    service: Service,
    slot: Slot,
    desired: TaskState,
    reason: CreateReason,
    context: ReconcileContext,
    *,
    start_after: int = 0,
    restarts: int = 0,
    quick_failures: int = 0,
    iteration: int = 0,
    replaces: Id = "",
    stands_in_for: Id = "",
) -> Step:
    """Create a task from the service's current template.

    If the service is blocked on a dependency, the task is prepared but not started. No task is created if
    that dependency is unschedulable, or if a sidecar has no main task.
    """
    snapshot = context.snapshot
    if context.should_release_resources(service):
        return []
    # READY lets the node pull the image and create the container while it waits.
    if TaskState.READY < desired < TaskState.SHUTDOWN and (
        context.get_wait_reason(service) or context.find_holder(service, slot)
    ):
        desired = TaskState.READY
    sidecar = get_sidecar_template(snapshot, service)
    main = sidecar and find_main_task(snapshot, sidecar, slot)
    if sidecar and not main:
        return []
    task = Task(
        id=context.generate_id(),
        service_id=service.id,
        template_version=service.template_version,
        slot=slot[1],
        node_id=slot[2],
        desired_state=desired,
        status=TaskStatus(timestamp=context.timestamp.wall, message="created"),
        job_iteration=iteration,
        restarts=restarts,
        start_after=start_after,
        quick_failures=quick_failures,
        is_reserve=reason is CreateReason.RESERVE,
        replaces=replaces,
        stands_in_for=stands_in_for,
        canary_of=0 if service.canaries is None else service.canaries.base_version,
        may_start=context.is_cleared_to_start(service),
        is_successor=is_successor(snapshot, service, slot),
        main_task_id=main.id if main else "",
        hostname=choose_replica_hostname(snapshot, service, slot),
        peer_count=replica_count(service.spec) if context.is_stateful(service) else 0,
        port_history=context.get_port_history(service),
        affinity_index=_choose_affinity_index(service, slot, context),
    )
    return [Create(task, reason, service)]


def create_skipped(service: Service, slot: Slot, context: ReconcileContext) -> Create:
    """Create a job task that is already complete, so that neither dependents nor clients wait for it."""
    message = f"skipped by a {'restore' if context.snapshot.is_inactive else 'rollback'}"
    task = Task(
        id=context.generate_id(),
        service_id=service.id,
        template_version=service.template_version,
        slot=slot[1],
        desired_state=TaskState.COMPLETE,
        status=TaskStatus(state=TaskState.COMPLETE, timestamp=context.timestamp.wall, message=message),
        job_iteration=service.job_iteration,
    )
    return Create(task, CreateReason.EMPTY_SLOT, service)


def _choose_affinity_index(service: Service, slot: Slot, context: ReconcileContext) -> int:
    """Return the lowest index that no live task in the slot has, so that those keep their sessions."""
    web = service.extensions.web or (service.endpoint.web if service.endpoint else None)
    if web is None or not web.sticky or context.is_stateful(service):
        return 0
    used = {
        task.affinity_index for task in context.snapshot.tasks_of_slot(*slot) if not task.state.is_terminal
    }
    return min(set(range(len(used) + 1)) - used)
