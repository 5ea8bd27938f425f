"""A recovered swarm and the one before notice each other, and both name the command that ends it."""

from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from node_agent.membership.split_brain_detector import (
    REMOVED_MANAGER_PROBE_PERIOD,
    CAMismatchError,
    LocalManager,
    SplitBrainDetector,
    find_fenced_managers,
    format_split_brain_warning,
)
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import Put
from shoal_common.api.contracts import Ack, ManagerReport, ManagerReportRequest, RivalCluster, SplitBrainClaim
from shoal_common.api.errors import ShoalError, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, NodeStatus, RaftMember
from shoal_common.api.operations.recoveries import LastChange, Recovery
from shoal_common.api.states import NodeState
from testkit.assertions import GoldenTable, mentions
from testkit.snapshots import apply_changes, new_cluster, snapshot_with

GOLDEN = GoldenTable("split_brain_messages")
OWN = "10.0.0.9:2377"
NOW = 1000


def node(name: str, addr: str, *, state: NodeState = NodeState.DOWN, member: bool = False) -> Node:
    return Node(
        id=name,
        status=NodeStatus(state=state, addr=addr),
        member=RaftMember(addr=f"{addr}:2377") if member else None,
    )


def recovered() -> Snapshot:
    """Restored on a new host: m1 did not come back, m2 did, as a worker. m3 had the address that the new host
    has.
    """
    nodes = (
        node("new", "10.0.0.9", state=NodeState.READY, member=True),
        node("m1", "10.0.0.1"),
        node("m2", "10.0.0.2", state=NodeState.READY),
        node("m3", "10.0.0.9"),
        node("w1", "10.0.0.4"),
    )
    objects = (
        new_cluster(
            fenced=("m1", "m2", "m3"),
            recoveries=(Recovery(at=NOW - 50, index=1, node_id="new"),),
        ),
        *nodes,
    )
    return snapshot_with(*objects)


def test_only_managers_that_did_not_come_back_are_asked() -> None:
    assert find_fenced_managers(recovered(), OWN, at=NOW) == {"m1": "10.0.0.1:2377"}


def test_a_manager_whose_node_was_removed_is_asked_for_a_month() -> None:
    """It was cut off and not gone, and its daemon may lead the old swarm."""
    snapshot = recovered()
    assert snapshot.cluster is not None
    past = Recovery(
        at=NOW, index=1, node_id="new", excluded_managers={"m0": "10.0.0.8:2377", "m2": "10.0.0.2:2377"}
    )
    cluster = replace(snapshot.cluster, fenced=("m0", "m1", "m2"), recoveries=(past,))
    snapshot = apply_changes(snapshot, Put(object=cluster, base=cluster.version))
    assert find_fenced_managers(snapshot, OWN, at=NOW) == {"m0": "10.0.0.8:2377", "m1": "10.0.0.1:2377"}
    assert find_fenced_managers(snapshot, OWN, at=NOW + REMOVED_MANAGER_PROBE_PERIOD) == {
        "m1": "10.0.0.1:2377"
    }


class Told:
    """What one side says, after two rounds in which the other one gives these answers, and what it tells that
    one.
    """

    def __init__(self, *answers: ManagerReport | ShoalError, **side: Any) -> None:
        self.heard: list[RivalCluster | None] = []
        self.asked: list[ManagerReportRequest] = []
        self._answers = answers
        manager = SimpleNamespace(
            **{"is_leader": True, "successor": ManagerReportRequest(), "local_snapshot": recovered, **side}
        )
        self._twins = SplitBrainDetector(
            cast("LocalManager", manager),
            local_addr=OWN,
            query=self._ask,
            report=self.heard.append,
            clock=ManualClock(wall=NOW),
        )

    async def _ask(self, _: Id, __: str, request: ManagerReportRequest) -> ManagerReport | ShoalError:
        self.asked.append(request)
        return self._answers[min(len(self.asked), len(self._answers)) - 1]

    async def after_two_rounds(self) -> str:
        await self._twins.poll()
        assert not self._answers or self.heard[0] is None, "it may be about to yield"
        await self._twins.poll()
        return format_split_brain_warning(self.heard[-1], OWN) if self.heard[-1] is not None else ""


def leading(last_change: int = 2) -> ManagerReport:
    return ManagerReport(
        leader="m1",
        name="m1",
        claim=SplitBrainClaim(
            addr="10.0.0.1:2377", has_quorum=True, last_change=LastChange(index=last_change)
        ),
    )


async def test_a_side_without_changes_is_told_to_rejoin() -> None:
    side = Told(leading(last_change=1))
    said = await side.after_two_rounds()
    GOLDEN.check("the other side must rejoin", said)
    assert said.endswith("`shoald rejoin 10.0.0.9`")
    assert side.asked == [ManagerReportRequest(), ManagerReportRequest(OWN)]
    there = Told(successor=ManagerReportRequest(OWN))
    GOLDEN.check("this side must rejoin", await there.after_two_rounds())


async def test_the_recovered_side_is_told_to_rejoin_a_side_with_changes() -> None:
    side = Told(leading())
    GOLDEN.check("this side must rejoin after an outage", await side.after_two_rounds())
    assert side.asked[-1] == ManagerReportRequest(OWN, should_step_down=True)


async def test_a_leader_that_was_promoted_after_the_split_is_found_through_its_follower() -> None:
    follower = ManagerReport(leader="w1", name="m1", managers={"w1": "10.0.0.4:2377"})
    said = await Told(follower, leading(), follower, leading()).after_two_rounds()
    assert said.endswith("`shoald rejoin 10.0.0.4`")


async def test_a_swarm_with_another_ca_is_followed_with_a_token() -> None:
    said = await Told(CAMismatchError("strange")).after_two_rounds()
    assert mentions(said, "shoald rejoin --token TOKEN 10.0.0.9", "shoal swarm join-token -q worker")


async def test_a_manager_that_finds_no_leader_is_told_where_the_swarm_is() -> None:
    side = Told(ManagerReport(name="m1"))
    assert await side.after_two_rounds() == "", "it is not a swarm by itself"
    assert side.asked[-1] == ManagerReportRequest(OWN)


@pytest.mark.parametrize("quiet", [Told(Unavailable("no answer")), Told(leading(), is_leader=False)])
async def test_nothing_is_said_without_another_leader(quiet: Told) -> None:
    assert await quiet.after_two_rounds() == ""


def test_the_question_is_read_by_managers_that_know_it_without_an_address() -> None:
    encode, decode = msgspec.msgpack.encode, msgspec.msgpack.decode
    assert decode(encode(ManagerReportRequest(OWN)), type=Ack) == Ack()
    assert decode(encode(Ack()), type=ManagerReportRequest) == ManagerReportRequest()
