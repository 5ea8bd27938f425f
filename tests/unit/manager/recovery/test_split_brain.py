"""A returning manager keeps its log only if its side has a leader and changes of its own."""

import msgspec
import pytest
from msgspec.structs import replace

from manager.recovery.split_brain import (
    find_last_change,
    has_own_changes,
    should_claimant_continue,
    should_recommend_claimant,
)
from manager.store.apply import apply_change_set
from manager.store.kinds import TABLES
from manager.store.snapshot import MAX_AUDIT_RECORDS
from shoal_common.api.changes import AuditEntry, ChangeSet, Put, Remove
from shoal_common.api.contracts import SplitBrainClaim
from shoal_common.api.objects import Config, Node, NodeStatus, Service, UpdateStatus, Volume
from shoal_common.api.operations.recoveries import Recovery
from shoal_common.api.specs import ConfigSpec, NodeSpec, ServiceSpec
from shoal_common.api.states import Kind, NodeState
from testkit.snapshots import new_cluster, snapshot_with

SHARED = snapshot_with(
    new_cluster(),
    Node(id="m2"),
    Service(id="web", spec=ServiceSpec(name="web")),
    Config(id="old", spec=ConfigSpec(name="old")),
)
REQUEST = AuditEntry(actor="root", action="request")


def commit(snapshot, *changes, at=1):
    after, rejection = apply_change_set(snapshot, snapshot.version + 1, ChangeSet(at=at, changes=changes))
    assert rejection is None
    return after


def edit(item, **fields):
    return Put(object=replace(item, **fields), base=item.version)


def recover(snapshot, node_id="m1", *, at=1, overrules=False):
    recovery = Recovery(at=at, index=snapshot.version, node_id=node_id, overrules=overrules)
    return commit(snapshot, edit(snapshot.cluster, recoveries=(*snapshot.recoveries, recovery)))


def claim(snapshot, *, has_quorum=True):
    return SplitBrainClaim(
        addr="m2:2377",
        has_quorum=has_quorum,
        recoveries=snapshot.recoveries,
        last_change=find_last_change(snapshot),
    )


CHANGED = commit(SHARED, Put(object=Config(id="new", spec=ConfigSpec(name="new"))))


@pytest.mark.parametrize(
    ("changes", "continues"),
    [
        ((), False),
        ((edit(SHARED.nodes["m2"], status=NodeStatus(state=NodeState.DOWN)),), False),
        ((edit(SHARED.services["web"], update_status=UpdateStatus()),), False),
        ((edit(SHARED.cluster, unlock_key="rotated"),), False),
        ((edit(SHARED.nodes["m2"], spec=NodeSpec(labels={"a": "b"})),), True),
        ((Put(object=Node(id="joined")),), True),
        ((edit(SHARED.services["web"], spec=ServiceSpec(name="web", labels={"a": "b"})),), True),
        ((Put(object=Volume(id="data", has_data=True)),), True),
        ((Remove(kind=Kind.CONFIG, id="old"), REQUEST), True),
    ],
)
def test_statuses_are_no_changes(changes, continues):
    assert should_claimant_continue(claim(commit(SHARED, *changes)), recover(SHARED)) is continues


@pytest.mark.parametrize("kind", [kind for kind in TABLES if kind not in (Kind.TASK, Kind.CLAIM)])
def test_every_kind_of_object_counts(kind):
    item = msgspec.defstruct("Item", [("id", str), ("version", int), ("spec_version", int)])("x", 99, 99)
    assert find_last_change(replace(SHARED, **{TABLES[kind]: {"x": item}})).index == 99


@pytest.mark.parametrize("at", [0, 10**30])
def test_a_side_needs_a_leader_and_no_overruling_whatever_the_time(at):
    assert should_claimant_continue(claim(CHANGED), recover(SHARED, at=at))
    assert not should_claimant_continue(claim(CHANGED, has_quorum=False), recover(SHARED, at=at))
    assert not should_claimant_continue(claim(CHANGED), recover(SHARED, at=at, overrules=True))


def test_a_request_in_place_of_an_uncommitted_one_is_a_change():
    recovered = recover(commit(commit(SHARED, REQUEST, at=5), REQUEST, at=6))
    assert should_claimant_continue(claim(commit(SHARED, REQUEST, at=7)), recovered)
    assert not should_claimant_continue(claim(commit(SHARED, REQUEST, at=5)), recovered)


def test_a_shared_request_that_the_audit_log_has_dropped_is_no_change():
    shared = commit(SHARED, REQUEST)
    busy = commit(recover(shared), *[REQUEST] * (MAX_AUDIT_RECORDS + 1))
    assert not has_own_changes((), find_last_change(shared), busy)


@pytest.mark.parametrize("overrules", [False, True])
@pytest.mark.parametrize("base", [SHARED, CHANGED])
def test_two_recovered_sides_recommend_the_same_one(base, overrules):
    one, other = recover(SHARED, "m1", overrules=overrules), recover(base, "m2")
    assert should_recommend_claimant(claim(one), other) is overrules
    assert should_recommend_claimant(claim(other), one) is not overrules


def test_a_leader_whose_changes_are_unknown_keeps_its_log():
    older = msgspec.convert({"addr": "m2:2377", "leads": True, "voters": ["m2"], "now": 5}, SplitBrainClaim)
    assert should_claimant_continue(older, recover(SHARED))
    assert not should_claimant_continue(older, recover(SHARED, overrules=True))
