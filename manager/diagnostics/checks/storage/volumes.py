"""Health checks for missing volumes, stale copies and volumes stuck on drained nodes. No I/O."""

from collections.abc import Iterator

from manager.controlapi.storage.rebuild import can_rebuild
from manager.data.pins import pins_nobody
from manager.data.stale_copies import get_separation
from manager.data.volume_data import is_unused_missing_path
from manager.data.volumes import VolumeUsers, has_replica_on, has_stale_copy, is_awaited
from manager.diagnostics.admission import can_set_primary
from manager.diagnostics.checks.storage.copies import check_earlier_copies, describe_return
from manager.diagnostics.explain_mounts import is_awaiting_mount
from manager.diagnostics.problem import Problem, Remediation
from manager.queries.availability.disruption import get_main_service
from manager.queries.lifecycle.drift import is_node_down
from manager.scheduler.volume_affinity import format_primary_node
from manager.store.snapshot import Snapshot
from manager.volumes.moves.drains import explain_blocked_evacuation, list_volumes_to_evacuate
from shoal_common.api.objects import Node, Volume
from shoal_common.api.states import Kind
from shoal_common.api.storage.sticky_paths import describe_volume, is_host_path, is_subpath
from shoal_common.api.storage.volumes import Separation
from shoal_common.text.suggestion import Suggestion


