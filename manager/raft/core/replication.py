"""Leader-side log replication and commitment (paper 5.3, 5.4.2; thesis 10.2.1).

Appends are pipelined up to the in-flight limits in `progress`. The leader writes its own log in parallel, so
committing an entry takes one round trip and one fsync rather than two.
"""

from typing import assert_never

from manager.raft.core import roles
from manager.raft.core.configuration import MemberId
from manager.raft.core.effects import Linger, ProposalRejected, Proposed, RejectionReason, SendSnapshot
from manager.raft.core.entries import ENTRY_OVERHEAD, Command, Entry, estimate_entry_size
from manager.raft.core.events import Propose, SnapshotSent
from manager.raft.core.messages import Append, Appended, Committed, Heartbeat, HeartbeatReply, Rejected
from manager.raft.core.progress import Probe, Progress, Replicate, SendingSnapshot
from manager.raft.core.quorum import compute_quorum_index, has_majority
from manager.raft.core.state import Leader, State

_MAX_PROBE_BYTES = 4096
"""A larger probe is sent empty. Every heartbeat reply repeats it, which would flood a slow link."""


# -- proposals -----------------------------------------------------------------------------------------------
def propose(state: State, event: Propose) -> None:
    """Append all of the proposal's payloads to the log, or reject the whole proposal."""
    rejection = _check_proposal(state, event)
    if rejection is not None or not isinstance(state.role, Leader):
        state.effects.append(
            ProposalRejected(request=event.request, reason=rejection or RejectionReason.NOT_LEADER)
        )
        return
    first_index = state.log.last_index + 1
    commands: list[Entry] = []
    for index, payload in enumerate(event.payloads, first_index):
        commands.append(Command(index=index, term=state.term, payload=payload))
    roles.append_entries(state, state.role, commands)
    state.effects.append(Proposed(request=event.request, first=first_index, term=state.term))


def _check_proposal(state: State, event: Propose) -> RejectionReason | None:
    """Return the reason to reject the proposal, or None.

    Uncommitted bytes are capped so that a leader without a quorum does not run out of memory.
    """
    role, limits = state.role, state.settings
    if not isinstance(role, Leader):
        return RejectionReason.NOT_LEADER
    if role.transfer is not None:
        return RejectionReason.TRANSFERRING
    if any(len(payload) > limits.max_entry_bytes for payload in event.payloads):
        return RejectionReason.TOO_LARGE
    batch_bytes = sum(map(len, event.payloads)) + ENTRY_OVERHEAD * len(event.payloads)
    # Accept any batch size when nothing is uncommitted, or an oversized batch could never succeed.
    if role.uncommitted_bytes and role.uncommitted_bytes + batch_bytes > limits.max_uncommitted_bytes:
        return RejectionReason.TOO_MUCH_UNCOMMITTED
    return None


# -- heartbeats ----------------------------------------------------------------------------------------------
def tick(state: State, role: Leader) -> None:
    """Advance the leader's timers: send heartbeats, and check the quorum once per election timeout.

    The leader steps down if it has lost quorum, because another leader may have been elected (thesis 6.2).
    """
    role.ticks += 1
    state.elapsed += 1
    _expire_removed_peers(state, role)
    if role.transfer is not None:
        role.transfer.ticks += 1
        if role.transfer.ticks >= state.settings.election_ticks:
            role.transfer = None  # the transfer timed out; accept proposals again
    if state.elapsed >= state.settings.election_ticks:
        state.elapsed = 0
        if not has_active_quorum(state, role):
            roles.become_follower(state, state.term, None)
            return
        for progress in role.progress.values():
            progress.start_check_period(state.log.last_index)
    if role.ticks % state.settings.heartbeat_ticks == 0:
        broadcast_heartbeat(state, role)


