"""Tick counting: event loop lag does not count, and a member sleeps until its next timer is due."""

from manager.raft.core.configuration import Configuration, Member, MemberId
from manager.raft.core.core import Core
from manager.raft.core.entries import ConfigurationEntry, HardState, StoredState
from manager.raft.core.events import Persisted, Received, Tick
from manager.raft.core.messages import HeartbeatReply, PreVoteReply, VoteReply
from manager.raft.core.state import Leader
from manager.raft.ticks import TickCounter

A, B = MemberId("a"), MemberId("b")


def test_elapsed_ticks_are_counted_exactly_once() -> None:
    ticks = TickCounter(interval=0.05, start=10.0)
    ticks.schedule(12)
    assert [ticks.take_elapsed(now) for now in (10.04, 10.06, 10.09, 10.25, 10.251)] == [0, 1, 0, 4, 0]


def test_wakeup_is_scheduled_from_the_last_counted_tick() -> None:
    ticks = TickCounter(interval=0.05, start=10.0)
    assert round(ticks.schedule(2), 3) == 10.1
    assert ticks.take_elapsed(10.06) == 1
    assert round(ticks.schedule(2), 3) == 10.15


def test_stalled_event_loop_counts_only_the_scheduled_ticks() -> None:
    ticks = TickCounter(interval=0.05, start=10.0)
    ticks.schedule(3)
    assert round(ticks.measure_lag(12.0), 3) == 1.85
    assert ticks.take_elapsed(12.0) == 3
    assert round(ticks.schedule(1), 3) == 12.05
    assert ticks.measure_lag(12.04) == 0


def test_slightly_early_wakeup_counts_all_scheduled_ticks() -> None:
    ticks = TickCounter(interval=0.05, start=10.0)
    ticks.schedule(2)
    assert ticks.take_elapsed(10.0995) == 2


def member(*, elected: bool) -> Core:
    """The one named a, of two."""
    both = Configuration(members=(Member(id=A, address="a"), Member(id=B, address="b")))
    founding = ConfigurationEntry(index=1, term=1, configuration=both)
    core = Core(
        A, stored=StoredState(hard=HardState(term=1), entries=(founding,), commit=1), randrange=lambda _: 0
    )
    core.step_all(())
    if elected:
        core.step_all([Tick()] * core.state.timeout)
        core.step(Received(sender=B, message=PreVoteReply(term=2, granted=True)))
        core.step(Persisted(ticket=1))
        core.step(Received(sender=B, message=VoteReply(term=2, granted=True)))
        core.step(Persisted(ticket=2))
        assert isinstance(core.state.role, Leader)
    return core


def test_follower_sleeps_longer_than_a_heartbeat_and_starts_its_election_on_time() -> None:
    core = member(elected=False)
    assert core.max_idle_ticks > core.state.settings.heartbeat_ticks
    passed = 0
    while not core.step_all([Tick()] * (quiet := core.max_idle_ticks)):
        passed += quiet
    assert passed + quiet == core.state.settings.election_ticks


def test_a_member_with_peers_is_never_a_sole_leader() -> None:
    assert not member(elected=False).is_sole_leader
    assert not member(elected=True).is_sole_leader


def test_leader_wakes_only_for_heartbeats() -> None:
    core = member(elected=True)
    for round_ in range(1, 20):
        quiet = core.max_idle_ticks
        assert core.step_all([Tick()] * (quiet - 1)) == []
        assert core.step(Tick())
        core.step(Received(sender=B, message=HeartbeatReply(term=2, round=round_)))
