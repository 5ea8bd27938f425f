"""`service rebuild` starts one replica empty, keeps its old data, and never runs two tasks of the replica."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.controlapi.storage.volume_moves import resolve_pinned_volume
from manager.diagnostics.explain_task import suggest_volume_recovery
from manager.store.apply import apply_change_set
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.commands import (
    AsUser,
    AttributedCommand,
    MoveVolume,
    RebuildReplica,
    RemoveNode,
    SetVolumePrimary,
)
from shoal_common.api.errors import FailedPrecondition, Forbidden, InvalidArgument, NotFound
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.api.states import NodeState, TaskState
from testkit.assertions import raises_code
from tests.remedies.admission import assert_admitted, status
from tests.unit.manager.access.teams.test_scope import swarm
from tests.unit.manager.orchestrator.conftest import runs
from tests.unit.manager.volumes.stateful_world import STATELESS, StatefulWorld, db, with_mounts


@pytest.fixture
def world():
    world = StatefulWorld(4)
    world.deploy(db())
    return world


def command(slot, *, force=False, service_id="s1"):
    return RebuildReplica(request_id=f"rebuild-{slot}", id=service_id, slot=slot, force=force)


def lose(world, slot):
    node_id = world.replicas()[slot][0]
    world.change_node(node_id, state=NodeState.DOWN)
    world.wait(60, step=30)
    return node_id


def live_tasks(world, slot):
    return [task for task in world.now.tasks_of_slot("s1", slot) if task.state is TaskState.RUNNING]


@pytest.mark.parametrize(
    "spec", [db(), with_mounts(db()), with_mounts(db(image="postgres"))], ids=["named", "none", "image"]
)
def test_lost_replica_starts_on_a_free_node_and_its_old_task_is_gone(spec):
    world = StatefulWorld(4)
    world.deploy(spec)
    before, (old,) = world.replicas(), live_tasks(world, 2)
    lost = lose(world, 2)
    assert live_tasks(world, 2) == [world.now.tasks[old.id]]
    world.submit(command(2))
    world.change_node(lost, state=NodeState.READY)
    world.wait(10, step=5)
    assert world.replicas() == {**before, 2: ("n4", *before[2][1:])}
    assert old.id not in world.now.tasks
    for name in before[2][1:]:
        assert [(copy.node_id, copy.until) for copy in world.volume(name).stale_copies] == [(lost, 0)]


@pytest.mark.parametrize("is_missing", [False, True])
def test_backup_or_replication_does_not_bring_back_the_abandoned_copy(world, is_missing):
    name = world.replicas()[2][1]
    if is_missing:
        world.do(Put(object=replace(world.volume(name), missing_since=1), base=world.volume(name).version))
    world.do(*admit(world.now, command(2)).changes)
    with pytest.raises(NotFound):
        resolve_pinned_volume(world.now, name)
    world.settle()
    assert resolve_pinned_volume(world.now, name).primary_node == world.replicas()[2][0]


def test_forgotten_copy_is_not_located_by_a_task_that_awaits_its_restart(world):
    (old,), name = live_tasks(world, 2), world.replicas()[2][1]
    world.report(old.id, TaskState.FAILED, container=old.status.container)
    world.do(*admit(world.now, SetVolumePrimary(request_id="forget", name=name, node_id="")).changes)
    assert world.now.tasks[old.id].is_desired
    with pytest.raises(NotFound):
        resolve_pinned_volume(world.now, name)


def test_replica_on_a_live_node_stops_before_its_replacement_starts(world):
    (old,) = live_tasks(world, 2)
    world.script = lambda task: None if task.id == old.id else runs(task)
    assert not world.submit(command(2))
    assert [task.id for task in live_tasks(world, 2)] == [old.id]
    world.script = runs
    world.wait(10, step=5)
    assert world.replicas()[2] == ("n4", "data.2")


def test_task_from_before_the_service_became_stateful_is_released():
    world = StatefulWorld(4)
    world.deploy(db(replicas=1, sticky="true"), STATELESS)
    lost = lose(world, 1)
    world.deploy(db(sticky="true"))
    assert 1 not in {task.slot for task in world.running() if task.node_id != lost}
    world.submit(command(1))
    assert world.replicas()[1] == (world.home(), "data") != (lost, "data")


def test_sidecar_is_rebuilt_with_its_replica(world):
    world.deploy(db("logs", name="agent"), Extensions(companion_of="db"), "s2")
    lose(world, 2)
    world.submit(command(2))
    assert world.replicas("s2")[2] == ("n4", "logs.2")
    with raises_code(InvalidArgument, "not_stateful"):
        admit(world.now, command(1, service_id="s2"))


def test_without_a_free_node_the_warning_shows_the_way_back():
    world = StatefulWorld(3)
    world.deploy(db())
    node_id = world.home("data.2")
    (warning,) = world.submit(command(2))
    assert f"shoal volume move data.2 {node_id}" in warning
    assert world.replicas()[2][0] != node_id


def test_forgetting_the_volume_also_releases_a_lost_replica(world):
    lose(world, 2)
    world.submit(SetVolumePrimary(request_id="forget", name="data.2"))
    assert world.replicas()[2] == ("n4", "data.2")


def test_budget_and_last_copy_are_only_overridden_by_force(world):
    lose(world, 1)
    with raises_code(FailedPrecondition, "disruption_budget_exceeded"):
        admit(world.now, command(2))
    lose(world, 3)
    with raises_code(FailedPrecondition, "last_replica"):
        admit(world.now, command(2))
    world.submit(command(2, force=True))
    assert world.home("data.2") == "n4"


def test_two_rebuilds_admitted_from_one_snapshot_do_not_both_commit(world):
    first, second = (admit(world.now, command(slot)).changes for slot in (1, 2))
    world.do(*first)
    _, rejection = apply_change_set(world.now, world.now.version + 1, ChangeSet(at=0, changes=second))
    assert rejection is not None


def test_retried_request_does_not_rebuild_again(world):
    world.submit(AttributedCommand(by="ann", command=command(2)))
    assert not admit(world.now, command(2)).changes
    assert [entry.action for entry in world.now.audit_log.values()] == ["service rebuild db 2"]


def test_volume_that_another_service_uses_is_not_given_up(world):
    world.deploy(db("data.2", name="tool", replicas=1), STATELESS, "s2")
    with raises_code(FailedPrecondition, "volume_in_use"):
        admit(world.now, command(2, force=True))
    with raises_code(InvalidArgument, "not_stateful"):
        admit(world.now, command(1, service_id="s2"))


@pytest.mark.parametrize("slot", [0, 4])
def test_replica_must_exist(world, slot):
    with pytest.raises(NotFound):
        admit(world.now, command(slot))


def test_why_recommends_a_rebuild_if_the_node_with_the_data_was_removed(world):
    world.remove_node(lose(world, 2))
    world.wait(10, step=5)
    (pending,) = (task for task in world.now.tasks_of_slot("s1", 2) if task.is_desired)
    assert "shoal service rebuild db 2" in [*suggest_volume_recovery(world.now, pending)][-1]
    assert_admitted(world.now, "shoal service rebuild db 2")


def test_move_from_the_lost_node_does_not_block_the_rebuild(world):
    world.submit(MoveVolume(request_id="move", name="data.2", target="n4"))
    with raises_code(FailedPrecondition, "volume_move_in_progress"):
        admit(world.now, command(2))
    lose(world, 2)
    world.submit(command(2))
    assert (world.volume("data.2").move, world.replicas()[2]) == (None, ("n4", "data.2"))


def commands_in_status(world):
    summary = status(world.now, at=int(world.time * SECOND))
    return [
        problem.remediation.command for problem in (*summary.problems, *summary.notes) if problem.remediation
    ]


def test_status_only_recommends_rebuilds_and_moves_that_are_admitted():
    world = StatefulWorld(3)
    world.deploy(db())
    world.submit(command(3))
    assert not any("volume move" in text for text in commands_in_status(world))
    for node_id in world.now.nodes:
        world.change_node(node_id, state=NodeState.DOWN)
    assert not any("rebuild" in text for text in commands_in_status(world))


def test_members_rebuild_only_their_own_services():
    world = StatefulWorld(4)
    cluster = world.now.cluster
    world.do(Put(object=replace(cluster, teams=swarm().cluster.teams), base=cluster.version))
    world.deploy(db("shop_data", name="shop_db", labels={STACK_LABEL: "shop"}))
    world.deploy(db("bank_data", name="bank_db", labels={STACK_LABEL: "bank"}), service_id="s2")
    with pytest.raises(NotFound):
        admit(world.now, AsUser(person="ann", command=command(2, service_id="s2")))
    with pytest.raises(Forbidden):
        admit(world.now, AsUser(person="eve", command=command(2)))
    lost = lose(world, 2)
    world.submit(AsUser(person="ann", command=command(2)))
    assert world.home("shop_data.2") not in ("", lost)


def test_node_removal_recommends_a_rebuild(world):
    node_id = lose(world, 2)
    with pytest.raises(FailedPrecondition, match="`shoal service rebuild db 2`"):
        admit(world.now, RemoveNode(id=node_id))
