"""The disruption budget: whether replicas may be stopped voluntarily, and if not, for whom they wait. Pure.

`assess_budget` classifies a service's replicas, and `decide_disruption` is the only function that decides.
Anyone may call it to explain a wait, but only the orchestrator acts on it
(`manager.orchestrator.updates.budget`), so that the budget is never spent twice.

A replica consists of a slot's task and its sidecars. They share a network namespace, so stopping either one
disrupts the replica, and the main service's budget covers them all. See docs/design/controllers.md.
"""

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from itertools import count, islice

from msgspec import Struct

from manager.data.pins import is_draining_volumes
from manager.data.volumes import get_pinned_volumes_with_sidecars, is_volume_blocked
from manager.store.sidecars import find_main_service, find_sidecars, is_orphaned_sidecar
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.labels import DRAIN_FORCE
from shoal_common.api.objects import Node, Service, Task, Volume
from shoal_common.api.services.stateful import get_max_unavailable
from shoal_common.api.specs import replica_count
from shoal_common.api.states import Availability, NodeState, TaskState
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volumes import RestorePhase
from shoal_common.text.humanize import format_count

MAX_LISTED_REPLICAS = 3


class Budget(Struct, frozen=True, kw_only=True, gc=False):
    main: Service
    members: tuple[Service, ...]
    """The main service and its sidecars."""
    limit: int
    """Maximum number of unavailable replicas."""


class Condition(enum.Enum):
    """The state of an unavailable replica."""

    DOWN = enum.auto()
    """Not serving. Stopping it costs nothing, unless it is evicted while it still runs."""
    UNCONFIRMED = enum.auto()
    """Its status may be stale. It counts as down for other replicas, and as serving for itself."""
    DEGRADED = enum.auto()
    """Serving, but one of its sidecars is not."""


class UnavailableReplica(Struct, frozen=True, kw_only=True, gc=False):
    slot: int
    reason: str
    condition: Condition = Condition.DOWN
    is_external: bool = False
    """True if a node or a volume operation is the cause, rather than the replica's own task."""


class BudgetState(Struct, frozen=True, kw_only=True, gc=False):
    budget: Budget
    serving: Mapping[int, tuple[Task, ...]]
    """The serving tasks of all member services, by slot. Omits replicas that are down."""
    unavailable: Mapping[int, UnavailableReplica]
    unready: Mapping[int, tuple[Task, ...]]
    """The running main tasks of the replicas that are down, by slot. They may become ready at any moment."""
    is_broken: bool
    """True if no replica is ready, and none is kept down by a drain or move."""


class BudgetDecision(Struct, frozen=True, kw_only=True, gc=False):
    budget: Budget
    disrupted: tuple[int, ...] = ()
    """The slots that would become unavailable, or that an eviction would keep from recovering."""
    waits_for: tuple[UnavailableReplica, ...] = ()

    @property
    def is_allowed(self) -> bool:
        return len(self.disrupted) + len(self.waits_for) <= self.budget.limit

    @property
    def is_impossible(self) -> bool:
        """True if waiting cannot help, because the disruption alone exceeds the budget."""
        return len(self.disrupted) > self.budget.limit

    @property
    def is_external(self) -> bool:
        """True if only nodes and volume operations use up the budget, rather than the service's own tasks."""
        return all(replica.is_external for replica in self.waits_for)


