"""Split-brain resolution after a forced quorum recovery.

`--force-new-cluster` restarts the cluster from one manager. When the other managers reappear, one side must
step down. If they were offline, the recovered cluster wins. If they were only partitioned, they may have kept
committing writes, so they win unless the operator passed `--overrule`.

Raft terms cannot distinguish these cases: both sides increment the same term, and returning managers elect a
leader within a second. Instead, each new leader records the preceding leaderless period in `Cluster.outages`.
A recovery during such a period means that the other managers had no leader. Each manager also persists when
it last saw a leader, so that a full shutdown counts as an outage.
"""

from collections.abc import Sequence
from typing import Protocol

from msgspec.structs import replace

from manager.raft.driver import Raft
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.api.changes import Put
from shoal_common.api.contracts import SplitBrainClaim
from shoal_common.api.features import RECOVERIES
from shoal_common.api.ids import Id
from shoal_common.api.objects import Cluster
from shoal_common.api.operations.recoveries import Outage, Recovery
from shoal_common.api.specs import SECOND

MIN_OUTAGE_DURATION = 3_000_000_000
"""Nanoseconds. A shorter leaderless period is treated as a normal election."""
_MAX_OUTAGES = 100
_PERSIST_INTERVAL = 5.0


class LeaderContactStore(Protocol):
    """Persistent record of when this manager last saw a leader, in wall-clock nanoseconds."""

    def read(self) -> int:
        """Return the stored timestamp, or 0 if there is none."""
        ...

    async def write(self, at: int) -> None: ...


class NullLeaderContactStore:
    """A no-op `LeaderContactStore` for tests and simulations."""

    def read(self) -> int:
        return 0

    async def write(self, at: int) -> None: ...


# -- conflict resolution -------------------------------------------------------------------------------------
def find_unshared_recoveries(cluster: Cluster, peer_recoveries: Sequence[Recovery]) -> Sequence[Recovery]:
    """Return the forced recoveries in this cluster's history that the peer's history lacks."""
    return [recovery for recovery in cluster.recoveries if recovery not in peer_recoveries]


def should_claimant_continue(claim: SplitBrainClaim, snapshot: Snapshot, *, now: int) -> bool:
    """Resolve a split brain: return True if the manager that sent `claim` keeps its own cluster, or False if
    it must step down.

    `now` is the local wall-clock time in nanoseconds.
    """
    cluster = snapshot.cluster
    if cluster is None:
        return True
    local_recoveries = find_unshared_recoveries(cluster, claim.recoveries)
    if not local_recoveries:
        return True
    if not claim.has_quorum and _has_lost_quorum(snapshot, claim):
        return False  # the claimant's cluster can never elect a leader again

    claimant_recoveries = [recovery for recovery in claim.recoveries if recovery not in cluster.recoveries]
    if claimant_recoveries:
        # Both sides were force-recovered: `--overrule` wins, then the earlier recovery. Both sides reach the
        # same verdict.
        return min(map(_recovery_precedence, claimant_recoveries)) < min(
            map(_recovery_precedence, local_recoveries)
        )
    if any(recovery.overrules for recovery in local_recoveries):
        return False

    # Only this cluster was force-recovered. It wins if the claimant's side had no leader at the time.
    for outage in claim.outages:
        if outage not in cluster.outages and _is_during_outage(
            outage, local_recoveries[0].at, claim, now=now
        ):
            return False
    return True


def _has_lost_quorum(snapshot: Snapshot, claim: SplitBrainClaim) -> bool:
    """Return True if at least half of the claimant's voters have rejoined this cluster."""
    # A node votes in only one cluster.
    remaining = [voter for voter in claim.voters if not _has_rejoined(snapshot, voter)]
    return 2 * len(remaining) <= len(claim.voters)


def _has_rejoined(snapshot: Snapshot, node_id: Id) -> bool:
    node = snapshot.nodes.get(node_id)
    return node is not None and node.is_responsive and not node.status.restart_window


def _recovery_precedence(recovery: Recovery) -> tuple[bool, int, str]:
    return not recovery.overrules, recovery.at, recovery.node_id


def _is_during_outage(outage: Outage, at: int, claim: SplitBrainClaim, *, now: int) -> bool:
    """Return True if the timestamp `at` could fall within the outage.

    Allows for clock skew between hosts, and for a clock that was corrected during the outage.
    """
    if outage.until < outage.since:
        return True
    clock_skew = claim.now - now
    return min(outage.since, outage.since - clock_skew) <= at <= outage.until - clock_skew


