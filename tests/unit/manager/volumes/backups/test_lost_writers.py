"""A volume gets a new writer only after the old one has stopped, or after the user was warned."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.dispatcher.nodes import plan_orphaned_tasks, plan_silence
from manager.volumes.backups.restores import LoadDumps, RestoreProgress, StopTasks, Switch, Wait
from shoal_common.api.changes import Put, Remove
from shoal_common.api.commands import RemoveNode, SetVolumePrimary
from shoal_common.api.errors import FailedPrecondition, Unavailable
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind, NodeState, TaskState
from testkit.assertions import mentions, raises_code
from tests.unit.manager.volumes.backups.test_restores import NEW, OLD, Restoring

OLD_NODE, TARGET = "n1", "n2"


def go_down(world, node_id=OLD_NODE):
    world.change_node(node_id, state=NodeState.DOWN)
    world.settle()


def orphan_tasks(world):
    go_down(world)
    world.do(*plan_orphaned_tasks(world.now, [OLD_NODE], limit=10))


def remove_node(world):
    go_down(world)
    world.ask(RemoveNode(id=OLD_NODE, force=True))


def remove_node_and_tasks(world):
    remove_node(world)
    world.do(*(Remove(kind=Kind.TASK, id=task_id) for task_id in world.now.tasks_on(OLD_NODE)))


LOSSES = (go_down, orphan_tasks, remove_node, remove_node_and_tasks)


def set_deadline(world, seconds):
    (task,) = world.running()
    world.report(task.id, TaskState.RUNNING, container=task.status.container, fence_timeout=seconds * SECOND)


def advance_to(world, kind):
    while not isinstance(world.next(), kind):
        world.advance()
        world.settle()
        world.time += 1


@pytest.mark.parametrize("lose", LOSSES)
@pytest.mark.parametrize("steps", range(4))
@pytest.mark.parametrize("is_dump", [False, True])
def test_a_restore_fails_if_the_node_is_lost_before_it_reports_the_stop(lose, steps, is_dump):
    world = Restoring(is_dump=is_dump)
    world.restore(TARGET)
    for _ in range(steps):
        world.advance()
    lose(world)
    world.progress = RestoreProgress()  # a new leader
    assert Switch not in world.finish()
    assert mentions(world.volume().restore_result.error, OLD_NODE, "data")
    assert (world.home(), world.running()) == (OLD_NODE, [])
    assert world.disks[OLD_NODE]["data"][0] == OLD


@pytest.mark.parametrize("lose", LOSSES)
def test_a_restore_from_a_node_that_is_already_lost_warns_and_succeeds(lose):
    world = Restoring()
    lose(world)
    (warning,) = world.restore(TARGET)
    assert mentions(warning, OLD_NODE, "data")
    world.advance()
    world.progress = RestoreProgress()  # a new leader
    world.finish()
    assert [task.node_id for task in world.running()] == [TARGET]
    assert world.disks[TARGET]["data"][0] == NEW


def test_a_silent_node_keeps_its_task_and_its_return_lets_the_restore_continue():
    world = Restoring()
    (task,) = world.running()
    world.do(*plan_silence(world.now, [OLD_NODE], at=1))
    assert not world.restore(TARGET)
    assert isinstance(world.advance(), Wait)
    assert world.wanted() == [task]
    node = world.now.nodes[OLD_NODE]
    world.do(Put(object=replace(node, status=replace(node.status, silent_since=0)), base=node.version))
    world.finish()
    assert [task.node_id for task in world.running()] == [TARGET]


def test_a_node_that_has_reported_the_stop_is_no_longer_needed():
    world = Restoring()
    world.restore(TARGET)
    advance_to(world, Switch)
    go_down(world)
    assert world.finish() == [Switch]


def test_a_task_whose_copy_was_given_up_does_not_hold_up_later_restores():
    world = Restoring()
    go_down(world)
    world.restore(TARGET)
    world.finish()
    assert not world.restore("n3")
    world.finish()
    assert [task.node_id for task in world.running()] == ["n3"]


@pytest.mark.parametrize("is_warned", [False, True])
def test_each_leader_waits_for_the_deadline_of_a_task_that_stops_by_itself(is_warned):
    world = Restoring()
    set_deadline(world, 300)
    if is_warned:
        go_down(world)
    world.restore(TARGET)
    go_down(world)
    advance_to(world, StopTasks)
    world.advance()
    world.time += 299
    assert isinstance(world.next(), Wait)
    world.progress, world.outages, elected_at = RestoreProgress(), {}, world.time
    advance_to(world, Switch)
    assert 300 < world.time - elected_at < 310
    world.finish()
    assert [task.node_id for task in world.running()] == [TARGET]


@pytest.mark.parametrize("deadline", [0, 30])
def test_a_failed_load_returns_to_the_old_node_after_the_deadline_or_names_the_lost_task(deadline):
    world = Restoring(is_dump=True)
    world.restore(TARGET)
    advance_to(world, LoadDumps)
    set_deadline(world, deadline)
    world.advance(fails=Unavailable("connection lost"))
    go_down(world, TARGET)
    lost_at = world.time
    world.finish()
    assert world.time - lost_at > deadline
    assert mentions(world.volume().restore_result.error, TARGET) == (not deadline)
    assert [task.node_id for task in world.running()] == [OLD_NODE]


@pytest.mark.parametrize("lose", LOSSES)
def test_set_primary_rejects_a_silent_writer_and_warns_about_a_lost_one(lose):
    world = Restoring()
    command = SetVolumePrimary(request_id="r", name="data", node_id=TARGET)
    world.do(*plan_silence(world.now, [OLD_NODE], at=1))
    with raises_code(FailedPrecondition, "volume_in_use", node=OLD_NODE):
        admit(world.now, command)
    lose(world)
    (warning,) = admit(world.now, command).warnings
    assert mentions(warning, OLD_NODE, "data")
