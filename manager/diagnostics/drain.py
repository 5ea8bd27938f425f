"""Dry run of a node drain. Pure.

Runs the real orchestrator, allocator and scheduler in rounds on a snapshot in which the node is drained, with
nodes that do at once what they are told. Nothing is proposed to Raft. An actual drain may break ties between
nodes differently, or be affected by concurrent changes and by tasks that fail.
"""

import enum
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, count

from msgspec import Struct
from msgspec.structs import replace

from manager.allocator import plan as allocator
from manager.controlapi.storage.drains import give_up_carrying, plan_drain
from manager.data.carrying import list_stopped_data
from manager.data.node_copies import CopyKind, NodeCopy, list_node_copies
from manager.data.volumes import VolumeUsers, get_movable_volumes, get_pinned_volumes, is_awaiting_volume_move
from manager.orchestrator import dry_run
from manager.orchestrator.decisions import TURN_WAITS, Stop, Wait, WaitReason
from manager.queries.availability.reserves import is_relied_on
from manager.queries.lifecycle.deadlines import format_timeout, get_progress_timeout, is_job
from manager.queries.lifecycle.dependencies import find_blocking_dependency, get_wait_reason
from manager.queries.lifecycle.drift import is_node_down
from manager.queries.lifecycle.evictions import get_time_left, should_move_start_first
from manager.scheduler import plan as scheduler
from manager.scheduler.explain import NodeRejection, RejectionCache
from manager.store.apply import apply_change_set
from manager.store.indexes import Slot, slot_of
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from manager.volumes.moves.drains import (
    explain_blocked_evacuation,
    explain_excess,
    find_occupied_nodes,
    list_carried_volumes,
    list_volumes_to_evacuate,
    plan_cancellations,
    plan_evacuation,
)
from shoal_common.api.changes import Change, ChangeSet, Put, TaskChange
from shoal_common.api.errors import Internal
from shoal_common.api.ids import Id
from shoal_common.api.labels import DRAIN_FORCE, DRAIN_ORDER
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.specs import STOP_FIRST
from shoal_common.api.states import Availability, Kind, NodeState, TaskState
from shoal_common.api.storage.volume_transfer import VolumeInfo
from shoal_common.api.storage.volumes import DRAIN_VOLUMES, KEEP_VOLUMES, MOVE_VOLUMES

PER_SERVICE = "per-service"
"""The order reported when none is specified and some services start their replacements first."""
MAX_NODES_PER_TASK = 10
"""Maximum number of node rejections listed for one task."""
UNLIMITED = 1 << 62
"""Disables the per-pass limits, because a dry run does not block the leader's controllers."""
FAR_FUTURE = 1 << 62
"""Creation time of simulated replacements, so that they sort after all existing tasks."""
PAST_DEADLINES = FAR_FUTURE + FAR_FUTURE // 2
_REPORTED_STATES = {
    TaskState.READY: TaskState.READY,
    TaskState.RUNNING: TaskState.RUNNING,
    TaskState.COMPLETE: TaskState.RUNNING,
}
"""By desired state. Any other task stops."""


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
    volumes: tuple[str, ...] = ()
    """The volumes and host paths that move with the task."""


class DrainedService(Struct, frozen=True, kw_only=True, gc=False):
    """The predicted availability of a service that has ready tasks on the drained node."""

    service: Service
    running: int
    min_running: int
    """Number of ready tasks that keep running during the drain."""


class DrainedCopy(Struct, frozen=True, kw_only=True, gc=False):
    """The predicted outcome for one copy of a volume or host path on the drained node."""

    copy: NodeCopy
    node_id: Id = ""
    """The node to which it moves. Without one, it stays."""
    reason: str = ""
    """Why it can't move, if the drain tries."""
    is_movable: bool = False
    """True if it stays, but `--move-volumes` would try to move it."""


class DrainPreview(Struct, frozen=True, kw_only=True, gc=False):
    order: str
    tasks: tuple[DrainedTask, ...]
    services: tuple[DrainedService, ...]
    """Services with ready tasks on the node, excluding jobs."""
    copies: tuple[DrainedCopy, ...] = ()
    carried: tuple[str, ...] = ()
    """The volumes that move only if they are within the cluster's limit."""