def check_volumes(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield problems for missing volumes, stale copies and volumes that block a drain.

    These need manual action, because Shoal never deletes data that a user may still need.
    """
    yield from _check_missing_volumes(snapshot)
    yield from _check_stale_copies(snapshot)
    yield from check_earlier_copies(snapshot)
    for node in sorted(snapshot.nodes.values(), key=lambda node: node.id):
        yield from _check_blocked_drain(snapshot, node)
        yield from _check_uncarried_volumes(snapshot, node)


def _check_blocked_drain(snapshot: Snapshot, node: Node) -> Iterator[Problem]:
    """Yield a problem for each volume that cannot be moved off a drained node."""
    node_name = node.called
    for name in list_volumes_to_evacuate(snapshot, node):
        volume = snapshot.volumes.get(name)
        if volume is not None and volume.move is not None:
            reason = ""
        else:
            reason = explain_blocked_evacuation(snapshot, name)
        if not reason:
            continue
        yield Problem(
            type_key=f"stays {node.id}",
            kind=Kind.VOLUME,
            ids=(name,),
            title=f"{describe_volume(name)} cannot be moved off drained node {node_name}",
            reason=reason,
            remediation=Remediation(
                code="activate_node",
                text="Fix the cause, after which the move is retried, or reactivate this node",
                command=Suggestion("node update --availability active", node_name),
                details={"node": node_name},
            ),
            details={"node": node_name},
        )


def _check_uncarried_volumes(snapshot: Snapshot, node: Node) -> Iterator[Problem]:
    """Yield an entry for each volume that a drain has given up. It is a problem while a replica waits."""
    for name, reason in sorted(node.carried.items()):
        volume = snapshot.volumes.get(name)
        if not reason or (volume and any(copy.node_id == node.id for copy in volume.stale_copies)):
            continue
        is_waiting = volume is not None and volume.primary_node == node.id and is_awaited(snapshot, volume)
        remediation = Remediation(
            code="drain_with_volumes",
            text="Fix the cause and move the node's volumes, whatever their size, or reactivate the node",
            command=Suggestion("node update --availability drain --move-volumes", node.called),
            details={"node": node.called},
        )
        yield Problem(
            type_key=f"stays {node.id}",
            kind=Kind.VOLUME,
            ids=(name,),
            title=f"{describe_volume(name)} was not moved off drained node {node.called}",
            reason=reason,
            remediation=remediation if is_waiting and not is_node_down(node) else None,
            is_note=not is_waiting,
            details={"node": node.called},
        )


def _check_missing_volumes(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a problem for each volume that is missing from its primary node."""
    for volume in sorted(snapshot.volumes.values(), key=lambda volume: volume.id):
        if not _is_missing(volume) or pins_nobody(snapshot, volume) or _is_on_awaited_mount(snapshot, volume):
            continue
        node_name = format_primary_node(snapshot, volume)
        reason = "it was removed from the node outside Shoal"
        if is_host_path(volume.id):
            reason = f"its disk or share is not mounted, or {reason}"
        if volume.primary_set_at:
            reason += ", or was not there when the node was made its primary"
        remediation = _suggest_missing_volume_recovery(snapshot, volume)
        context = "tasks are blocked from starting with an empty volume"
        if is_unused_missing_path(snapshot, volume):
            context = "no service mounts it"
            if remediation.code != "discard_volume":
                context += f"; if you moved or deleted it, run `{Suggestion('volume forget', volume.id)}`"
        yield Problem(
            type_key="missing",
            kind=Kind.VOLUME,
            ids=(volume.id,),
            title=f"{describe_volume(volume.id)} is missing from its primary node {node_name}",
            reason=reason,
            context=context,
            remediation=remediation,
            details={"node": node_name},
        )


def _is_missing(volume: Volume) -> bool:
    # A volume can be briefly missing while a restore replaces it.
    return bool(volume.missing_since) and volume.has_data and volume.restore is None


def _is_on_awaited_mount(snapshot: Snapshot, volume: Volume) -> bool:
    """The waiting task's problem has the cause, and a restore would be the wrong remedy."""
    tasks = snapshot.tasks_on(volume.primary_node).values()
    waits = (task.status.mount_wait for task in tasks if is_awaiting_mount(snapshot, task))
    return any(wait and is_subpath(wait.path, volume.id) for wait in waits)


def _suggest_rebuild(snapshot: Snapshot, volume: Volume) -> Remediation | None:
    for task in () if is_host_path(volume.id) else VolumeUsers(snapshot).find_tasks(volume.id):
        service = snapshot.services.get(task.service_id)
        if service is None or not task.is_desired:
            continue
        main = get_main_service(snapshot, service)
        if can_rebuild(snapshot, main.id, task.slot):
            return Remediation(
                code="rebuild_replica",
                text="Start the replica empty, so that it copies the data from its peers",
                command=Suggestion("service rebuild", main.spec.name, task.slot),
                details={"service": main.spec.name, "replica": task.slot},
            )
    return None


def _suggest_missing_volume_recovery(snapshot: Snapshot, volume: Volume) -> Remediation:
    """Suggest another copy of the data, and an empty volume only if there is none."""
    # Peers are more recent than any copy, and a member of a quorum must not return with older data.
    if rebuild := _suggest_rebuild(snapshot, volume):
        return rebuild
    holders = []
    if volume.replica is not None and volume.replica.at:
        holders.append(volume.replica.node_id)
    if volume.backup is None:
        copies = sorted(volume.stale_copies, key=lambda copy: -copy.since)
        holders += (copy.node_id for copy in copies if not copy.name)
    nodes = [snapshot.nodes[node_id] for node_id in holders if node_id in snapshot.nodes]
    for node in nodes:
        if not is_node_down(node) and can_set_primary(snapshot, volume.id, node.id):
            kind = "replica" if has_replica_on(snapshot, volume.id, node.id) else "stale copy"
            return Remediation(
                code="set_primary_node",
                text=f"Use the {kind} on {node.called}, which may lack recent writes",
                command=Suggestion("volume set-primary", volume.id, node.called),
                details={"volume": volume.id, "node": node.called},
            )
    if volume.backup is not None:
        return Remediation(
            code="restore_volume",
            text="Restore the latest backup",
            command=Suggestion("volume restore", volume.id),
            details={"volume": volume.id},
        )
    if nodes:
        return Remediation(
            code="set_primary_node",
            text=f"Make {nodes[0].called}, which has a copy, the primary node once it is ready and no task "
            "uses the volume",
            details={"volume": volume.id, "node": nodes[0].called},
        )
    node_name = format_primary_node(snapshot, volume)
    text = "Start over with an empty volume"
    command: Suggestion | str = Suggestion("volume rm --force --node", node_name, volume.id)
    # `volume rm` removes only the stale copies of a host path.
    if is_unused_missing_path(snapshot, volume):
        text = "If you moved or deleted it, unpin the path"
        command = Suggestion("volume forget", volume.id)
    elif is_host_path(volume.id):
        text, command = f"Put the data back on {node_name}, or create the path there to start over", ""
    return Remediation(
        code="discard_volume",
        text=text,
        command=command,
        details={"volume": volume.id, "node": node_name},
    )


def _check_stale_copies(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield problems for stale copies of volumes on nodes other than the primary.

    Skips copies that are scheduled for automatic deletion, and down nodes, where the user cannot act. Also
    skips the copies of a missing volume, which may be all that is left of it, and a copy on the replica's
    node, which cannot be removed. The first sync either replaces that copy or selects another node.
    """
    for volume in sorted(snapshot.volumes.values(), key=lambda volume: volume.id):
        # These copies are deleted automatically when they expire.
        expiring_node_ids = {stale_copy.node_id for stale_copy in volume.stale_copies if stale_copy.until}
        for stale_copy in volume.stale_copies:
            if (
                stale_copy.error
                and stale_copy.node_id in snapshot.nodes
                and not is_node_down(snapshot.nodes[stale_copy.node_id])
            ):
                node_name = snapshot.nodes[stale_copy.node_id].called
                yield Problem(
                    type_key=f"copy-stays {stale_copy.node_id}",
                    kind=Kind.VOLUME,
                    ids=(volume.id,),
                    title=f"a stale copy of {describe_volume(volume.id)} cannot be removed from {node_name}",
                    reason=stale_copy.error,
                    details={"node": node_name},
                )
        for node in sorted(snapshot.nodes.values(), key=lambda node: node.id):
            if (
                not volume.stale_copies
                or _is_missing(volume)
                or node.id in expiring_node_ids
                or is_node_down(node)
                or not has_stale_copy(snapshot, volume, node)
                or has_replica_on(snapshot, volume.id, node.id)
            ):
                continue
            separation = get_separation(snapshot, volume, node)
            if separation is Separation.SHARED:
                continue
            node_name = node.called
            current_location = "the next task will start on another node"
            if volume.primary_node:
                current_location = f"tasks use the copy on {format_primary_node(snapshot, volume)}"
            reason = f"{current_location}; the stale copy will not be used"
            remediation: Remediation | None = Remediation(
                code="remove_stale_copy",
                text="Save any data you need, then remove the stale copy",
                command=Suggestion("volume rm --node", node_name, volume.id),
                details={"volume": volume.id, "node": node_name},
            )
            if separation is Separation.UNKNOWN:
                reason, remediation = (
                    f"{current_location}; keep both, because they may be the same storage",
                    None,
                )
            yield Problem(
                type_key=f"old-copy {node.id}",
                kind=Kind.VOLUME,
                ids=(volume.id,),
                title=f"{node_name} has a stale copy of {describe_volume(volume.id)}",
                reason=reason,
                context=describe_return(snapshot, volume, node),
                remediation=remediation,
                details={"node": node_name},
            )