# -- decision ------------------------------------------------------------------------------------------------
def decide_disruption(
    state: BudgetState,
    stops: Collection[Task],
    *,
    planned: Collection[Task] = (),
    silent_nodes: Set[Id] = frozenset(),
    is_eviction: bool = False,
) -> BudgetDecision:
    """Decide whether the tasks in `stops` may be stopped together.

    `planned` are stops that were already allowed, but are not in the snapshot yet. `silent_nodes` are nodes
    that are not marked down, but from which the leader has not heard.

    `is_eviction` is True for drains, constraint evictions and volume moves. They repair nothing and can turn
    a brief probe failure into a long outage, so they also need budget for a running replica that is unready.
    """
    stopped_ids = {task.id for task in (*planned, *stops)}
    disrupted = _find_disrupted_slots(state, stops, stopped_ids)
    if is_eviction and not state.is_broken:
        disrupted |= _find_unready_slots(state, stops, stopped_ids)
    if not disrupted:
        return BudgetDecision(budget=state.budget)

    unavailable = dict(state.unavailable)
    # If a sidecar is broken in every replica, waiting for it would also block the fix.
    if all(_is_degraded(unavailable.get(slot)) for slot in disrupted):
        unavailable = {slot: replica for slot, replica in unavailable.items() if not _is_degraded(replica)}
    for slot in _find_disrupted_slots(state, planned, stopped_ids):
        unavailable.setdefault(slot, UnavailableReplica(slot=slot, reason="it is being replaced"))
    for slot, tasks in state.serving.items() if silent_nodes else ():
        if slot not in unavailable and all(task.node_id in silent_nodes for task in tasks):
            unavailable[slot] = UnavailableReplica(
                slot=slot, reason="its node is not responding", condition=Condition.UNCONFIRMED
            )
    waits_for = tuple(unavailable[slot] for slot in sorted(unavailable.keys() - disrupted))
    return BudgetDecision(budget=state.budget, disrupted=tuple(sorted(disrupted)), waits_for=waits_for)


def _find_disrupted_slots(state: BudgetState, stops: Iterable[Task], stopped_ids: Set[Id]) -> set[int]:
    """Return the slots of `stops` in which a member service would lose its last serving task."""
    disrupted = set()
    for task in stops:
        serving = state.serving.get(task.slot, ())
        if any(other.id == task.id for other in serving):
            remaining = (other for other in serving if stopped_ids.isdisjoint((other.id, other.main_task_id)))
            if {other.service_id for other in remaining} != {other.service_id for other in serving}:
                disrupted.add(task.slot)
    return disrupted


def _find_unready_slots(state: BudgetState, stops: Iterable[Task], stopped_ids: Set[Id]) -> set[int]:
    """Return the slots of `stops` in which an unready replica would lose its last running task."""
    slots = set()
    for task in stops:
        running = {other.id for other in state.unready.get(task.slot, ())}
        if task.id in running and running <= stopped_ids:
            slots.add(task.slot)
    return slots


def _is_degraded(replica: UnavailableReplica | None) -> bool:
    return replica is not None and replica.condition is Condition.DEGRADED


def describe_decision(decision: BudgetDecision) -> str:
    """Return why a disruption is not allowed, as a phrase that starts in lowercase."""
    name, limit = decision.budget.main.spec.name, decision.budget.limit
    rule = f"the disruption budget of {name} allows {format_count(limit, 'unavailable replica')}"
    if decision.is_impossible:
        return f"{len(decision.disrupted)} replicas would stop at once, but {rule}"
    listed = [f"{name}.{one.slot} ({one.reason})" for one in decision.waits_for[:MAX_LISTED_REPLICAS]]
    if omitted := len(decision.waits_for) - len(listed):
        listed.append(f"{omitted} more")
    return f"waiting for {', '.join(listed)}: {rule}"


# -- budgets -------------------------------------------------------------------------------------------------
def find_budget(snapshot: Snapshot, service: Service) -> Budget | None:
    """Return the budget that covers the service's tasks, or None if there is none."""
    main = get_main_service(snapshot, service)
    limit = get_max_unavailable(main.extensions)
    if not limit or main.spec.mode.replicated is None:
        return None
    sidecars = (snapshot.services[other] for other in sorted(find_sidecars(snapshot, main.id)))
    return Budget(main=main, members=(main, *sidecars), limit=limit)


