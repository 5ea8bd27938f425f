"""Dry run of a node drain. Pure.

Runs the real orchestrator, allocator and scheduler in sequence on a snapshot in which the node is drained.
Nothing is proposed to Raft. An actual drain may break ties between nodes differently, or be affected by
concurrent changes.
"""

import enum
from collections.abc import Iterator, Sequence
from itertools import chain, count, groupby

from msgspec import Struct
from msgspec.structs import replace

from manager.allocator import plan as allocator
from manager.diagnostics.explain_budget import explain_held_task
from manager.orchestrator import plan as orchestrator
from manager.orchestrator.context import ReconcileKey
from manager.orchestrator.deadlines import get_progress_timeout, is_job
from manager.orchestrator.evictions import JOB_WAIT, RESERVE_WAIT, Turns, should_move_start_first
from manager.orchestrator.releases.update_deadline import format_timeout
from manager.orchestrator.stops.primary_order import ELECTION_TIMEOUT
from manager.orchestrator.volatile_state import ClockReading, VolatileState
from manager.queries.availability.reserves import is_relied_on
from manager.queries.services.sidecars import find_sidecars
from manager.queries.storage.volumes import (
    get_movable_volumes,
    get_pinned_volumes,
    is_awaiting_volume_move,
)
from manager.scheduler import plan as scheduler
from manager.scheduler.explain import NodeRejection, RejectionCache
from manager.store.apply import apply_change_set
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from manager.volumes.moves.plan import explain_blocked_evacuation, list_volumes_to_evacuate, plan_evacuation
from shoal_common.api.changes import Change, ChangeSet, Put
from shoal_common.api.errors import Internal
from shoal_common.api.ids import Id
from shoal_common.api.labels import DRAIN_FORCE, DRAIN_ORDER
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.specs import STOP_FIRST
from shoal_common.api.states import Availability, Kind, NodeState, TaskState
from shoal_common.api.storage.volumes import DRAIN_VOLUMES

PER_SERVICE = "per-service"
"""The order reported when none is specified and some services start their replacements first."""
MAX_NODES_PER_TASK = 10
"""Maximum number of node rejections listed for one task."""
UNLIMITED = 1 << 62
"""Disables the per-pass limits, because a dry run does not block the leader's controllers."""
FAR_FUTURE = 1 << 62
"""Creation time of simulated replacements, so that they sort after all existing tasks."""


class TaskOutcome(enum.StrEnum):
    """The effect of a drain on a task."""

    MOVES = "moves"
    STAYS = "stays"
    """The task keeps running, because no node can run its replacement."""
    HELD = "held"
    """The task keeps running until its service's disruption budget allows it to stop."""
    WAITS = "waits"
    """The task stops, and its replacement stays pending."""
    FINISHES = "finishes"
    """The task keeps running until it has finished its job."""
    ENDS = "ends"
    """The task stops without a replacement, because its service is global or it is a reserve."""


class DrainedTask(Struct, frozen=True, kw_only=True, gc=False):
    """The predicted outcome for one task on the drained node."""

    task: Task
    name: str
    outcome: TaskOutcome
    node_id: Id = ""
    """The node assigned to the replacement."""
    reason: str = ""
    """Why the replacement cannot be scheduled, or else what the task waits for."""
    nodes: tuple[NodeRejection, ...] = ()
    interrupts_job: bool = False


class DrainedService(Struct, frozen=True, kw_only=True, gc=False):
    """The predicted availability of a service that has ready tasks on the drained node."""

    service: Service
    running: int
    min_running: int
    """Number of ready tasks that keep running during the drain."""


class DrainPreview(Struct, frozen=True, kw_only=True, gc=False):
    order: str
    tasks: tuple[DrainedTask, ...]
    services: tuple[DrainedService, ...]
    """Services with ready tasks on the node, excluding jobs."""


