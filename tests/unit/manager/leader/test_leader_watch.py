"""How long a manager hopes for a leader, and what it says when it gives up; on a clock turned by hand."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import pytest

from manager.leader.leader_watch import (
    ELECTION_GRACE_PERIOD,
    READ_BARRIER_TIMEOUT,
    UNREACHABLE_AFTER,
    LeaderWatch,
)
from manager.raft.core.configuration import MemberId, Suffrage
from manager.raft.driver import Raft
from manager.raft.status import Leadership, MemberStatus, RaftStatus
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import LeaderTimeout, NoLeader
from testkit.assertions import GoldenTable, assert_code, mentions, raises_code

GOLDEN = GoldenTable("no_leader_errors")
M1, M2, M3 = MemberId("m1"), MemberId("m2"), MemberId("m3")


class Group:
    """What `m1` sees of three managers."""

    def __init__(self) -> None:
        self.me = M1
        self.leadership = WatchedValue(Leadership())
        self.problem: str | None = None
        self.members: tuple[MemberId, ...] = (M1, M2, M3)
        self.clock = ManualClock()
        self.barriers: list[asyncio.Future[int]] = []
        self.watch = LeaderWatch(cast("Raft", self), Store(), self.clock)

    def address_of(self, member: MemberId) -> str | None:
        return f"{member}.lan:2377"

    def status(self) -> RaftStatus:
        members = tuple(
            MemberStatus(id=one, address=f"{one}.lan:2377", suffrage=Suffrage.VOTER) for one in self.members
        )
        return RaftStatus(
            id=M1, term=1, role="follower", leader=self.leadership.value.leader, commit=0, applied=0,
            last_index=0, last_term=0, snapshot_index=0, is_member=True, waiting=0, stalls=0, storage_problem=self.problem, members=members,
        )  # fmt: skip

    def read_barrier(self) -> asyncio.Future[int]:
        self.barriers.append(asyncio.get_running_loop().create_future())
        return self.barriers[-1]

    async def elect(self, leader: MemberId | None) -> None:
        self.leadership.set(
            Leadership(term=self.leadership.value.term + 1, leader=leader, is_me=leader == M1)
        )
        await self.clock.advance(0)


@asynccontextmanager
async def group() -> AsyncIterator[Group]:
    made = Group()
    async with background(made.watch.run):
        yield made


async def test_an_election_is_waited_for() -> None:
    async with group() as seen:
        await seen.elect(M2)
        await seen.clock.advance(60)
        await seen.elect(None)
        waiting = asyncio.ensure_future(seen.watch.wait_leader())
        await seen.clock.advance(ELECTION_GRACE_PERIOD - 0.1)
        assert not waiting.done()
        await seen.elect(M3)
        await waiting
        assert seen.watch.leader_addr() == "m3.lan:2377"


async def test_who_waits_when_patience_ends_is_told_and_who_comes_later_at_once() -> None:
    async with group() as seen:
        await seen.elect(M2)
        await seen.elect(None)
        waiting = asyncio.ensure_future(seen.watch.wait_leader())
        await seen.clock.advance(ELECTION_GRACE_PERIOD)
        for refused in (waiting, seen.watch.wait_leader()):
            with raises_code(NoLeader, "no_leader") as caught:
                await refused
            assert mentions(str(caught.value), "2 of 3", "m2.lan:2377", "m3")


async def test_votes_in_vain_do_not_begin_the_patience_anew() -> None:
    async with group() as seen:
        for _ in range(4):
            await seen.elect(None)
            await seen.clock.advance(ELECTION_GRACE_PERIOD / 4)
        with pytest.raises(NoLeader):
            seen.watch.check_leader_expected()


async def test_only_manager_with_a_full_disk_does_not_blame_other_managers() -> None:
    async with group() as seen:
        seen.members, seen.problem = (M1,), "no space left for the Raft log"
        GOLDEN.check("only manager with a full disk", str(seen.watch.no_leader_error()))


async def test_a_leader_gives_new_patience() -> None:
    async with group() as seen:
        await seen.clock.advance(ELECTION_GRACE_PERIOD)
        await seen.elect(M2)
        await seen.elect(None)
        seen.watch.check_leader_expected()


async def test_only_the_silent_ones_are_missing() -> None:
    async with group() as seen:
        await seen.clock.advance(ELECTION_GRACE_PERIOD)
        seen.watch.record_contact(M2)
        GOLDEN.check("quorum without a leader", str(seen.watch.no_leader_error()))
        await seen.clock.advance(UNREACHABLE_AFTER)
        seen.watch.record_contact(M3)
        seen.watch.record_contact(M2)
        await seen.clock.advance(UNREACHABLE_AFTER / 2)
        seen.watch.record_contact(M3)
        await seen.clock.advance(UNREACHABLE_AFTER / 2)
        assert (seen.watch.is_reachable(M1), seen.watch.is_reachable(M2), seen.watch.is_reachable(M3)) == (
            True,
            False,
            True,
        )


async def test_a_disk_that_takes_nothing_is_the_reason() -> None:
    async with group() as seen:
        seen.problem = "no room left for the Raft log"
        assert "(no room left for the Raft log)" in str(seen.watch.no_leader_error())


async def test_a_full_disk_of_this_manager_is_no_missing_leader() -> None:
    """Who reads that there is no leader forces a new cluster, against managers that are well."""
    async with group() as seen:
        await seen.elect(M2)
        seen.problem = "no room left for the Raft log"
        error = seen.watch.timeout_error()
        assert_code(error, "manager_disk_unwritable")
        assert mentions(str(error), seen.problem, "m2")


async def test_a_read_asks_once_however_slow_the_leader_is() -> None:
    async with group() as seen:
        await seen.elect(M2)
        reading = asyncio.ensure_future(seen.watch.wait_committed())
        await seen.clock.advance(READ_BARRIER_TIMEOUT - 0.5)
        assert not reading.done()
        [barrier] = seen.barriers
        barrier.set_result(1)
        await reading


async def test_a_leader_that_never_answers_is_not_said_to_be_missing() -> None:
    async with group() as seen:
        await seen.elect(M2)
        reading = asyncio.ensure_future(seen.watch.wait_committed())
        await seen.clock.advance(READ_BARRIER_TIMEOUT)
        with raises_code(LeaderTimeout, "leader_timeout") as caught:
            await reading
        assert mentions(str(caught.value), "m2")
        assert seen.barriers[0].cancelled()


async def test_a_read_ends_as_soon_as_no_leader_is_to_be_hoped_for() -> None:
    async with group() as seen:
        await seen.elect(M2)
        reading = asyncio.ensure_future(seen.watch.wait_committed())
        await seen.elect(None)
        await seen.clock.advance(ELECTION_GRACE_PERIOD + 1)
        with GOLDEN.raises(NoLeader, "unresponsive leader"):
            await reading
