"""Raft rules beyond the paper: extensions from Ongaro's thesis, size limits and commit notifications."""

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


def test_thesis_9_6_pre_vote_changes_neither_term_nor_vote() -> None:
    bench = Bench()
    for _ in range(4):
        bench.step(Tick())
    assert bench.said() == [PreVote(term=2, last_index=1, last_term=1)] * 2
    assert bench.of(Persist) == []


def test_thesis_4_2_3_follower_with_a_live_leader_votes_only_for_a_transfer() -> None:
    bench = Bench()
    bench.hear(B, Heartbeat(term=1, commit=1, round=1))
    assert bench.hear(C, PreVote(term=2, last_index=9, last_term=1)) == []
    assert bench.hear(C, Vote(term=2, last_index=9, last_term=1)) == []
    bench.hear(C, Vote(term=2, last_index=9, last_term=1, transfer=True))
    assert bench.held() == [VoteReply(term=2, granted=True)]


def test_thesis_4_2_3_pre_vote_from_the_current_leader_is_granted() -> None:
    bench = Bench()
    bench.hear(B, Heartbeat(term=1, commit=1, round=1))
    bench.hear(B, PreVote(term=2, last_index=1, last_term=1))
    assert bench.said() == [PreVoteReply(term=2, granted=True)]


def test_thesis_6_2_a_leader_without_a_majority_steps_down() -> None:
    bench = Bench().elected()
    for _ in range(8):
        bench.step(Tick())
    assert isinstance(bench.core.state.role, Follower)


def test_thesis_6_4_read_needs_a_quorum_from_a_later_heartbeat_round() -> None:
    bench = Bench().elected()
    bench.step(Tick())
    bench.step(ReadIndex(request=1))
    bench.hear(B, HeartbeatReply(term=2, round=1))
    assert bench.of(ReadReady) == []
    bench.hear(B, HeartbeatReply(term=2, round=2))
    assert bench.of(ReadReady) == [ReadReady(request=1, index=2)]


def test_thesis_6_4_concurrent_reads_share_a_heartbeat_round() -> None:
    bench = Bench().elected()
    bench.step(
        ReadIndex(request=1), ReadIndex(request=2), Received(sender=C, message=ReadRequest(term=2, request=3))
    )
    assert len([message for message in bench.said() if isinstance(message, Heartbeat)]) == 2


def test_thesis_6_4_read_fails_without_a_leader() -> None:
    bench = Bench()
    assert bench.step(ReadIndex(request=1)) == [ReadFailed(request=1)]


def test_thesis_10_2_1_inflight_appends_are_limited() -> None:
    bench = Bench().elected()
    for _ in range(5):
        bench.step(Propose(request=1, payloads=(bytes(90),)))
    flights = [p.mode for p in bench.core.state.role.progress.values()]  # type: ignore[union-attr]
    assert max(len(getattr(mode, "inflight", ())) for mode in flights) == 2


def test_unreachable_peer_is_probed_from_its_match_index() -> None:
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
def test_oversized_entry_is_rejected_but_a_large_first_batch_is_accepted(
    payloads: Sequence[bytes], why: RejectionReason | None
) -> None:
    bench = Bench().elected()
    bench.step(Propose(request=1, payloads=tuple(payloads)))
    assert [refused.reason for refused in bench.of(ProposalRejected)] == ([why] if why else [])


def test_uncommitted_size_limit_rejects_proposals_until_entries_commit() -> None:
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


def test_follower_rejects_proposals() -> None:
    bench = Bench()
    bench.step(Propose(request=1, payloads=(b"x",)))
    assert bench.effects == [ProposalRejected(request=1, reason=RejectionReason.NOT_LEADER)]


# The news of a commit


def test_commit_index_is_piggybacked_on_the_next_append() -> None:
    bench = Bench().elected()
    assert Linger() in bench.effects
    bench.step(Propose(request=1, payloads=(b"x",)))
    bench.step(BroadcastCommit())
    assert bench.said() == []


def test_commit_is_broadcast_only_to_peers_that_have_the_entries() -> None:
    bench = Bench().elected()
    bench.step(BroadcastCommit())
    assert bench.effects == [Send(to=B, message=Committed(term=2, commit=2))]


def test_expedited_commit_is_sent_immediately_and_only_once() -> None:
    bench = Bench().elected()
    bench.step(ExpediteCommit(member=B))
    assert bench.said() == [Committed(term=2, commit=2)]
    bench.step(BroadcastCommit())
    assert bench.said() == [], "it is no news any more"


def test_expedite_request_applies_to_the_next_proposal() -> None:
    bench = Bench().elected()
    bench.step(BroadcastCommit())
    bench.step(ExpediteCommit(member=B), Propose(request=1, payloads=(b"x",)))
    bench.write()
    bench.hear(B, Appended(term=2, match=3))
    assert bench.said() == [Committed(term=2, commit=3)]


def test_expedited_commit_is_piggybacked_on_an_outgoing_append() -> None:
    bench = Bench().elected()
    bench.step(ExpediteCommit(member=B), Propose(request=1, payloads=(b"x",)))
    assert [(type(message), message.commit) for message in bench.said()] == [(Append, 2)]


def test_follower_applies_a_commit_notification_without_replying() -> None:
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
