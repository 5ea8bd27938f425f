"""Admission of `service rebuild`, which starts one replica of a stateful service over. Pure.

One change set abandons the replica's volumes and retires its tasks. The old data becomes a stale copy, which
no task can mount and only a user can delete. The orchestrator then fills the slot as usual, and the
application copies the data from its peers.

A task on a reachable node holds the replica's identity until the node reports that it has stopped. A task on
a down node is declared terminal on the user's word. If that node returns, it finds the task gone from its
assignment and removes the container.
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from manager.controlapi.admission import Admission
from manager.controlapi.storage.volumes import check_volume_idle, reassign_primary_node, retire_task
from manager.data.stateful_volumes import get_replica_volumes
from manager.data.volumes import (
    abort_move,
    format_node_name,
    has_fixed_primary,
    has_stale_copy,
    is_primary_available,
)
from manager.queries.availability.disruption import (
    BudgetState,
    assess_budget,
    decide_disruption,
    describe_decision,
    find_budget,
    get_main_service,
)
from manager.queries.availability.identity import find_lost_holders, is_on_down_node, iter_replica_nodes
from manager.scheduler.volume_affinity import describe_node_unavailability
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Expect, Put, RecordRequest
from shoal_common.api.commands import RebuildReplica
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, NotFound, ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Volume
from shoal_common.api.specs import replica_count
from shoal_common.api.states import Kind
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.text.suggestion import Suggestion


def rebuild_replica(snapshot: Snapshot, command: RebuildReplica) -> Admission:
    service, slot = _require_replica(snapshot, command), command.slot
    budget = find_budget(snapshot, service)
    assert budget is not None  # every stateful service has one
    state = assess_budget(snapshot, budget)
    tasks = {task.id: task for member in budget.members for task in snapshot.tasks_of_slot(member.id, slot)}
    tasks |= {task.id: task for task in find_lost_holders(snapshot, service, slot)}
    lost = [task for task in tasks.values() if not task.state.is_terminal and is_on_down_node(snapshot, task)]
    volumes = [
        snapshot.volumes[name]
        for name in get_replica_volumes(snapshot, service, slot)
        if name in snapshot.volumes and not is_host_path(name)
    ]
    # A move cannot finish without its source. A drain starts one even if the node is lost soon afterwards.
    stuck = {
        volume.move.id for volume in volumes if volume.move and not is_primary_available(snapshot, volume)
    }
    aborted = {
        volume.id: abort_move(volume, "the replica was rebuilt")
        for volume in (snapshot.volumes.values() if stuck else ())
        if volume.move is not None and volume.move.id in stuck
    }
    volumes = [aborted.pop(volume.id, volume) for volume in volumes]
    for volume in volumes:
        check_volume_idle(snapshot, volume)
    if not command.force:
        _check_peers(snapshot, state, slot, [*tasks.values()], volumes)

    # The decision depends on these tasks. This also stops two rebuilds from each relying on the other's data.
    observed = {task.id: task for serving in state.serving.values() for task in serving} | tasks
    changes: list[Change] = [
        Expect(kind=Kind.TASK, id=task.id, base=task.version) for task in observed.values()
    ]
    for node_id in sorted({task.node_id for task in lost}):
        changes.append(Expect(kind=Kind.NODE, id=node_id, base=snapshot.nodes[node_id].version))
    # Terminated tasks go too, because their containers would block the removal of the stale copy.
    changes += (retire_task(snapshot, task) for task in tasks.values())
    changes += (Put(object=volume, base=volume.version) for volume in aborted.values())
    abandoned = []
    for volume in volumes:
        after, task_changes = reassign_primary_node(snapshot, volume, None, retired=tasks.keys())
        if volume.missing_since:
            # Nothing is left on the node, so the replica can start there again instead of next to a peer.
            copies = tuple(copy for copy in after.stale_copies if copy.node_id != volume.primary_node)
            after = replace(after, stale_copies=copies, missing_since=0)
        changes += [change for change in task_changes if change not in changes]
        changes.append(Put(object=after, base=volume.version))
        abandoned.append(after)
    return Admission(
        id=service.id,
        changes=(*changes, RecordRequest(request_id=command.request_id, object_id=service.id)),
        warnings=(
            *_warn_unconfirmed_stop(snapshot, lost),
            *_warn_no_free_node(snapshot, service, slot, abandoned),
        ),
    )


def can_rebuild(snapshot: Snapshot, service_id: Id, slot: int) -> bool:
    """Return True if a rebuild would be admitted without `--force`, so that it can be recommended."""
    try:
        rebuild_replica(snapshot, RebuildReplica(request_id="", id=service_id, slot=slot))
    except ShoalError:
        return False
    return True


def _require_replica(snapshot: Snapshot, command: RebuildReplica) -> Service:
    service = snapshot.services.get(command.id)
    if service is None:
        raise NotFound(f"service {command.id} not found", kind="service", name=command.id)
    name, main = service.spec.name, get_main_service(snapshot, service)
    if main is not service:
        raise InvalidArgument(
            f"cannot rebuild {name}: a sidecar is rebuilt with its main service. Specify {main.spec.name}",
            code="not_stateful",
            service=name,
        )
    if not service.extensions.stateful:
        raise InvalidArgument(
            f"cannot rebuild {name}: only the replicas of a stateful service have an identity and data of "
            f"their own. To start a task with an empty volume, use `{Suggestion('volume forget VOLUME')}`",
            code="not_stateful",
            service=name,
        )
    replicas = replica_count(service.spec)
    if not 1 <= command.slot <= replicas:
        valid = (
            f"its replicas are numbered 1 to {replicas}" if replicas > 1 else f"it is scaled to {replicas}"
        )
        raise NotFound(
            f"service {name} has no replica {command.slot}: {valid}",
            kind="replica",
            name=f"{name}.{command.slot}",
        )
    return service


def _check_peers(
    snapshot: Snapshot, state: BudgetState, slot: int, tasks: Sequence[Task], volumes: Sequence[Volume]
) -> None:
    """Raise FailedPrecondition if the other replicas cannot spare this one."""
    name = state.budget.main.spec.name
    has_peer = bool(state.serving.keys() - state.unavailable.keys() - {slot})
    if not has_peer and any(has_fixed_primary(snapshot, volume) for volume in volumes):
        raise FailedPrecondition(
            f"cannot rebuild {name}.{slot}: no other replica is ready, so it may have the last copy of the "
            "data. Wait for another replica, restore a backup, or use --force to start empty anyway",
            code="last_replica",
            service=name,
            replica=slot,
        )
    decision = decide_disruption(state, tasks)
    if not decision.is_allowed:
        raise FailedPrecondition(
            f"cannot rebuild {name}.{slot} while {describe_decision(decision)}. To override, use --force",
            code="disruption_budget_exceeded",
            service=name,
            replica=slot,
        )


def _warn_unconfirmed_stop(snapshot: Snapshot, lost: Sequence[Task]) -> Iterator[str]:
    for node in sorted({format_node_name(snapshot, task.node_id) for task in lost}):
        yield (
            f"node {node} is down, so the old task cannot be stopped. If that host is still running, two "
            "tasks have this replica's identity until it reconnects"
        )


def _warn_no_free_node(
    snapshot: Snapshot, service: Service, slot: int, volumes: Sequence[Volume]
) -> Iterator[str]:
    """Warn if the stale copy keeps the replica off the only node that has no other replica."""
    occupied = {node_id for task, node_id in iter_replica_nodes(snapshot, service.id) if task.slot != slot}
    free = [
        node
        for node in snapshot.nodes.values()
        if node.id not in occupied and not describe_node_unavailability(snapshot, node.id)
    ]
    stale = {
        node.called: [volume.id for volume in volumes if has_stale_copy(snapshot, volume, node)]
        for node in free
    }
    if not stale or not all(stale.values()):
        return
    node, names = min(stale.items())
    removals = ", ".join(f"`{Suggestion('volume rm --node', node, name)}`" for name in names)
    yield (
        f"the replica cannot use {node} while the stale copy is there, and no other node is free. To bring "
        f"it back afterwards, run {removals}, then `{Suggestion('volume move', names[0], node)}`"
    )
