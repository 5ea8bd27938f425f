"""A task keeps its place on a node for as long as its replacement has none."""

from msgspec.structs import replace

from manager.scheduler.plan import schedule_tasks
from shoal_common.api.changes import Put
from shoal_common.api.specs import Placement
from shoal_common.api.states import TaskState
from tests.unit.manager.orchestrator.conftest import World, web


def placed(placement):
    spec = web(replicas=2)
    return replace(spec, task_template=replace(spec.task_template, placement=placement))


def test_another_replica_does_not_exceed_the_limit_of_the_node():
    world = World(1)
    world.create(placed(Placement(max_replicas=1)))
    world.settle()
    (old,), (waiting,) = world.running(), [task for task in world.tasks() if not task.node_id]
    world.update(placed(Placement(max_replicas=1, constraints=("node.labels.zone==none",))))
    version = world.now.services["s1"].template_version
    new = replace(waiting, id="new", version=0, slot=old.slot, template_version=version)
    world.do(Put(object=replace(new, desired_state=TaskState.READY)))
    assert sorted(schedule_tasks(world.now).unschedulable) == sorted(["new", waiting.id])
