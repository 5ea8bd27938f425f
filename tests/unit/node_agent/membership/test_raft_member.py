"""When a manager asks to be one of Raft's members."""

import asyncio
from types import SimpleNamespace
from typing import cast

import pytest

from manager.raft.core.configuration import Configuration, MemberId
from manager.raft.core.configuration import Member as RaftMember
from manager.raft.driver import Raft
from manager.raft.status import Leadership
from node_agent.membership.raft_member import LEADERLESS_TIMEOUT, RaftRegistration
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.contracts import MemberRequest
from shoal_common.api.errors import Unavailable
from tests.sim.virtual_time import LoopClock, run

ME, OTHER = MemberId("me"), MemberId("other")
ADDRESS = "10.0.0.1:2377"
HEARD = Leadership(term=1, leader=OTHER)
SILENT = Leadership(term=1)


def members(*named: tuple[MemberId, str]) -> Configuration:
    return Configuration(members=tuple(RaftMember(id=member, address=address) for member, address in named))


class Standing:
    """A manager whose log says this, and what it asks for."""

    def __init__(self, known: Configuration, leadership: Leadership) -> None:
        self.configuration, self.leadership = WatchedValue(known), WatchedValue(leadership)
        self.asked: list[float] = []
        raft = SimpleNamespace(
            me=ME,
            configuration=self.configuration,
            leadership=self.leadership,
            status=lambda: SimpleNamespace(last_index=7),
        )
        self.member = RaftRegistration(
            cast("Raft", raft), address=ADDRESS, register=self._ask, clock=LoopClock()
        )

    async def _ask(self, request: MemberRequest) -> None:
        assert (request.addr, request.last_index) == (ADDRESS, 7)
        self.asked.append(asyncio.get_running_loop().time() - 1000)
        raise Unavailable("not now")

    def times_asked_within(self, seconds: float) -> int:
        async def live() -> None:
            async with background(self.member.run):
                await asyncio.sleep(seconds)

        run(live())
        return len(self.asked)


def test_a_member_that_hears_a_leader_asks_for_nothing() -> None:
    assert Standing(members((ME, ADDRESS), (OTHER, "b:1")), HEARD).times_asked_within(100) == 0


@pytest.mark.parametrize("known", [members((OTHER, "b:1")), members((ME, "10.0.0.9:2377"), (OTHER, "b:1"))])
def test_one_that_its_log_does_not_name_or_names_elsewhere_asks_until_it_does(known: Configuration) -> None:
    assert 5 <= Standing(known, HEARD).times_asked_within(9.5) <= 10


def test_one_that_hears_nobody_doubts_its_log_which_may_be_older_than_its_removal() -> None:
    standing = Standing(members((ME, ADDRESS), (OTHER, "b:1")), SILENT)
    assert standing.times_asked_within(20) >= 3
    assert standing.asked[0] == pytest.approx(LEADERLESS_TIMEOUT, abs=0.01)


def test_an_election_alone_is_no_reason_for_doubt() -> None:
    standing = Standing(members((ME, ADDRESS), (OTHER, "b:1")), SILENT)

    async def live() -> None:
        async with background(standing.member.run):
            for term in range(2, 6):
                await asyncio.sleep(LEADERLESS_TIMEOUT / 2)
                standing.leadership.set(Leadership(term=term))
                await asyncio.sleep(LEADERLESS_TIMEOUT / 4)
                standing.leadership.set(Leadership(term=term, leader=OTHER))

    run(live())
    assert standing.asked == []
