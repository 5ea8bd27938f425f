"""Starts the moves off a drained node, and ends those that the drain no longer wants. Pure.

With `--move-volumes`, a volume that can't move keeps its tasks on the node, and is tried again. A drain that
only *carries* a volume (`Node.carried`) tries each other node once, and then gives up and stops the tasks.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from manager.controlapi.storage import volume_moves as moves_admission
from manager.controlapi.storage.drains import give_up_carrying
from manager.data.carrying import as_advisory, explain_exclusion
from manager.data.claims import list_claims
from manager.data.copies import list_copies
from manager.data.pins import is_carrying, is_draining_volumes, is_leaving
from manager.data.stateful_volumes import find_sibling_nodes
from manager.data.volumes import VolumeUsers, get_movable_volumes, has_copy_on
from manager.orchestrator.turns import Turns
from manager.queries.availability.disruption import is_forced_drain
from manager.queries.lifecycle.drift import is_node_down, is_node_schedulable
from manager.queries.lifecycle.evictions import get_time_left
from manager.store.snapshot import Snapshot
from manager.volumes.moves import plan
from shoal_common.api.changes import Change, Expect, Put
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Task, Volume
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.deployments import DEFAULT_PROGRESS_DEADLINE
from shoal_common.api.states import Availability, Kind, NodeState
from shoal_common.api.storage.carry_limit import parse_carry_limit
from shoal_common.api.storage.claims import PRIMARY_COPY
from shoal_common.api.storage.volumes import DRAIN_VOLUMES, KEEP_VOLUMES, MoveResult
from shoal_common.text.humanize import format_rounded_size

MAX_REPORTED_REASONS = 3
"""Maximum number of per-node rejection reasons reported for a blocked drain."""
SWITCH_GRACE_PERIOD = 120 * SECOND
"""How long a move that has stopped its tasks may outlast the deadline, because finishing ends the outage."""


# -- what has to move ----------------------------------------------------------------------------------------
def find_pending_evacuations(snapshot: Snapshot) -> Iterable[str]:
    """Yield the volumes that must leave drained nodes and are not yet moving."""
    for node in snapshot.nodes.values():
        if node.status.state is not NodeState.READY:
            continue
        for name in list_volumes_to_evacuate(snapshot, node):
            if name not in snapshot.volumes or snapshot.volumes[name].move is None:
                yield name


def list_volumes_to_evacuate(snapshot: Snapshot, node: Node) -> Sequence[str]:
    """Return the volumes that must still be moved off a drained node."""
    if not is_draining_volumes(node):
        return list_carried_volumes(snapshot, node)
    names = {
        volume.id
        for volume in snapshot.volumes.values()
        if volume.primary_node == node.id and volume.has_data and not _was_left(snapshot, volume)
    }
    for task in snapshot.tasks_on(node.id).values():
        if not task.state.is_terminal and task.status.container is not None:
            names.update(get_movable_volumes(snapshot, task))
    return sorted(names)


def _was_left(snapshot: Snapshot, volume: Volume) -> bool:
    """Return True for a proxy's primary copy, once the proxy has started on another."""
    claims = list_claims(snapshot, volume.id) if volume.is_advisory else ()
    return bool(claims) and all(claim.node_id not in (PRIMARY_COPY, volume.primary_node) for claim in claims)


def list_carried_volumes(snapshot: Snapshot, node: Node) -> list[str]:
    volumes = filter(None, (snapshot.volumes.get(name) for name in node.carried if is_carrying(node, name)))
    return sorted(volume.id for volume in volumes if volume.primary_node == node.id)


def _find_primary_node(snapshot: Snapshot, name: str) -> Node | None:
    volume = snapshot.volumes.get(name)
    return None if volume is None else snapshot.nodes.get(volume.primary_node)


def is_draining(snapshot: Snapshot, name: str) -> bool:
    """Return True if the volume is to leave its primary node, which is drained."""
    node = _find_primary_node(snapshot, name)
    return node is not None and is_leaving(node, name)


def _find_carrying_node(snapshot: Snapshot, names: Sequence[str]) -> Node | None:
    nodes = ((_find_primary_node(snapshot, name), name) for name in names)
    return next((node for node, name in nodes if node is not None and is_carrying(node, name)), None)


def _list_group_tasks(snapshot: Snapshot, name: str) -> list[Task]:
    users = VolumeUsers(snapshot)
    return [task for other in users.find_colocated(name) for task in users.find_tasks(other)]


