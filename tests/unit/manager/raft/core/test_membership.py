"""Membership changes step by step (thesis section 4)."""

import pytest

from manager.raft.core.configuration import (
    Add,
    Change,
    Configuration,
    Demote,
    InvalidChange,
    Member,
    MemberId,
    Promote,
    Remove,
    Suffrage,
    UpdateAddress,
    apply_change,
)
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("raft_errors")
A, B, C = MemberId("a"), MemberId("b"), MemberId("c")


def membership(**standings: Suffrage) -> Configuration:
    return Configuration(
        members=tuple(
            Member(id=MemberId(name), address=name, suffrage=suffrage) for name, suffrage in standings.items()
        )
    )


TWO = membership(a=Suffrage.VOTER, b=Suffrage.VOTER)


def test_new_member_does_not_start_as_a_voter() -> None:
    assert apply_change(TWO, Add(id=C, address="c"), caught_up=True).voters == (A, B)
    assert apply_change(TWO, Add(id=C, address="c", promote=True), caught_up=True).voters == (A, B)


def test_members_are_kept_in_the_order_of_their_ids() -> None:
    grown = apply_change(TWO, Add(id=MemberId("0"), address="x"), caught_up=False)
    assert [member.id for member in grown.members] == ["0", "a", "b"]


def test_promoted_learner_is_joining_until_it_has_caught_up() -> None:
    now = apply_change(TWO, Add(id=C, address="c"), caught_up=False)
    assert apply_change(now, Promote(id=C), caught_up=True).voters == (A, B, C)
    marked = apply_change(now, Promote(id=C), caught_up=False).find(C)
    assert marked is not None
    assert marked.suffrage is Suffrage.JOINING


def test_promoting_a_voter_changes_nothing() -> None:
    assert apply_change(TWO, Promote(id=B), caught_up=False) == TWO


@pytest.mark.parametrize(
    "change",
    [Add(id=C, address="c"), Promote(id=B), Demote(id=B), Remove(id=B), UpdateAddress(id=B, address="x")],
)
def test_no_step_changes_more_than_one_voter(change: Change) -> None:
    assert len(set(TWO.voters) ^ set(apply_change(TWO, change, caught_up=True).voters)) <= 1


def test_address_change_keeps_the_suffrage() -> None:
    moved = apply_change(TWO, UpdateAddress(id=B, address="elsewhere"), caught_up=False).find(B)
    assert moved is not None
    assert (moved.address, moved.suffrage) == ("elsewhere", Suffrage.VOTER)


@pytest.mark.parametrize(
    "change",
    [Add(id=A, address="a"), Promote(id=C), Demote(id=C), Remove(id=C), UpdateAddress(id=C, address="x")],
    ids=lambda it: type(it).__name__,
)
def test_invalid_change_is_rejected_and_names_the_member(change: Change) -> None:
    with pytest.raises(InvalidChange, match=f"member {change.id}"):
        apply_change(TWO, change, caught_up=True)


@pytest.mark.parametrize("change", [Demote(id=A), Remove(id=A)])
def test_last_voter_cannot_be_demoted_or_removed(change: Change) -> None:
    alone = membership(a=Suffrage.VOTER, b=Suffrage.LEARNER)
    with GOLDEN.raises(InvalidChange, "removing the last voter"):
        apply_change(alone, change, caught_up=True)