def preview_drain(
    snapshot: Snapshot, node: Node, *, order: str = "", force: bool = False, moves_volumes: bool = False
) -> DrainPreview:
    """Predict the effect of draining `node`.

    `order` is stop-first or start-first. It defaults to the node's drain order label, then to each service's
    own order. `force` waits for nothing. With `moves_volumes`, tasks take their volumes along.
    """
    if moves_volumes:
        node = replace(node, spec=replace(node.spec, labels={**node.spec.labels, DRAIN_VOLUMES: "move"}))
    order = order or node.spec.labels.get(DRAIN_ORDER, "")
    tasks = [task for task in snapshot.tasks_on(node.id).values() if _is_active(task)]
    tasks = [task for task in tasks if not task.is_reserve or is_relied_on(snapshot, task)]
    tasks.sort(key=lambda task: (_format_task_name(snapshot, task), task.id))
    after, waits, kept = _run_drain(_mark_node_drained(snapshot, node, order, force=force), tasks)

    moved = _predict_volume_moves(after, node.id, tasks) if moves_volumes else {}
    stopped = {task_id for task_id, effect in moved.items() if effect.outcome is TaskOutcome.MOVES}

    service_ids = {task.service_id for task in tasks if _is_serving(snapshot, task)}
    services = [
        snapshot.services[service_id] for service_id in service_ids if service_id in snapshot.services
    ]
    services.sort(key=lambda service: service.spec.name)
    rejections = RejectionCache(after)
    if not order:
        order = PER_SERVICE if any(should_move_start_first(after, task) for task in tasks) else STOP_FIRST
    effects = [
        moved.get(task.id) or _predict_task_outcome(snapshot, after, task, rejections, waits[task.id])
        for task in tasks
    ]
    kept |= {
        one.task.id for one in effects if one.reason == RESERVE_WAIT and one.outcome is TaskOutcome.MOVES
    }
    return DrainPreview(
        order=order,
        tasks=tuple(replace(effect, interrupts_job=_interrupts_job(snapshot, effect)) for effect in effects),
        services=tuple(
            _predict_service_availability(snapshot, after, service, stopped, kept)
            for service in services
            if service.job_status is None
        ),
    )


def preview_departures(snapshot: Snapshot, after: Snapshot, node_id: Id) -> Iterator[DrainedTask]:
    """Predict which tasks leave a node that `after` has changed or removed, and which pending ones arrive."""
    tasks = [task for task in snapshot.tasks.values() if task.node_id in ("", node_id) and _is_active(task)]
    tasks.sort(key=lambda task: (_format_task_name(snapshot, task), task.id))
    slots, ids = sorted(set(map(slot_of, tasks))), (f"successor-{number:08}" for number in count(1))
    for _ in range(2):
        after = _schedule_replacements(_create_replacements(after, slots, ids), slots)
    rejections = RejectionCache(after)
    for task in (task for task in tasks if task.id in after.tasks):
        name, later = _format_task_name(snapshot, task), after.tasks[task.id]
        is_replaced = any(other.id not in snapshot.tasks for other in after.tasks_of_slot(*slot_of(task)))
        if not task.node_id:
            if later.node_id == node_id:
                yield DrainedTask(task=task, name=name, outcome=TaskOutcome.MOVES, node_id=node_id)
        elif is_replaced or not _is_active(later) or explain_held_task(after, later):
            yield _predict_task_outcome(snapshot, after, task, rejections, "")


# -- simulation ----------------------------------------------------------------------------------------------
def _mark_node_drained(snapshot: Snapshot, node: Node, order: str, *, force: bool) -> Snapshot:
    """Return a snapshot in which the node's availability is drain."""
    # The requested order overrides the node's label.
    labels = {key: value for key, value in node.spec.labels.items() if key != DRAIN_ORDER}
    if order:
        labels[DRAIN_ORDER] = order
    labels[DRAIN_FORCE] = "true" if force else "false"
    spec = replace(node.spec, availability=Availability.DRAIN, labels=labels)
    return _apply_changes(snapshot, [Put(object=replace(node, spec=spec), base=node.version)])