# -- starting ------------------------------------------------------------------------------------------------
def must_wait_for_dependents(snapshot: Snapshot, name: str, at: int) -> bool:
    """Return True if a drain must stop other tasks before it moves the volume, which stops its own.

    A carried volume waits for half of its deadline at most, so that it can still move.
    """
    tasks = _list_group_tasks(snapshot, name)
    if not Turns(snapshot, at).has_waiting_task(tasks):
        return False
    node = _find_carrying_node(snapshot, [name])
    return node is None or 2 * _get_time_left(snapshot, node, tasks, at) > _get_deadline(snapshot, tasks)


def plan_evacuation(
    snapshot: Snapshot, name: str, move_id: Id, *, avoid: Mapping[Id, str], at: int
) -> Sequence[Change]:
    """Start moving a volume to the eligible node with the fewest tasks, or record why none is eligible.

    `avoid` has the error of each node to which a move has just failed. If the source is among them, no other
    target would help.
    """
    carrier = _find_carrying_node(snapshot, [name])
    try:
        volumes = moves_admission.resolve_volume_group(snapshot, name)
    except ShoalError as error:
        return () if carrier is None else give_up_carrying(snapshot, carrier, {name: str(error)}, at=at)
    # A move or restore ends by itself, and the recorded reason would outlive it.
    if any(volume.move or volume.restore for volume in volumes):
        return ()
    volume = volumes[0]
    if not is_leaving(source := snapshot.nodes[volume.primary_node], name):
        return ()
    reason = avoid.get(source.id) or ("" if carrier is None else _explain_exclusion(snapshot, volumes))
    if not reason:
        changes, reason = _select_target(snapshot, name, move_id, avoid)
        if changes:
            return [*changes, Expect(kind=Kind.NODE, id=source.id, base=source.version)]
        if carrier is not None and _has_lost_target(snapshot, carrier, volume):
            return ()
    if carrier is not None:
        return give_up_carrying(snapshot, carrier, {volume.id: reason for volume in volumes}, at=at)
    if _drain_error(snapshot, volume) == reason:
        return ()
    failed = replace(as_advisory(snapshot, volume), last_move=MoveResult(id=move_id, error=reason, at=at))
    return [Put(object=failed, base=volume.version)]


def _has_lost_target(snapshot: Snapshot, node: Node, volume: Volume) -> bool:
    """Return True if a node went down while it received the volume. It has until the deadline to return."""
    if volume.last_move is None or not volume.last_move.error or volume.last_move.at < node.drained_at:
        return False
    holders = filter(None, (snapshot.nodes.get(copy.node_id) for copy in volume.stale_copies))
    return any(is_node_down(holder) and holder.spec.availability is Availability.ACTIVE for holder in holders)


def _explain_exclusion(snapshot: Snapshot, volumes: Sequence[Volume]) -> str:
    tasks = (task for task in plan.find_mounting_tasks(snapshot, volumes) if task.is_desired)
    return next(filter(None, (explain_exclusion(snapshot, task) for task in tasks)), "")


def explain_excess(snapshot: Snapshot, sizes: Mapping[str, int]) -> str:
    """Return why volumes that move together are too large for a drain to carry, or ""."""
    size, limit = sum(sizes.values()), parse_carry_limit(snapshot.settings)
    if size <= limit or _find_carrying_node(snapshot, [*sizes]) is None:
        return ""
    return (
        f"the volumes of its tasks take {format_rounded_size(size)}, which is more than the cluster's "
        f"--carry-limit of {format_rounded_size(limit)}"
    )


def find_occupied_nodes(snapshot: Snapshot, name: str) -> dict[Id, str]:
    """Return the nodes that will refuse the volume's move, unless a copy that was written there is empty."""
    occupied = {}
    for other in VolumeUsers(snapshot).find_colocated(name):
        if (volume := snapshot.volumes.get(other)) is None:
            continue
        for node_id, copy in list_copies(snapshot, other).items():
            if not has_copy_on(snapshot, other, node_id) and node_id != volume.primary_node:
                reason = plan.describe_occupied_copy(other, copy.replicas or copy.former)
                occupied[node_id] = f"node {snapshot.nodes[node_id].called}: {reason}"
    return occupied