def _expire_removed_peers(state: State, role: Leader) -> None:
    """Stop replicating to removed members once they know of their removal or a grace period expires."""
    # An uncommitted removal can still be rolled back.
    removal_index = state.log.configuration_index
    if removal_index > state.log.commit:
        return
    for member, progress in list(role.progress.items()):
        if progress.ticks_since_removal is None:
            continue
        progress.ticks_since_removal += 1
        grace_ticks = state.settings.election_ticks
        if progress.match >= removal_index and progress.sent_commit >= removal_index:
            grace_ticks = 2 * state.settings.heartbeat_ticks  # notified, unless the last message was lost
        if progress.ticks_since_removal > grace_ticks:
            del role.progress[member]


def has_active_quorum(state: State, role: Leader) -> bool:
    """Return True if a majority of voters has responded since the last quorum check."""
    return has_majority(
        state.voters,
        lambda voter: voter == state.me or (voter in role.progress and role.progress[voter].active),
    )


def broadcast_heartbeat(state: State, role: Leader) -> None:
    """Start a new heartbeat round. The replies also confirm pending reads (see `reads`)."""
    role.round += 1
    for peer, progress in role.progress.items():
        # Cap at the match index, because the peer's later entries may conflict with the leader's.
        commit = min(progress.match, state.log.commit)
        state.send(peer, Heartbeat(term=state.term, commit=commit, round=role.round))


# -- responses -----------------------------------------------------------------------------------------------
def on_heartbeat_reply(state: State, role: Leader, sender: MemberId, reply: HeartbeatReply) -> None:
    """Mark the peer as active and, if it lags, probe for lost appends."""
    progress = role.progress.get(sender)
    if progress is None:
        return
    # This also unpauses a probe whose response was lost.
    progress.record_heartbeat_reply(round_=reply.round)
    if progress.match < state.log.last_index and isinstance(progress.mode, Replicate):
        # The peer rejects an empty append if earlier entries were lost. There is no other loss detection.
        _send_append(state, sender, progress, with_entries=False)


def on_appended(state: State, role: Leader, sender: MemberId, reply: Appended) -> None:
    """Update the peer's progress after a successful append."""
    progress = role.progress.get(sender)
    if progress is None:
        return
    progress.active = True
    # A match index beyond the leader's log is invalid and must not count toward a commit.
    if reply.match <= state.log.last_index and progress.record_ack(reply.match):
        role.commit_may_advance = True
    progress.update_catch_up(
        now=role.ticks, last_index=state.log.last_index, max_ticks=state.settings.election_ticks
    )


def on_rejected(state: State, role: Leader, sender: MemberId, reply: Rejected) -> None:
    """Back up to the last entry that could match the peer's log.

    The peer's hint allows skipping whole terms (end of paper 5.3).
    """
    progress = role.progress.get(sender)
    if progress is None:
        return
    progress.active = True
    # Apply the same hint search to the leader's log, so that both sides skip conflicting terms.
    match_hint, _ = state.log.find_conflict_hint(reply.hint_index, reply.hint_term)
    progress.record_rejection(reply.prev_index, match_hint)


def on_snapshot_sent(role: Leader, event: SnapshotSent) -> None:
    """Resume replication after a snapshot transfer. A failed transfer is retried later."""
    progress = role.progress.get(event.to)
    if progress is not None:
        progress.finish_snapshot(event.index, delivered=event.arrived)


# -- end-of-step processing ----------------------------------------------------------------------------------
def advance_commit(state: State, role: Leader) -> bool:
    """Advance the commit index to the highest entry that is durable on a quorum. Return True if it moved.

    That entry must be from the current term, because an older one could still be overwritten (paper 5.4.2).
    """
    if not role.commit_may_advance:
        return False
    role.commit_may_advance = False
    index = compute_quorum_index([_get_match_index(state, role, voter) for voter in state.voters])
    previous_commit = state.log.commit
    if index <= previous_commit or state.log.term_at(index) != state.term:
        return False
    state.log.commit_to(index)
    role.uncommitted_bytes -= sum(
        map(
            estimate_entry_size,
            state.log.entries_between(max(previous_commit, role.term_start_index - 1), index),
        )
    )
    return True


def _get_match_index(state: State, role: Leader, voter: MemberId) -> int:
    """Return the voter's match index, or the durable index for the leader itself."""
    if voter == state.me:
        return state.log.durable
    # A newly added voter has not acknowledged anything yet.
    progress = role.progress.get(voter)
    return progress.match if progress is not None else 0


