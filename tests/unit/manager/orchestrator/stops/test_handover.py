"""A serving task is not stopped before its successor has the image, or while its engine hangs."""

import pytest
from msgspec.structs import replace

from manager.deployments.restart_progress import get_restart_progress
from manager.diagnostics.explain_budget import list_stopping_tasks
from manager.orchestrator.volatile_state import VolatileState
from shoal_common.api.changes import Put
from shoal_common.api.labels import DRAIN_FORCE
from shoal_common.api.objects import Task
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.specs import SECOND, RestartPolicy
from shoal_common.api.stacks.deployments import DEFAULT_PROGRESS_DEADLINE
from shoal_common.api.states import Availability, NodeState, TaskState
from tests.unit.manager.orchestrator.conftest import World, runs, web

DEADLINE = DEFAULT_PROGRESS_DEADLINE / SECOND


def start(world: World, successors: TaskState | None = None, **fields: object) -> Task:
    """Run one task. Later ones get no further than the state `successors`."""
    world.create(web(**fields))
    world.settle()
    [old] = world.running()
    if successors is not None:
        world.script = lambda task: successors if task.is_desired and task.id != old.id else runs(task)
    return old


def set_engine(world: World, task: Task, *, is_hung: bool) -> None:
    node = world.now.nodes[task.node_id]
    description = replace(node.description, engine_unavailable=is_hung)
    world.do(Put(object=replace(node, description=description), base=node.version))
    world.settle()


def set_silence(world: World, task: Task, *, is_silent: bool) -> None:
    node = world.now.nodes[task.node_id]
    status = replace(node.status, silent_since=world.at.wall if is_silent else 0)
    world.do(Put(object=replace(node, status=status), base=node.version))


def drain(world: World, task: Task, **labels: str) -> None:
    world.change_node(task.node_id, availability=Availability.DRAIN, **labels)
    world.settle()


def describe_wait(world: World) -> str:
    progress = get_restart_progress(world.now, world.now.services["s1"], since=0)
    assert progress.state is ProgressState.PROGRESSING
    return progress.message


@pytest.mark.parametrize("state", [TaskState.PREPARING, TaskState.REJECTED])
def test_drain_stops_the_task_only_once_the_successor_is_prepared(world: World, state: TaskState) -> None:
    old = start(world, state, restart_policy=RestartPolicy(condition="none"))
    drain(world, old)
    assert describe_wait(world)
    world.wait(30)
    assert world.running() == [old]
    progress = get_restart_progress(world.now, world.now.services["s1"], since=0)
    assert (progress.state is ProgressState.FAILED) == (state is TaskState.REJECTED)

    def never_overlap(task: Task) -> TaskState | None:
        if task.id != old.id and task.desired_state is TaskState.RUNNING:
            assert world.now.tasks.get(old.id, None) is None or world.now.tasks[old.id].state.is_terminal
        return runs(task)

    world.script = never_overlap
    world.wait(30)
    [new] = world.running()
    assert new.node_id != old.node_id


@pytest.mark.parametrize("state", [TaskState.PREPARING, TaskState.REJECTED])
def test_each_drain_waits_until_its_own_deadline(world: World, state: TaskState) -> None:
    old = start(world, state)
    drain(world, old)
    world.change_node(old.node_id, availability=Availability.ACTIVE)
    world.wait(DEADLINE, step=100)
    assert world.wanted() == [old]
    drain(world, old)
    world.wait(DEADLINE - 1, step=30)
    assert world.running() == [old]
    world.wait(2)
    assert not world.running()


@pytest.mark.parametrize("nodes", [1, 2])
def test_update_waits_for_the_engine_and_then_for_the_image(nodes: int) -> None:
    world = World(nodes)
    old = start(world, TaskState.PREPARING if nodes == 1 else None)
    set_engine(world, old, is_hung=True)
    for image in "bc":
        world.update(web(image))
        world.wait(2 * DEADLINE, step=300)
        assert world.running() == [old]
    assert f"engine on {old.node_id}" in describe_wait(world)
    set_engine(world, old, is_hung=False)
    assert nodes > 1 or world.running() == [old]
    world.script = runs
    world.settle()
    assert world.images() == ["c"]


def test_drain_waits_for_the_engine(world: World) -> None:
    old = start(world)
    set_engine(world, old, is_hung=True)
    drain(world, old)
    assert world.running() == [old]
    assert f"engine on {old.node_id}" in describe_wait(world)
    set_engine(world, old, is_hung=False)
    assert [task.node_id != old.node_id for task in world.running()] == [True]


@pytest.mark.parametrize("operation", ["remove", "scale", "force", "no-node"])
def test_operations_without_a_successor_do_not_wait(operation: str) -> None:
    world = World(1 if operation == "no-node" else 2)
    old = start(world, TaskState.PREPARING)
    set_engine(world, old, is_hung=True)
    drain(world, old)
    if operation == "remove":
        world.remove()
    elif operation == "scale":
        world.scale(0)
    elif operation == "force":
        drain(world, old, **{DRAIN_FORCE: "true"})
    world.settle()
    assert not world.running()


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("silent", ["old", "successor"])
@pytest.mark.parametrize("operation", ["update", "drain"])
def test_handover_waits_for_a_silent_node(world: World, operation: str, silent: str, returns: bool) -> None:
    old = start(world, TaskState.PREPARING)
    if operation == "update":
        world.change_node(old.node_id, availability=Availability.PAUSE)  # separates the two tasks
        world.update(web("b"))
        world.settle()
    else:
        drain(world, old)
    [successor] = [task for task in world.wanted() if task != old]
    task = old if silent == "old" else successor
    world.report(successor.id, TaskState.READY)
    set_silence(world, task, is_silent=True)
    world.script = runs
    world.wait(12)
    assert world.running() == [old]
    world.volatile = VolatileState(leader_since=world.time)
    assert not world.want().changes

    set_silence(world, task, is_silent=False)
    world.change_node(task.node_id, state=NodeState.READY if returns else NodeState.DOWN)
    world.wait(2)
    [new] = world.running()
    assert new.id != old.id
    assert (new.id == successor.id) == (returns or silent == "old")


@pytest.mark.parametrize("history", [1, 5])
@pytest.mark.parametrize(("condition", "running"), [("none", 0), ("on-failure", 0), ("any", 1)])
def test_task_that_completes_during_a_drain_follows_its_restart_policy(
    condition: str, running: int, history: int
) -> None:
    world = World(history=history)
    old = start(world, TaskState.PREPARING, restart_policy=RestartPolicy(condition=condition))
    drain(world, old)
    world.report(old.id, TaskState.COMPLETE, container=old.status.container)
    world.script = runs
    world.wait(10)
    assert len(world.running()) == running


def test_task_on_a_hung_engine_is_still_listed_as_stopping(world: World) -> None:
    old = start(world)
    world.script = lambda task: TaskState.RUNNING if task.id == old.id else runs(task)
    drain(world, old)
    set_engine(world, old, is_hung=True)
    assert [one.task.id for one in list_stopping_tasks(world.now, world.now.nodes[old.node_id])] == [old.id]


def test_task_is_listed_as_stopping_before_the_orchestrator_has_seen_the_drain(world: World) -> None:
    old = start(world)

    def list_ids() -> list[str]:
        return [one.task.id for one in list_stopping_tasks(world.now, world.now.nodes[old.node_id])]

    assert list_ids() == []
    world.change_node(old.node_id, availability=Availability.DRAIN)
    assert world.now.tasks[old.id].is_desired
    assert list_ids() == [old.id]
    world.settle()
    assert list_ids() == []