def preview_drain(
    snapshot: Snapshot,
    node: Node,
    *,
    order: str = "",
    force: bool = False,
    moves_volumes: bool | None = None,
    sources: Mapping[str, VolumeInfo] = frozendict(),
) -> DrainPreview:
    """Predict the effect of draining `node`.

    `order` is stop-first or start-first. It defaults to the node's drain order label, then to each service's
    own order. `force` waits for nothing. `moves_volumes` is the value of `--move-volumes`, if it is given.
    `sources` has what the node has reported about the volumes in `DrainPreview.carried`.
    """
    order = order or node.spec.labels.get(DRAIN_ORDER, "")
    tasks = [task for task in snapshot.tasks_on(node.id).values() if _is_active(task)]
    tasks = [task for task in tasks if not task.is_reserve or is_relied_on(snapshot, task)]
    tasks.sort(key=lambda task: (_format_task_name(snapshot, task), task.id))
    drained = _mark_node_drained(snapshot, node, order, force=force, moves_volumes=moves_volumes)
    while True:
        course = _Course(drained, tasks)
        after, moving = course.snapshot, _start_moves(course.snapshot, node.id, sources)
        # The tasks of a volume that the drain gives up leave without it, and take room from the others.
        before, carried = drained.nodes[node.id], moving.nodes[node.id].carried
        if carried == before.carried:
            break
        drained = _apply_changes(
            drained,
            give_up_carrying(
                drained, before, {name: reason for name, reason in carried.items() if reason}, at=FAR_FUTURE
            ),
        )

    moved = (
        _predict_volume_moves(moving, tasks, course.before_deadlines)
        if node.status.state is NodeState.READY
        else {}
    )
    stopped = Counter(
        effect.task.service_id
        for effect in moved.values()
        if effect.volumes and _is_serving(snapshot, effect.task)
    )

    if not order:
        order = PER_SERVICE if any(should_move_start_first(after, task) for task in tasks) else STOP_FIRST
    effects = (moved.get(task.id) or course.predict_outcome(task) for task in tasks)
    serving = {task.service_id for task in tasks if _is_serving(snapshot, task)}
    services = sorted(
        filter(None, map(snapshot.services.get, serving)), key=lambda service: service.spec.name
    )
    return DrainPreview(
        order=order,
        tasks=tuple(replace(effect, interrupts_job=_interrupts_job(snapshot, effect)) for effect in effects),
        services=tuple(
            DrainedService(
                service=service,
                running=_count_serving(snapshot, service.id),
                min_running=min(
                    course.least[service.id], _count_serving(after, service.id) - stopped[service.id]
                ),
            )
            for service in services
            if service.job_status is None
        ),
        copies=tuple(_predict_copies(moving, node.id)),
        carried=tuple(_iter_carried(moving, node.id)),
    )


def preview_departures(snapshot: Snapshot, after: Snapshot, node_id: Id) -> Iterator[DrainedTask]:
    """Predict which tasks leave a node that `after` has changed or removed, and which pending ones arrive."""
    tasks = [task for task in snapshot.tasks.values() if task.node_id in ("", node_id) and _is_active(task)]
    tasks.sort(key=lambda task: (_format_task_name(snapshot, task), task.id))
    pending = sorted({slot_of(task) for task in tasks if not task.node_id})
    course = _Course(
        _schedule(after, pending), [task for task in tasks if task.node_id and task.id in after.tasks]
    )
    for task in (task for task in tasks if task.id in after.tasks):
        later = course.snapshot.tasks.get(task.id)
        if not task.node_id:
            if later and later.node_id == node_id:
                yield DrainedTask(
                    task=task,
                    name=_format_task_name(snapshot, task),
                    outcome=TaskOutcome.MOVES,
                    node_id=node_id,
                )
        elif not (later and _is_active(later)) or task.id in course.waits or course.find_replacement(task):
            yield course.predict_outcome(task)


