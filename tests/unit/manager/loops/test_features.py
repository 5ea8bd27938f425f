"""Nothing is logged that a manager of an older version could not apply; the swarm's level rises with its last
manager, and never falls.
"""

import pytest
from msgspec.structs import replace

from manager.ca.join import admit_join
from manager.controlapi.cluster.nodes import update
from manager.diagnostics.checks.cluster.nodes import check_nodes
from manager.loops.features import DescriptionLookup, GatedProposer, check_forwarding, plan_feature_level
from manager.loops.reconcilers import Reconciler, ReconcilerLoop
from manager.raft.proposer import StoreMachine, UnsupportedFeatureLevel
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.access.root_ca import JoinTokens
from shoal_common.api.changes import ChangeSet, Put, encode_entry
from shoal_common.api.commands import (
    CancelUpgrade,
    RemoveNode,
    UpdateNode,
)
from shoal_common.api.contracts import NodeJoinRequest
from shoal_common.api.errors import FailedPrecondition, FeatureLevelTooLow, ShoalError, Unavailable
from shoal_common.api.features import (
    FEATURE_LEVEL,
    MIN_FEATURE_LEVEL,
)
from shoal_common.api.objects import (
    Cluster,
    Network,
    Node,
    NodeStatus,
    RaftMember,
)
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import (
    NetworkSpec,
    NodeSpec,
)
from shoal_common.api.states import NodeState, Role
from testkit.assertions import raises_code
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster, snapshot_with
from tests.unit.manager.rejecting_proposer import RefusingProposer

NEW = FEATURE_LEVEL
OLD = MIN_FEATURE_LEVEL


def node(name: str, level: int, role: Role = Role.MANAGER) -> Node:
    member = RaftMember(addr=f"{name}:2377") if role is Role.MANAGER else None
    return Node(
        id=name,
        spec=NodeSpec(role=role),
        member=member,
        description=NodeDescription(hostname=name, feature_level=level),
    )


def swarm(level: int, *nodes: Node) -> Snapshot:
    cluster = new_cluster(
        feature_level=level, join_tokens=JoinTokens(worker="SWMTKN-1-d-w", manager="SWMTKN-1-d-m")
    )
    return snapshot_with(cluster, *nodes)


def raised(snapshot: Snapshot, *silent: str, **restarted: int) -> int | None:
    """`silent`: nodes that have no session.

    `restarted`: those that came back with another level than the store has of them.
    """

    def announced(node_id: str) -> NodeDescription | None:
        known = snapshot.nodes[node_id].description
        return (
            None
            if node_id in silent
            else replace(known, feature_level=restarted.get(node_id, known.feature_level))
        )

    return next(
        (
            put.object.feature_level
            for put in plan_feature_level(snapshot, announced)
            if isinstance(put.object, Cluster)
        ),
        None,
    )


def test_the_level_rises_once_the_last_manager_announces_it() -> None:
    assert raised(swarm(OLD, node("m1", NEW), node("m2", NEW), node("m3", OLD))) is None
    assert raised(swarm(OLD, node("m1", NEW), node("m2", NEW), node("m3", NEW))) == NEW


def test_a_manager_that_comes_back_with_an_older_version_is_not_shut_out() -> None:
    """The store has what it said before. All may be restarted as the older version at once."""
    snapshot = swarm(OLD, node("m1", NEW), node("m2", NEW))
    assert raised(snapshot, m1=OLD, m2=OLD) is None
    assert raised(snapshot, "m2") is None
    down: Node = replace(snapshot.nodes["m2"], status=NodeStatus(state=NodeState.DOWN))
    assert raised(swarm(OLD, node("m1", NEW), down), "m2") == NEW, "it may be gone for good"


def test_workers_do_not_count_but_who_is_about_to_be_a_manager_does() -> None:
    assert raised(swarm(OLD, node("m1", NEW), node("w1", OLD, Role.WORKER))) == NEW
    promoted = Node(id="w1", spec=NodeSpec(role=Role.MANAGER))
    assert raised(swarm(OLD, node("m1", NEW), promoted)) is None


def test_the_level_never_falls() -> None:
    assert raised(swarm(NEW, node("m1", NEW), node("m2", OLD))) is None


def announced_in(store: Store) -> DescriptionLookup:
    """All nodes are there, and say what the store has."""
    return lambda node_id: store.snapshot.nodes[node_id].description


def raising(store: Store) -> Reconciler:
    return Reconciler(lambda snapshot: plan_feature_level(snapshot, announced_in(store)))


