"""Managers that were renumbered together find one another by the addresses that an operator named, even if
hosts swapped theirs.
"""

import asyncio
from types import SimpleNamespace
from typing import cast

from manager.manager import Manager
from manager.raft.core.configuration import Configuration, Member, MemberId
from manager.raft.driver import Raft
from manager.raft.status import Leadership
from node_agent.membership.manager_discovery import (
    ManagerDiscovery,
    check_seeds_for_fencing,
    make_fencing_check,
)
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import ManagerReport, Recovery, SplitBrainClaim
from shoal_common.api.errors import Fenced, NodeRemoved, NoLeader
from shoal_common.api.operations.recoveries import Recovery as Past
from shoal_common.rpc.client import RpcError
from shoal_common.rpc.pool import ConnectionPool
from testkit.snapshots import new_cluster
from tests.sim.virtual_time import LoopClock, run

ME, SECOND, THIRD = MemberId("me"), MemberId("second"), MemberId("third")
LOG = {ME: "a:1", SECOND: "b:1", THIRD: "c:1"}


def found(
    *named: ManagerAddr, really: dict[MemberId, str], leader: MemberId | None = None
) -> dict[MemberId, str]:
    """Where a manager without a leader looks for the others after a few seconds."""
    known = dict(LOG)

    async def is_at(member: MemberId, address: str) -> bool:
        return really.get(member) == address

    async def live() -> None:
        members = Configuration(
            members=tuple(Member(id=member, address=address) for member, address in LOG.items())
        )
        raft = SimpleNamespace(
            me=ME,
            configuration=WatchedValue(members),
            leadership=WatchedValue(Leadership(leader=leader)),
            address_of=known.get,
            set_discovered_address=known.__setitem__,
        )
        async with background(
            ManagerDiscovery(cast("Raft", raft), seeds=lambda: named, probe=is_at, clock=LoopClock()).run
        ):
            await asyncio.sleep(5)

    run(live())
    return known


def at(*addresses: str) -> tuple[ManagerAddr, ...]:
    return tuple(ManagerAddr(node_id="", addr=address) for address in addresses)


def test_each_is_found_at_the_address_that_is_its_own_now() -> None:
    really = {SECOND: "y:1", THIRD: "x:1"}
    assert found(*at("x:1", "y:1"), really=really) == {ME: "a:1", **really}


def test_hosts_that_swapped_their_addresses_are_found_too() -> None:
    really = {SECOND: "c:1", THIRD: "b:1"}
    assert found(*at("b:1", "c:1"), really=really) == {ME: "a:1", **really}


def test_nobody_is_looked_for_without_need() -> None:
    really = {SECOND: "x:1"}
    assert found(*at("x:1"), really=really, leader=THIRD) == LOG, "there is a leader: it knows where all are"
    assert found(ManagerAddr(node_id=THIRD, addr="x:1"), really=really) == LOG, (
        "it is known whose address that is"
    )


def fences(*answers: Exception | None, told: list[str] | None = None) -> list[str]:
    """Who is heard to have gone on without us, of one that was named and gives these answers in turn."""
    left, heard = list(answers), []
    strange = (told if told is not None else []).append

    async def ask(address: str) -> None:
        if left and (answer := left.pop(0)) is not None:
            raise answer

    async def live() -> None:
        async with background(
            lambda: check_seeds_for_fencing(
                {"x:1"}, ask, on_fenced=heard.append, report_ca_mismatch=strange, clock=LoopClock()
            )
        ):
            await asyncio.sleep(20)

    run(live())
    return heard


def test_a_manager_that_was_sent_to_another_swarm_asks_until_it_hears_that_it_is_one() -> None:
    """One answer may be lost, and this manager may lead a swarm of its own meanwhile."""
    assert fences(RpcError("broke"), RpcError("broke"), Fenced("me")) == ["x:1"]
    assert fences(NodeRemoved("me")) == ["x:1"], (
        "it was removed there, and is sent there to end its own swarm"
    )
    assert fences(NoLeader(), Fenced("me")) == [], "it answered, and was asked no more"


def follows(*answers: ManagerReport) -> list[str]:
    """Whom a manager follows that was forced to go on alone, if those that it is sent to say this."""
    heard: list[str] = []
    said = dict(zip(("x:1", "y:1"), answers, strict=False))

    def to(address: str) -> SimpleNamespace:
        async def unary(method: object, _: object, *, timeout: float) -> object:
            return said[address] if method is Recovery.standing and timeout else None

        return SimpleNamespace(unary=unary)

    ours = SimpleNamespace(local_snapshot=lambda: SimpleNamespace(cluster=new_cluster(recoveries=(FORCED,))))
    ask = make_fencing_check(
        cast("ConnectionPool", SimpleNamespace(get_client=to)), cast("Manager", ours), heard.append
    )
    run(ask("x:1"))
    return heard


FORCED = Past(at=1, index=1, node_id=ME)


def test_only_a_leader_can_say_that_its_swarm_is_another_one() -> None:
    """Any other manager may still be reading its log, and not know yet that this swarm was recovered."""
    reading = ManagerReport(leader="m2", managers={"m2": "y:1"})
    other, same = (
        ManagerReport(leader="m2", claim=SplitBrainClaim(addr="y:1", has_quorum=True, recoveries=past))
        for past in ((), (FORCED,))
    )
    assert follows(other) == ["x:1"]
    assert follows(reading, other) == ["x:1"]
    assert follows(reading, same) == follows(same) == follows(ManagerReport(leader="m2")) == []


def test_a_manager_that_was_sent_to_a_swarm_with_another_ca_says_what_helps() -> None:
    """It may lead the old swarm, so it would not be noticed that it does not follow."""
    told: list[str] = []
    assert fences(RpcError("TLS failed", reason="untrusted_certificate"), Fenced("me"), told=told) == ["x:1"]
    assert "`shoald rejoin --token TOKEN x:1`" in told[0]
    assert told[-1] == ""
