"""Tracks the current leader, and builds the errors returned when there is none.

An election takes about a second. A manager that has had no leader for `ELECTION_GRACE_PERIOD` is partitioned,
or the cluster has lost quorum. Requests then fail fast with an error that lists the unreachable managers.
"""

import asyncio
import logging
from contextlib import suppress

from manager.leader.leader import LeaderState
from manager.raft.core.configuration import MemberId, Suffrage
from manager.raft.driver import Raft
from manager.raft.status import Leadership, MemberStatus
from manager.recovery.quorum import VoterStatus, describe_quorum_loss, has_quorum
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import LeaderTimeout, ManagerDiskUnwritable, NoLeader, Unavailable
from shoal_common.api.ids import Id
from shoal_common.rpc.transfers import MAX_TRANSFER_SECONDS, TRANSFERS

log = logging.getLogger(__name__)

ELECTION_GRACE_PERIOD = 3.0
"""Seconds without a leader before requests fail: 2.5 election timeouts."""
READ_BARRIER_TIMEOUT = 10.0
"""Seconds for the leader to confirm the commit index.

The request is sent only once, so that a slow response is still accepted.
"""
LEADER_CHECK_INTERVAL = 1.0
"""Seconds between checks for leader loss during a read barrier."""
UNREACHABLE_AFTER = 2.5
"""Seconds without contact after which a member is considered unreachable.

Without a leader, every live member sends a vote request or response within an election timeout (1.2 s).
"""


