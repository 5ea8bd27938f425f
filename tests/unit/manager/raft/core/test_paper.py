"""Individual rules of the Raft core. Each test name starts with a section of the paper or the thesis.

Longer scenarios are in tests/scripts/raft.
"""

import pytest

from manager.raft.core.core import Core
from manager.raft.core.effects import (
    Apply,
    Persist,
    Proposed,
    Send,
    SendSnapshot,
)
from manager.raft.core.entries import HardState, Noop, SnapshotMeta, StoredState
from manager.raft.core.events import (
    Propose,
    SnapshotArrived,
    SnapshotSaved,
    SnapshotSent,
    Tick,
)
from manager.raft.core.log import InvariantViolation, LogRolledBack
from manager.raft.core.messages import (
    Append,
    Appended,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
    Rejected,
    Stale,
    Vote,
    VoteReply,
)
from manager.raft.core.state import Candidate, Follower, Leader, PreCandidate
from tests.unit.manager.raft.core.single_core import FOUNDING, SETTINGS, THREE, A, B, Bench, C, commands

# Paper 5.1 and 5.2


def test_5_1_a_newer_term_makes_any_member_a_follower_of_that_term() -> None:
    bench = Bench().elected()
    bench.hear(C, Heartbeat(term=9, commit=0, round=1))
    assert (bench.core.state.term, bench.core.state.leader) == (9, C)


def test_5_1_message_from_an_older_term_gets_a_stale_reply() -> None:
    bench = Bench(term=5)
    bench.hear(B, Heartbeat(term=4, commit=0, round=1))
    assert bench.said() == [Stale(term=5)]


def test_5_2_a_member_votes_once_a_term_first_come_first_served() -> None:
    bench = Bench()
    bench.hear(B, Vote(term=2, last_index=1, last_term=1))
    assert bench.held() == [VoteReply(term=2, granted=True)]
    bench.hear(C, Vote(term=2, last_index=1, last_term=1))
    assert bench.held() == [VoteReply(term=2, granted=False)]
    bench.hear(B, Vote(term=2, last_index=1, last_term=1))
    assert bench.held() == [VoteReply(term=2, granted=True)]


def test_5_2_vote_is_sent_only_after_it_is_persisted() -> None:
    bench = Bench()
    bench.hear(B, Vote(term=2, last_index=1, last_term=1))
    (persist,) = bench.of(Persist)
    assert persist.hard == HardState(term=2, vote=B)
    assert bench.said() == []


def test_5_2_a_candidate_counts_its_own_vote_when_that_is_durable() -> None:
    bench = Bench()
    for _ in range(4):
        bench.step(Tick())
    bench.hear(B, PreVoteReply(term=2, granted=True))
    assert isinstance(bench.core.state.role, Candidate)
    bench.hear(B, VoteReply(term=2, granted=True))
    assert isinstance(bench.core.state.role, Candidate)
    bench.write()
    assert isinstance(bench.core.state.role, Leader)


def test_5_2_candidate_follows_the_leader_of_its_term() -> None:
    bench = Bench()
    for _ in range(4):
        bench.step(Tick())
    bench.hear(B, PreVoteReply(term=2, granted=True))
    bench.hear(C, Heartbeat(term=2, commit=0, round=1))
    assert bench.core.state.leader == C


def test_5_2_two_leaders_of_one_term_stop_the_member() -> None:
    bench = Bench().elected()
    with pytest.raises(InvariantViolation):
        bench.hear(B, Heartbeat(term=2, commit=0, round=1))


def test_5_2_follower_starts_a_pre_vote_only_after_the_election_timeout() -> None:
    bench = Bench()
    for _ in range(3):
        bench.step(Tick())
    assert isinstance(bench.core.state.role, Follower)
    bench.step(Tick())
    assert isinstance(bench.core.state.role, PreCandidate)


# Paper 5.3


def test_5_3_leader_replicates_entries_while_persisting_them() -> None:
    bench = Bench().elected()
    bench.step(Propose(request=7, payloads=(b"x", b"y")))
    assert [type(effect) for effect in bench.effects if not isinstance(effect, Send)] == [Proposed, Persist]
    appended = [
        message.entries for message in bench.said() if isinstance(message, Append) and message.entries
    ]
    assert [entry.index for entry in appended[0]] == [3, 4]


