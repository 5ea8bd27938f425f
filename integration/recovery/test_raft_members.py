"""Members as processes with real disks and real streams: killed, stopped and joined, they lose nothing that
was acknowledged.
"""

import asyncio
import signal
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
import pytest_asyncio

from manager.raft.config import RaftConfig
from testkit.consensus.raft_rig import MemberCommandError, MemberGroup, members
from testkit.waits import WAIT_TIMEOUT, scale_for_load

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def group(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[MemberGroup]:
    """Three that all tests but the last ones use; each leaves them running."""
    async with members(tmp_path_factory.mktemp("raft"), link="grpc", count=3, snapshot_entries=300) as three:
        yield three


async def test_all_replicas_are_equal_after_writes_from_many(group: MemberGroup) -> None:
    leader = await group.leader()
    acknowledged = await leader.tell("write", writers=8, seconds=0.5, prefix="a")
    assert acknowledged
    await group.until(lambda statuses: len({status["digest"] for status in statuses}) == 1)
    for member in group.members:
        await member.tell("read")
        assert await member.tell("missing", keys=acknowledged) == []


async def test_a_killed_leader_is_replaced_and_comes_back(group: MemberGroup) -> None:
    old = await group.leader()
    await old.tell("propose", payload="00000001before")
    await old.kill()
    began = time.monotonic()
    new = await group.leader()
    await new.tell("propose", payload="00000002after")
    assert time.monotonic() - began < scale_for_load(5)
    await old.start()
    await group.until(
        lambda statuses: len(statuses) == 3 and len({status["digest"] for status in statuses}) == 1
    )
    assert await old.tell("get", key="00000002") == "after"


async def test_leadership_is_handed_over_without_a_pause(group: MemberGroup) -> None:
    """A transfer is given up after an election timeout, which a follower on a busy machine may miss."""
    async with asyncio.timeout(WAIT_TIMEOUT):
        while True:
            old = await group.leader()
            with suppress(MemberCommandError):  # another one leads since a moment ago
                if await old.tell("transfer"):
                    break
    new = await group.leader()
    await new.tell("propose", payload="00000001x")
    assert new is not old


async def test_a_stopped_leader_finds_itself_replaced_when_it_goes_on(group: MemberGroup) -> None:
    old = await group.leader()
    old.signal(signal.SIGSTOP)
    try:
        others = [member for member in group.members if member is not old]
        async with asyncio.timeout(WAIT_TIMEOUT):
            while not any([(await member.tell("status"))["established"] for member in others]):
                await asyncio.sleep(0.05)
    finally:
        old.signal(signal.SIGCONT)
    with pytest.raises(MemberCommandError) as refused:
        await old.tell("write_until_refused")
    assert refused.value.kind in ("NotLeader", "ProposalLost")


async def test_a_new_member_gets_a_snapshot_and_votes(group: MemberGroup) -> None:
    leader = await group.leader()
    kept = RaftConfig().keep_entries
    while (await leader.tell("status"))["snapshot_index"] <= kept:  # the log still has its first entry
        await leader.tell("load", proposers=32, seconds=0.5, size=200)
    joiner = group.joiner()
    await joiner.start()
    await leader.tell("add", member=joiner.id, address=joiner.file.address)
    await group.until(
        lambda statuses: all([m["suffrage"] for m in s["members"]] == ["voter"] * 4 for s in statuses)
    )
    await group.until(lambda statuses: len({status["digest"] for status in statuses}) == 1)
    assert (await joiner.tell("status"))["snapshot_index"] > kept


@pytest.mark.soak
@pytest.mark.timeout(900)
async def test_nothing_acknowledged_is_lost_in_many_rounds_of_kills(tmp_path: Path) -> None:
    """In each, six writers write while one or all members are killed or paused; then everything acknowledged
    must be everywhere.
    """
    rng = Random(24)
    async with members(tmp_path, link="grpc", count=3, snapshot_entries=500) as group:
        acknowledged: list[str] = []
        for number in range(30):
            leader = await group.leader()
            writing = [
                asyncio.ensure_future(
                    member.tell("write", writers=2, seconds=2.0, prefix=f"{number:02d}{place}")
                )
                for place, member in enumerate(group.members)
            ]
            await asyncio.sleep(rng.uniform(0.3, 1.0))
            victims = rng.choice(([leader], [rng.choice(group.members)], group.members))
            is_pause = rng.random() < 0.3
            for victim in victims:
                if is_pause:
                    victim.signal(signal.SIGSTOP)
                else:
                    await victim.kill()
            await asyncio.sleep(rng.uniform(0.1, 1.0))
            for victim in victims:
                if is_pause:
                    victim.signal(signal.SIGCONT)
                else:
                    await victim.start()
            for answer in await asyncio.gather(*writing, return_exceptions=True):
                if isinstance(answer, list):
                    acknowledged += answer
        await group.leader()
        await group.until(
            lambda statuses: len(statuses) == 3 and len({status["digest"] for status in statuses}) == 1
        )
        assert acknowledged
        for member in group.members:
            assert await member.tell("missing", keys=acknowledged) == []
