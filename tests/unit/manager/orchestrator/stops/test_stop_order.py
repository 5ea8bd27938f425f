"""Scaling, updates, drains and rebalancing stop the tasks that serve last."""

from collections import Counter

import pytest
from msgspec.structs import replace

from shoal_common.api.changes import Put
from shoal_common.api.objects import Rebalance
from shoal_common.api.reports import Standby
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    SECOND,
    GlobalMode,
    Placement,
    PlacementPreference,
    ServiceMode,
    SpreadOver,
    UpdateConfig,
)
from shoal_common.api.states import Availability, TaskState
from tests.unit.manager.orchestrator.conftest import World, web
from tests.unit.manager.orchestrator.moves.test_silent_nodes import START_FIRST, set_status
from tests.unit.manager.volumes.test_project_replicas import Project, db

FAULTS = {
    "unready": lambda world, task: world.report(task.id, TaskState.RUNNING, ready=False),
    "silent": lambda world, task: set_status(world, task.node_id, silent_since=1),
    "closed port": lambda world, task: world.report(
        task.id, TaskState.RUNNING, ready=False, standby=Standby(closed_ports=(81,))
    ),
}


def start(world, **fields):
    world.create(web(**fields))
    world.settle()
    return world.running()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("has_table", [False, True])
def test_scaling_down_keeps_the_replica_that_serves(fault, has_table):
    world = World(4)
    world.volatile.tables.min_tasks = 0 if has_table else 100
    *broken, good = start(world, replicas=4)
    for task in broken:
        FAULTS[fault](world, task)
    world.scale(1)
    world.settle()
    assert world.wanted() == [good]


@pytest.mark.parametrize(("has_data", "kept"), [(False, 2), (True, 1)])
def test_project_keeps_the_replica_that_serves_unless_replicas_own_data(has_data, kept):
    world = Project()
    world.create(db("postgres" if has_data else "plain", replicas=2))
    world.settle()
    FAULTS["unready"](world, first := world.running()[0])
    world.scale(1)
    world.settle()
    assert {task.slot for task in world.wanted()} == {kept, 2}
    if has_data:
        world.report(first.id, TaskState.RUNNING, ready=True)
        world.wait(2)
    assert [task.slot for task in world.wanted()] == [kept]


def test_sidecar_keeps_the_same_replica_as_its_main_service(world):
    broken, _ = start(world, replicas=2)
    world.create(web(name="proxy", replicas=2), "s2", extensions=Extensions(companion_of="web"))
    world.settle()
    _, kept = world.running("s2")
    FAULTS["unready"](world, broken)
    world.scale(1)
    world.scale(1, "s2")
    world.settle()
    assert world.wanted("s2") == [kept]


def test_scaling_down_keeps_the_requested_spread():
    world, zones = World(0), {"n1": "a", "n2": "a", "n3": "a", "n4": "b"}
    for node_id, zone in zones.items():
        world.add_node(node_id, zone=zone)
    preference = PlacementPreference(spread=SpreadOver(spread_descriptor="node.labels.zone"))
    start(world, replicas=12, placement=Placement(preferences=(preference,)))
    for each in (3, 2, 1):
        world.scale(2 * each)
        world.settle()
        assert Counter(zones[task.node_id] for task in world.running()) == {"a": each, "b": each}
        assert len({task.node_id for task in world.running()}) == each + 1


@pytest.mark.parametrize("fault", FAULTS)
def test_update_begins_with_the_replica_that_does_not_serve(world, fault):
    _, broken = start(world, replicas=2)
    FAULTS[fault](world, broken)
    world.update(web("b", replicas=2))
    world.orchestrate()
    assert [task.slot for task in world.tasks() if world.image(task) == "b"] == [2]


@pytest.mark.parametrize(("fault", "is_postponed"), [("silent", True), ("unready", False)])
def test_prepared_stop_waits_for_a_lost_replica_but_not_for_one_that_needs_the_update(fault, is_postponed):
    world = World(2)
    first, second = start(world, replicas=2)
    world.update(web("b", replicas=2))
    for step in (world.orchestrate, world.equip, world.place):
        step()
    FAULTS[fault](world, second)
    world.settle()
    assert (first in world.running()) == is_postponed
    set_status(world, second.node_id)
    world.settle()
    assert world.images() == ["b", "b"]


@pytest.mark.parametrize("size", [{"replicas": 2}, {"mode": ServiceMode(global_=GlobalMode())}])
def test_stop_first_update_does_not_count_on_a_new_task_on_a_silent_node(size):
    world = World(2)
    _, old = start(world, **size)
    world.update(web("b", **size, update_config=UpdateConfig(parallelism=1, delay=SECOND)))
    world.settle()
    new, _ = world.running()
    FAULTS["silent"](world, new)
    world.wait(3)
    assert old in world.running()
    set_status(world, new.node_id)
    world.settle()
    assert world.images() == ["b", "b"]


@pytest.mark.parametrize("is_drain", [False, True])
def test_task_does_not_yield_to_a_replacement_on_a_silent_node(world, is_drain):
    [old] = start(world, update_config=START_FIRST)
    world.change_node(old.node_id, availability=Availability.DRAIN if is_drain else Availability.PAUSE)
    if not is_drain:
        world.update(web("b", update_config=START_FIRST))
    for step in (world.orchestrate, world.equip, world.place, world.work):
        step()
    [new] = [task for task in world.running() if task != old]
    FAULTS["silent"](world, new)
    world.settle()
    assert old in world.running()
    set_status(world, new.node_id)
    world.settle()
    assert world.running() == [new]


def test_rebalancing_waits_for_a_silent_replica():
    world = World(2)
    tasks = start(world, replicas=4)
    world.add_node("n3")
    FAULTS["silent"](world, tasks[0])
    service = world.now.services["s1"]
    world.do(
        Put(object=replace(service, rebalance=Rebalance(parallelism=1, moves_left=4)), base=service.version)
    )
    world.settle()
    assert world.running() == tasks
    set_status(world, tasks[0].node_id)
    world.settle()
    assert world.now.tasks_on("n3")
