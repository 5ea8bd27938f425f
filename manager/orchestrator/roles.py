"""The role of each task in its slot, from which `slots` decides what becomes of the task. Pure.

Roles are derived in every pass, and never stored. A slot has one current task at most, and one outgoing task
beside it. Canaries share a slot with stable tasks, and each of the two sets has its own roles.
"""

import enum

from manager.data.volumes import stays_with_data
from manager.orchestrator.context import ReconcileContext, filter_desired
from manager.orchestrator.moves import extra_copies
from manager.orchestrator.restarts import is_awaiting_retry, should_restart
from manager.orchestrator.stops import client_waits
from manager.queries.availability.serving import Serving, get_serving, is_serving
from manager.queries.availability.update_order import should_start_first
from manager.queries.lifecycle.dependencies import was_started
from manager.queries.lifecycle.drift import EvictionReason, is_canary, is_task_unschedulable
from manager.queries.lifecycle.evictions import should_move_start_first
from manager.queries.lifecycle.policies import get_restart_policy
from manager.store.indexes import Slot
from manager.store.sidecars import is_orphaned_sidecar
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import TaskState


class Role(enum.Enum):
    CURRENT = "holds the slot, or is about to"
    OUTGOING = "stays until the current task can take over"
    AWAITED = "stays beside the current task, for clients that can't learn of that one"
    SURPLUS = "another task holds the slot"
    EXITED = "has terminated, and the restart policy replaces it"
    FINAL = "has terminated, and only an update replaces it"
    RETRYING = "failed before it could start, and waits out its start delay"
    LOST = "its node is down or removed, or cannot start it"
    EVICTED = "must leave its node, and stops first"
    MOVING = "must leave its node, and serves until its replacement does"
    PINNED = "would be moving, but its data is on its node"
    STAND_IN = "an extra copy, whose original still holds the slot"
    RESERVE = "the previous version's last task, which answers if no other can"
    ENDED = "is stopping, or is retained as history"


RETAINED = (Role.CURRENT, Role.OUTGOING, Role.AWAITED)


def assign_roles(
    slot: Slot, tasks: tuple[Task, ...], service: Service, context: ReconcileContext
) -> list[tuple[Task, Role]]:
    """Return each task with its role, best task first."""
    awaiting_retry = _find_tasks_awaiting_retry(slot, tasks, service, context)
    roles: list[tuple[Task, Role]] = []
    retained: list[Task] = []
    replaced: Role | None = None  # the role of the task that gets a replacement
    has_terminal_task = False
    for task in _rank_tasks(tasks, service, context):
        eviction = context.get_eviction_reason(task, service)
        if eviction is EvictionReason.NODE_INELIGIBLE and task.id in awaiting_retry:
            eviction = None  # defer the eviction until the move is retried
        # A lost task whose replacement has terminated gets no second one.
        was_replaced = (
            has_terminal_task
            and eviction is EvictionReason.NODE_LOST
            and context.is_up_to_date(task, service)
        )
        if extra_copies.is_standing_by(task, service, context):
            role = Role.STAND_IN
        elif task.state.is_terminal and task.replaces in awaiting_retry:
            role = Role.RETRYING
        elif replaced is Role.MOVING:
            role = Role.SURPLUS  # it would outrank the moving task, even if it is not ready
        elif retained or replaced or was_replaced:
            role = _classify_old_task(task, retained, service, context, eviction)
        elif task.state.is_terminal:
            role, has_terminal_task = _classify_terminated(slot, task, service, context), True
        else:
            role = Role.CURRENT if eviction is None else _classify_evicted(task, eviction, service, context)
        roles.append((task, role))
        if role in RETAINED:
            retained.append(task)
        elif role in (Role.EXITED, Role.MOVING) or (slot[1] and role in (Role.LOST, Role.EVICTED)):
            replaced = role
    return roles + [
        (task, Role.RESERVE if task.is_reserve else Role.ENDED) for task in tasks if not task.is_desired
    ]


def split_tasks(tasks: tuple[Task, ...], service: Service) -> tuple[tuple[Task, ...], tuple[Task, ...]]:
    """Return a slot's (stable tasks, canaries)."""
    if service.canaries is None:
        return tasks, ()
    stable = tuple(task for task in tasks if not is_canary(task, service))
    return stable, tuple(task for task in tasks if is_canary(task, service))


def _classify_terminated(slot: Slot, task: Task, service: Service, context: ReconcileContext) -> Role:
    if is_awaiting_retry(slot, task, service, context):
        return Role.RETRYING
    policy = get_restart_policy(service.spec.task_template, service)
    return Role.EXITED if should_restart(policy, task, context) else Role.FINAL


def _classify_evicted(
    task: Task, reason: EvictionReason, service: Service, context: ReconcileContext
) -> Role:
    if reason is EvictionReason.NODE_LOST:
        return Role.LOST
    if not task.slot or not _should_serve_until_replaced(task, service, context):
        return Role.EVICTED
    return Role.PINNED if stays_with_data(context.snapshot, service, task.slot) else Role.MOVING