def test_5_3_an_append_is_answered_once_its_entries_are_durable() -> None:
    bench = Bench()
    bench.hear(B, Append(term=1, prev_index=1, prev_term=1, commit=1, entries=commands(2, 1, 1)))
    assert bench.held() == [Appended(term=1, match=3)]
    assert bench.said() == []


def test_5_3_reply_to_a_duplicate_append_waits_for_the_pending_write() -> None:
    bench = Bench()
    bench.hear(B, Append(term=1, prev_index=1, prev_term=1, commit=1, entries=commands(2, 1)))
    bench.hear(B, Append(term=1, prev_index=1, prev_term=1, commit=1, entries=commands(2, 1)))
    assert bench.said() == []
    assert bench.held() == [Appended(term=1, match=2)]


def test_5_3_mismatched_append_is_rejected_with_a_conflict_hint() -> None:
    bench = Bench(*commands(2, 1, 3, 3, 3), term=3)
    bench.hear(B, Append(term=4, prev_index=5, prev_term=2, commit=1))
    assert Rejected(term=4, prev_index=5, hint_index=2, hint_term=1) in bench.held()


def test_5_3_match_and_commit_indexes_stop_at_the_last_appended_entry() -> None:
    """What lies beyond may be another leader's, and is not confirmed."""
    bench = Bench(*commands(2, 1, 1, 1))
    bench.hear(B, Append(term=2, prev_index=1, prev_term=1, commit=9, entries=commands(2, 1)))
    assert bench.held() == [Appended(term=2, match=2)]
    assert bench.core.state.log.commit == 2


def test_6_4_heartbeat_reply_does_not_wait_for_pending_entry_writes() -> None:
    bench = Bench()
    bench.hear(B, Append(term=1, prev_index=1, prev_term=1, commit=1, entries=commands(2, 1)))
    bench.hear(B, Heartbeat(term=1, commit=1, round=7))
    assert bench.said() == [HeartbeatReply(term=1, round=7)]


def test_5_1_the_first_answer_in_a_term_waits_until_the_term_is_durable() -> None:
    bench = Bench()
    bench.hear(B, Heartbeat(term=2, commit=1, round=1))
    assert bench.said() == []
    assert bench.held() == [HeartbeatReply(term=2, round=1)]


def test_5_3_a_member_that_has_lost_confirmed_entries_stops() -> None:
    """The leader counts on them. Its heartbeats only name what this member has confirmed."""
    bench = Bench(*commands(2, 1))
    bench.hear(B, Heartbeat(term=1, commit=2, round=1))
    with pytest.raises(LogRolledBack, match=r"entry 2\b.*entry 3\b"):
        bench.hear(B, Heartbeat(term=1, commit=3, round=2))


# Paper 5.4


def test_5_4_1_no_vote_for_a_log_that_lacks_entries() -> None:
    bench = Bench(*commands(2, 1, 1))
    bench.hear(B, Vote(term=2, last_index=2, last_term=1))
    assert bench.held() == [VoteReply(term=2, granted=False)]


def test_5_4_2_an_entry_of_an_earlier_term_is_committed_with_one_of_the_leaders_own() -> None:
    bench = Bench(*commands(2, 1, 1))
    for _ in range(4):
        bench.step(Tick())
    bench.hear(B, PreVoteReply(term=2, granted=True))
    bench.write()
    bench.hear(B, VoteReply(term=2, granted=True))
    bench.write()
    bench.hear(B, Appended(term=2, match=3))
    assert bench.core.state.log.commit == 1
    bench.hear(B, Appended(term=2, match=4))
    assert [entry.index for apply in bench.of(Apply) for entry in apply.entries] == [2, 3, 4]


def test_8_new_leader_appends_a_noop_entry() -> None:
    bench = Bench().elected()
    assert bench.core.state.log.entries_between(1, 2) == (Noop(index=2, term=2),)


# Paper 7


def test_7_a_peer_behind_the_log_is_sent_a_snapshot_once() -> None:
    stored = StoredState(
        hard=HardState(term=1),
        snapshot=SnapshotMeta(index=50, term=1, configuration=THREE),
        base_index=50,
        base_term=1,
        commit=50,
    )
    bench = Bench()
    bench.core = Core(A, stored=stored, randrange=lambda _: 0, settings=SETTINGS)
    bench.elected()
    bench.hear(C, Rejected(term=2, prev_index=50, hint_index=3, hint_term=1))
    assert bench.of(SendSnapshot) == [SendSnapshot(to=C, snapshot=stored.snapshot)]
    bench.hear(C, HeartbeatReply(term=2, round=1))
    assert bench.of(SendSnapshot) == []
    bench.step(SnapshotSent(to=C, index=50, arrived=True))
    bench.hear(C, HeartbeatReply(term=2, round=2))
    assert [message.prev_index for message in bench.said() if isinstance(message, Append)] == [50]


