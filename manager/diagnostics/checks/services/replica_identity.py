"""Health checks for stateful replicas that wait for a down node, or that share a node. No I/O."""

from collections.abc import Iterator, Sequence

from manager.data.volumes import format_node_name, get_pinned_volumes
from manager.diagnostics.explain_identity import LostReplica, find_lost_replicas, format_rebuild_delay
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.queries.availability.identity import iter_replica_nodes
from manager.queries.lifecycle.drift import is_node_schedulable
from manager.queries.lifecycle.replica_starts import list_candidate_nodes
from manager.store.snapshot import Snapshot
from manager.volumes.moves.plan import plan_move_start
from shoal_common.api.objects import Node, Service
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion


def check_replica_identity(snapshot: Snapshot, services: Sequence[Service]) -> Iterator[Problem]:
    for service in (service for service in services if service.extensions.stateful):
        yield from (_lost_replica_problem(service, lost) for lost in find_lost_replicas(snapshot, service))
        yield from _check_spread(snapshot, service)


def _lost_replica_problem(service: Service, lost: LostReplica) -> Problem:
    name = service.spec.name
    remediation = Remediation(
        code="rebuild_replica",
        text=f"If {lost.node} is permanently lost, rebuild the replica elsewhere without its data",
        command=Suggestion("service rebuild", name, lost.slot),
        details={"service": name, "replica": lost.slot},
    )
    if not lost.can_rebuild:
        remediation = Remediation(
            code="start_node", text=format_rebuild_delay(lost.node), details={"node": lost.node}
        )
    return Problem(
        type_key=f"replica-lost {lost.slot}",
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=f"Replica {lost.slot} of {name} is waiting for {lost.node}",
        reason=lost.reason,
        context=f"it continues when {lost.node} returns",
        remediation=remediation,
        details={"service": name, "replica": lost.slot, "node": lost.node},
    )


def _check_spread(snapshot: Snapshot, service: Service) -> Iterator[Problem]:
    """Yield a note if replicas share a node. With more replicas than nodes, an even spread still gets one."""
    # During an update, a slot has two tasks. The newer one decides where the replica will be.
    placed = sorted(
        iter_replica_nodes(snapshot, service.id), key=lambda pair: (pair[0].created_at, pair[0].id)
    )
    replicas = {task.slot: (task, node_id) for task, node_id in placed}
    by_node: dict[str, list[int]] = {}
    for slot, (_, node_id) in sorted(replicas.items()):
        by_node.setdefault(node_id, []).append(slot)
    if len(by_node) == len(replicas):
        return
    node_id, slots = max(by_node.items(), key=lambda item: len(item[1]))
    name, node = service.spec.name, format_node_name(snapshot, node_id)
    candidates = filter(is_node_schedulable, list_candidate_nodes(snapshot, service))
    free = sorted((other for other in candidates if other.id not in by_node), key=lambda other: other.called)
    volumes = get_pinned_volumes(snapshot, replicas[slots[-1]][0])
    if not free:
        remediation = Remediation(code="add_node", text="Add a node that can run the service")
    elif volumes:
        remediation = _suggest_move(snapshot, slots[-1], volumes[0], free)
    else:
        remediation = Remediation(
            code="restart_service",
            text="Restart the replicas to spread them",
            command=Suggestion("service update --force", name),
            details={"service": name},
        )
    yield Problem(
        type_key="replicas-together",
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=f"Replicas {format_name_list([*map(str, slots)])} of {name} share {node}",
        reason=f"a failure of {node} would stop {len(slots)} of {len(replicas)} replicas",
        remediation=remediation,
        is_note=True,
        details={"service": name, "node": node, "replicas": len(slots)},
    )


def _suggest_move(snapshot: Snapshot, slot: int, volume: str, nodes: Sequence[Node]) -> Remediation:
    """Recommend a move that would be admitted, or else say what prevents one, such as a stale copy."""
    reasons = []
    for node in nodes:
        changes, reason = plan_move_start(snapshot, volume, node, "preview")
        if changes:
            return Remediation(
                code="move_volume",
                text=f"Move replica {slot} to {node.called}",
                command=Suggestion("volume move", volume, node.called),
                details={"volume": volume, "node": node.called},
            )
        reasons.append(reason)
    return Remediation(
        code="move_volume",
        text=f"Replica {slot} cannot be moved yet: {reasons[0]}",
        details={"volume": volume, "node": nodes[0].called},
    )