def _run_drain(snapshot: Snapshot, tasks: Sequence[Task]) -> tuple[Snapshot, dict[Id, str], set[Id]]:
    """Evict the tasks in the order of their turns, because those that leave first get the room.

    Returns the new snapshot, what each task waits for, and the tasks that wait for another replica.
    """
    turns, ids = Turns(snapshot, at=None), (f"successor-{number:08}" for number in count(1))
    waits, kept = {task.id: turns.explain_wait(task) for task in tasks}, set[Id]()

    def get_turn(task: Task) -> tuple[int, bool]:
        """A task's dependents include those of its dependents."""
        main = snapshot.tasks.get(task.main_task_id, task)
        return len(turns.list_dependents(main)), turns.is_last_replica(main)

    leaving = sorted((task for task in tasks if waits[task.id] != JOB_WAIT), key=get_turn)
    for (_, is_last), group in groupby(leaving, key=get_turn):
        due, now = [*group], Turns(snapshot, at=None)
        kept |= {
            task.id
            for task in due
            if is_last and now.is_last_replica(snapshot.tasks.get(task.main_task_id, task))
        }
        slots = sorted(set(map(slot_of, due)))
        # A start-first task stops only once its replacement has turned out to have no room.
        for _ in range(2):
            snapshot = _schedule_replacements(_create_replacements(snapshot, slots, ids), slots)
    return snapshot, waits, kept


def _create_replacements(snapshot: Snapshot, slots: Sequence[Slot], ids: Iterator[Id]) -> Snapshot:
    """Run the orchestrator, and return a snapshot with replacement tasks for `slots`."""
    keys: Sequence[ReconcileKey] = slots
    while keys:
        volatile = VolatileState(leader_since=-ELECTION_TIMEOUT)
        volatile.is_dry_run = True
        # Each reconcile pass is bounded and returns the keys that it did not process.
        plan = orchestrator.plan(
            snapshot,
            timestamp=ClockReading(monotonic=0),
            volatile=volatile,
            generate_id=ids.__next__,
            keys=keys,
        )
        snapshot, keys = _apply_changes(snapshot, plan.changes), plan.deferred
    return snapshot


def _schedule_replacements(snapshot: Snapshot, slots: Sequence[Slot]) -> Snapshot:
    """Run the allocator and scheduler on the unassigned tasks in `slots`, and return the new snapshot."""
    tasks = chain(*(snapshot.tasks_of_slot(*slot) for slot in slots))
    pending_ids = tuple(task.id for task in tasks if task.state < TaskState.ASSIGNED)
    items = [(Kind.TASK, task_id) for task_id in pending_ids]
    # The scheduler only considers tasks whose addresses are allocated.
    snapshot = _apply_changes(snapshot, allocator.plan(snapshot, items, limit=UNLIMITED).changes)
    return _apply_changes(
        snapshot,
        scheduler.schedule_tasks(snapshot, pending_ids, limit=UNLIMITED, max_visits=UNLIMITED).changes,
    )


def _apply_changes(snapshot: Snapshot, changes: Sequence[Change]) -> Snapshot:
    """Return the snapshot that the store would produce from `changes`."""
    # `apply` maintains the indexes that the next controller relies on.
    after, rejection = apply_change_set(
        snapshot, snapshot.version + 1, ChangeSet(at=FAR_FUTURE, changes=tuple(changes))
    )
    if rejection is not None:
        raise Internal(f"cannot simulate the drain: {rejection}")
    return after