def _select_target(
    snapshot: Snapshot, name: str, move_id: Id, avoid: Mapping[Id, str]
) -> tuple[Sequence[Change], str]:
    reasons = []
    nodes, occupied = (
        [*filter(is_node_schedulable, snapshot.nodes.values())],
        find_occupied_nodes(snapshot, name),
    )
    # Two replicas of a stateful service share a node only if there is no other.
    siblings = find_sibling_nodes(snapshot, name, [node.id for node in nodes])
    for node in sorted(
        nodes,
        key=lambda node: (
            node.id in occupied,
            node.is_silent,
            node.id in siblings,
            len(snapshot.tasks_on(node.id)),
            node.id,
        ),
    ):
        if node.id in avoid:
            reasons.append(avoid[node.id])
            continue
        changes, reason = plan.plan_move_start(snapshot, name, node, move_id, is_drain=True)
        if changes:
            return changes, ""
        reasons.append(reason)
    return (), "; ".join([*dict.fromkeys(reasons)][:MAX_REPORTED_REASONS]) or "no other node is ready"


# -- ending --------------------------------------------------------------------------------------------------
def plan_cancellations(snapshot: Snapshot, at: int) -> Sequence[Change]:
    """End the moves whose drain is over, and give up the volumes that a drain can't carry any longer.

    If `at` is 0, no deadline has passed.
    """
    changes: list[Change] = []
    for node in snapshot.nodes.values():
        changes += give_up_carrying(snapshot, node, dict(_iter_lost_causes(snapshot, node, at)), at=at)
    if changes:
        return changes
    for volumes in plan.group_by_move(snapshot):
        source = snapshot.nodes.get(volumes[0].primary_node)
        if plan.require_move(volumes[0]).is_drain and source and (reason := _explain_cancellation(source)):
            changes += plan.abort_move(volumes, reason, at=at)
    return changes


def _explain_cancellation(node: Node) -> str:
    if node.spec.availability is not Availability.DRAIN:
        return f"the drain of node {node.called} was canceled"
    if is_node_down(node):
        return f"node {node.called} went down before the data had moved"
    if node.spec.labels.get(DRAIN_VOLUMES) == KEEP_VOLUMES:
        return "the drain was changed to leave the volumes behind"
    return ""


def _iter_lost_causes(snapshot: Snapshot, node: Node, at: int) -> Iterator[tuple[str, str]]:
    for name in list_carried_volumes(snapshot, node):
        if reason := _explain_cancellation(node):
            yield name, reason
        elif is_forced_drain(snapshot, node.id):
            yield name, "the drain was forced"
        elif at and _is_overdue(snapshot, node, snapshot.volumes[name], at):
            move = snapshot.volumes[name].move
            cause = f": {move.wait_reason}" if move is not None and move.wait_reason else ""
            yield name, f"the move did not finish within the service's progress deadline{cause}"


def _is_overdue(snapshot: Snapshot, node: Node, volume: Volume, at: int) -> bool:
    tasks = _list_group_tasks(snapshot, volume.id)
    grace = SWITCH_GRACE_PERIOD if volume.is_blocked else 0
    is_early = abs(at - node.drained_at) < _get_deadline(snapshot, tasks) + grace
    return not is_early and not _get_time_left(snapshot, node, tasks, at)


def _get_deadline(snapshot: Snapshot, tasks: Iterable[Task]) -> int:
    """Tasks that move together have the longest of their services' deadlines."""
    services = filter(None, map(snapshot.services.get, {task.service_id for task in tasks}))
    deadlines = (service.extensions.update_progress_deadline for service in services)
    return max(
        (deadline or DEFAULT_PROGRESS_DEADLINE for deadline in deadlines), default=DEFAULT_PROGRESS_DEADLINE
    )


def _get_time_left(snapshot: Snapshot, node: Node, tasks: Iterable[Task], at: int) -> int:
    """Unlike `_get_deadline`, this includes the time that the drain gives to running jobs."""
    tasks = (task for task in tasks if task.node_id == node.id and task.service_id in snapshot.services)
    return max((get_time_left(snapshot, task, at) for task in tasks), default=0)


# -- explanations --------------------------------------------------------------------------------------------
def explain_blocked_evacuation(snapshot: Snapshot, name: str) -> str:
    """Return why a volume cannot leave its drained node, or "" if the next attempt may succeed."""
    volume = snapshot.volumes.get(name)
    if _find_carrying_node(snapshot, [name]) is not None:
        return ""
    if volume is not None and (error := _drain_error(snapshot, volume)):
        return error
    # Data that diverges across nodes has no primary node, so this reason is not stored.
    try:
        moves_admission.resolve_volume_group(snapshot, name)
    except ShoalError as error:
        return str(error)
    return ""


def _drain_error(snapshot: Snapshot, volume: Volume) -> str:
    """Return the error of the volume's last move, unless that move ended before its node was drained."""
    node = snapshot.nodes.get(volume.primary_node)
    if volume.last_move is None or node is None or volume.last_move.at < node.updated_at:
        return ""
    return volume.last_move.error
