"""The preview of a node's change names the tasks that move, and the data that they leave."""

import pytest
from msgspec.structs import replace

from manager.diagnostics.node_change import list_left_data, preview_removal, preview_update
from shoal_common.api.changes import Put
from shoal_common.api.objects import Volume
from shoal_common.api.specs import ContainerSpec, Mount, Placement, TaskSpec
from shoal_common.api.states import NodeState
from tests.unit.manager.orchestrator.conftest import World, web

IN_ZONE = Placement(constraints=("node.labels.zone==a",))
WRITER = ContainerSpec(
    image="app",
    mounts=(
        Mount(type="bind", source="/srv/files", target="/files"),
        Mount(type="bind", source="/etc/app", target="/etc/app", read_only=True),
    ),
)


def relabel(world: World, node_id: str, **labels: str) -> list[tuple[str, str, list[str]]]:
    node = world.now.nodes[node_id]
    tasks = preview_update(world.now, node, replace(node.spec, labels=labels)).tasks
    return [(one.name, one.node_id, list_left_data(world.now, one)) for one in tasks]


def test_label_moves_only_the_tasks_that_require_it() -> None:
    world = World(2)
    world.create(web(name="zoned", task_template=TaskSpec(container_spec=WRITER, placement=IN_ZONE)), "s1")
    world.create(web(replicas=2, name="free"), "s2")
    world.settle()
    assert relabel(world, "n1", zone="b") == []
    assert relabel(world, "n1", zone="a") == [("zoned.1", "n1", [])]
    for node_id in ("n1", "n2"):
        world.change_node(node_id, zone="a")
        world.settle()
    assert relabel(world, "n1") == [("zoned.1", "n2", ["/srv/files"])]
    world.change_node("n1", zone="b")
    world.settle()
    assert [task.node_id for task in world.running()] == ["n2"]


@pytest.mark.parametrize("state", [NodeState.READY, NodeState.DOWN])
def test_removal_names_the_data_that_is_there_now(state: NodeState) -> None:
    world = World(2)
    world.do(
        Put(object=Volume(id="unused", primary_node="n2", has_data=True)),
        Put(object=Volume(id="elsewhere", primary_node="n1", has_data=True)),
    )
    world.change_node("n2", state=state)
    assert preview_removal(world.now, world.now.nodes["n2"]).volumes == ("unused",)