# -- simulation ----------------------------------------------------------------------------------------------
def _mark_node_drained(
    snapshot: Snapshot, node: Node, order: str, *, force: bool, moves_volumes: bool | None
) -> Snapshot:
    """Return a snapshot in which the node's availability is drain."""
    # The requested order overrides the node's label.
    labels = {key: value for key, value in node.spec.labels.items() if key != DRAIN_ORDER}
    if order:
        labels[DRAIN_ORDER] = order
    labels[DRAIN_FORCE] = "true" if force else "false"
    if moves_volumes is not None:
        labels[DRAIN_VOLUMES] = MOVE_VOLUMES if moves_volumes else KEEP_VOLUMES
    drained, records = plan_drain(
        snapshot, node, replace(node.spec, availability=Availability.DRAIN, labels=labels)
    )
    snapshot = _apply_changes(snapshot, [*records, Put(object=drained, base=node.version)])
    # A drain that is under way may be forced, or told to leave the volumes. No deadline has passed.
    return _apply_changes(snapshot, plan_cancellations(snapshot, 0))


class _Course:
    """Plays the departure of some tasks, until nothing more happens in their slots."""

    def __init__(self, snapshot: Snapshot, tasks: Sequence[Task]) -> None:
        self.snapshot = self._start = snapshot
        self.waits: dict[Id, Wait] = {}
        """The budget's refusal for each task, or else its first wait for its turn."""
        self.least = {key: _count_serving(snapshot, key) for key in {task.service_id for task in tasks}}
        """The lowest number of serving tasks of each service."""
        self._slots = set(map(slot_of, tasks))
        self._ids = (f"successor-{number:08}" for number in count(1))
        self._play(0)
        self.before_deadlines = self.snapshot
        # The deadlines pass in their order, because a task that stops can keep a dependent from moving.
        for time_left in sorted(
            {get_time_left(snapshot, wait.task, FAR_FUTURE) for wait in self.waits.values()}
        ):
            self._play(FAR_FUTURE + time_left)
        self._play(PAST_DEADLINES)
        self._rejections = RejectionCache(self.snapshot)

    def _play(self, at: int) -> None:
        while self._play_round(at):
            pass

    def _play_round(self, at: int) -> bool:
        """Return True if anything has changed."""
        before, finished = self.snapshot, set[Id]()
        decisions, changes = dry_run.plan_slots(before, self._slots, at, self._ids.__next__)
        for wait in (decision for decision in decisions if isinstance(decision, Wait)):
            if wait.refusal:
                # When it may stop depends on how the other replicas fare.
                self.waits[wait.task.id] = wait
                self._slots.discard(slot_of(wait.task))
            elif wait.reason in TURN_WAITS:
                self.waits.setdefault(wait.task.id, wait)
                finished |= {wait.task.id} if wait.reason is WaitReason.JOB else set()
        after = _schedule(_apply_changes(before, changes), sorted(self._slots))
        for service_id in {decision.task.service_id for decision in decisions if isinstance(decision, Stop)}:
            self.least[service_id] = min(self.least[service_id], _count_serving(after, service_id))
        tasks = [task for slot in sorted(self._slots) for task in after.tasks_of_slot(*slot)]
        self.snapshot = _apply_changes(
            after, [*filter(None, (self._report(task, task.id in finished) for task in tasks))]
        )
        return any(before.tasks_of_slot(*slot) != self.snapshot.tasks_of_slot(*slot) for slot in self._slots)

    def _report(self, task: Task, is_finished: bool) -> TaskChange | None:
        """Return the status that the task's node would report next."""
        old = self._start.tasks.get(task.id)
        if (
            old
            and old.desired_state is task.desired_state is TaskState.RUNNING
            and not (old.replaces or is_finished)
        ):
            return None  # it may be an update's task that never becomes ready
        node = self._start.nodes.get(task.node_id)
        if node is None or is_node_down(node) or task.state < TaskState.ASSIGNED or task.state.is_terminal:
            return None
        state = (
            TaskState.COMPLETE
            if is_finished
            else _REPORTED_STATES.get(task.assigned_state, TaskState.SHUTDOWN)
        )
        status = replace(task.status, state=state, ready=state is TaskState.RUNNING, err="")
        return TaskChange(id=task.id, status=status) if state > task.state else None

    def find_replacement(self, task: Task) -> Task | None:
        others = self.snapshot.tasks_of_slot(*slot_of(task))
        candidates = (
            other for other in others if other.id != task.id and other.is_reserve == task.is_reserve
        )
        return max(
            filter(_is_active, candidates), key=lambda other: (other.created_at, other.id), default=None
        )

    def predict_outcome(self, task: Task) -> DrainedTask:
        snapshot, wait = self._start, self.waits.get(task.id)
        effect = partial(
            DrainedTask,
            task=task,
            name=_format_task_name(snapshot, task),
            reason=wait.message if wait else "",
        )
        later, replacement = self.snapshot.tasks.get(task.id), self.find_replacement(task)
        is_still_active = later is not None and _is_active(later)
        if wait and wait.reason is WaitReason.JOB:
            timeout = get_progress_timeout(snapshot, snapshot.services[task.service_id])
            reason = f"its deadline is {format_timeout(timeout)}" if task.state is TaskState.RUNNING else ""
            return effect(outcome=TaskOutcome.FINISHES, reason=reason)
        if wait and wait.refusal:
            return effect(outcome=TaskOutcome.HELD)
        if replacement is None and (main := snapshot.tasks.get(task.main_task_id)):
            # A sidecar gets its next task once its main task has been placed.
            return replace(self.predict_outcome(main), task=task, name=_format_task_name(snapshot, task))
        if replacement is None and not (task.slot and is_still_active):
            # The replacement of a blocked task gives way to a dependency that has no room.
            service = self.snapshot.services.get(task.service_id)
            reason = (
                get_wait_reason(self.snapshot, service)
                if service and task.slot and not task.is_reserve
                else ""
            )
            return (
                effect(outcome=TaskOutcome.WAITS, reason=reason)
                if reason
                else effect(outcome=TaskOutcome.ENDS)
            )
        if replacement is None:
            names = ", ".join(get_pinned_volumes(snapshot, task))
            return effect(
                outcome=TaskOutcome.STAYS,
                reason=f"pinned to this node by {f'volume {names}' if names else 'its data'}",
            )
        if replacement.node_id:
            return effect(outcome=TaskOutcome.MOVES, node_id=replacement.node_id)
        nodes = self._rejections.explain(replacement) if replacement.state is TaskState.PENDING else ()
        return effect(
            outcome=TaskOutcome.STAYS if is_still_active else TaskOutcome.WAITS,
            reason=replacement.status.err or replacement.status.message,
            nodes=tuple(sorted(nodes, key=lambda node: node.node_id == task.node_id)[:MAX_NODES_PER_TASK]),
        )