def get_main_service(snapshot: Snapshot, service: Service) -> Service:
    """Return a sidecar's main service, or else the service itself, as stored."""
    stored = snapshot.services.get(service.id, service)
    if not stored.extensions.companion_of:
        return stored
    template = snapshot.templates.get((stored.id, stored.template_version))
    return (None if template is None else find_main_service(snapshot, template)) or stored


def find_budgets(snapshot: Snapshot, tasks: Iterable[Task]) -> list[Budget]:
    """Return the distinct budgets that cover any of the tasks."""
    budgets = {}
    for service_id in sorted({task.service_id for task in tasks}):
        service = snapshot.services.get(service_id)
        if service is not None and (budget := find_budget(snapshot, service)):
            budgets[budget.main.id] = budget
    return list(budgets.values())


# -- availability --------------------------------------------------------------------------------------------
def assess_budget(snapshot: Snapshot, budget: Budget, slots: Iterable[int] | None = None) -> BudgetState:
    """Classify the replicas that the budget covers.

    With `slots`, the result shows whether a stop disrupts those replicas, but not whether that is allowed.
    """
    serving, unavailable, unready = {}, {}, {}
    stopped: list[Task] = []
    for slot in _list_slots(snapshot, budget.main) if slots is None else slots:
        tasks = tuple(
            task
            for member in budget.members
            for task in snapshot.tasks_of_slot(member.id, slot)
            if is_reported_ready(snapshot, task)
        )
        replica = _assess_replica(snapshot, budget, slot, tasks)
        if replica is not None:
            unavailable[slot] = replica
        if replica is None or replica.condition is not Condition.DOWN:
            serving[slot] = tasks
            continue
        main_tasks = snapshot.tasks_of_slot(budget.main.id, slot)
        if running := tuple(task for task in main_tasks if is_running(snapshot, task)):
            unready[slot] = running
        else:
            stopped += main_tasks
    is_broken = not serving and not any(_is_kept_down(snapshot, task) for task in stopped)
    return BudgetState(
        budget=budget, serving=serving, unavailable=unavailable, unready=unready, is_broken=is_broken
    )


