"""Updates of services whose tasks have exited and are not restarted, as on a repeated `up`."""

from shoal_common.api.specs import GlobalMode, Placement, RestartPolicy, ServiceMode
from shoal_common.api.states import TaskState
from tests.unit.manager.orchestrator.conftest import runs, web

NEVER = RestartPolicy(condition="none")


def completes(task):
    return TaskState.COMPLETE if task.state is TaskState.RUNNING else runs(task)


def test_update_runs_every_exited_replica_again(world):
    world.script = completes
    world.create(web("a", 5, restart_policy=NEVER))
    world.settle()
    world.update(web("b", 5, restart_policy=NEVER))
    world.wait(60)
    assert [task.slot for task in world.tasks() if world.image(task) == "b"] == [1, 2, 3, 4, 5]
    assert world.status()[0] == "completed"


def test_exited_global_task_is_not_replaced_on_an_excluded_node(world):
    options = {"mode": ServiceMode(global_=GlobalMode()), "restart_policy": NEVER}
    world.script = completes
    world.create(web(**options))
    world.settle()
    exited = world.tasks()
    world.update(web(placement=Placement(constraints=("node.id == none",)), **options))
    world.wait(10)
    assert world.tasks() == exited
