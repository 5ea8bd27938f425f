"""A slow leader extends the election timeout, but a crashed one does not."""

import pytest

from manager.raft.core.backoff import CALM_TIMEOUTS
from manager.raft.core.events import Disconnected, Tick, TransferLeadership
from manager.raft.core.messages import Heartbeat, PreVote
from tests.unit.manager.raft.core.single_core import SETTINGS, B, Bench, C

BASE = SETTINGS.election_ticks


def hear_leader(member: Bench, term: int) -> None:
    member.hear(B if term % 2 else C, Heartbeat(term=term, commit=1, round=1))


def count_ticks_until_leaderless(member: Bench) -> int:
    ticks = 0
    while member.core.state.leader is not None:
        member.step(Tick())
        ticks += 1
    return ticks


def replace_leaders(member: Bench, *, are_alive: bool) -> list[int]:
    """Let the leaders of five terms fall silent, and return how long the member waited for each."""
    waits = []
    for term in range(1, 6):
        hear_leader(member, term)
        waits.append(count_ticks_until_leaderless(member) // BASE)
        hear_leader(member, term + 1)
        for _ in range(2 if are_alive else 0):
            hear_leader(member, term)
    return waits


def test_each_false_alarm_doubles_the_timeout_up_to_a_limit() -> None:
    assert replace_leaders(Bench(), are_alive=True) == [1, 2, 4, 8, 8]


def test_crashes_do_not_extend_the_timeout() -> None:
    assert replace_leaders(Bench(), are_alive=False) == [1] * 5


def test_closed_connection_starts_an_election_despite_the_backoff() -> None:
    member = Bench()
    replace_leaders(member, are_alive=True)
    member.step(Disconnected(member=C), Tick())
    assert member.core.state.election_attempts == 1


@pytest.mark.parametrize(("silence", "factor"), [(BASE - 1, 1), (BASE, 8)])
def test_backoff_resets_only_after_a_period_of_timely_heartbeats(silence: int, factor: int) -> None:
    member = Bench()
    replace_leaders(member, are_alive=True)
    for _ in range(2 * CALM_TIMEOUTS):
        member.step(*[Tick()] * silence)
        hear_leader(member, 6)
    assert count_ticks_until_leaderless(member) == factor * BASE


@pytest.mark.parametrize(("is_transfer", "factor"), [(False, 2), (True, 1)])
def test_deposed_leader_backs_off_unless_it_handed_over(*, is_transfer: bool, factor: int) -> None:
    member = Bench().elected()
    if is_transfer:
        member.step(TransferLeadership(to=B))
    hear_leader(member, 3)
    assert count_ticks_until_leaderless(member) == factor * BASE


@pytest.mark.parametrize(("setting", "ticks"), [(2, BASE), (50, 50), (10**9, 100 * BASE)])
def test_election_tick_extends_the_timeout_within_limits(setting: int, ticks: int) -> None:
    member = Bench()
    member.step(Tick(election_ticks=setting))
    hear_leader(member, 1)
    assert count_ticks_until_leaderless(member) == ticks


def test_isolated_leader_steps_down_regardless_of_election_tick() -> None:
    member = Bench().elected()
    member.step(*[Tick(election_ticks=50)] * 2 * BASE)
    assert member.core.state.leader is None


def test_heartbeats_delayed_by_a_partition_do_not_extend_the_timeout() -> None:
    member = Bench()
    hear_leader(member, 1)
    count_ticks_until_leaderless(member)
    hear_leader(member, 2)
    hear_leader(member, 1)
    member.hear(B, PreVote(term=2, last_index=1, last_term=1))
    hear_leader(member, 2)
    assert count_ticks_until_leaderless(member) == BASE
