"""Heartbeat-based failure detection for nodes. State is held only in the leader's memory.

A node expires after one heartbeat timeout without a message. A new leader allows 1.5 timeouts, because nodes
must first detect the loss of the old leader. A node that announces a restart gets the announced time, even
across a leader change.

An expired node is silent. It is down once it has also been away for the cluster's `--node-down-after`. That
time runs in parallel with every grace period, and counts only while this leader is able to listen.

Expiry is also deferred in three cases:

- Reconnect storm: many nodes are connecting or most are overdue, as after a leader change or network failure.
  Their messages may be queued at the leader, and expiring them would reschedule half the cluster at peak
  load.
- Group recovery: nodes that went silent together, for example behind a restarting switch, usually reconnect
  in quick succession. The rest get more time while some are reconnecting.
- Isolated leader: if all of several nodes are silent, the leader's own network has probably failed, for
  example during a firewall reload. Their tasks are still serving, and replacements near the leader would be
  unreachable.
"""

from collections import deque
from collections.abc import Callable, Collection

from shoal_common.api.ids import Id

MAX_MISSED_HEARTBEATS = 3
RECONNECT_GRACE_FACTOR = 1.5
"""Timeout multiplier that gives nodes time to find a new leader."""
RECONNECT_STORM_THRESHOLD = 20
"""A storm is this many connections within a second, or more than this many overdue nodes that form a
majority.
"""
RECONNECT_STORM_GRACE = 30.0
"""Extra seconds before expiry during a reconnect storm."""
NAT_TIMEOUT_FACTOR = 5.0
"""Timeout multiplier for nodes behind NAT, because residential links often stall briefly."""
GROUP_RECONNECT_FACTOR = 2
"""For this many timeouts after a node reconnects, nodes that went silent with it do not expire."""
ISOLATION_GRACE = 12.0
"""Extra seconds before expiry if all other nodes are silent."""


