"""A task that a start-first update is replacing counts toward capacity, but not toward spreading."""

from collections import Counter

import pytest

from shoal_common.api.specs import Placement, UpdateConfig
from tests.unit.manager.orchestrator.conftest import World, web


def count_by_node(world):
    return sorted(Counter(task.node_id for task in world.running()).values())


@pytest.mark.parametrize("parallelism", [1, 2, 0])
@pytest.mark.parametrize(("nodes", "replicas"), [(2, 2), (2, 4), (3, 3), (3, 6)])
def test_updates_keep_replicas_spread(nodes, replicas, parallelism):
    world = World(nodes)
    world.create(web(replicas=5, name="busy", placement=Placement(constraints=("node.id==n1",))), "s2")
    world.settle()
    config = UpdateConfig(order="start-first", parallelism=parallelism)
    world.create(web("a", replicas, update_config=config))
    world.settle()
    for image in "bcd":
        world.update(web(image, replicas, update_config=config))
        world.wait(60, step=5)
        assert world.images() == [image] * replicas
        assert count_by_node(world) == [replicas // nodes] * nodes


def test_replaced_task_counts_toward_the_replica_limit():
    world = World(2)
    options = {"update_config": UpdateConfig(order="start-first"), "placement": Placement(max_replicas=1)}
    world.create(web("a", 2, **options))
    world.settle()
    world.update(web("b", 2, **options))
    world.orchestrate()
    world.equip()
    world.place()
    assert [task.node_id for task in world.wanted() if world.image(task) == "b"] == ["", ""]
