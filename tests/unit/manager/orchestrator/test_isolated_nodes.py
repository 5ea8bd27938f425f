"""A node that others can't reach runs only the tasks that have nowhere else to go."""

from collections import Counter

import pytest
from msgspec.structs import replace

from shoal_common.api.changes import Put
from shoal_common.api.objects import Rebalance
from shoal_common.api.reports import LOST_ADDRESS_PREFIX
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import GlobalMode, Mount, Placement, ServiceMode, UpdateConfig
from shoal_common.api.states import TaskState
from tests.remedies.admission import of_service
from tests.unit.manager.orchestrator.conftest import World, runs, web


def set_isolated(world: World, node_id: str, *, is_isolated: bool = True) -> None:
    node = world.now.nodes[node_id]
    description = replace(node.description, problems=(LOST_ADDRESS_PREFIX + "10.0.0.1",) * is_isolated)
    world.do(Put(object=replace(node, description=description), base=node.version))
    world.wait(10)


def places(world: World) -> Counter[str]:
    return Counter(task.node_id for task in world.running())


def start(nodes: int, spec, **fields) -> World:
    world = World(nodes)
    world.create(spec, **fields)
    world.settle()
    return world


@pytest.mark.parametrize(
    ("limit", "expected"), [(0, {"n2": 3}), (2, {"n1": 1, "n2": 2})], ids=["room", "no room"]
)
def test_new_tasks_go_there_only_if_no_other_node_has_room(limit: int, expected: dict[str, int]) -> None:
    world = World(2)
    set_isolated(world, "n1")
    world.create(web(replicas=3, placement=Placement(max_replicas=limit)))
    world.wait(10)
    assert places(world) == expected
    assert len(world.tasks()) == 3


@pytest.mark.parametrize("replicas", [6, 90])
@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_its_tasks_move_and_the_others_stay(order: str, replicas: int) -> None:
    world = start(3, web(replicas=replicas, update_config=UpdateConfig(order=order)))
    others = {task.id for task in world.running() if task.node_id != "n1"}
    set_isolated(world, "n1")
    assert places(world) == {"n2": replicas // 2, "n3": replicas // 2}
    assert others < {task.id for task in world.running()}


def test_only_as_many_tasks_stop_as_other_nodes_have_room_for() -> None:
    world = start(2, web(replicas=6, placement=Placement(max_replicas=4)))
    before = {task.id for task in world.running()}
    set_isolated(world, "n1")
    assert places(world) == {"n1": 2, "n2": 4}
    assert len(before - {task.id for task in world.running()}) == 1

    world.add_node("n3")
    world.wait(10)
    assert places(world) == {"n2": 4, "n3": 2}


def test_an_update_that_has_room_only_there_completes() -> None:
    fields = {"placement": Placement(max_replicas=1), "update_config": UpdateConfig(order="start-first")}
    world = start(2, web(**fields))
    set_isolated(world, "n2")
    world.update(web("b", **fields))
    world.wait(30)
    assert [(world.image(task), task.node_id) for task in world.running()] == [("b", "n1")]


def with_mount(mount: Mount):
    spec = web()
    container = replace(spec.task_template.container, mounts=(mount,))
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


@pytest.mark.parametrize(
    ("spec", "fields"),
    [
        (web(placement=Placement(constraints=("node.id==n1",))), {}),
        (web(mode=ServiceMode(global_=GlobalMode())), {}),
        (web(), {"extensions": Extensions(stateful=True)}),
        (with_mount(Mount(type="volume", source="data", target="/data")), {}),
        (with_mount(Mount(type="bind", source="/srv", target="/data")), {}),
    ],
    ids=["constraint", "global", "stateful", "volume", "host path"],
)
def test_a_task_that_cannot_move_keeps_running(spec, fields) -> None:
    world = start(2, spec, **fields)
    before = world.tasks()
    assert "n1" in places(world)
    set_isolated(world, "n1")
    assert world.tasks() == before


def test_a_task_stays_if_the_other_nodes_reject_it() -> None:
    world = start(2, web())
    world.script = lambda task: TaskState.REJECTED if task.node_id == "n2" else runs(task)
    set_isolated(world, "n1")
    world.wait(60)
    settled = world.tasks()
    world.wait(60)
    assert places(world) == {"n1": 1}
    assert world.tasks() == settled


def test_a_rebalance_uses_the_node_only_once_it_is_reachable_again() -> None:
    world = start(3, web(replicas=6))
    for is_isolated, expected in ((True, {"n2": 3, "n3": 3}), (False, {"n1": 2, "n2": 2, "n3": 2})):
        set_isolated(world, "n1", is_isolated=is_isolated)
        before, service = {task.id for task in world.running()}, world.now.services["s1"]
        request = Rebalance(parallelism=1, moves_left=6)
        world.do(Put(object=replace(service, rebalance=request), base=service.version))
        world.wait(10)
        assert places(world) == expected
        assert len(before - {task.id for task in world.running()}) == (0 if is_isolated else 2)


def test_the_explanation_of_a_task_that_stays_names_the_cause() -> None:
    world = start(1, web())
    set_isolated(world, "n1")
    (explanation,) = of_service(world.now, world.now.services["s1"]).tasks
    assert "n1 has lost its address" in explanation.reasons[0]
