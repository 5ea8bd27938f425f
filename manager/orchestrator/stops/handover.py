"""Stop-first handovers: a serving task keeps its traffic until its successor can follow at once. Pure.

Marking a task for shutdown takes its traffic, and its successor starts only after it has stopped. So the task
is not marked while its node or engine is unresponsive, or before the successor's node has the image.

`slots` already prepares an update's new task first. This module does the same for an eviction, and holds both
for the engine. An eviction waits until the progress deadline at most, because a drain must empty the node. An
update waits for as long as the engine hangs: at its deadline it fails, and an outage would not help it.

An eviction's successor is an ordinary task that is held at READY. If the eviction is canceled, `slots` shuts
it down as a duplicate, and if the old task exits, `slots` starts it, unless the task has finished its work.
"""

from manager.data.volumes import stays_with_data
from manager.orchestrator.context import ReconcileContext, filter_desired
from manager.orchestrator.decisions import CreateReason, Step, StopReason, Wait, WaitReason, stop
from manager.orchestrator.new_tasks import create
from manager.orchestrator.volatile_state import HandoverWait
from manager.queries.availability.disruption import decide_disruption, is_forced_drain, is_reported_ready
from manager.queries.availability.update_order import should_start_first
from manager.queries.lifecycle.drift import EvictionReason, is_task_unschedulable, may_be_running
from manager.queries.lifecycle.evictions import is_overdue, must_leave, should_move_start_first
from manager.queries.lifecycle.policies import allows_clean_exit, get_restart_policy
from manager.queries.nodes.maintenance import get_node_reboot
from manager.queries.nodes.silence import is_on_silent_node
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service, Task
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.deployments import DEFAULT_PROGRESS_DEADLINE
from shoal_common.api.states import TaskState

MIN_RETRY_DELAY, MAX_RETRY_DELAY = 1.0, 60.0
"""Bounds of the seconds between attempts to prepare a successor. The delay doubles with each attempt."""
RESCHEDULING_GRACE_PERIOD = 5.0
"""Seconds for the scheduler to place a successor that was unschedulable while the engine was unresponsive."""


def plan(slot: Slot, tasks: tuple[Task, ...], service: Service, context: ReconcileContext) -> Step:
    """Advance the slot's handover. Without one, there is no decision, and the rules of `slots` apply."""
    if needless := _find_needless_successors(tasks, service, context):
        return stop(needless, StopReason.WORK_DONE, remove=True)
    if overdue := _find_overdue_task(tasks, service, context):
        return stop([overdue], StopReason.DRAIN_DEADLINE)
    old = _find_outgoing_task(context.snapshot, tasks)
    if old is None or context.must_release_volume(old):
        return []
    held = [task for task in filter_desired(tasks) if task is not old]
    successor = next((task for task in held if _can_succeed(task, service, context)), None)
    reason = context.get_eviction_reason(old, service)
    if reason is EvictionReason.NODE_INELIGIBLE and _can_prepare_elsewhere(old, service, context):
        decisions = _advance_eviction(slot, old, successor, service, context)
    elif reason is None and successor and _hold_update(old, successor, service, context):
        decisions = [Wait(old, WaitReason.SUCCESSOR)]
    else:
        context.volatile.handovers.pop(old.id, None)  # a wait for the budget doesn't use up the deadline
        return []
    if successor and not successor.state.is_terminal and _is_unstoppable(context.snapshot, old):
        decisions.append(wait_for_stop(context.snapshot, successor, old))
    return decisions + stop((task for task in held if task is not successor), StopReason.REPLACED)


def wait_for_stop(snapshot: Snapshot, task: Task, old: Task) -> Wait:
    """Return the wait of a task that starts only after `old` has stopped."""
    if (
        old.state is not TaskState.RUNNING
        or not may_be_running(snapshot, old)
        or not _is_unstoppable(snapshot, old)
    ):
        return Wait(task, WaitReason.PREDECESSOR, blocker=old)
    node = snapshot.nodes[old.node_id]
    subject = "node" if node.is_silent else "the container engine on"
    detail = f"{WaitReason.PREDECESSOR.value}; {subject} {node.called} is not responding"
    return Wait(task, WaitReason.ENGINE, detail, old)


def _find_outgoing_task(snapshot: Snapshot, tasks: tuple[Task, ...]) -> Task | None:
    """Return the slot's serving task, unless another has started or is part of a start-first move."""
    desired = filter_desired(tasks)
    started = [task for task in desired if task.desired_state > TaskState.READY]
    if len(started) != 1 or started[0].desired_state is not TaskState.RUNNING:
        return None
    is_moving = any(task.replaces == started[0].id for task in desired)
    return started[0] if not is_moving and is_reported_ready(snapshot, started[0]) else None


def _find_needless_successors(
    tasks: tuple[Task, ...], service: Service, context: ReconcileContext
) -> list[Task]:
    """Return the held tasks that would repeat the work of a one-shot task that has just completed."""
    for old in tasks:
        if (
            old.desired_state is TaskState.RUNNING
            and old.state is TaskState.COMPLETE
            and not (old.was_interrupted or old.main_task_id)
            and context.is_up_to_date(old, service)
            and allows_clean_exit(get_restart_policy(service.spec.task_template, service))
        ):
            return [task for task in tasks if task.desired_state is TaskState.READY and not task.replaces]
    return []