def _schedule(snapshot: Snapshot, slots: Sequence[Slot]) -> Snapshot:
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
def _interrupts_job(snapshot: Snapshot, effect: DrainedTask) -> bool:
    service = snapshot.services.get(effect.task.service_id)
    stops = effect.outcome in (TaskOutcome.MOVES, TaskOutcome.WAITS, TaskOutcome.ENDS)
    return (
        stops and effect.task.state is TaskState.RUNNING and service is not None and is_job(snapshot, service)
    )


def _start_moves(snapshot: Snapshot, node_id: Id, sources: Mapping[str, VolumeInfo]) -> Snapshot:
    """Return the snapshot in which each move off the drained node has started, or has failed to."""
    if snapshot.nodes[node_id].status.state is not NodeState.READY:
        return snapshot
    for name in list_volumes_to_evacuate(snapshot, snapshot.nodes[node_id]):
        if name in snapshot.volumes and snapshot.volumes[name].move:
            continue  # it leaves with an earlier volume
        group = VolumeUsers(snapshot).find_colocated(name) if name in sources else ()
        infos = {other: sources[other] for other in group if other in sources}
        refusal = next((info.problem for info in infos.values() if info.problem), "") or explain_excess(
            snapshot, {other: info.size for other, info in infos.items()}
        )
        avoid = {node_id: refusal} if refusal else find_occupied_nodes(snapshot, name)
        snapshot = _apply_changes(snapshot, plan_evacuation(snapshot, name, name, avoid=avoid, at=FAR_FUTURE))
    return snapshot


