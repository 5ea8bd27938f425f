"""The scheduler and the orchestrator cannot both leave it to the other to wait for a slot's old writer."""

import pytest
from msgspec.structs import replace

from manager.scheduler.plan import schedule_tasks
from manager.store.apply import apply_change_set
from shoal_common.api.changes import ChangeSet, Put, Remove, TaskChange
from shoal_common.api.states import Kind, NodeState, TaskState
from tests.unit.manager.volumes.volume_world import VolumeWorld, database


@pytest.mark.parametrize("step", [1, -1], ids=["start first", "assignment first"])
def test_replacement_is_not_both_started_and_assigned_when_the_primary_node_returns(step):
    world = VolumeWorld()
    world.create(database())
    world.settle()
    [old] = world.running()
    world.change_node(old.node_id, state=NodeState.DOWN)
    world.settle()
    [new] = [task for task in world.tasks() if task.id != old.id]
    world.do(
        TaskChange(id=old.id, desired_state=TaskState.SHUTDOWN),
        Remove(kind=Kind.TASK, id=new.id),
        Put(object=replace(new, id="prepared", version=0, desired_state=TaskState.READY)),
    )
    start = world.want().changes
    assert TaskChange(id="prepared", desired_state=TaskState.RUNNING) in start
    world.change_node(old.node_id, state=NodeState.READY)
    first, second = [start, schedule_tasks(world.now).changes][::step]

    world.do(*first)
    _, refusal = apply_change_set(world.now, world.now.version + 1, ChangeSet(at=0, changes=tuple(second)))
    assert refusal is not None
    world.script = lambda task: None  # the old task is slow to stop
    world.settle()
    new = world.now.tasks["prepared"]
    assert not new.node_id or new.desired_state is TaskState.READY