def _should_serve_until_replaced(task: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if an evicted task is ready and must keep serving until its replacement is ready.

    This applies to start-first drains, and while the service is blocked from starting new tasks.
    """
    may_serve = get_serving(context.snapshot, task) >= Serving.UNCONFIRMED
    if task.desired_state is not TaskState.RUNNING or not may_serve or context.must_release_volume(task):
        return False
    if is_orphaned_sidecar(context.snapshot, task) or service.extensions.stateful:
        return False
    return should_move_start_first(context.snapshot, task) or bool(context.get_wait_reason(service))


def _find_tasks_awaiting_retry(
    slot: Slot, tasks: tuple[Task, ...], service: Service, context: ReconcileContext
) -> set[Id]:
    """Return the IDs of tasks whose replacement failed to start. They are kept until the move is retried."""
    waiting = set()
    for replacement in filter_desired(tasks):
        if (
            replacement.replaces
            and replacement.state.is_terminal
            and is_awaiting_retry(slot, replacement, service, context)
        ):
            waiting.add(replacement.replaces)
    return waiting


def _rank_tasks(tasks: tuple[Task, ...], service: Service, context: ReconcileContext) -> list[Task]:
    """Sort the desired tasks, best first.

    In order of priority: not being replaced, up to date, reachable, not terminated, most advanced state,
    serving, ready, not evicted.
    """
    if len(desired := filter_desired(tasks)) < 2:
        return desired
    moving = {task.replaces for task in desired if not task.state.is_terminal}

    def rank(task: Task) -> tuple[bool, bool, bool, bool, int, int, bool, bool, str]:
        return (
            task.id in moving,
            not context.is_up_to_date(task, service),
            context.get_eviction_reason(task, service) is EvictionReason.NODE_LOST,
            task.state.is_terminal,
            -task.state,
            -get_serving(context.snapshot, task),
            not task.is_ready,
            context.get_eviction_reason(task, service) is not None,
            task.id,
        )

    return sorted(desired, key=rank)


# -- overlap of old and new tasks ----------------------------------------------------------------------------
def _classify_old_task(
    old: Task,
    retained: list[Task],
    service: Service,
    context: ReconcileContext,
    eviction: EvictionReason | None,
) -> Role:
    """Return the role of a task whose slot has a better one, or gets a new one in this pass."""
    snapshot = context.snapshot
    if _should_keep_on_down_node(old, retained, eviction):
        return Role.OUTGOING
    if _should_keep_for_move(snapshot, old, retained, eviction):
        is_evicted = eviction is EvictionReason.NODE_INELIGIBLE and is_task_unschedulable(retained[0])
        must_stop_first = is_evicted or _is_stop_first_move(retained[0], service, context)
        is_kept = not must_stop_first or _should_serve_until_replaced(old, service, context)
        return Role.OUTGOING if is_kept else Role.SURPLUS
    if eviction is EvictionReason.NODE_LOST or (eviction and not should_move_start_first(snapshot, old)):
        return Role.SURPLUS
    role = _classify_outdated_task(old, retained, service, context)
    return Role.SURPLUS if _would_displace_moving_task(snapshot, old, retained) else role


def _would_displace_moving_task(snapshot: Snapshot, old: Task, retained: list[Task]) -> bool:
    """Only one old task is kept. A task that is being moved ranks last, but wins if it serves more."""
    return any(
        get_serving(snapshot, source) > get_serving(snapshot, old)
        for task in (old, *retained)
        if (source := snapshot.tasks.get(task.replaces))
    )


def _should_keep_for_move(
    snapshot: Snapshot, old: Task, retained: list[Task], eviction_reason: EvictionReason | None
) -> bool:
    """Return True if the old task is being moved and its replacement does not serve yet."""
    if old.state.is_terminal or eviction_reason is EvictionReason.NODE_LOST or len(retained) != 1:
        return False
    return retained[0].replaces == old.id and not is_serving(snapshot, retained[0])


def _is_stop_first_move(new: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if a stop-first service's replacement was prepared early only because it was blocked."""
    if new.desired_state > TaskState.READY or new.start_after or service.rebalance is not None:
        return False
    return not should_start_first(context.snapshot, service, new.slot, new.node_id)


def _should_keep_on_down_node(
    old: Task, retained: list[Task], eviction_reason: EvictionReason | None
) -> bool:
    """Return True if the old task's node is down and its replacement is still unassigned.

    If no other node fits, shutting down the old task would only force a restart when its node recovers.
    """
    if old.state.is_terminal or eviction_reason is not EvictionReason.NODE_LOST or len(retained) != 1:
        return False
    return retained[0].state < TaskState.ASSIGNED


def _classify_outdated_task(
    old: Task, retained: list[Task], service: Service, context: ReconcileContext
) -> Role:
    """An update keeps the old task until the new one serves, or for stop-first, until that is prepared.

    `retained` is empty if the new task is created in this pass.
    """
    if old.state.is_terminal or context.is_up_to_date(old, service) or len(retained) > 1:
        return Role.SURPLUS
    if not should_start_first(context.snapshot, service, old.slot, old.node_id):
        is_kept = is_started_or_prepared(old) and all(
            is_unprepared(new, service, context) for new in retained
        )
        return Role.OUTGOING if is_kept else Role.SURPLUS
    if not all(context.is_up_to_date(new, service) for new in retained):
        return Role.SURPLUS
    if not any(is_serving(context.snapshot, new) for new in retained):
        return Role.OUTGOING
    return Role.AWAITED if client_waits.should_wait(old, service, context) else Role.SURPLUS


def is_started_or_prepared(task: Task) -> bool:
    """Return True if the task was allowed to start or is prepared, so the slot may be relying on it."""
    return was_started(task) or task.state is TaskState.READY


def is_unprepared(new: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if an update's new task is not yet prepared and is not blocked by the old task's resources.

    Only the node can verify that the image, host paths and runtime exist.
    """
    if new.desired_state > TaskState.READY or not context.is_up_to_date(new, service):
        return False
    if is_task_unschedulable(new):
        return bool(new.slot) and context.is_unschedulable(service)
    return new.state < TaskState.READY
