"""The core's rules beyond the paper: what Ongaro's thesis adds, limits, and when the news of a commit is
told.
"""

from collections.abc import Sequence

import pytest

from manager.raft.core.effects import (
    Apply,
    Linger,
    Persist,
    ProposalRejected,
    ReadFailed,
    ReadReady,
    RejectionReason,
    Send,
)
from manager.raft.core.events import (
    BroadcastCommit,
    ExpediteCommit,
    Propose,
    ReadIndex,
    Received,
    Tick,
    Unreachable,
)
from manager.raft.core.messages import (
    Append,
    Appended,
    Committed,
    Heartbeat,
    HeartbeatReply,
    PreVote,
    PreVoteReply,
    ReadRequest,
    Vote,
    VoteReply,
)
from manager.raft.core.state import Follower, Settings
from tests.unit.manager.raft.core.single_core import B, Bench, C, commands

# Thesis


def test_thesis_9_6_asking_first_changes_neither_term_nor_vote() -> None:
    bench = Bench()
    for _ in range(4):
        bench.step(Tick())
    assert bench.said() == [PreVote(term=2, last_index=1, last_term=1)] * 2
    assert bench.of(Persist) == []


def test_thesis_4_2_3_who_hears_a_leader_helps_nobody_to_replace_it() -> None:
    bench = Bench()
    bench.hear(B, Heartbeat(term=1, commit=1, round=1))
    assert bench.hear(C, PreVote(term=2, last_index=9, last_term=1)) == []
    assert bench.hear(C, Vote(term=2, last_index=9, last_term=1)) == []
    bench.hear(C, Vote(term=2, last_index=9, last_term=1, transfer=True))
    assert bench.held() == [VoteReply(term=2, granted=True)]


def test_thesis_4_2_3_a_leader_that_asks_for_votes_leads_no_more_and_is_answered() -> None:
    bench = Bench()
    bench.hear(B, Heartbeat(term=1, commit=1, round=1))
    bench.hear(B, PreVote(term=2, last_index=1, last_term=1))
    assert bench.said() == [PreVoteReply(term=2, granted=True)]


def test_thesis_6_2_a_leader_without_a_majority_steps_down() -> None:
    bench = Bench().elected()
    for _ in range(8):
        bench.step(Tick())
    assert isinstance(bench.core.state.role, Follower)


def test_thesis_6_4_a_read_needs_a_majority_that_was_asked_after_it() -> None:
    bench = Bench().elected()
    bench.step(Tick())
    bench.step(ReadIndex(request=1))
    bench.hear(B, HeartbeatReply(term=2, round=1))
    assert bench.of(ReadReady) == []
    bench.hear(B, HeartbeatReply(term=2, round=2))
    assert bench.of(ReadReady) == [ReadReady(request=1, index=2)]


def test_thesis_6_4_reads_that_come_together_share_a_round() -> None:
    bench = Bench().elected()
    bench.step(
        ReadIndex(request=1), ReadIndex(request=2), Received(sender=C, message=ReadRequest(term=2, request=3))
    )
    assert len([message for message in bench.said() if isinstance(message, Heartbeat)]) == 2


def test_thesis_6_4_without_a_leader_a_read_fails_and_may_be_asked_again() -> None:
    bench = Bench()
    assert bench.step(ReadIndex(request=1)) == [ReadFailed(request=1)]


def test_thesis_10_2_1_appends_on_their_way_are_limited() -> None:
    bench = Bench().elected()
    for _ in range(5):
        bench.step(Propose(request=1, payloads=(bytes(90),)))
    flights = [p.mode for p in bench.core.state.role.progress.values()]  # type: ignore[union-attr]
    assert max(len(getattr(mode, "inflight", ())) for mode in flights) == 2


def test_messages_that_were_dropped_are_asked_about_and_sent_again() -> None:
    bench = Bench().elected()
    bench.step(Propose(request=1, payloads=(b"x",)))
    bench.step(Unreachable(member=B))
    assert [message.prev_index for message in bench.said() if isinstance(message, Append)] == [2]