def test_7_newer_snapshot_is_offered_again_after_the_current_transfer() -> None:
    stored = StoredState(
        hard=HardState(term=1),
        snapshot=SnapshotMeta(index=50, term=1, configuration=THREE),
        base_index=50,
        base_term=1,
        commit=50,
    )
    bench = Bench()
    bench.core = Core(A, stored=stored, randrange=lambda _: 0, settings=SETTINGS)
    bench.elected()
    bench.hear(C, Rejected(term=2, prev_index=50, hint_index=3, hint_term=1))
    bench.hear(B, Appended(term=2, match=51))
    newer = SnapshotMeta(index=51, term=2, configuration=THREE)
    bench.step(SnapshotSaved(snapshot=newer, keep_from=52))
    bench.hear(C, Appended(term=2, match=50))
    assert bench.of(SendSnapshot) == [
        SendSnapshot(to=C, snapshot=newer)
    ]  # the shell is not done with the first, and sends one at a time
    bench.step(SnapshotSent(to=C, index=50, arrived=True))
    bench.hear(C, HeartbeatReply(term=2, round=1))
    assert bench.of(SendSnapshot) == [SendSnapshot(to=C, snapshot=newer)]


def test_7_snapshot_already_covered_by_the_log_is_not_installed() -> None:
    bench = Bench(*commands(2, 1, 1, 1))
    bench.step(SnapshotArrived(sender=B, term=1, snapshot=SnapshotMeta(index=3, term=1, configuration=THREE)))
    assert bench.core.state.log.last_index == 4
    assert bench.core.state.log.commit == 3
    assert bench.said() == [Appended(term=1, match=3)]


def test_7_a_snapshot_of_an_older_term_is_ignored() -> None:
    bench = Bench(term=5)
    assert (
        bench.step(
            SnapshotArrived(sender=B, term=4, snapshot=SnapshotMeta(index=90, term=4, configuration=THREE))
        )
        == []
    )


def began_empty(stored: StoredState = StoredState()) -> Bench:  # noqa: B008 - it is frozen
    bench = Bench()
    bench.core = Core(A, stored=stored, randrange=lambda _: 0, settings=SETTINGS)
    return bench


def grants(bench: Bench, term: int) -> bool:
    """To one whose log has everything, whom no leader is known to be against."""
    for _ in range(2 * SETTINGS.election_ticks):
        bench.step(Tick())
    bench.hear(B, Vote(term=term, last_index=99, last_term=6))
    (reply,) = [message for message in bench.held() if isinstance(message, VoteReply)]
    return reply.granted


def test_4_1_member_that_starts_empty_votes_only_after_catching_up() -> None:
    """It may be a member that lost its log: what it had voted, and acknowledged, it does not know any
    more.
    """
    bench = began_empty()
    assert not grants(bench, term=5)
    bench.hear(C, Append(term=6, prev_index=0, prev_term=0, commit=3, entries=(FOUNDING, *commands(2, 1))))
    assert not grants(bench, term=7)
    again = began_empty(
        StoredState(hard=bench.core.state._hard_state, entries=(FOUNDING, *commands(2, 1)), commit=2)
    )
    assert not grants(again, term=8), "a restart makes no difference"
    again.hear(C, Append(term=9, prev_index=2, prev_term=1, commit=3, entries=commands(3, 1)))
    assert grants(again, term=10)


def test_4_1_member_that_starts_empty_campaigns_only_after_catching_up() -> None:
    bench = began_empty()
    bench.hear(C, Append(term=6, prev_index=0, prev_term=0, commit=3, entries=(FOUNDING, *commands(2, 1))))
    for _ in range(4 * SETTINGS.election_ticks):
        bench.step(Tick())
        assert bench.said() == []
    bench.hear(C, Append(term=6, prev_index=2, prev_term=1, commit=3, entries=commands(3, 1)))
    said: list[Message] = []
    for _ in range(4 * SETTINGS.election_ticks):
        bench.step(Tick())
        said += bench.said()
    assert any(isinstance(message, PreVote) for message in said)
