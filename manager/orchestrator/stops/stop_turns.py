"""Postpones a stop-first update's next stop if other replicas were lost while it was being prepared. Pure.

The parallelism is checked when a slot gets its new task, but pulling the image can take minutes. Only
replicas that are on their way back count here, because any other may need the update in order to recover. A
disruption budget has its own, stricter rule.
"""

from collections.abc import Set

from manager.orchestrator.context import ReconcileContext, Slots, filter_desired
from manager.queries.availability.serving import is_serving
from manager.queries.availability.update_order import get_update_config, should_start_first
from manager.queries.lifecycle.drift import is_task_unschedulable
from manager.queries.lifecycle.waiting_replicas import waits_for_node
from manager.store.indexes import Slot
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import TaskState, UpdateState


def find_postponed_slots(service: Service, slots: Slots, context: ReconcileContext) -> Set[Slot]:
    """Return the slots whose old task must keep serving, although their new task is prepared."""
    status, options = service.update_status, service.extensions
    parallelism = get_update_config(service).parallelism
    if status is None or status.state is not UpdateState.UPDATING or not parallelism:
        return frozenset()
    if options.stateful or options.companion_of or context.get_budget(service) is not None:
        return frozenset()
    desired = {slot: filter_desired(tasks) for slot, tasks in slots.items() if slot[1]}
    due = [slot for slot, tasks in desired.items() if _is_due(tasks, service, context)]
    if not due:
        return frozenset()
    progress = context.volatile.get_update_progress(service)
    serving = {
        slot for slot, tasks in desired.items() if any(is_serving(context.snapshot, task) for task in tasks)
    }
    returning = (
        slot
        for slot, tasks in desired.items()
        if tasks and slot not in serving and slot not in progress.failed
        if all(_is_returning(task, service, context) for task in tasks)
        if not waits_for_node(context.snapshot, service, slot[1])
    )
    # Replicas that the update adds have not been lost.
    lost = min(context.count_slots(returning), progress.peak_ready - context.count_slots(serving))
    return frozenset(due[max(0, parallelism - lost) :] if lost > 0 else ())


def _is_due(tasks: list[Task], service: Service, context: ReconcileContext) -> bool:
    """Return True if the slot has a serving old task and a prepared new one, and neither is evicted."""
    if len(tasks) != 2:
        return False
    new, old = sorted(tasks, key=lambda task: task.desired_state)
    return (
        new.state is new.desired_state is TaskState.READY
        and is_serving(context.snapshot, old)
        and context.is_up_to_date(new, service)
        and not context.is_up_to_date(old, service)
        and not should_start_first(context.snapshot, service, old.slot)
        and all(context.get_eviction_reason(task, service) is None for task in tasks)
    )


def _is_returning(task: Task, service: Service, context: ReconcileContext) -> bool:
    if task.is_ready:
        return True  # its node comes back, or it is replaced
    if task.quick_failures or is_task_unschedulable(task):
        return False
    return task.state is not TaskState.RUNNING or context.is_up_to_date(task, service)
