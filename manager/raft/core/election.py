"""Leader election (paper 5.2, 5.4.1).

Pre-vote (thesis 9.6) and leader stickiness (thesis 4.2.3) prevent disruptive elections.
"""

from manager.raft.core import roles
from manager.raft.core.configuration import MemberId
from manager.raft.core.messages import PreVote, PreVoteReply, Vote, VoteReply
from manager.raft.core.quorum import VoteResult, tally_votes
from manager.raft.core.state import Candidate, Follower, Leader, PreCandidate, State


def tick(state: State) -> None:
    """Advance the election timer, and start a pre-vote when it expires."""
    state.elapsed += 1
    if state.leader is not None:
        state.backoff.record_silence((state.leader, state.term), state.elapsed)
    if state.elapsed >= state.timeout:
        if state.is_voter:
            start_pre_vote(state)
        else:
            _clear_leader(state)


def _clear_leader(state: State) -> None:
    """Clear the leader on a non-voter, which cannot campaign, so that requests skip a dead leader."""
    if isinstance(state.role, Follower):
        state.role.leader = None
    state.reset_election_timer()


def on_disconnect(state: State, member: MemberId) -> None:
    """Shorten the election timeout if the lost connection was the leader's.

    If the leader is still alive, the pre-vote fails.
    """
    if isinstance(state.role, Follower) and state.role.leader == member:
        state.role.leader = None
        # Randomize, because all followers detect the disconnect at the same time.
        early_timeout = state.elapsed + 1 + state.randrange(max(state.settings.election_ticks // 3, 1))
        state.timeout = min(state.timeout, early_timeout)


def start_pre_vote(state: State) -> None:
    """Start a pre-vote, which changes neither the term nor the vote (thesis 9.6)."""
    state.election_attempts += 1
    roles.become_pre_candidate(state)
    request = PreVote(term=state.term + 1, last_index=state.log.last_index, last_term=state.log.last_term)
    for voter in state.voters:
        if voter != state.me:
            state.send(voter, request)
    _tally_votes(state)  # a sole voter already has a majority


def start_election(state: State, *, transfer: bool) -> None:
    """Start a new term and request votes. The requests are sent once the self-vote is durable."""
    roles.become_candidate(state)
    request = Vote(
        term=state.term, last_index=state.log.last_index, last_term=state.log.last_term, transfer=transfer
    )
    for voter in state.voters:
        if voter != state.me:
            state.send_after_persist(voter, request)


def count_own_vote(state: State) -> None:
    """Count the candidate's self-vote once it is durable."""
    hard = state.durable_hard_state
    if (
        isinstance(state.role, Candidate)
        and hard.term == state.term
        and hard.vote == state.me
        and state.me not in state.role.granted
    ):
        state.role.granted.add(state.me)
        _tally_votes(state)


def on_pre_vote(state: State, sender: MemberId, request: PreVote) -> None:
    """Grant a pre-vote if this member would vote for the sender and has no other active leader.

    This keeps a member that rejoins after a partition from deposing a healthy leader (thesis 4.2.3).
    """
    is_next_term = request.term > state.term
    if is_next_term and state.has_other_active_leader(candidate=sender):
        return
    is_up_to_date = state.log.is_current(request.last_index, request.last_term)
    granted = state.can_vote and is_next_term and is_up_to_date
    state.send(sender, PreVoteReply(term=request.term if granted else state.term, granted=granted))


def on_pre_vote_reply(state: State, sender: MemberId, reply: PreVoteReply) -> None:
    """Count a pre-vote reply, unless it is from an earlier attempt."""
    # A grant carries the requested (next) term, and a rejection carries the sender's term.
    if isinstance(state.role, PreCandidate) and reply.term == state.term + reply.granted:
        _record_vote(state.role, sender, granted=reply.granted)
        _tally_votes(state)


def on_vote(state: State, sender: MemberId, request: Vote) -> None:
    """Vote for the first candidate whose log is at least as up-to-date as ours (paper 5.2, 5.4.1).

    A member votes once per term, but repeats its vote for the same candidate in case the reply was lost.
    """
    # If this term already has a leader, no other candidate can win it.
    can_vote = state.vote == sender or (state.vote is None and state.leader is None)
    is_up_to_date = request.term == state.term and state.log.is_current(request.last_index, request.last_term)
    granted = state.can_vote and can_vote and is_up_to_date
    if granted:
        state.vote = sender
        state.elapsed = 0  # granting a vote resets the election timer (paper figure 2)
    # Persist the vote first, or a crash could allow a second vote in the same term.
    state.send_after_persist(sender, VoteReply(term=state.term, granted=granted))


def on_vote_reply(state: State, sender: MemberId, reply: VoteReply) -> None:
    if isinstance(state.role, Candidate):
        _record_vote(state.role, sender, granted=reply.granted)
        _tally_votes(state)


def _record_vote(role: PreCandidate | Candidate, sender: MemberId, *, granted: bool) -> None:
    if granted:
        role.granted.add(sender)
    else:
        role.rejected.add(sender)


def on_timeout_now(state: State) -> None:
    """Start an election immediately because leadership is being transferred here (thesis 3.10)."""
    if state.is_voter and not isinstance(state.role, Leader):
        # Skip the pre-vote, which would fail while the old leader is still active.
        start_election(state, transfer=True)


def _tally_votes(state: State) -> None:
    """Act on a majority: start the election after a pre-vote, become leader after a vote, or step down."""
    if not isinstance(state.role, PreCandidate | Candidate):
        return
    outcome = tally_votes(state.voters, state.role.granted, state.role.rejected)
    if outcome is VoteResult.LOST:
        roles.become_follower(state, state.term, None)
    elif outcome is VoteResult.WON and isinstance(state.role, PreCandidate):
        start_election(state, transfer=False)
    elif outcome is VoteResult.WON:
        roles.become_leader(state)
