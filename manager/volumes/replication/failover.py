"""Decides when a volume fails over to its replica, and explains why it does not. No I/O.

The controller and `shoal status` share `find_failover_blocker`, so failover is never withheld without a
reported reason. All evidence is in the store. A leader only remembers when it first saw an outage, because
the wait for the old tasks to stop must not depend on the wall clock of another manager.
"""

import enum
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from manager.controlapi.storage.volume_replicas import find_services_using_volume
from manager.controlapi.storage.volumes import fail_over_to_replicas
from manager.data.fencing import (
    FENCE_MARGIN,
    OutageObservation,
    compute_node_outage,
    observe_outages,
)
from manager.data.volumes import VolumeUsers
from manager.queries.nodes.maintenance import is_rebooting
from manager.store.snapshot import Snapshot
from manager.volumes.moves import plan as moves
from manager.volumes.replication.plan import require_replica
from shoal_common.api.changes import Change, Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Volume
from shoal_common.api.services.fencing import NodeOutage
from shoal_common.api.specs import SECOND

MAX_LAG = 300 * SECOND
"""A replica that was overdue by more than this when the node was lost is not used automatically."""


class BlockerCause(enum.Enum):
    """The reason that a failover is blocked."""

    DISABLED = enum.auto()
    REBOOTING = enum.auto()
    NO_REPLICA = enum.auto()
    REPLICA_NODE_DOWN = enum.auto()
    RESTORING = enum.auto()
    UNFENCED = enum.auto()
    STALE_REPLICA = enum.auto()
    UNUSED = enum.auto()


class FailoverBlocker(NamedTuple):
    cause: BlockerCause
    volume: Volume
    """The blocked volume: either the requested one, or another in its failover group."""
    service: str = ""
    """For UNFENCED, the service whose task may still be running."""


def get_outage_evidence(snapshot: Snapshot, node: Node) -> NodeOutage:
    """Merge the outage evidence stored when the node was lost with evidence from its current tasks.

    No evidence was stored if the node left the cluster, or if it was lost under a build before 1.0.
    """
    current = compute_node_outage(snapshot, node, at=node.updated_at)
    stored = node.status.outage
    if stored is None:
        return current
    timeouts = dict(stored.fence_timeouts)
    for name, timeout in current.fence_timeouts.items():
        timeouts[name] = max(timeout, timeouts.get(name, 0))
    return replace(stored, fence_timeouts=timeouts, unfenced={**current.unfenced, **stored.unfenced})


def find_failover_blocker(snapshot: Snapshot, volume: Volume, evidence: NodeOutage) -> FailoverBlocker | None:
    """Return what prevents failover regardless of the outage's duration, or None."""
    if not require_replica(volume).failover_after:
        return FailoverBlocker(BlockerCause.DISABLED, volume)
    if is_rebooting(snapshot, volume.primary_node):
        return FailoverBlocker(BlockerCause.REBOOTING, volume)
    target = snapshot.nodes.get(require_replica(volume).node_id)
    members = get_failover_group(snapshot, volume)
    for member in members:
        replica = member.replica
        if target is None or replica is None or not replica.at or replica.node_id != target.id:
            return FailoverBlocker(BlockerCause.NO_REPLICA, member)
        if not target.is_responsive:
            return FailoverBlocker(BlockerCause.REPLICA_NODE_DOWN, member)
        if member.restore is not None:
            return FailoverBlocker(BlockerCause.RESTORING, member)
        if member.id in evidence.unfenced:
            return FailoverBlocker(BlockerCause.UNFENCED, member, evidence.unfenced[member.id])
        if evidence.at - replica.at > replica.interval + MAX_LAG:
            return FailoverBlocker(BlockerCause.STALE_REPLICA, member)
    if not any(find_services_using_volume(snapshot, member) for member in members):
        return FailoverBlocker(BlockerCause.UNUSED, volume)
    return None


def fence_delay(snapshot: Snapshot, volume: Volume, evidence: NodeOutage) -> int:
    """Return the nanoseconds from the node's loss until none of its tasks can use the volume."""
    return FENCE_MARGIN + max(
        evidence.fence_timeouts.get(member.id, 0) for member in get_failover_group(snapshot, volume)
    )


def get_failover_group(snapshot: Snapshot, volume: Volume) -> Sequence[Volume]:
    """Return the volumes that fail over together: those on the same node that share tasks with `volume`."""
    volumes = map(snapshot.volumes.get, VolumeUsers(snapshot).find_colocated(volume.id))
    return [member for member in volumes if member is not None and member.primary_node == volume.primary_node]


def track_outages(
    snapshot: Snapshot, previous: Mapping[Id, OutageObservation], now: float
) -> Mapping[Id, OutageObservation]:
    """Return an observation for each silent or down node that has a failover-enabled volume."""
    volumes = (one for one in snapshot.volumes.values() if one.replica and one.replica.failover_after)
    return observe_outages(snapshot, volumes, previous, now)


def plan_failover(
    snapshot: Snapshot, node: Node, *, outage_duration: int, wall_time: int
) -> Sequence[Change]:
    """Return the next change set of a failover from this node, if one is due.

    `outage_duration` is how long this leader has observed the outage, in nanoseconds.
    """
    if node.is_silent:
        return ()
    evidence = get_outage_evidence(snapshot, node)
    for volume in snapshot.volumes.values():
        if (
            volume.primary_node != node.id
            or volume.replica is None
            or find_failover_blocker(snapshot, volume, evidence)
        ):
            continue
        if max(outage_duration, wall_time - evidence.at) < volume.replica.failover_after:
            continue
        if outage_duration < fence_delay(snapshot, volume, evidence):
            continue
        for member in get_failover_group(snapshot, volume):
            # A move cannot finish without its source, so it must not delay the failover.
            if member.move is not None:
                reason = f"node {node.called} is down, and the volume is failing over to its replica"
                return moves.abort_move(moves.get_job_volumes(snapshot, member.move.id), reason, at=wall_time)
        return fail_over_to_replicas(snapshot, volume.id, snapshot.nodes[volume.replica.node_id])
    return ()


def record_host_response(node: Node) -> Sequence[Change]:
    """Record that the host of a lost node still responds, so that every manager can report it."""
    stored = node.status.outage
    if stored is None or stored.host_responds:
        return ()
    status = replace(node.status, outage=replace(stored, host_responds=True))
    return [Put(object=replace(node, status=status), base=node.version)]