class LivenessTracker:
    def __init__(self, *, timeout: float, is_behind_nat: Callable[[Id], bool] = lambda _: False) -> None:
        self.timeout = timeout
        """Heartbeat timeout, in seconds."""
        self._is_behind_nat = is_behind_nat
        self._deadlines: dict[Id, float] = {}
        self._last_seen: dict[Id, float] = {}
        self._away_since: dict[Id, float] = {}
        """Like `_last_seen`, but also set by a node's first check, and advanced by the leader's stalls."""
        self._recent_connects: deque[float] = deque(maxlen=RECONNECT_STORM_THRESHOLD)
        self._last_reconnect_by_period: dict[int, float] = {}
        """Time of the latest reconnect, keyed by the heartbeat period in which that node went silent."""

    def _timeout_for(self, node_id: Id) -> float:
        if self._is_behind_nat(node_id):
            return self.timeout * NAT_TIMEOUT_FACTOR
        return self.timeout

    def record_heartbeat(self, node_id: Id, *, at: float) -> None:
        """Extend the node's deadline after a message.

        Never shortens an announced absence, because a departing node's last messages may follow the
        announcement.
        """
        self._last_seen[node_id] = self._away_since[node_id] = at
        self._deadlines[node_id] = max(self._deadlines.get(node_id, 0.0), at + self._timeout_for(node_id))

    def has_heartbeat(self, node_id: Id, *, since: float) -> bool:
        return self._last_seen.get(node_id, since) > since

    def record_connect(self, node_id: Id, *, at: float) -> None:
        """Record a new session, which ends any announced absence."""
        if node_id in self._last_seen:
            self._last_reconnect_by_period[self._period_index(self._last_seen[node_id])] = at
        self._last_seen[node_id] = self._away_since[node_id] = at
        self._deadlines[node_id] = at + self._timeout_for(node_id)
        self._recent_connects.append(at)

    def record_predecessor(self, node_id: Id, last_contact: float, *, at: float) -> None:
        """Count the previous leader's silence from its last Raft message, but leave it time to connect.

        Unlike the other nodes, it has no dead connection to give up on first.
        """
        self._deadlines[node_id] = max(last_contact + self._timeout_for(node_id), at + self.timeout / 2)

    def record_absence(self, node_id: Id, *, at: float, seconds: float) -> None:
        """Set the node's deadline to allow for a planned absence."""
        self._deadlines[node_id] = at + max(seconds, self._timeout_for(node_id))

    def extend_deadlines(self, *, at: float) -> None:
        """Give every node at least one full timeout, for example after the leader was stalled."""
        self._deadlines = {
            node_id: max(deadline, at + self._timeout_for(node_id))
            for node_id, deadline in self._deadlines.items()
        }

    def discount_stall(self, seconds: float, *, at: float) -> None:
        """Don't count the time for which the leader was stalled as time that its nodes were away."""
        self._away_since = {node_id: min(at, since + seconds) for node_id, since in self._away_since.items()}

    def get_time_away(self, node_id: Id, *, at: float) -> float:
        return at - self._away_since.get(node_id, at)

    def find_expired(self, node_ids: Collection[Id], *, at: float) -> list[Id]:
        """Return the nodes whose heartbeat has expired.

        `node_ids` must list all monitored nodes, excluding the leader's. A node's initial grace period starts
        when it is first checked.
        """
        overdue = []
        for node_id in node_ids:
            self._away_since.setdefault(node_id, at)
            deadline = self._deadlines.setdefault(
                node_id, at + RECONNECT_GRACE_FACTOR * self._timeout_for(node_id)
            )
            if deadline <= at:
                overdue.append(node_id)
        grace = 0.0
        # Allow extra time if the nodes are probably not at fault.
        if self._is_reconnect_storm(overdue=len(overdue), total=len(node_ids), at=at):
            grace = RECONNECT_STORM_GRACE
        elif overdue and len(node_ids) > 1 and self._is_leader_isolated(node_ids, at=at):
            grace = ISOLATION_GRACE
        for period, last_reconnect in tuple(self._last_reconnect_by_period.items()):
            if at >= last_reconnect + GROUP_RECONNECT_FACTOR * self.timeout:
                del self._last_reconnect_by_period[period]
        expired = []
        for node_id in overdue:
            if self._deadlines[node_id] + grace <= at and not self._is_group_reconnecting(node_id):
                expired.append(node_id)
        return sorted(expired)

    def _period_index(self, at: float) -> int:
        return int(at * MAX_MISSED_HEARTBEATS / self.timeout)

    def _is_group_reconnecting(self, node_id: Id) -> bool:
        """Return True if a node that went silent at about the same time has recently reconnected."""
        if node_id not in self._last_seen:
            return False
        period = self._period_index(self._last_seen[node_id])
        # Include adjacent periods, because nodes' heartbeats are not in phase.
        return not self._last_reconnect_by_period.keys().isdisjoint((period - 1, period, period + 1))

    def _is_reconnect_storm(self, *, overdue: int, total: int, at: float) -> bool:
        # The deque is bounded, so the age of its oldest entry gives the connection rate.
        is_connect_burst = (
            len(self._recent_connects) == RECONNECT_STORM_THRESHOLD and at - self._recent_connects[0] <= 1.0
        )
        return is_connect_burst or overdue > max(RECONNECT_STORM_THRESHOLD, total / 2)

    def _is_leader_isolated(self, node_ids: Collection[Id], *, at: float) -> bool:
        """Return True if every node has been silent for more than two heartbeat periods."""
        return all(
            # A node's deadline minus its timeout is the time it was last seen.
            self._deadlines[node_id]
            < at + self._timeout_for(node_id) - self.timeout * (1 - 1 / MAX_MISSED_HEARTBEATS)
            for node_id in node_ids
        )

    def next_deadline(self, *, after: float) -> float | None:
        """Return the earliest heartbeat deadline later than `after`, or None."""
        return min((deadline for deadline in self._deadlines.values() if deadline > after), default=None)
