"""Raft member state: term, vote, log and role (paper figures 2 and 4).

Role-specific fields live in a separate class for each role.
"""

from collections.abc import Callable

import msgspec

from manager.raft.core.backoff import ElectionBackoff
from manager.raft.core.configuration import MemberId
from manager.raft.core.effects import Effect, Install, Persist, RoleName, Send
from manager.raft.core.entries import HardState, SnapshotMeta, StoredState
from manager.raft.core.log import Log
from manager.raft.core.messages import Message
from manager.raft.core.progress import Progress

RandRange = Callable[[int], int]
"""Returns a random integer in [0, n), like `random.Random(seed).randrange`."""


class Settings(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Raft timing parameters, in ticks, and size limits."""

    heartbeat_ticks: int = 2
    election_ticks: int = 12  # the timeout is randomized in [n, 2n) (paper 5.2)
    max_append_bytes: int = 512 * 1024
    max_inflight_appends: int = msgspec.field(default=64, name="max_flights")
    max_inflight_bytes: int = msgspec.field(default=4 * 1024 * 1024, name="max_flight_bytes")
    max_entry_bytes: int = 2 * 1024 * 1024
    max_uncommitted_bytes: int = 64 * 1024 * 1024


# -- roles ---------------------------------------------------------------------------------------------------
class Follower(msgspec.Struct, gc=False):
    """Follower role. `leader` is None if no leader is known."""

    leader: MemberId | None = None


class PreCandidate(msgspec.Struct):
    """Pre-vote role: checks whether an election could be won.

    The term is incremented only on success, because that would depose the current leader (thesis 9.6).
    """

    granted: set[MemberId]
    rejected: set[MemberId]


class Candidate(msgspec.Struct):
    """Candidate role (paper 5.2). The candidate's own vote counts once it is persisted."""

    granted: set[MemberId]
    rejected: set[MemberId]


class PendingRead(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A read waiting for a quorum to acknowledge heartbeat round `round` (thesis 6.4)."""

    request: int
    requester: MemberId
    index: int
    round: int


class Transfer(msgspec.Struct, gc=False):
    """An in-progress leadership transfer, aborted after one election timeout (thesis 3.10)."""

    to: MemberId
    ticks: int = 0
    sent_timeout_now: bool = False


class Leader:
    """Leader role: tracks replication progress and pending reads."""

    __slots__ = (
        "commit_may_advance",
        "deferred_reads",
        "linger_pending",
        "progress",
        "reads",
        "round",
        "term_start_index",
        "ticks",
        "transfer",
        "uncommitted_bytes",
    )

    def __init__(self, *, term_start_index: int, progress: dict[MemberId, Progress]) -> None:
        self.term_start_index = term_start_index
        """Index of the leader's first entry in this term.

        Until it is committed, the commit index may be stale. Until it is applied, the store may lack
        committed changes.
        """
        self.progress = progress
        """Progress of each peer, including removed members that have not yet learned of their removal."""
        self.round = 0
        """Number of the latest heartbeat round.

        Acknowledgment by a quorum proves that there was no other leader when the round started.
        """
        self.reads: list[PendingRead] = []
        """Reads waiting for heartbeat acknowledgments, ordered by round."""
        self.deferred_reads: list[tuple[int, MemberId]] = []
        """Reads received before `State.has_committed_in_term`, while the commit index may be stale."""
        self.transfer: Transfer | None = None
        """The in-progress leadership transfer, if any.

        Proposals are rejected during a transfer so that the target can catch up.
        """
        self.ticks = 0
        """Ticks since the leader was elected."""
        self.uncommitted_bytes = 0
        """Size of this term's uncommitted entries, used for backpressure when followers don't respond."""
        self.commit_may_advance = True
        """True if the commit index must be recomputed at the end of the step.

        Set when entries become durable, locally or on a peer, or when the voters change.
        """
        self.linger_pending = False
        """True while a delayed commit broadcast is scheduled. At most one `Linger` effect is outstanding."""


RoleState = Follower | PreCandidate | Candidate | Leader


# -- member state --------------------------------------------------------------------------------------------
class State:
    """Mutable state of one Raft member.

    The modules in this package update it and collect each step's output in `effects`.
    """

    def __init__(
        self, local_id: MemberId, *, stored: StoredState, settings: Settings, randrange: RandRange
    ) -> None:
        self.me = local_id
        self.settings = settings
        self.randrange = randrange
        self.term = stored.hard.term
        self.vote = stored.hard.vote
        """The candidate voted for in the current term (votedFor).

        `roles` resets it only when the term changes, because voting twice could elect two leaders.
        """
        self.votes_from = None if stored.is_empty else stored.hard.votes_from
        """See `HardState`."""
        self.durable_hard_state = stored.hard
        """The persisted term and vote. The member's own vote counts only once it appears here."""
        self.log = Log(stored)
        self.voters = self.log.configuration.voters
        """Voters in the log's latest configuration, maintained by `roles.adopt_configuration`."""
        self.role: RoleState = Follower()
        self.elapsed = 0
        """Ticks since the election timer was reset or, on a leader, since the last quorum check."""
        self.timeout = 0
        """Randomized election timeout, in ticks."""
        self.backoff = ElectionBackoff(settings.election_ticks)
        self.election_attempts = 0
        """Number of elections that this member has started since it last had a leader."""
        self.effects: list[Effect] = []
        self._deferred_messages: list[Send] = []
        """Messages held until this step's writes are durable."""
        self._submitted_hard_state = self._hard_state
        """Term and vote of the most recently submitted write, which may still be in progress."""
        self._pending_snapshot: SnapshotMeta | None = None
        self._last_ticket = 0
        self._pending_writes: list[tuple[int, HardState]] = []
        """(ticket, hard state) of each outstanding write, oldest first."""
        self.reset_election_timer()

    @property
    def _hard_state(self) -> HardState:
        return HardState(term=self.term, vote=self.vote, votes_from=self.votes_from)

    def reset_election_timer(self) -> None:
        """Reset the election timer to a random timeout of one to two times `election_ticks` (paper 5.2).

        The first retry uses a third of that: there is no leader to disrupt, and the candidates only need to
        be staggered. Later retries use the full timeout, in case disks are slow. Only the wait for a known
        leader backs off.
        """
        min_ticks = self.settings.election_ticks
        if self.leader is not None:
            min_ticks = self.backoff.timeout
        elif self.election_attempts == 1:
            min_ticks = max(min_ticks // 3, 1)
        self.elapsed = 0
        self.timeout = min_ticks + self.randrange(min_ticks)

    @property
    def leader(self) -> MemberId | None:
        match self.role:
            case Follower(leader=leader):
                return leader
            case Leader():
                return self.me
            case _:
                return None

    @property
    def role_name(self) -> RoleName:
        return _ROLE_NAMES[type(self.role)]

    @property
    def is_voter(self) -> bool:
        return self.me in self.voters and self.can_vote

    @property
    def can_vote(self) -> bool:
        """True if the member is allowed to vote.

        A member that started with an empty log must first catch up to `votes_from`.
        """
        return self.votes_from is not None and self.log.last_index >= self.votes_from

    @property
    def has_committed_in_term(self) -> bool:
        """True if an entry from the current term is committed.

        Until then, a leader's commit index may be stale (paper section 8).
        """
        return self.log.term_at(self.log.commit) == self.term

    def has_other_active_leader(self, candidate: MemberId) -> bool:
        """Return True if a leader other than `candidate` was active within the minimum election timeout.

        Vote requests are not granted in that case (thesis 4.2.3).
        """
        return self.leader not in (None, candidate) and self.elapsed < self.settings.election_ticks

    # -- messages and writes ---------------------------------------------------------------------------------
    def send(self, to: MemberId, message: Message) -> None:
        """Send a message immediately. It must depend only on durable state."""
        self.effects.append(Send(to=to, message=message))

    def send_after_persist(self, to: MemberId, message: Message) -> None:
        """Send a message once all state changes made so far are durable."""
        self._deferred_messages.append(Send(to=to, message=message))

    def stage_snapshot(self, snapshot: SnapshotMeta) -> None:
        """Install the snapshot in place of the log at the end of this step."""
        self._pending_snapshot = snapshot

    def submit_writes(self) -> None:
        """Emit the step's disk writes, together with the messages to release when they complete."""
        hard_state = self._hard_state
        new_hard_state = hard_state if hard_state != self._submitted_hard_state else None
        entries = self.log.take_unwritten()
        release = tuple(self._deferred_messages)
        if (
            self._pending_snapshot is None
            and new_hard_state is None
            and not entries
            and not (release and self._pending_writes)
        ):
            # No new or outstanding write that these messages could depend on.
            self.effects.extend(release)
            self._deferred_messages.clear()
            return
        # Take a ticket even with nothing new to write: the messages may depend on outstanding writes.
        self._last_ticket += 1
        self._pending_writes.append((self._last_ticket, hard_state))
        self._submitted_hard_state = hard_state
        self._deferred_messages.clear()
        self.log.track_write(self._last_ticket)
        if self._pending_snapshot is not None:
            # The snapshot replaces the whole log, so there are no entries to write.
            install = Install(
                ticket=self._last_ticket,
                hard=new_hard_state,
                snapshot=self._pending_snapshot,
                release=release,
            )
            self._pending_snapshot = None
            self.effects.append(install)
            return
        self.effects.append(
            Persist(
                ticket=self._last_ticket,
                hard=new_hard_state,
                entries=entries,
                commit=self.log.commit,
                release=release,
            )
        )

    def mark_persisted(self, ticket: int) -> None:
        """Record that the driver has completed the write with this ticket and all earlier writes."""
        self.log.mark_written(ticket)
        while self._pending_writes and self._pending_writes[0][0] <= ticket:
            self.durable_hard_state = self._pending_writes.pop(0)[1]


_ROLE_NAMES: dict[type[RoleState], RoleName] = {
    Follower: RoleName.FOLLOWER,
    PreCandidate: RoleName.PRE_CANDIDATE,
    Candidate: RoleName.CANDIDATE,
    Leader: RoleName.LEADER,
}
