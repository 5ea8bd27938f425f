"""Tasks on a down node are replaced immediately if another node can run them, and are kept otherwise."""

import pytest

from shoal_common.api.specs import EndpointSpec, Placement, PortConfig, RestartPolicy
from shoal_common.api.states import NodeState, TaskState

ONE_A_NODE = {"placement": Placement(max_replicas=1)}
HOST_PORT = {
    "endpoint_spec": EndpointSpec(
        ports=(PortConfig(protocol="tcp", target_port=80, published_port=80, publish_mode="host"),)
    )
}


def test_task_on_a_down_node_is_replaced_immediately_and_not_resumed(world, make_web) -> None:
    world.create(make_web())
    world.settle()
    [old] = world.running()
    world.change_node(old.node_id, state=NodeState.DOWN)
    world.settle()
    [new] = world.wanted()
    assert (new.id != old.id, new.node_id != old.node_id, new.state) == (True, True, TaskState.RUNNING)
    world.change_node(old.node_id, state=NodeState.READY)
    world.settle()
    assert [task.id for task in world.running()] == [new.id]


@pytest.mark.parametrize("fields", [ONE_A_NODE, HOST_PORT])
def test_returning_node_keeps_a_task_that_could_not_be_rescheduled(world, make_web, fields) -> None:
    """A database on every node, and one host whose virtual machine stood still for some seconds."""
    world.create(make_web(replicas=3, **fields))
    world.settle()
    before = {task.id for task in world.running()}
    for _ in range(2):
        world.change_node("n2", state=NodeState.DOWN)
        world.wait(60)
        [waiting] = [task for task in world.wanted() if task.id not in before]
        assert waiting.state is TaskState.PENDING
        assert "no suitable node" in waiting.status.err
        world.change_node("n2", state=NodeState.READY)
        world.settle()
        assert {task.id for task in world.wanted()} == before


def test_pending_replacement_is_assigned_to_a_new_node(world, make_web) -> None:
    world.create(make_web(replicas=3, **ONE_A_NODE))
    world.settle()
    world.change_node("n2", state=NodeState.DOWN)
    world.settle()
    world.add_node("n4")
    world.settle()
    assert {task.node_id for task in world.wanted()} == {"n1", "n3", "n4"}


def test_scaling_down_removes_the_task_on_a_down_node_first(world, make_web) -> None:
    world.create(make_web(replicas=3, **ONE_A_NODE))
    world.settle()
    world.change_node("n1", state=NodeState.DOWN)
    world.settle()
    world.scale(2)
    world.settle()
    assert {task.node_id for task in world.wanted()} == {"n2", "n3"}


def test_update_does_not_complete_while_a_slot_waits_for_a_down_node(world, make_web) -> None:
    world.create(make_web(replicas=3, **ONE_A_NODE))
    world.settle()
    world.change_node("n1", state=NodeState.DOWN)
    world.settle()
    world.update(make_web("b", replicas=3, **ONE_A_NODE))
    world.wait(60)
    assert world.status()[0] == "updating"
    world.change_node("n1", state=NodeState.READY)
    world.wait(60)
    assert (world.status()[0], world.images()) == ("completed", ["b", "b", "b"])


def test_lost_task_is_replaced_once_if_its_replacement_completes(world, make_web) -> None:
    world.create(make_web(restart_policy=RestartPolicy(condition="on-failure")))
    world.settle()
    [old] = world.running()
    world.script = lambda task: TaskState.COMPLETE if task.id != old.id else None
    world.change_node(old.node_id, state=NodeState.DOWN)
    world.wait(30)
    assert len(world.tasks()) == 2


def test_an_update_never_adds_a_third_task_to_a_slot_with_a_lost_task(make_world, make_web):
    world = make_world(nodes=2)
    world.create(make_web())
    world.settle()
    world.change_node(world.running()[0].node_id, state=NodeState.DOWN)
    world.orchestrate()
    assert len(world.wanted()) == 2  # the lost task is kept until its replacement is assigned
    world.update(make_web("b"))
    world.do(*world.want().changes)
    assert sorted(map(world.image, world.wanted())) == ["a", "b"]
    world.settle()
    assert world.images() == ["b"]