# -- results -------------------------------------------------------------------------------------------------
def _predict_task_outcome(
    snapshot: Snapshot, after: Snapshot, task: Task, rejections: RejectionCache, wait: str
) -> DrainedTask:
    """Determine a task's outcome by comparing its slot before and after the drain."""
    name, is_still_active = _format_task_name(snapshot, task), _is_active(after.tasks[task.id])
    if wait == JOB_WAIT:
        timeout = get_progress_timeout(snapshot, snapshot.services[task.service_id])
        reason = f"its deadline is {format_timeout(timeout)}" if task.state is TaskState.RUNNING else ""
        return DrainedTask(task=task, name=name, outcome=TaskOutcome.FINISHES, reason=reason)
    if reason := explain_held_task(after, after.tasks[task.id]):
        return DrainedTask(task=task, name=name, outcome=TaskOutcome.HELD, reason=reason)
    other_tasks = [
        other
        for other in after.tasks_of_slot(*slot_of(task))
        if other.id != task.id and other.is_reserve == task.is_reserve
    ]
    replacements = sorted(filter(_is_active, other_tasks), key=lambda other: (other.created_at, other.id))
    if not replacements:
        # A task that keeps running without a replacement is pinned to a volume on this node.
        if not task.slot or not is_still_active:
            return DrainedTask(task=task, name=name, outcome=TaskOutcome.ENDS, reason=wait)
        names = ", ".join(get_pinned_volumes(snapshot, task))
        reason = f"pinned to this node by {f'volume {names}' if names else 'its data'}"
        return DrainedTask(task=task, name=name, outcome=TaskOutcome.STAYS, reason=reason)
    replacement = replacements[-1]
    if replacement.node_id:
        return DrainedTask(
            task=task, name=name, outcome=TaskOutcome.MOVES, node_id=replacement.node_id, reason=wait
        )
    return DrainedTask(
        task=task,
        name=name,
        outcome=TaskOutcome.STAYS if is_still_active else TaskOutcome.WAITS,
        reason=replacement.status.err,
        nodes=tuple(rejections.explain(replacement)[:MAX_NODES_PER_TASK])
        if replacement.state is TaskState.PENDING
        else (),
    )


def _interrupts_job(snapshot: Snapshot, effect: DrainedTask) -> bool:
    service = snapshot.services.get(effect.task.service_id)
    stops = effect.outcome in (TaskOutcome.MOVES, TaskOutcome.WAITS, TaskOutcome.ENDS)
    return (
        stops and effect.task.state is TaskState.RUNNING and service is not None and is_job(snapshot, service)
    )


def _predict_volume_moves(snapshot: Snapshot, node_id: Id, tasks: Sequence[Task]) -> dict[Id, DrainedTask]:
    """Start the moves off a drained node, and return the outcomes of the tasks that wait for them."""
    if snapshot.nodes[node_id].status.state is not NodeState.READY:
        return {}
    for name in list_volumes_to_evacuate(snapshot, snapshot.nodes[node_id]):
        snapshot = _apply_changes(snapshot, plan_evacuation(snapshot, name, name, avoid={}, at=FAR_FUTURE))
    effects = {}
    for task in tasks:
        if not is_awaiting_volume_move(snapshot, task):
            continue
        services = {task.service_id, *find_sidecars(snapshot, task.service_id)}
        group = (other for other in tasks if other.service_id in services and other.slot == task.slot)
        names = sorted({name for other in group for name in get_movable_volumes(snapshot, other)})
        volumes = (snapshot.volumes[name] for name in names if name in snapshot.volumes)
        target = next((volume.move.target for volume in volumes if volume.move), "")
        obstacles = (explain_blocked_evacuation(snapshot, name) for name in names)
        effects[task.id] = DrainedTask(
            task=task,
            name=_format_task_name(snapshot, task),
            outcome=TaskOutcome.MOVES if target else TaskOutcome.STAYS,
            node_id=target,
            reason=f"moves with volume {', '.join(names)}" if target else next(filter(None, obstacles), ""),
        )
    return effects


def _predict_service_availability(
    snapshot: Snapshot, after: Snapshot, service: Service, stopped: set[Id], kept: set[Id]
) -> DrainedService:
    serving = [task for task in snapshot.tasks_of(service.id).values() if _is_serving(snapshot, task)]
    return DrainedService(
        service=service,
        running=len(serving),
        min_running=sum(
            task.id in kept or _is_active(after.tasks[task.id]) for task in serving if task.id not in stopped
        ),
    )


def _is_active(task: Task) -> bool:
    return (task.is_desired or task.is_reserve) and not task.state.is_terminal


def _is_serving(snapshot: Snapshot, task: Task) -> bool:
    if task.is_reserve:
        return is_relied_on(snapshot, task)
    node = snapshot.nodes.get(task.node_id)
    is_reachable = node is not None and node.status.state is not NodeState.DOWN
    return is_reachable and _is_active(task) and task.is_ready


def _format_task_name(snapshot: Snapshot, task: Task) -> str:
    return f"{snapshot.template_of(task).service_name}.{task.slot or task.node_id}"
