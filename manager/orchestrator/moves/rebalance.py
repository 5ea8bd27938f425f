"""Rebalancing: moves a service's tasks from the most loaded nodes to the least loaded. Pure.

A rebalance is triggered by a user, or by the service's policy when a node joins. The request is stored on the
service, so it survives leader changes. Each move starts a replacement on another node and stops the old task
once the replacement is ready, so the number of ready tasks never drops.

A rebalance ends when the spread is even, when a replacement is unschedulable, or after as many moves as there
are tasks. Tasks pinned to a volume are never rebalanced.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from manager.data.volumes import has_one_writer, stays_with_data
from manager.orchestrator.context import ReconcileContext, Slots, filter_desired
from manager.orchestrator.decisions import CreateReason, Step, StopReason, WriteService, stop
from manager.orchestrator.new_tasks import create
from manager.queries.availability.serving import is_serving
from manager.queries.lifecycle.drift import is_task_unreachable, is_task_unschedulable
from manager.queries.lifecycle.policies import get_rebalance_parallelism, is_updating
from manager.queries.nodes.isolation import is_isolated
from manager.queries.services.lan import has_lan_address
from manager.store.indexes import Slot
from shoal_common.api.objects import Rebalance, Service, Task
from shoal_common.api.states import TaskState


def plan(service: Service, slots: Slots, context: ReconcileContext) -> Step:
    """Start or advance a rebalance. Any decision writes the service, so its update then waits a pass."""
    request = service.rebalance
    if request is None and service.id not in context.volatile.to_rebalance:
        return []
    is_exclusive = service.extensions.stateful or has_lan_address(context.snapshot, service)
    if is_exclusive or has_one_writer(context.snapshot, service, 1):
        return [] if request is None else _write(service, None)
    if request is None:
        return _maybe_start_rebalance(service, slots, context)
    has_new_node = (
        service.id in context.volatile.to_rebalance
        and get_rebalance_parallelism(context.snapshot, service) > 0
    )
    if has_new_node and request.moves_left < context.count_slots(slots):
        # Reset the move budget, which did not account for the new node.
        return _write(service, replace(request, moves_left=context.count_slots(slots)))

    # Cancel futile moves, even during an update.
    moving = {}
    for slot, tasks in slots.items():
        replacement = find_pending_replacement(tasks)
        if replacement is not None:
            moving[slot] = replacement
    futile = [
        replacement for slot, replacement in moving.items() if _is_move_futile(replacement, slots[slot])
    ]
    if futile:
        return stop(futile, StopReason.MOVE_CANCELED) + _write(service, None)

    if is_updating(service):
        return []
    placed = {slot: tasks for slot, tasks in slots.items() if _is_placed(tasks, context)}
    if any(slot not in moving and not _is_steady(tasks, context) for slot, tasks in placed.items()):
        return []  # wait until all tasks serve
    parallelism = min(request.parallelism - len(moving), request.moves_left)
    moves = _choose_moves(placed, moving, service, context, parallelism)
    if not moves:
        return [] if moving else _write(service, None)
    decisions: Step = []
    for slot, task in moves:
        decisions += create(
            service, slot, TaskState.RUNNING, CreateReason.REBALANCE, context, replaces=task.id
        )
    return decisions + _write(service, replace(request, moves_left=request.moves_left - len(moves)))


def _write(service: Service, request: Rebalance | None) -> Step:
    return [WriteService(replace(service, rebalance=request))]


def _is_placed(tasks: tuple[Task, ...], context: ReconcileContext) -> bool:
    for task in filter_desired(tasks):
        if not is_task_unschedulable(task) and not is_task_unreachable(context.snapshot, task):
            return True
    return False


def _maybe_start_rebalance(service: Service, slots: Slots, context: ReconcileContext) -> Step:
    """Start an automatic rebalance if a node joined, the policy allows it and the spread may be uneven."""
    parallelism = get_rebalance_parallelism(context.snapshot, service)
    if not parallelism:
        return []
    is_steady = all(_is_steady(tasks, context) for tasks in slots.values())
    if is_steady and not _choose_moves(slots, {}, service, context, 1):
        return []
    return _write(service, Rebalance(parallelism=parallelism, moves_left=context.count_slots(slots)))


def find_pending_replacement(tasks: tuple[Task, ...]) -> Task | None:
    """Return the replacement task of the slot's in-progress move, if any."""
    desired_tasks = filter_desired(tasks)
    ids = {task.id for task in desired_tasks}
    return next((task for task in desired_tasks if task.replaces in ids and not task.state.is_terminal), None)


def _is_move_futile(replacement: Task, tasks: tuple[Task, ...]) -> bool:
    """Return True if the replacement is unschedulable or was assigned to the old task's node."""
    if is_task_unschedulable(replacement):
        return True
    old = next(task for task in tasks if task.id == replacement.replaces)
    return bool(replacement.node_id) and replacement.node_id == old.node_id


def _is_steady(tasks: tuple[Task, ...], context: ReconcileContext) -> bool:
    desired_tasks = filter_desired(tasks)
    return len(desired_tasks) == 1 and is_serving(context.snapshot, desired_tasks[0])


def _choose_moves(
    slots: Slots, moving: Mapping[Slot, Task], service: Service, context: ReconcileContext, limit: int
) -> list[tuple[Slot, Task]]:
    """Select up to `limit` tasks to move, until per-node task counts differ by less than two.

    Each task is taken from the most loaded node, highest slot first, and counted toward the least loaded
    node.
    """
    if limit <= 0:
        return []
    eligible, table = context.list_eligible_nodes(service), context.get_table(service)
    nodes = [node_id for node_id in eligible if not is_isolated(context.snapshot.nodes[node_id])]
    locations = {slot: table.occupied[slot] for slot in context.expand_slots(slots).difference(slots)}
    locations |= {
        slot: (moving.get(slot) or filter_desired(tasks)[0]).node_id for slot, tasks in slots.items()
    }
    counts = dict.fromkeys(nodes, 0)
    movable: dict[str, list[Slot]] = {node_id: [] for node_id in nodes}
    unplaced = 0
    for slot in sorted(locations):
        if not (node_id := locations[slot]):
            unplaced += 1
        elif node_id in counts:
            counts[node_id] += 1
            if slot not in moving and not stays_with_data(context.snapshot, service, slot[1]):
                movable[node_id].append(slot)
    if not counts:
        return []

    def load(node_id: str) -> tuple[int, str]:
        return counts[node_id], node_id

    # Assume that the scheduler places unassigned tasks on the least loaded nodes.
    for _ in range(unplaced):
        counts[min(counts, key=load)] += 1
    moves: list[tuple[Slot, Task]] = []
    while len(moves) < limit:
        most_loaded, least_loaded = max(counts, key=load), min(counts, key=load)
        # With a difference of one, a move would only swap the imbalance.
        if counts[most_loaded] - counts[least_loaded] < 2 or not movable[most_loaded]:
            break
        slot = movable[most_loaded].pop()
        moves.append((slot, filter_desired(context.snapshot.tasks_of_slot(*slot))[0]))
        counts[most_loaded] -= 1
        counts[least_loaded] += 1
    return moves
