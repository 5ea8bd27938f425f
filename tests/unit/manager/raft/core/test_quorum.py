"""Counting majorities (paper 5.2, 5.3)."""

from hypothesis import given
from hypothesis import strategies as st

from manager.raft.core.configuration import MemberId
from manager.raft.core.quorum import VoteResult, compute_quorum_index, has_majority, quorum_size, tally_votes

NAMES = [MemberId(name) for name in "abcdefg"]


def test_quorum_is_the_smallest_majority() -> None:
    for count in range(1, 10):
        assert 2 * quorum_size(count) > count
        assert 2 * (quorum_size(count) - 1) <= count


@given(st.lists(st.integers(0, 50), min_size=1, max_size=7))
def test_quorum_index_is_the_highest_index_on_a_majority(matches: list[int]) -> None:
    agreed = compute_quorum_index(matches)
    assert sum(match >= agreed for match in matches) >= quorum_size(len(matches))
    assert sum(match >= agreed + 1 for match in matches) < quorum_size(len(matches))


def test_quorum_index_is_zero_without_voters() -> None:
    assert compute_quorum_index([]) == 0


@given(st.sets(st.sampled_from(NAMES[:5])), st.sets(st.sampled_from(NAMES)))
def test_election_is_won_or_lost_only_by_a_majority(granted: set[MemberId], answered: set[MemberId]) -> None:
    voters, refused = NAMES[:5], answered - granted
    outcome = tally_votes(voters, granted, refused)
    assert (outcome is VoteResult.WON) == (len(granted & set(voters)) >= 3)
    assert (outcome is VoteResult.LOST) == (len(refused & set(voters)) >= 3)


def test_votes_of_non_voters_are_ignored() -> None:
    assert tally_votes(NAMES[:3], {NAMES[0], NAMES[5], NAMES[6]}, set()) is VoteResult.PENDING


def test_majority_requires_more_than_half_of_the_voters() -> None:
    assert has_majority(NAMES[:3], lambda voter: voter in NAMES[1:3])
    assert not has_majority(NAMES[:4], lambda voter: voter in NAMES[1:3])