# -- outage tracking -----------------------------------------------------------------------------------------
class OutageTracker:
    """Tracks leaderless periods on every manager. `plan` is a reconciler that runs on the leader."""

    def __init__(self, raft: Raft, store: Store, clock: Clock, contact_store: LeaderContactStore) -> None:
        self._raft = raft
        self._store = store
        self._clock = clock
        self._contact_store = contact_store
        self._last_contact = contact_store.read()
        self._last_contact_monotonic: float | None = None
        """`_last_contact` on the monotonic clock, which is immune to clock adjustments.

        None until a leader is seen after the daemon starts.
        """
        self._has_leader = False
        self._observed_outages: list[Outage] = []
        """Outages that this manager has observed since the daemon started."""
        self._ended_outage: Outage | None = None
        """The outage ended by this manager's own election, which must therefore have been cluster-wide."""

    async def run(self) -> None:
        while True:
            revision = self._raft.leadership.revision
            if self.observe_leader():
                await self._contact_store.write(self._last_contact)
            await self._raft.leadership.wait_change_within(
                self._clock.timeout(align_interval(self._clock.monotonic(), _PERSIST_INTERVAL)), revision
            )

    def observe_leader(self) -> bool:
        """Update the outage state, and return True if there is a leader."""
        leadership, now = self._raft.leadership.value, self._clock.wall()
        # Leadership information is unreliable while Raft storage is failing.
        if leadership.leader is None or self._raft.status().storage_problem:
            if self._has_leader:
                self._last_contact, self._last_contact_monotonic, self._has_leader = (
                    now,
                    self._clock.monotonic(),
                    False,
                )
            return False
        if not self._has_leader:
            outage = self._get_current_outage(now)
            self._ended_outage = None
            if outage is not None:
                self._observed_outages = [*self._observed_outages, outage][-_MAX_OUTAGES:]
                if leadership.is_me:
                    # A follower may merely have been partitioned from the leader.
                    self._ended_outage = outage
        self._last_contact, self._last_contact_monotonic, self._has_leader = (
            now,
            self._clock.monotonic(),
            True,
        )
        return True

    def _get_current_outage(self, now: int) -> Outage | None:
        """Return the leaderless period that ends at `now`, or None if it is as short as an election."""
        since = self._last_contact
        if self._last_contact_monotonic is not None:
            # Use the monotonic clock, because the wall clock may have been adjusted.
            since = now - int((self._clock.monotonic() - self._last_contact_monotonic) * SECOND)
        if 0 <= now - since < MIN_OUTAGE_DURATION:
            return None
        return Outage(since=since, until=now)

    def build_claim(self, addr: str) -> SplitBrainClaim | None:
        """Return this manager's claim against a cluster that was force-recovered without it.

        Returns None if the manager's own cluster has another leader or may be about to elect one.
        """
        cluster, now = self._store.snapshot.cluster, self._clock.wall()
        if cluster is None:
            return SplitBrainClaim(
                addr=addr, has_quorum=False, outages=(Outage(since=0, until=now),), now=now
            )
        leadership = self._raft.leadership.value
        is_leading = leadership.is_established and self._has_leader and self._is_outage_recorded(cluster)
        outages = list(cluster.outages)
        # A leader reports the outages in the log, plus the one ended by its own election.
        if is_leading:
            if self._ended_outage is not None and self._ended_outage not in outages:
                outages.append(self._ended_outage)
        else:
            outage = self._get_current_outage(now)
            if leadership.leader is not None or self._has_leader or outage is None:
                return None  # only the leader claims, and one may be elected soon
            outages += [*self._observed_outages, outage]
        return SplitBrainClaim(
            addr=addr,
            has_quorum=is_leading,
            voters=tuple(map(str, self._raft.configuration.value.voters)),
            recoveries=cluster.recoveries,
            outages=tuple(outages),
            now=now,
        )

    def _is_outage_recorded(self, cluster: Cluster) -> bool:
        return (
            self._ended_outage is None
            or not self._ended_outage.since
            or self._ended_outage in cluster.outages
        )

    def plan(self, snapshot: Snapshot) -> Sequence[Put]:
        """Return the change that records the outage ended by this manager's election.

        Requires the `RECOVERIES` feature level.
        """
        cluster = snapshot.cluster
        if self._ended_outage is None or cluster is None or snapshot.feature_level < RECOVERIES.level:
            return ()
        if self._is_outage_recorded(cluster):
            return ()
        outages = (*cluster.outages, self._ended_outage)[-_MAX_OUTAGES:]
        return (Put(object=replace(cluster, outages=outages), base=cluster.version),)
