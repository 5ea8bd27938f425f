"""The loop that a leader's stages share: a hint is looked at, a conflict looked at again, and nothing is
forgotten for long.
"""

from collections.abc import Iterable, Sequence

import pytest

from manager.loops.leader_loop import (
    CONFLICT_BACKOFF_THRESHOLD,
    MAX_CONFLICT_BACKOFF,
    MAX_KEYS_PER_PASS,
    MIN_THROTTLE_DELAY,
    NEVER,
    RESYNC_INTERVAL,
    THROTTLE_THRESHOLD,
    LeaderLoop,
    Proposal,
    StoreDelta,
    TimelessController,
)
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put
from shoal_common.api.errors import ShoalError, StaleSnapshot, Unavailable
from shoal_common.api.objects import Config, Node, Secret
from shoal_common.api.specs import ConfigSpec, SecretSpec
from testkit.assertions import mentions
from testkit.fakes.memory_proposer import MemoryProposer
from tests.unit.manager.rejecting_proposer import NarrowProposer, RefusingProposer


class Numbers:
    """A stage that gives every node a number."""

    name = "numbers"
    tables = ("nodes", "secrets")

    def __init__(self, clock: ManualClock) -> None:
        self._clock = clock
        self.next_deadline = NEVER
        self.rounds: list[Sequence[str]] = []
        self.agreed = 0
        self.looks = 0
        self.sweeps = 0
        self._pending: dict[str, None] = {}

    def on_change(self, snapshot: Snapshot, delta: StoreDelta | None) -> None:
        self.looks += 1
        self.enqueue(() if delta is None else sorted(delta.changes.nodes))

    def resync(self, snapshot: Snapshot) -> None:
        self.sweeps += 1
        self.enqueue(sorted(snapshot.nodes))

    def enqueue(self, keys: Iterable[str]) -> None:
        self._pending.update(dict.fromkeys(keys))

    def dequeue(self, limit: int) -> list[str]:
        if self.next_deadline <= self._clock.monotonic():
            self.next_deadline = NEVER
            self._pending["a"] = None
        keys = list(self._pending)[:limit]
        for key in keys:
            del self._pending[key]
        return keys

    def plan(self, snapshot: Snapshot, keys: Sequence[str]) -> Proposal:
        self.rounds.append(keys)
        nodes = [snapshot.nodes[key] for key in keys if not snapshot.nodes[key].number]
        return Proposal(
            [Put(object=Node(id=node.id, number=1), base=node.version) for node in nodes],
            on_commit=self._count,
        )

    def _count(self) -> None:
        self.agreed += 1


class Leader:
    def __init__(
        self, refusal: type[ShoalError] = StaleSnapshot, times: int = 0, *, most: int | None = None
    ) -> None:
        self.clock, self.store = ManualClock(), Store()
        self.stage = Numbers(self.clock)
        self.proposer = MemoryProposer(self.store, self.clock)
        refusing = (
            RefusingProposer(self.proposer, refusal, times)
            if most is None
            else NarrowProposer(self.proposer, most)
        )
        self.loop = LeaderLoop(self.stage, self.store, refusing, self.clock)

    async def add(self, *names: str) -> None:
        await self.proposer.propose([Put(object=Node(id=name)) for name in names])

    @property
    def numbered(self) -> list[str]:
        return sorted(node.id for node in self.store.snapshot.nodes.values() if node.number)


async def test_a_stage_looks_less_often_while_much_changes_that_asks_nothing_of_it() -> None:
    leader = Leader()
    async with background(leader.loop.run):
        for number in range(5 * THROTTLE_THRESHOLD):
            await leader.proposer.propose(
                [Put(object=Secret(id=f"x{number}", spec=SecretSpec(name=f"x{number}")))]
            )
            await leader.clock.advance(0)
        assert THROTTLE_THRESHOLD <= leader.stage.looks < 2 * THROTTLE_THRESHOLD
        await leader.add("a")
        await leader.clock.advance(MIN_THROTTLE_DELAY)
        assert leader.numbered == ["a"]


async def test_changes_of_other_tables_do_not_wake_a_stage_and_its_own_are_still_noticed() -> None:
    leader = Leader()
    async with background(leader.loop.run):
        await leader.clock.advance(0)
        looks = leader.stage.looks
        for number in range(THROTTLE_THRESHOLD):
            await leader.proposer.propose(
                [Put(object=Config(id=f"x{number}", spec=ConfigSpec(name=f"x{number}")))]
            )
            await leader.clock.advance(0)
        assert leader.stage.looks == looks
        await leader.add("a")
        await leader.clock.advance(0)
        assert leader.numbered == ["a"]


async def test_what_was_there_before_and_what_comes_is_looked_at() -> None:
    leader = Leader()
    await leader.add("a")
    async with background(leader.loop.run):
        await leader.clock.advance(0)
        await leader.add("b")
        await leader.clock.advance(0)
        assert leader.numbered == ["a", "b"]