def send_appends(state: State, role: Leader) -> None:
    """Send pending entries to each peer, up to the in-flight limits.

    A commit index update is delayed briefly so that it can piggyback on the next append.
    """
    limits = state.settings
    has_unsent_commit = False
    for peer, progress in role.progress.items():
        while not progress.is_paused(
            max_inflight=limits.max_inflight_appends, max_bytes=limits.max_inflight_bytes
        ):
            is_behind = progress.next <= state.log.last_index
            # After an election, `next` is past the end of the log and nothing is acknowledged. Probe with an
            # empty append.
            needs_probe = isinstance(progress.mode, Probe) and progress.match < state.log.last_index
            if not (is_behind or needs_probe) or not _send_append(state, peer, progress, with_entries=True):
                break
        commit = _get_unsent_commit(state, progress)
        if commit is None:
            continue
        if progress.sent_commit < progress.awaited_commit:
            _send_commit(state, peer, progress, commit)  # a client on the peer is waiting
        else:
            has_unsent_commit = True
    if has_unsent_commit and not role.linger_pending:
        role.linger_pending = True
        state.effects.append(Linger())


def broadcast_commit(state: State, role: Leader) -> None:
    """Send the commit index to every peer that has not been sent it yet."""
    role.linger_pending = False
    for peer, progress in role.progress.items():
        if (commit := _get_unsent_commit(state, progress)) is not None:
            _send_commit(state, peer, progress, commit)


def notify_commit_early(role: Leader, member: MemberId, *, index: int) -> None:
    """Notify the member without delay when `index` commits, because a client is waiting for it."""
    if (progress := role.progress.get(member)) is not None:
        progress.awaited_commit = max(progress.awaited_commit, index)


def _send_commit(state: State, peer: MemberId, progress: Progress, commit: int) -> None:
    progress.sent_commit = commit
    state.send(peer, Committed(term=state.term, commit=commit))


def _get_unsent_commit(state: State, progress: Progress) -> int | None:
    """Return the commit index to send to the peer, capped at its match index, or None if none is due."""
    commit = min(progress.match, state.log.commit)
    if not isinstance(progress.mode, Replicate) or commit <= progress.sent_commit:
        return None
    return commit


def _send_append(state: State, to: MemberId, progress: Progress, *, with_entries: bool) -> bool:
    """Send the next append. Return False if the entries were compacted and the peer needs a snapshot."""
    log = state.log
    prev_index = progress.next - 1
    prev_term = log.term_at(prev_index)
    if prev_term is None:
        _maybe_send_snapshot(state, to, progress)
        return False
    entries: tuple[Entry, ...] = ()
    if with_entries:
        entries = log.entries_from(progress.next, max_bytes=state.settings.max_append_bytes)
        if isinstance(progress.mode, Probe) and sum(map(estimate_entry_size, entries)) > _MAX_PROBE_BYTES:
            entries = ()
    append = Append(
        term=state.term, prev_index=prev_index, prev_term=prev_term, commit=log.commit, entries=entries
    )
    state.send(to, append)
    # The peer caps the commit index at the last entry of the append.
    effective_commit = min(log.commit, prev_index + len(entries))
    progress.record_sent(
        count=len(entries), size=sum(map(estimate_entry_size, entries)), commit=effective_commit
    )
    return True


def _maybe_send_snapshot(state: State, to: MemberId, progress: Progress) -> None:
    """Send a snapshot to a peer whose next entries were compacted, if it is reachable (paper section 7)."""
    match progress.mode:
        case SendingSnapshot():
            return
        case Probe() | Replicate():
            # Skip unreachable peers, or the driver would repeatedly start transfers that time out.
            if progress.is_reachable and state.log.snapshot.index > 0:
                progress.start_snapshot(state.log.snapshot.index)
                state.effects.append(SendSnapshot(to=to, snapshot=state.log.snapshot))
        case _:
            assert_never(progress.mode)