def _can_succeed(task: Task, service: Service, context: ReconcileContext) -> bool:
    return context.is_up_to_date(task, service) and context.get_eviction_reason(task, service) is None


def _is_unstoppable(snapshot: Snapshot, task: Task) -> bool:
    node = snapshot.nodes[task.node_id]
    return node.description.engine_unavailable or node.is_silent


# -- updates -------------------------------------------------------------------------------------------------
def _hold_update(old: Task, successor: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if a stop-first update must wait for the old task's engine, or for a silent node."""
    snapshot, recoveries = context.snapshot, context.volatile.engine_recovered_at
    if successor.state.is_terminal or context.is_up_to_date(old, service):
        return False
    is_stuck = _is_unstoppable(snapshot, old) or is_on_silent_node(snapshot, successor)
    if is_stuck and not should_start_first(snapshot, service, old.slot, old.node_id):
        recoveries[old.id] = None
        return True
    if old.id not in recoveries or not is_task_unschedulable(successor):
        return False
    recovered_at = recoveries[old.id] = recoveries[old.id] or context.timestamp.monotonic
    return context.wait_until(recovered_at + RESCHEDULING_GRACE_PERIOD, slot_of(old))


# -- evictions -----------------------------------------------------------------------------------------------
def _find_overdue_task(tasks: tuple[Task, ...], service: Service, context: ReconcileContext) -> Task | None:
    """Return an evicted task that has waited for its replacement until the deadline.

    Under a disruption budget, a handover begins only when it is the task's turn, and has its own deadline.
    """
    snapshot, desired = context.snapshot, filter_desired(tasks)
    for task in desired if len(desired) > 1 else ():
        if task.state is not TaskState.RUNNING or task.main_task_id or not must_leave(snapshot, task):
            continue
        if context.get_eviction_reason(task, service) is None:
            continue
        if context.get_budget(service) is None or any(other.replaces == task.id for other in desired):
            if is_overdue(snapshot, task, context.timestamp.wall):
                return task
            context.requeue_at_deadline(task)
    return None


def _can_prepare_elsewhere(old: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if an evicted task is due to stop first, and its successor may run on another node."""
    snapshot = context.snapshot
    if not old.slot or old.main_task_id or stays_with_data(snapshot, service, old.slot):
        return False
    if is_forced_drain(snapshot, old.node_id) or should_move_start_first(snapshot, old):
        return False
    return not context.get_wait_reason(service) and is_within_budget(old, service, context)


def is_within_budget(old: Task, service: Service, context: ReconcileContext) -> bool:
    """Forecast the decision of `budget`, which would remove a successor that was prepared out of turn."""
    if (budget := context.get_budget(service)) is None:
        return True
    state = context.get_budget_state(budget)
    return decide_disruption(state, [old], planned=context.disruptions.stops, is_eviction=True).is_allowed


def _advance_eviction(
    slot: Slot, old: Task, successor: Task | None, service: Service, context: ReconcileContext
) -> Step:
    """Prepare a successor, retrying after failures, and then stop the old task."""
    snapshot, now = context.snapshot, context.timestamp.monotonic
    node_version = snapshot.nodes[old.node_id].spec_version
    wait = context.volatile.handovers.get(old.id)
    if wait is None or (successor is None and wait.node_version != node_version):
        wait = HandoverWait(node_version=node_version, since=now)
        context.volatile.handovers[old.id] = wait
    deadline = (
        wait.since + (service.extensions.update_progress_deadline or DEFAULT_PROGRESS_DEADLINE) / SECOND
    )

    decisions: Step = [Wait(old, WaitReason.HANDOVER)]
    if successor is None:
        last = max(snapshot.tasks_of_slot(*slot), key=lambda task: (task.created_at, task.id))
        rejections = last.quick_failures + 1 if last.was_rejected else 0
        # An eviction doesn't end a crash loop.
        crashes = min(old.quick_failures, context.volatile.count_quick_failures(old, context.timestamp))
        decisions += create(
            service,
            slot,
            TaskState.READY,
            CreateReason.EVICTION,
            context,
            restarts=old.restarts,
            quick_failures=rejections or crashes,
        )
        wait.failed_at = None
    elif not _is_worth_waiting(snapshot, old, successor):
        return stop([old], StopReason.EVICTED)
    elif not context.wait_until(deadline, slot):
        return stop([old], StopReason.DRAIN_DEADLINE)
    elif successor.state.is_terminal:
        wait.failed_at = wait.failed_at or now
        delay = min(max(wait.failed_at - wait.since, MIN_RETRY_DELAY), MAX_RETRY_DELAY)
        if not context.wait_until(wait.failed_at + delay, slot):
            decisions += stop([successor], StopReason.EXITED)
    return decisions


def _is_worth_waiting(snapshot: Snapshot, old: Task, successor: Task) -> bool:
    if is_task_unschedulable(successor):
        return False
    # A reboot ends the task even if the engine can't.
    is_stuck = _is_unstoppable(snapshot, old) and get_node_reboot(snapshot, old.node_id) is None
    return is_stuck or successor.state is not TaskState.READY or is_on_silent_node(snapshot, successor)


# -- explanations --------------------------------------------------------------------------------------------
def find_predecessor(snapshot: Snapshot, task: Task) -> Task | None:
    """Return the task that keeps serving while this one is held at READY, or None."""
    if task.desired_state is not TaskState.READY:
        return None
    return _find_outgoing_task(snapshot, snapshot.tasks_of_slot(*slot_of(task)))