@pytest.mark.parametrize("refusal", [StaleSnapshot, Unavailable])
async def test_a_refused_set_is_decided_again_and_only_an_agreed_one_counts(
    refusal: type[ShoalError],
) -> None:
    leader = Leader(refusal, 3)
    await leader.add("a")
    async with background(leader.loop.run):
        await leader.clock.advance(1)
        assert leader.numbered == ["a"]
        assert leader.stage.agreed == 1


async def test_who_loses_again_and_again_looks_ever_less_often_and_never_less_than_once_a_second() -> None:
    leader = Leader(StaleSnapshot, 10_000)
    await leader.add("a")
    async with background(leader.loop.run):
        await leader.clock.advance(0)
        assert len(leader.stage.rounds) >= CONFLICT_BACKOFF_THRESHOLD
        await leader.clock.advance(100)
        before = len(leader.stage.rounds)
        await leader.clock.advance(10 * MAX_CONFLICT_BACKOFF)
        assert len(leader.stage.rounds) - before == 10


@pytest.mark.parametrize("most", [1, 7])
async def test_what_is_too_much_for_one_entry_goes_in_several(most: int) -> None:
    leader = Leader(most=most)
    names = [f"n{number:02}" for number in range(20)]
    await leader.add(*names)
    async with background(leader.loop.run):
        await leader.clock.advance(1)
        assert leader.numbered == names


async def test_what_no_entry_holds_ends_no_leader_and_holds_up_nothing_else(
    caplog: pytest.LogCaptureFixture,
) -> None:
    leader = Leader(most=0)
    await leader.add("a", "b")
    async with background(leader.loop.run):
        await leader.clock.advance(1)
        assert {tuple(keys) for keys in leader.stage.rounds} == {("a", "b"), ("a",), ("b",)}
        assert len(leader.stage.rounds) == 3, "until something changes, or the next sweep"
    first, second = caplog.messages
    assert mentions(first, "numbers", "'a'", "1 changes")
    assert mentions(second, "numbers", "'b'", "1 changes")


async def test_a_round_is_bounded_and_the_rest_comes_next() -> None:
    leader = Leader()
    await leader.add(*(f"n{number}" for number in range(MAX_KEYS_PER_PASS + 1)))
    async with background(leader.loop.run):
        await leader.clock.advance(0)
        assert max(len(keys) for keys in leader.stage.rounds) == MAX_KEYS_PER_PASS
        assert len(leader.numbered) == MAX_KEYS_PER_PASS + 1


async def test_everything_is_looked_at_now_and_then_though_nothing_changed() -> None:
    leader = Leader()
    async with background(leader.loop.run):
        await leader.clock.advance(0)
        assert leader.stage.sweeps == 1
        await leader.clock.advance(2 * RESYNC_INTERVAL)
        assert leader.stage.sweeps == 3


async def test_a_stage_is_asked_when_something_is_due() -> None:
    leader = Leader()
    await leader.add("a")
    leader.stage.next_deadline = leader.clock.monotonic() + 5
    async with background(leader.loop.run):
        await leader.clock.advance(4)
        before = len(leader.stage.rounds)
        await leader.clock.advance(1)
        assert leader.stage.rounds[before:] == [["a"]]


async def test_writes_at_the_pace_of_replication_are_throttled() -> None:
    leader, writes = Leader(), 100
    async with background(leader.loop.run):
        for name in map(str, range(writes)):
            await leader.proposer.propose([Put(object=Secret(id=name, spec=SecretSpec(name=name)))])
            await leader.clock.advance(0)
            await leader.clock.advance(1.5 * MIN_THROTTLE_DELAY)
    assert leader.stage.looks < 0.6 * writes


@pytest.mark.parametrize("is_missed", [True, False])
async def test_a_change_that_only_a_resync_finds_is_reported(caplog, is_missed) -> None:
    leader = Leader()
    if is_missed:
        leader.stage.tables = ("secrets",)
        leader.stage.on_change = lambda *_: None
    async with background(leader.loop.run):
        await leader.clock.advance(1)
        await leader.add("a")
        await leader.clock.advance(2 * RESYNC_INTERVAL)
    assert leader.numbered == ["a"]
    assert [record.args for record in caplog.records] == [("numbers", 1, 1)] * is_missed


async def test_a_timeless_controller_resyncs_each_snapshot_once() -> None:
    class TimelessNumbers(Numbers, TimelessController):
        pass

    leader = Leader()
    controller = TimelessNumbers(leader.clock)
    async with background(LeaderLoop(controller, leader.store, leader.proposer, leader.clock).run):
        await leader.clock.advance(2.5 * RESYNC_INTERVAL)
        assert controller.sweeps == 1
        await leader.add("a")
        await leader.clock.advance(3 * RESYNC_INTERVAL)
        assert controller.sweeps == 2