def _is_kept_down(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task waits for a volume that is being moved or is on a drained node."""
    for volume in () if task.state.is_terminal else _get_volumes(snapshot, task):
        if volume.move is not None and is_volume_interrupted(volume):
            return True
        node = snapshot.nodes.get(volume.primary_node)
        if node is not None and node.spec.availability is Availability.DRAIN:
            return True
    return False


def _list_slots(snapshot: Snapshot, service: Service) -> Sequence[int]:
    """Return the slots of the service's replicas, including those that have no task yet."""
    replicas = replica_count(service.spec)
    if service.extensions.stateful:
        return range(1, replicas + 1)
    tasks = snapshot.tasks_of(service.id).values()
    used = {task.slot for task in tasks if task.desired_state is not TaskState.REMOVE}
    free = (number for number in count(1) if number not in used)
    return sorted((*used, *islice(free, max(0, replicas - len(used)))))


def is_reported_ready(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task was last reported ready, and nothing is about to stop it."""
    return task.is_ready and is_running(snapshot, task)


def is_running(snapshot: Snapshot, task: Task) -> bool:
    """Like `is_reported_ready`, but the task need not be ready."""
    if not task.is_desired or task.state is not TaskState.RUNNING or is_orphaned_sidecar(snapshot, task):
        return False
    node = snapshot.nodes.get(task.node_id)
    if node is None or node.status.state is NodeState.DOWN:
        return False
    return not any(map(is_volume_interrupted, _get_volumes(snapshot, task)))


def is_volume_interrupted(volume: Volume | None) -> bool:
    """Return True if a move or restore has stopped the volume's tasks, or is still loading their data."""
    if volume is not None and volume.restore is not None and volume.restore.phase is RestorePhase.LOADING:
        return True
    return is_volume_blocked(volume)


def _get_volumes(snapshot: Snapshot, task: Task) -> list[Volume]:
    names = get_pinned_volumes_with_sidecars(snapshot, task) if snapshot.volumes else ()
    return [snapshot.volumes[name] for name in names if name in snapshot.volumes]


def _assess_replica(
    snapshot: Snapshot, budget: Budget, slot: int, serving: Sequence[Task]
) -> UnavailableReplica | None:
    """Return why the replica is unavailable, or None if it is available."""
    degraded = None
    for member in budget.members:
        if any(task.service_id == member.id for task in serving):
            continue
        tasks = snapshot.tasks_of_slot(member.id, slot)
        if member is budget.main:
            return _explain_outage(snapshot, slot, tasks)
        # A sidecar may have fewer replicas than its main service, or may have run to completion.
        if any(task.is_desired or not task.state.is_terminal for task in tasks):
            reason = f"{member.spec.name}.{slot} is not ready"
            degraded = UnavailableReplica(slot=slot, reason=reason, condition=Condition.DEGRADED)
    doubts = [_describe_doubt(snapshot, snapshot.nodes[task.node_id]) for task in serving]
    if all(doubts):
        return UnavailableReplica(
            slot=slot, reason=doubts[0], condition=Condition.UNCONFIRMED, is_external=True
        )
    return degraded


def is_forced_drain(snapshot: Snapshot, node_id: Id) -> bool:
    """Return True if the node is being drained regardless of disruption budgets."""
    node = snapshot.nodes.get(node_id)
    return (
        node is not None
        and node.spec.availability is Availability.DRAIN
        and node.spec.labels.get(DRAIN_FORCE) == "true"
    )


def _describe_doubt(snapshot: Snapshot, node: Node) -> str:
    """Return why the statuses of the node's tasks may be stale, or are about to be, or an empty string."""
    if not node.is_responsive or node.status.restart_window:
        return f"node {node.called} is disconnected"
    if node.description.engine_unavailable:
        return f"the engine on node {node.called} is not responding"
    if is_forced_drain(snapshot, node.id) and not is_draining_volumes(node):
        return f"node {node.called} is being drained by force"
    return ""


def _explain_outage(snapshot: Snapshot, slot: int, tasks: Sequence[Task]) -> UnavailableReplica:
    if reason := _find_external_cause(snapshot, tasks):
        return UnavailableReplica(slot=slot, reason=reason, is_external=True)
    states = [task.state for task in tasks if task.is_desired and not task.state.is_terminal]
    if any(not task.is_desired and task.state is TaskState.RUNNING for task in tasks):
        reason = "it is being replaced"
    elif not states:
        reason = "it is not running"
    else:
        reason = "it is pending" if max(states) <= TaskState.PENDING else "it is not ready"
    return UnavailableReplica(slot=slot, reason=reason)


def _find_external_cause(snapshot: Snapshot, tasks: Sequence[Task]) -> str:
    """Return the node or volume problem that keeps a slot from serving, or an empty string."""
    live = [task for task in tasks if not task.state.is_terminal]
    volumes = [volume for task in live for volume in _get_volumes(snapshot, task)]
    for volume in filter(is_volume_interrupted, volumes):
        return f"{describe_volume(volume.id)} is being {'moved' if volume.restore is None else 'restored'}"
    down = []
    for task in live:
        node = snapshot.nodes.get(task.node_id)
        if node is not None and node.status.state is NodeState.DOWN:
            down.append(node)
        elif node is not None and task.desired_state is TaskState.RUNNING:
            return ""  # nothing keeps this task from becoming ready
    if down:
        return f"node {down[0].called} is down"
    for volume in volumes:
        node = snapshot.nodes.get(volume.primary_node)
        if node is None and volume.primary_node:
            return f"its data is on node {volume.hostname}, which was removed"
        if node is not None and node.status.state is NodeState.DOWN:
            return f"node {node.called} is down"
        if node is not None and node.spec.availability is not Availability.ACTIVE:
            state = "drained" if node.spec.availability is Availability.DRAIN else "paused"
            return f"its data is on node {node.called}, which is {state}"
    return ""
