"""Election backoff: how long a follower waits for a silent leader.

A new leader repeats the work that stalled the last one, so elections make an overload worse. A member
therefore doubles its timeout after each false alarm, in which it gave up on a leader that was only slow. A
crash, a partition or a transfer is no false alarm, and so never delays the next failover.

The leader's quorum check doesn't back off, because fencing relies on an isolated leader stepping down soon.
"""

from manager.raft.core.configuration import MemberId

Tenure = tuple[MemberId, int]
"""A leader and its term."""

MAX_FACTOR = 8
CALM_TIMEOUTS = 500
"""The backoff ends once no leader has been late for this many election timeouts (five minutes)."""
MAX_CONFIGURED_FACTOR = 100
"""Limits the cluster's `ElectionTick` to a minute, because correcting the setting requires a leader."""


class ElectionBackoff:
    def __init__(self, election_ticks: int) -> None:
        self._base = election_ticks
        self._configured = 0
        self._factor = 1
        self._calm_ticks = 0
        self._late: Tenure | None = None
        """The leader that has fallen silent."""
        self._last_alarm: tuple[Tenure, int] | None = None
        """The leader of the last false alarm, and the factor before it."""

    @property
    def timeout(self) -> int:
        """The minimum number of ticks to wait for the leader."""
        return max(self._base * self._factor, self._configured)

    def tick(self, configured: int) -> None:
        """Advance the time, and adopt the cluster's `ElectionTick`."""
        self._configured = min(configured, MAX_CONFIGURED_FACTOR * self._base)
        self._calm_ticks += 1
        if self._calm_ticks > 2 * MAX_FACTOR * self._base:
            self._late = self._last_alarm = None  # no backoff would have outlasted this silence
        if self._calm_ticks > CALM_TIMEOUTS * self._base:
            self._factor = 1

    def record_silence(self, leader: Tenure, ticks: int) -> None:
        """Record for how long the current leader has been silent."""
        if ticks >= self._base:
            self._late, self._calm_ticks = leader, 0

    def record_contact(self, leader: Tenure, *, was_given_up: bool) -> None:
        """Record a message from the leader of a current or earlier term."""
        if leader == self._late:
            self._late = None
            if was_given_up:
                self._last_alarm = leader, self._factor
                self.record_false_alarm()

    def record_campaign(self, member: Tenure) -> None:
        """Record a pre-vote. A late leader that campaigns had lost its quorum, so the alarm was justified.

        After a partition, the heartbeats that it sent in vain can arrive first.
        """
        if member == self._late:
            self._late = None
        if self._last_alarm is not None and self._last_alarm[0] == member:
            self._factor, self._last_alarm = self._last_alarm[1], None

    def record_false_alarm(self) -> None:
        self._factor, self._calm_ticks = min(2 * self._factor, MAX_FACTOR), 0
