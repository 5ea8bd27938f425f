"""Raft's members follow the nodes: who is demoted or gone is taken out, the leader itself last."""

import pytest
from msgspec.structs import replace

from manager.leader.membership import MembershipController, plan_membership
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.api.contracts import Ack, Caller, MemberRequest, SplitBrainClaim
from shoal_common.api.errors import Fenced, NodeRemoved
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.objects import Node, RaftMember
from shoal_common.api.operations.recoveries import LastChange, Recovery
from shoal_common.api.specs import NodeSpec
from shoal_common.api.states import Role
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster, snapshot_with
from tests.sim.raft_cluster import cluster
from tests.sim.virtual_time import run


def manager(node_id: str) -> Node:
    return Node(
        id=node_id,
        spec=NodeSpec(role=Role.MANAGER),
        certified_role=Role.MANAGER,
        member=RaftMember(addr=f"{node_id}:2377"),
    )


def demoted(node: Node) -> Node:
    return replace(node, spec=replace(node.spec, role=Role.WORKER))


def test_members_that_are_managers_stay() -> None:
    step = plan_membership(snapshot_with(manager("m1"), manager("m2")), ["m1", "m2"], leader_id="m1")
    assert (step.remove, step.clear) == ((), ())


def test_a_removed_node_is_no_member_any_more() -> None:
    assert plan_membership(snapshot_with(manager("m1")), ["m1", "m2"], leader_id="m1").remove == ("m2",)


def test_a_demoted_manager_leaves_raft_first_and_loses_its_entry_then() -> None:
    snapshot = snapshot_with(manager("m1"), demoted(manager("m2")))
    assert plan_membership(snapshot, ["m1", "m2"], leader_id="m1").remove == ("m2",)
    assert plan_membership(snapshot, ["m1"], leader_id="m1").clear == ("m2",)


def test_a_demoted_leader_goes_after_all_others() -> None:
    snapshot = snapshot_with(demoted(manager("m1")), demoted(manager("m2")), manager("m3"))
    assert plan_membership(snapshot, ["m1", "m2", "m3"], leader_id="m1").remove == ("m2",)
    assert plan_membership(snapshot, ["m1", "m3"], leader_id="m1").remove == ("m1",)


# -- a swarm that was forced to a new cluster ----------------------------------------------------------------
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_former_manager_gets_a_verdict_even_if_its_node_was_removed(is_removed: bool) -> None:
    async def main() -> None:
        async with cluster("a") as group:
            leader = await group.leader()
            forced = new_cluster(
                fenced=("b",),
                recoveries=(Recovery(at=1, index=1, node_id="a", excluded_managers={"b": "b:1"}),),
            )
            store = Store(
                snapshot_with(
                    forced,
                    manager(leader.id),
                    *(() if is_removed else (Node(id="b", certified_role=Role.MANAGER),)),
                )
            )
            proposer = MemoryProposer(store, ManualClock())
            keeper = MembershipController(
                node_id=leader.id,
                raft=leader.raft,
                store=store,
                proposer=proposer,
                clock=ManualClock(),
            )
            claim = SplitBrainClaim(addr="b:1", has_quorum=True, last_change=LastChange(index=2))
            assert (await keeper.settle(CALLER, claim)).should_continue
            if is_removed:
                for refused in (
                    keeper.join(CALLER, MemberRequest(addr="b:1")),
                    keeper.leave(CALLER, Ack()),
                ):
                    with pytest.raises(NodeRemoved):
                        await refused
            else:  # it would delete its log if it heard that it is a worker
                with pytest.raises(Fenced):
                    await keeper.join(CALLER, MemberRequest(addr="b:1", last_index=5))

    run(main())


CALLER = Caller(node_id="b", role=Role.MANAGER)


# -- a lost log ----------------------------------------------------------------------------------------------
def test_a_manager_whose_log_is_lost_is_counted_out_before_it_begins_anew() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            await leader.raft.propose(b"kept")
            lost = next(node for node in group.nodes.values() if node is not leader)
            await lost.stop()
            store = Store(snapshot_with(*(manager(name) for name in group.nodes)))
            proposer = MemoryProposer(store, ManualClock())
            keeper = MembershipController(
                node_id=leader.id, raft=leader.raft, store=store, proposer=proposer, clock=ManualClock()
            )
            caller = Caller(node_id=lost.id, role=Role.MANAGER)
            for _ in range(2):  # the answer may be lost, and it asks again
                answer = await keeper.join(
                    caller, MemberRequest(addr=lost.address, log_lost=True, feature_level=FEATURE_LEVEL)
                )
                assert set(answer.members) == set(group.nodes) - {lost.id}
            assert lost.id not in leader.raft.configuration.value.voters
            assert store.snapshot.nodes[lost.id].member is None
            anew = group.join(lost.id)
            answer = await keeper.join(caller, MemberRequest(addr=anew.address, feature_level=FEATURE_LEVEL))
            assert set(answer.members) == set(group.nodes)
            await group.until(
                lambda: len(leader.raft.configuration.value.voters) == 3 and anew.ledger.entries == [b"kept"]
            )

    run(main())


def test_a_removed_node_that_lost_its_log_is_told_that_it_is_none_of_them() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            store = Store(snapshot_with(manager(leader.id)))
            proposer = MemoryProposer(store, ManualClock())
            keeper = MembershipController(
                node_id=leader.id, raft=leader.raft, store=store, proposer=proposer, clock=ManualClock()
            )
            with pytest.raises(NodeRemoved):
                await keeper.join(
                    Caller(node_id="gone", role=Role.MANAGER), MemberRequest(addr="gone:2377", log_lost=True)
                )

    run(main())