# Limits


@pytest.mark.parametrize(
    ("payloads", "why"),
    [((bytes(101),), RejectionReason.TOO_LARGE), ((bytes(90),) * 5, None)],
    ids=["too large", "the first may be as large as it is"],
)
def test_proposals_are_bounded(payloads: Sequence[bytes], why: RejectionReason | None) -> None:
    bench = Bench().elected()
    bench.step(Propose(request=1, payloads=tuple(payloads)))
    assert [refused.reason for refused in bench.of(ProposalRejected)] == ([why] if why else [])


def test_what_waits_for_a_quorum_is_bounded_and_has_room_again_after_it() -> None:
    bench = Bench().elected()
    bench.step(Propose(request=1, payloads=(bytes(90),) * 3))
    bench.step(Propose(request=2, payloads=(bytes(90),) * 3))
    assert [refused.reason for refused in bench.of(ProposalRejected)] == [
        RejectionReason.TOO_MUCH_UNCOMMITTED
    ]
    bench.write()
    bench.hear(B, Appended(term=2, match=5))
    bench.step(Propose(request=3, payloads=(bytes(90),) * 3))
    assert bench.of(ProposalRejected) == []


def test_only_a_leader_takes_proposals() -> None:
    bench = Bench()
    bench.step(Propose(request=1, payloads=(b"x",)))
    assert bench.effects == [ProposalRejected(request=1, reason=RejectionReason.NOT_LEADER)]


# The news of a commit


def test_a_commit_rides_with_the_next_entries() -> None:
    bench = Bench().elected()
    assert Linger() in bench.effects
    bench.step(Propose(request=1, payloads=(b"x",)))
    bench.step(BroadcastCommit())
    assert bench.said() == []


def test_a_commit_that_nothing_follows_is_told_in_a_moment_and_as_far_as_it_is_shared() -> None:
    bench = Bench().elected()
    bench.step(BroadcastCommit())
    assert bench.effects == [Send(to=B, message=Committed(term=2, commit=2))]


def test_a_commit_that_somebody_waits_for_is_told_at_once() -> None:
    bench = Bench().elected()
    bench.step(ExpediteCommit(member=B))
    assert bench.said() == [Committed(term=2, commit=2)]
    bench.step(BroadcastCommit())
    assert bench.said() == [], "it is no news any more"


def test_a_commit_of_what_is_proposed_next_is_told_at_once_where_somebody_waits_for_it() -> None:
    bench = Bench().elected()
    bench.step(BroadcastCommit())
    bench.step(ExpediteCommit(member=B), Propose(request=1, payloads=(b"x",)))
    bench.write()
    bench.hear(B, Appended(term=2, match=3))
    assert bench.said() == [Committed(term=2, commit=3)]


def test_a_commit_that_somebody_waits_for_rides_with_entries_that_leave_now() -> None:
    bench = Bench().elected()
    bench.step(ExpediteCommit(member=B), Propose(request=1, payloads=(b"x",)))
    assert [(type(message), message.commit) for message in bench.said()] == [(Append, 2)]


def test_a_follower_that_is_told_of_a_commit_applies_and_does_not_answer() -> None:
    bench = Bench(*commands(2, 1))
    bench.hear(B, Committed(term=1, commit=2))
    assert bench.said() == []
    assert [entry.index for apply in bench.of(Apply) for entry in apply.entries] == [2]


def test_probes_do_not_repeat_a_large_entry() -> None:
    bench = Bench().elected()
    bench.core.state.settings = Settings()
    bench.step(Propose(request=1, payloads=(bytes(100_000),)), Unreachable(member=B))
    bench.hear(B, HeartbeatReply(term=2, round=1))
    (probe,) = bench.said()
    assert probe.entries == ()
    bench.hear(B, Appended(term=2, match=probe.prev_index))
    assert [len(append.entries) for append in bench.said()] == [1]
