"""A majority never yields to a manager that was forced without it.

One that was off does, and both sides come to the same answer.
"""

import pytest
from msgspec.structs import replace

from manager.recovery.split_brain import OutageTracker, should_claimant_continue
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.api.contracts import SplitBrainClaim
from shoal_common.api.features import RECOVERIES
from shoal_common.api.objects import Cluster, Node, NodeStatus
from shoal_common.api.operations.recoveries import Outage, Recovery
from shoal_common.api.specs import SECOND
from shoal_common.api.states import NodeState
from testkit.memory_proposer import MemoryProposer
from testkit.snapshots import snapshot_with
from tests.sim.raft_cluster import cluster
from tests.sim.virtual_time import run

HOUR = 3600 * SECOND
NOW = 100 * HOUR
FORCED = Recovery(at=90 * HOUR, index=48, node_id="m1")
EARLIER = Recovery(at=80 * HOUR, index=40, node_id="m3")
LATER = Recovery(at=95 * HOUR, index=52, node_id="m1", overrules=True)
LONG_AGO = Outage(since=10 * HOUR, until=11 * HOUR)
OFF = Outage(since=89 * HOUR, until=95 * HOUR)
"""The recovery was in this time."""


def recovered(*recoveries: Recovery, back: str = "", outages: tuple[Outage, ...] = ()) -> Snapshot:
    """The swarm of a manager that was forced to go on alone. `back`: nodes that follow it."""
    nodes = [Node(id=name, status=NodeStatus(state=NodeState.READY)) for name in back.split()]
    objects = (
        Cluster(id="c", feature_level=RECOVERIES.level, recoveries=recoveries, outages=outages),
        *nodes,
    )
    return snapshot_with(*objects)


def claim(
    *outages: Outage, leads: bool = True, recoveries: tuple[Recovery, ...] = (), ahead: int = 0
) -> SplitBrainClaim:
    return SplitBrainClaim(
        addr="m2:2377",
        has_quorum=leads,
        voters=("m1", "m2", "m3"),
        recoveries=recoveries,
        outages=outages,
        now=NOW + ahead,
    )


@pytest.mark.parametrize(
    ("made", "here", "does"),
    [
        (claim(), recovered(FORCED, back="m1"), True),
        (claim(LONG_AGO), recovered(FORCED, back="m1"), True),
        (claim(OFF), recovered(FORCED, back="m1"), False),
        (claim(OFF), recovered(FORCED, back="m1", outages=(OFF,)), True),  # it was before the two parted
        (claim(), recovered(replace(FORCED, overrules=True), back="m1"), False),
        (claim(leads=False), recovered(FORCED, back="m1"), True),  # the others may come back yet
        (
            claim(leads=False),
            recovered(FORCED, back="m1 m3"),
            False,
        ),  # they did, and follow the one that was forced
        (claim(), recovered(back="m1"), True),
        (claim(recoveries=(EARLIER,)), recovered(FORCED), True),
        (claim(recoveries=(FORCED,)), recovered(EARLIER), False),
        (
            claim(recoveries=(FORCED, LATER)),
            recovered(EARLIER),
            True,
        ),  # someone went back to that log, and overruled the others
        (claim(recoveries=(EARLIER,)), recovered(FORCED, LATER), False),
    ],
)
def test_who_yields(made: SplitBrainClaim, here: Snapshot, does: bool) -> None:
    assert should_claimant_continue(made, here, now=NOW) is does


@pytest.mark.parametrize("ahead", [-2 * HOUR, 2 * HOUR])
def test_clocks_that_are_apart_do_not_hide_that_a_manager_was_off(ahead: int) -> None:
    shifted = Outage(since=OFF.since + ahead, until=OFF.until + ahead)
    assert not should_claimant_continue(claim(shifted, ahead=ahead), recovered(FORCED), now=NOW)
    unset = Outage(since=OFF.since, until=5 * HOUR)
    assert not should_claimant_continue(claim(unset), recovered(FORCED), now=NOW), "it began without a clock"


class Kept:
    """When there was a leader, as the disk has it."""

    def __init__(self, at: int) -> None:
        self.at = at

    def read(self) -> int:
        return self.at

    async def write(self, at: int) -> None:
        self.at = at


def test_a_leader_writes_down_for_how_long_there_was_none() -> None:
    async def main() -> None:
        async with cluster("a") as group:
            leader, clock = await group.leader(), ManualClock(wall=NOW)
            store = Store(recovered())
            keeper = OutageTracker(leader.raft, store, clock, Kept(NOW - HOUR))
            assert keeper.build_claim("a:1") is None, "it has to be in the log first"
            assert keeper.observe_leader()
            assert keeper.build_claim("a:1") is None
            await MemoryProposer(store, clock).propose(keeper.plan(store.snapshot))
            assert not keeper.plan(store.snapshot)
            made = keeper.build_claim("a:1")
            assert made is not None
            assert made.has_quorum
            assert made.outages == (Outage(since=NOW - HOUR, until=NOW),)

    run(main())


@pytest.mark.parametrize("by", [-HOUR, HOUR])
def test_a_clock_that_is_set_makes_no_time_without_a_leader(by: int) -> None:
    """A majority would yield to a manager that was forced in that time."""

    async def main() -> None:
        async with cluster("a") as group:
            leader, clock = await group.leader(), ManualClock(wall=NOW)
            keeper = OutageTracker(leader.raft, Store(recovered()), clock, Kept(NOW))
            assert keeper.observe_leader()
            leader.raft.leadership.set(replace(leader.raft.leadership.value, leader=None))
            assert not keeper.observe_leader()
            clock.set_wall(NOW + by)
            assert keeper.build_claim("a:1") is None, "there may soon be a leader"

    run(main())