def _iter_carried(snapshot: Snapshot, node_id: Id) -> Iterator[str]:
    moves = (snapshot.volumes[name].move for name in list_carried_volumes(snapshot, snapshot.nodes[node_id]))
    move_ids = {move.id for move in moves if move is not None and move.is_drain}
    return (name for name, volume in snapshot.volumes.items() if volume.move and volume.move.id in move_ids)


def _predict_copies(snapshot: Snapshot, node_id: Id) -> Iterator[DrainedCopy]:
    node = snapshot.nodes[node_id]
    leaving = {*list_volumes_to_evacuate(snapshot, node)}
    asked = replace(node, spec=replace(node.spec, labels={DRAIN_VOLUMES: MOVE_VOLUMES}))
    stopped = (data.name for data in list_stopped_data(snapshot, node_id))
    movable = {*list_volumes_to_evacuate(snapshot, asked), *stopped} - leaving
    for copy in list_node_copies(snapshot, node):
        volume = snapshot.volumes.get(copy.name)
        if copy.kind not in (CopyKind.PRIMARY, CopyKind.LOCAL, CopyKind.EARLIER):
            yield DrainedCopy(copy=copy)
        elif copy.kind is CopyKind.PRIMARY and volume is not None and volume.move is not None:
            yield DrainedCopy(copy=copy, node_id=volume.move.target)
        elif copy.name in leaving:
            reason = f"node {node.called} is down" if is_node_down(node) else ""
            yield DrainedCopy(copy=copy, reason=reason or explain_blocked_evacuation(snapshot, copy.name))
        else:
            yield DrainedCopy(
                copy=copy, reason=node.carried.get(copy.name, ""), is_movable=copy.name in movable
            )


def _predict_volume_moves(
    snapshot: Snapshot, tasks: Sequence[Task], at_switch: Snapshot
) -> dict[Id, DrainedTask]:
    """Return the outcomes of the tasks that wait for moves, once those have started.

    A move stops its tasks even if a dependency that is down in `at_switch` keeps them from starting again.
    """
    effects, task_ids = {}, {task.id for task in tasks}
    for task in tasks:
        if not is_awaiting_volume_move(snapshot, task):
            continue
        services = {task.service_id, *find_sidecars(snapshot, task.service_id)}
        slots = (snapshot.tasks_of_slot(service_id, task.slot) for service_id in services)
        group = (other for other in chain(*slots) if other.id in task_ids)
        names = sorted({name for other in group for name in get_movable_volumes(snapshot, other)})
        volumes = (snapshot.volumes[name] for name in names if name in snapshot.volumes)
        target = next((volume.move.target for volume in volumes if volume.move), "")
        obstacles = (explain_blocked_evacuation(snapshot, name) for name in names)
        effect = DrainedTask(
            task=task,
            name=_format_task_name(snapshot, task),
            outcome=TaskOutcome.MOVES if target else TaskOutcome.STAYS,
            node_id=target,
            volumes=tuple(names) if target else (),
            reason=f"moves with volume {', '.join(names)}" if target else next(filter(None, obstacles), ""),
        )
        if target and (blocker := find_blocking_dependency(at_switch, snapshot.services[task.service_id])):
            effect = replace(
                effect, outcome=TaskOutcome.WAITS, reason=f"{effect.reason}, then {blocker.reason}"
            )
        effects[task.id] = effect
    return effects


def _count_serving(snapshot: Snapshot, service_id: Id) -> int:
    return sum(
        _is_serving(snapshot, task) for task in snapshot.select_tasks(service_id, lambda task: task.is_ready)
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
