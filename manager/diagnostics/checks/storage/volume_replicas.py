"""Health checks for volume replication: failed, overdue or slow syncs, and recent failovers. No I/O."""

from collections.abc import Iterator
from datetime import UTC, datetime

from manager.data.volumes import format_node_name
from manager.diagnostics.checks.storage.failover import check_failover, is_primary_lost
from manager.diagnostics.problem import Problem, Remediation
from manager.store.snapshot import Snapshot
from manager.volumes.replication.plan import find_sync_blocker
from shoal_common.api.objects import Volume
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volume_replicas import VolumeReplica
from shoal_common.text.humanize import format_count
from shoal_common.text.suggestion import Suggestion

FAILOVER_REPORT_PERIOD = 24 * 3600 * SECOND
"""How long a completed failover is reported, unless the stale copy is removed earlier."""
MINUTE = 60 * SECOND
SYNC_GRACE_PERIOD = 5 * MINUTE
"""How late a sync may be, for example because of a host reboot, before it is reported."""


def check_volume_replicas(snapshot: Snapshot, now: int) -> Iterator[Problem]:
    for volume in sorted(snapshot.volumes.values(), key=lambda volume: volume.id):
        if _has_writes_left_behind(snapshot, volume, now):
            yield _failed_over_problem(volume)
        if volume.replica is None:
            continue
        yield from check_failover(snapshot, volume, now)
        # A replica cannot be synced while the primary node is lost.
        if not is_primary_lost(snapshot, volume):
            yield from _check_replica_sync(snapshot, volume, volume.replica, now)


def _has_writes_left_behind(snapshot: Snapshot, volume: Volume, now: int) -> bool:
    """Return True if the volume failed over recently, and the previous primary node still has its copy."""
    failover = volume.last_failover
    if failover is None or now - failover.at >= FAILOVER_REPORT_PERIOD:
        return False
    return any(
        failover.failed_node in (copy.hostname, format_node_name(snapshot, copy.node_id))
        for copy in volume.stale_copies
    )


def _check_replica_sync(
    snapshot: Snapshot, volume: Volume, replica: VolumeReplica, now: int
) -> Iterator[Problem]:
    error = "" if replica.last_result is None else replica.last_result.error
    # A failed sync is retried after a minute, which usually succeeds.
    grace_period = 2 * MINUTE if error else replica.interval + SYNC_GRACE_PERIOD
    if replica.at:
        is_outdated = now - replica.at > replica.interval + grace_period
    else:
        is_outdated = bool(error)
    if is_outdated:
        yield _outdated_replica_problem(
            snapshot,
            volume,
            replica,
            error
            or find_sync_blocker(snapshot, volume, now)
            or "the next sync is taking longer than expected",
        )
    elif replica.interval > replica.every:
        yield _make_problem(
            volume,
            "copy-slow",
            f"is syncing every {_format_minutes(replica.interval)} instead of every "
            f"{_format_minutes(replica.every)}",
            f"the last sync took {_format_minutes(replica.sync_duration)}",
            is_note=True,
        )


def _outdated_replica_problem(
    snapshot: Snapshot, volume: Volume, replica: VolumeReplica, reason: str
) -> Problem:
    context = "no sync has completed yet"
    if replica.at:
        context = (
            f"the replica on {format_node_name(snapshot, replica.node_id)} was last synced at "
            f"{_format_time_of_day(replica.at)}"
        )
    remediation = Remediation(
        code="replicate_volume",
        text="Fix the cause, then sync the replica",
        command=Suggestion("volume replicate", volume.id),
        details={"volume": volume.id},
    )
    if len(snapshot.nodes) == 1 and not replica.at:
        remediation = Remediation(
            code="stop_replication",
            text="A replica needs a second node. Add one, or turn the replication off",
            command=Suggestion("volume replicate --rm", volume.id),
            details={"volume": volume.id},
        )
    return _make_problem(
        volume, "copy-old", "has no up-to-date replica", reason, context=context, remediation=remediation
    )


def _failed_over_problem(volume: Volume) -> Problem:
    assert volume.last_failover is not None
    return _make_problem(
        volume,
        "copy-used",
        f"failed over to its replica at {_format_time_of_day(volume.last_failover.at)}",
        # The node may be healthy, because `volume set-primary` also promotes the replica.
        f"writes after {_format_time_of_day(volume.last_failover.as_of)} exist only on the previous "
        f"primary node, {volume.last_failover.failed_node}",
        is_note=True,
    )


def _format_time_of_day(timestamp: int) -> str:
    return datetime.fromtimestamp(timestamp // SECOND, UTC).strftime("%H:%M:%S UTC")


def _format_minutes(duration: int) -> str:
    return format_count(max(1, round(duration / MINUTE)), "minute")


def _make_problem(
    volume: Volume,
    type_key: str,
    summary: str,
    reason: str,
    *,
    context: str = "",
    remediation: Remediation | None = None,
    is_note: bool = False,
) -> Problem:
    return Problem(
        type_key=type_key,
        kind=Kind.VOLUME,
        ids=(volume.id,),
        title=f"{describe_volume(volume.id)} {summary}",
        reason=reason,
        context=context,
        remediation=remediation,
        is_note=is_note,
    )