class LeaderWatch:
    """Implements gateway.LeaderLookup."""

    def __init__(self, raft: Raft, store: Store, clock: Clock) -> None:
        self._raft = raft
        self._store = store
        self._clock = clock
        self._leader_state: LeaderState | None = None
        self._leader_changes = WatchedValue(0)
        """Incremented whenever the leader may have changed."""
        self._leaderless_since: float | None = clock.monotonic()
        """Monotonic time at which the leader was lost, or None while there is a leader."""
        self._last_contact: dict[MemberId, float] = {}
        self._last_logged: tuple[int, MemberId] | None = None
        """The term and leader that were last logged."""
        self._predecessor: MemberId | None = None
        """The last leader other than this manager."""

    async def run(self) -> None:
        """Track Raft leadership changes until canceled."""
        async for leadership in self._raft.leadership.values():
            self._on_leadership_change(leadership)

    def _on_leadership_change(self, leadership: Leadership) -> None:
        if leadership.leader is not None:
            self._leaderless_since = None
            self._log_leader(leadership.term, leadership.leader)
            if leadership.leader != self._raft.me:
                self._predecessor = leadership.leader
        elif self._leaderless_since is None:
            # Set only once. Each failed election starts a new term, which must not extend the grace period.
            self._leaderless_since = self._clock.monotonic()
        self._leader_changes.set(self._leader_changes.value + 1)

    def _log_leader(self, term: int, leader: MemberId) -> None:
        """Log the leader once per term. This manager's own leadership is logged elsewhere."""
        if (term, leader) != self._last_logged and leader != self._raft.me:
            address = self._raft.address_of(leader) or "address unknown"
            log.info("manager %s (%s) is the leader for term %d", self._display_name(leader), address, term)
        self._last_logged = term, leader

    def set_leader_state(self, leader_state: LeaderState | None) -> None:
        """Set the leader state when this manager becomes leader, or None when it steps down."""
        self._leader_state = leader_state
        self._leader_changes.set(self._leader_changes.value + 1)

    def record_contact(self, member: MemberId) -> None:
        """Record that a message was received from another manager."""
        self._last_contact[member] = self._clock.monotonic()

    def get_predecessor_contact(self) -> tuple[Id, float] | None:
        """Return the previous leader, and the monotonic time of its last message."""
        if self._predecessor is None or self._predecessor not in self._last_contact:
            return None
        return self._predecessor, self._last_contact[self._predecessor]

    def is_reachable(self, member: MemberId) -> bool:
        """Return True if there was recent contact with the member.

        Followers rarely contact each other while there is a leader.
        """
        if member == self._raft.me:
            return True
        last_contact = self._last_contact.get(member)
        return last_contact is not None and self._clock.monotonic() - last_contact < UNREACHABLE_AFTER

    # -- leader lookup ---------------------------------------------------------------------------------------
    def get_leader_state(self) -> LeaderState | None:
        return self._leader_state

    def leader_addr(self) -> str:
        leader = self._raft.leadership.value.leader
        if leader is None or leader == self._raft.me:
            return ""
        return self._raft.address_of(leader) or ""

    def term(self) -> int:
        return self._raft.leadership.value.term

    async def wait_leader(self) -> None:
        """Wait until a leader is known. Raises NoLeader once the grace period expires."""
        while self._leader_state is None and not self.leader_addr():
            # Read the revision before the check, to avoid a lost wakeup.
            revision = self._leader_changes.revision
            self.check_leader_expected()
            await self._leader_changes.wait_change_within(
                self._clock.timeout(self._remaining_grace()), revision
            )

    async def wait_committed(self) -> None:
        """Read barrier: wait until all entries committed before this call are applied locally.

        Raises NoLeader once the grace period expires, or LeaderTimeout if the leader does not respond in
        time.
        """
        barrier, started_at = self._raft.read_barrier(), self._clock.monotonic()
        deadline = started_at + READ_BARRIER_TIMEOUT
        try:
            while not barrier.done():
                self.check_leader_expected()
                if self._clock.monotonic() >= min(deadline, started_at + MAX_TRANSFER_SECONDS):
                    raise self.timeout_error()
                with suppress(TimeoutError):
                    async with self._clock.timeout(LEADER_CHECK_INTERVAL):
                        await asyncio.wait([barrier])
                if not barrier.done() and TRANSFERS.is_active():
                    deadline = self._clock.monotonic() + READ_BARRIER_TIMEOUT
            barrier.result()
        finally:
            # Release Raft's pending read, including after cancellation or failure.
            barrier.cancel()

    async def wait_leader_change(self, address: str) -> None:
        async for _ in self._raft.leadership.values():
            # After a few late heartbeats, a follower forgets a leader that is still in office.
            with suppress(NoLeader):
                await self.wait_leader()
            if self.leader_addr() != address:
                return

    def notify_early(self, node_id: Id) -> None:
        self._raft.notify_commit_early(MemberId(node_id))

    # -- errors ----------------------------------------------------------------------------------------------
    def check_leader_expected(self) -> None:
        """Raise NoLeader if the election grace period has expired."""
        if self._remaining_grace() <= 0:
            raise self.no_leader_error()

    def _remaining_grace(self) -> float:
        """Return the seconds that a request may still wait for a leader."""
        if self._leaderless_since is None:
            return ELECTION_GRACE_PERIOD
        return self._leaderless_since + ELECTION_GRACE_PERIOD - self._clock.monotonic()

    def no_leader_error(self, *hints: str) -> NoLeader:
        """Return a NoLeader error with Docker's message and any known cause."""
        status = self._raft.status()
        if status.storage_problem and len(status.members) == 1:
            cause = f"Its only manager cannot write: {status.storage_problem}"
            return NoLeader("; ".join(hints), cause, electing=False)
        return NoLeader(
            "; ".join(filter(None, (self.no_leader_reason(), *hints))), electing=self._is_electing()
        )

    def _is_electing(self) -> bool:
        """Return True if a quorum of managers is reachable but has not elected a leader yet."""
        status = self._raft.status()
        voters = [
            self._get_reachability(member) for member in status.members if member.suffrage is Suffrage.VOTER
        ]
        return not status.storage_problem and status.leader is None and len(voters) > 1 and has_quorum(voters)

    def timeout_error(self, *hints: str) -> Unavailable:
        """Return the error for a request that timed out, distinguishing a slow leader from no leader."""
        status = self._raft.status()
        if status.leader in (None, self._raft.me):
            return self.no_leader_error(*hints)
        leader = self._display_name(status.leader)
        if status.storage_problem:
            return ManagerDiskUnwritable(
                f"this manager cannot replicate the cluster state: {status.storage_problem}. In the "
                f"meantime, use another manager, such as the leader {leader}"
            )
        message = (
            f"request to leader {leader} timed out: the leader is overloaded or the network connection is "
            "unreliable"
        )
        return LeaderTimeout("; ".join((message, *(hints or ("try again",)))))

    def no_leader_reason(self) -> str:
        """Return why there is no leader, or "" if the cause is unknown."""
        status = self._raft.status()
        if status.storage_problem:
            return status.storage_problem
        if status.leader is not None:
            return f"leader {self._display_name(status.leader)} is not responding"
        voters = [member for member in status.members if member.suffrage is Suffrage.VOTER]
        return describe_quorum_loss([self._get_reachability(voter) for voter in voters])

    def _get_reachability(self, voter: MemberStatus) -> VoterStatus:
        address = self._raft.address_of(voter.id) or voter.address
        return VoterStatus(
            name=self._display_name(voter.id), addr=address, reachable=self.is_reachable(voter.id)
        )

    def _display_name(self, member: MemberId) -> str:
        """Return a manager's hostname, falling back to its ID."""
        return self._store.snapshot.hostname_of(member) or member
