"""Decides what happens to a manager that returns after a forced recovery or a restore. No I/O.

The recovered manager never steps down by itself. A returning manager quarantines its log and follows it, with
one exception: its side has a leader and has made changes of its own, and the user neither restored nor passed
`--overrule`. Both sides then keep running and report the split, and the user ends it.

Paused hosts and corrected clocks make it impossible to tell when a side had a leader, so the rule compares
the two states instead. Statuses don't count, because two managers that start before the network recovers
elect a leader and reschedule tasks at once. A side without a leader can't stay, because a single former
manager would otherwise run its old tasks forever.
"""

from collections.abc import Sequence
from itertools import chain

from manager.store.kinds import TABLES
from manager.store.snapshot import Snapshot
from shoal_common.api.contracts import SplitBrainClaim
from shoal_common.api.operations.recoveries import LastChange, QuarantinedLog, Recovery
from shoal_common.api.states import Kind

_KINDS_WITH_STATUS = (Kind.TASK, Kind.CLAIM, Kind.NODE, Kind.SERVICE)


def find_last_change(snapshot: Snapshot) -> LastChange:
    """Return the last change, except to tasks, claims and the statuses of nodes, services and the cluster."""
    cluster = snapshot.cluster
    if cluster is None:
        return LastChange()
    versions = chain(
        (cluster.spec_version,),
        (service.spec_version for service in snapshot.services.values()),
        # A recovery itself demotes the managers that it fences.
        (node.spec_version for node in snapshot.nodes.values() if node.id not in cluster.fenced),
        (
            item.version
            for kind, table in TABLES.items()
            if kind not in _KINDS_WITH_STATUS
            for item in getattr(snapshot, table).values()
        ),
    )
    # A removed object leaves only the audit record of its request.
    request = snapshot.audit_log.get(snapshot.audit_log_end - 1)
    if request is None:
        return LastChange(index=max(versions))
    return LastChange(
        index=max(*versions, request.version), request_index=request.version, request_at=request.at
    )


def summarize_state(snapshot: Snapshot) -> QuarantinedLog:
    return QuarantinedLog(
        cluster_id=snapshot.cluster_id, recoveries=snapshot.recoveries, last_change=find_last_change(snapshot)
    )


def find_unshared_recoveries(recoveries: Sequence[Recovery], others: Sequence[Recovery]) -> list[Recovery]:
    """Return the recoveries of one history that the other history lacks."""
    return [recovery for recovery in recoveries if recovery not in others]


def is_after_fork(index: int, recoveries: Sequence[Recovery], others: Sequence[Recovery]) -> bool:
    """Return True if a log entry follows the recovery that separated its history from `others`."""
    forks = (*find_unshared_recoveries(others, recoveries), *find_unshared_recoveries(recoveries, others))
    return any(index > fork.index for fork in forks)


def has_own_changes(recoveries: tuple[Recovery, ...], last_change: LastChange, snapshot: Snapshot) -> bool:
    """Return True if another log, which a recovery has separated from this state, has changes of its own."""
    return is_after_fork(last_change.index, recoveries, snapshot.recoveries) or (
        recoveries != snapshot.recoveries and _lacks_request(snapshot, last_change)
    )


def _lacks_request(snapshot: Snapshot, last_change: LastChange) -> bool:
    """Return True if this state's audit log reaches back to the other log's last request, and lacks it.

    A recovered log can end with entries that were never committed, in whose place the other side has its own.
    """
    records = [(record.version, record.at) for record in snapshot.audit_log.values()]
    request = (last_change.request_index, last_change.request_at)
    is_complete = len(records) == snapshot.audit_log_end
    return (
        bool(last_change.request_index) and (is_complete or min(records) < request) and request not in records
    )


def should_claimant_continue(claim: SplitBrainClaim, snapshot: Snapshot) -> bool:
    """Return True if the returning manager that sent `claim` keeps its log instead of quarantining it."""
    recoveries = find_unshared_recoveries(snapshot.recoveries, claim.recoveries)
    if not claim.has_quorum or any(recovery.overrules for recovery in recoveries):
        return False
    if not recoveries:  # this state is the older one
        return True
    return claim.last_change is None or has_own_changes(claim.recoveries, claim.last_change, snapshot)


def should_recommend_claimant(claim: SplitBrainClaim, snapshot: Snapshot) -> bool:
    """Return True if the report of a split should advise keeping the claimant's side.

    If both sides were recovered, each one asks this about the other, so their answers must agree.
    """
    ours = find_unshared_recoveries(snapshot.recoveries, claim.recoveries)
    theirs = find_unshared_recoveries(claim.recoveries, snapshot.recoveries)
    if ours and theirs:
        return max(map(_rank, theirs)) > max(map(_rank, ours))
    return should_claimant_continue(claim, snapshot)


def _rank(recovery: Recovery) -> tuple[bool, int, str]:
    return recovery.overrules, recovery.index, recovery.node_id