@pytest.mark.parametrize("secret", ["m", "w"])
def test_an_older_version_cannot_join_as_a_manager_but_as_a_worker(secret: str) -> None:
    snapshot = swarm(NEW, node("m1", NEW))
    request = NodeJoinRequest(node_id="n" * 25, secret=secret, csr="", feature_level=OLD)
    if secret == "w":
        assert admit_join(snapshot, request).role is Role.WORKER
        return
    with raises_code(FailedPrecondition, "node_too_old", level=OLD, required_level=NEW):
        admit_join(snapshot, request)


@pytest.mark.parametrize("secret", ["m", "w"])
def test_a_version_before_the_previous_release_cannot_join(secret: str) -> None:
    request = NodeJoinRequest(node_id="n" * 25, secret=secret, csr="", feature_level=OLD - 1)
    with raises_code(FailedPrecondition, "node_too_old"):
        admit_join(swarm(OLD, node("m1", NEW)), request)


def test_only_demotion_and_removal_are_forwarded_to_a_leader_that_may_be_too_old() -> None:
    snapshot = swarm(OLD - 1, node("m1", NEW), node("m2", OLD - 1))
    check_forwarding(snapshot, UpdateNode(request_id="r", id="m2", version=1, spec=NodeSpec()))
    check_forwarding(snapshot, RemoveNode(id="m2"))
    with raises_code(FeatureLevelTooLow, "feature_level_too_low", nodes=["m2"]):
        check_forwarding(snapshot, CancelUpgrade(request_id="r"))
    check_forwarding(swarm(OLD, node("m1", NEW), node("m2", OLD)), CancelUpgrade(request_id="r"))


def test_status_names_the_manager_that_holds_an_old_level() -> None:
    (problem,) = check_nodes(swarm(OLD - 1, node("m1", NEW), node("m2", OLD - 1)))
    assert (problem.code, problem.details["nodes"]) == ("node_too_old", ["m2"])


def test_a_worker_of_an_older_version_is_not_promoted() -> None:
    snapshot = swarm(NEW, node("m1", NEW), node("w1", OLD, Role.WORKER))
    worker = snapshot.nodes["w1"]
    wanted = replace(worker.spec, role=Role.MANAGER)
    with raises_code(FailedPrecondition, "node_too_old", node="w1"):
        update(snapshot, UpdateNode(request_id="r", id="w1", version=worker.version, spec=wanted))


def test_an_older_version_stops_where_the_log_goes_beyond_it() -> None:
    store = Store(swarm(OLD, node("m1", NEW)))
    machine = StoreMachine(store, level=OLD)
    (change,) = plan_feature_level(store.snapshot, announced_in(store))
    with raises_code(UnsupportedFeatureLevel, "node_too_old", level=OLD, required_level=NEW):
        machine.apply(2, encode_entry(ChangeSet(at=2, changes=(change,))))
    restoration = StoreMachine(Store(), level=OLD).begin_restore()
    for frame in store.capture():
        restoration.feed(frame)
    with pytest.raises(UnsupportedFeatureLevel):
        restoration.finish()


@pytest.mark.parametrize("refusal", [Unavailable, FeatureLevelTooLow])
async def test_a_refusal_delays_the_level_and_ends_no_leadership(refusal: type[ShoalError]) -> None:
    store, clock = Store(swarm(OLD, node("m1", NEW))), ManualClock()
    proposer = RefusingProposer(MemoryProposer(store, clock), refusal, times=3)
    async with background(ReconcilerLoop([raising(store)], store, proposer, clock).run):
        await clock.advance(5)
        assert store.snapshot.feature_level == NEW


async def test_old_state_accepts_only_the_changes_that_end_the_wait_for_the_level() -> None:
    too_old, network = MIN_FEATURE_LEVEL - 1, Put(object=Network(id="n", spec=NetworkSpec(name="net")))
    store, clock = Store(swarm(too_old, node("m1", NEW), node("m2", too_old))), ManualClock()
    gated = GatedProposer(MemoryProposer(store, clock), store)
    async with background(ReconcilerLoop([raising(store)], store, gated, clock).run):
        await clock.advance(2)
        with raises_code(FeatureLevelTooLow, "feature_level_too_low", level=too_old, nodes=["m2"]):
            await gated.propose([network])
        await gated.propose(
            [Put(object=node("m2", too_old, Role.WORKER), base=store.snapshot.nodes["m2"].version)]
        )
        await clock.advance(2)
    await gated.propose([network])
    assert (store.snapshot.feature_level, list(store.snapshot.networks)) == (NEW, ["n"])


async def test_a_manager_of_the_previous_release_blocks_no_change() -> None:
    store = Store(swarm(OLD, node("m1", NEW), node("m2", OLD)))
    gated = GatedProposer(MemoryProposer(store, ManualClock()), store)
    await gated.propose([Put(object=Network(id="n", spec=NetworkSpec(name="net")))])
    assert list(store.snapshot.networks) == ["n"]
