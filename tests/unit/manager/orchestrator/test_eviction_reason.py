"""A task that a changed node label evicts says why, as on Swarm."""

import pytest

from node_agent.docker_api.resources.views.task_views import get_task_error
from shoal_common.api.specs import Placement
from shoal_common.api.states import Availability, TaskState


@pytest.mark.parametrize(
    ("change", "has_error"),
    [
        ({"disk": "hdd"}, True),
        ({"availability": Availability.DRAIN}, False),
    ],
)
def test_eviction_by_a_constraint_is_recorded(world, make_web, change, has_error) -> None:
    world.create(make_web(placement=Placement(constraints=("node.labels.disk!=hdd",))))
    world.settle()
    (task,) = world.running()
    for fields in (change, {"disk": "ssd"}):
        world.change_node(task.node_id, **fields)
        world.settle()
    task = world.now.tasks[task.id]
    assert task.state is TaskState.SHUTDOWN
    assert bool(get_task_error(task, world.now)) == has_error
