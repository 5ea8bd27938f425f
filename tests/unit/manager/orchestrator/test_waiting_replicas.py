"""A replica that waits for its data's node holds up no update, and replaces no replica that serves."""

import pytest
from msgspec.structs import replace

from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import Placement, UpdateConfig
from shoal_common.api.states import Availability, NodeState, TaskState
from tests.unit.manager.orchestrator.conftest import runs
from tests.unit.manager.volumes.test_default_pins import FILES, PinWorld, app
from tests.unit.manager.volumes.test_single_databases import SHARED, postgres, volume

ONE_PER_NODE = Placement(max_replicas=1)
BACK = {"state": NodeState.READY, "availability": Availability.ACTIVE}
ABSENCES = {"down": {"state": NodeState.DOWN}, "drained": {"availability": Availability.DRAIN}}
each_absence = pytest.mark.parametrize("absence", ABSENCES.values(), ids=ABSENCES)


def build_app(version=1, **fields):
    return app(FILES, image=f"grafana:{version}", placement=ONE_PER_NODE, **fields)


def build_database(version=1, **fields):
    return postgres(volume(), image=f"postgres:15.{version}", placement=ONE_PER_NODE, **fields)


def build_shared_database(version=1, **fields):
    mount = replace(SHARED["plugin"], source="data-{{.Task.Slot}}")
    return postgres(mount, image=f"postgres:15.{version}", placement=ONE_PER_NODE, **fields)


@pytest.fixture
def world():
    return PinWorld(nodes=5)


def scale_up(world, build, replicas=3, **fields):
    """Start one replica, add the others, and return the first one's task."""
    first = world.deploy(build(), **fields)
    world.scale(replicas)
    world.wait(10)
    assert len(world.running()) == replicas
    return first


def list_serving(world):
    """Return the last digit of each serving replica's image, by slot."""
    return {
        task.slot: int(world.image(task)[-1])
        for task in world.running()
        if world.now.nodes[task.node_id].status.state is NodeState.READY
    }


# -- updates -------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize("build", [build_app, build_database, build_shared_database])
def test_an_update_passes_a_replica_whose_node_is_down(world, build, order):
    first = scale_up(world, build)
    world.lose(first)
    config = UpdateConfig(parallelism=1, order=order, failure_action="rollback")
    world.change(build(2, replicas=3, update_config=config))
    assert list_serving(world) == {2: 2, 3: 2}

    world.wait(1200, step=60)  # beyond the progress deadline
    assert (list_serving(world), world.status()[0]) == ({2: 2, 3: 2}, "updating")

    world.change_node(first.node_id, **BACK)
    world.wait(20)
    assert (list_serving(world), world.status()[0]) == ({1: 2, 2: 2, 3: 2}, "completed")


@each_absence
def test_an_update_continues_if_a_replica_loses_its_node_meanwhile(world, absence):
    scale_up(world, build_database)
    world.script = lambda task: TaskState.PREPARING if world.image(task)[-1] == "2" else runs(task)
    world.change(build_database(2, replicas=3))
    (new,) = (task for task in world.wanted() if world.image(task)[-1] == "2")
    (old,) = (task for task in world.tasks() if task.slot == new.slot and task.id != new.id)
    world.change_node(old.node_id, **absence)
    world.script = runs
    world.wait(30)
    assert list_serving(world) == dict.fromkeys({1, 2, 3} - {new.slot}, 2)


def test_an_update_stops_only_one_replica_that_a_paused_node_would_not_take_back(world):
    scale_up(world, build_database)
    for task in world.running():
        world.change_node(task.node_id, availability=Availability.PAUSE)
    world.change(build_database(2, replicas=3))
    assert len(list_serving(world)) >= 2


def test_a_broken_version_still_stops_the_update(world):
    world.lose(scale_up(world, build_app))

    def cannot_start(task):
        is_new = world.image(task) == "grafana:2" and task.desired_state is TaskState.RUNNING
        return TaskState.FAILED if is_new else runs(task)

    world.script = cannot_start
    world.change(build_app(2, replicas=3))
    assert (1 in list_serving(world).values(), world.status()[0]) == (True, "paused")


# -- scaling down --------------------------------------------------------------------------------------------
@each_absence
@pytest.mark.parametrize("is_stateful", [False, True])
@pytest.mark.parametrize("build", [build_app, build_database])
def test_the_last_serving_replica_stays_until_the_waiting_one_serves(world, build, is_stateful, absence):
    first = scale_up(world, build, extensions=Extensions(stateful=is_stateful))
    world.change_node(first.node_id, **absence)
    world.wait(10)
    world.scale(1)
    world.wait(30)
    (kept,) = list_serving(world)
    assert kept != 1

    world.script = lambda task: min(runs(task) or task.state, TaskState.STARTING) if task.slot == 1 else None
    world.change_node(first.node_id, **BACK)
    world.wait(10)
    if "availability" in absence:  # after an outage, the old task serves again at once
        assert [*list_serving(world)] == [kept]

    world.script = runs
    world.wait(10)
    assert [(task.slot, task.node_id) for task in world.wanted()] == [(1, first.node_id)]


def test_scaling_to_zero_keeps_nothing(world):
    world.lose(scale_up(world, build_app))
    world.scale(0)
    world.wait(10)
    assert not world.wanted()


def test_no_surplus_replica_stays_if_another_one_serves(world):
    world.lose(scale_up(world, build_app, replicas=4))
    world.scale(2)
    world.wait(10)
    assert (len(list_serving(world)), 1 in {task.slot for task in world.wanted()}) == (1, True)


def test_the_kept_replica_does_not_hold_up_a_drain(world):
    world.lose(scale_up(world, build_app))
    world.scale(1)
    world.wait(10)
    (kept,) = (task for task in world.running() if task.slot != 1)
    world.change_node(kept.node_id, availability=Availability.DRAIN)
    world.wait(10)
    assert kept.id not in {task.id for task in world.alive()}


def test_a_replica_that_has_the_lock_on_the_first_ones_data_makes_way():
    world = PinWorld(nodes=1)
    first = scale_up(world, app, replicas=2)

    def needs_lock(task):
        is_locked = task.slot == 1 and any(other.slot == 2 for other in world.alive())
        return TaskState.FAILED if is_locked and task.state >= TaskState.STARTING else runs(task)

    world.script = needs_lock
    world.wait(2)
    assert [*list_serving(world)] == [2]
    world.scale(1)
    world.wait(60)
    assert [(task.slot, task.node_id) for task in world.running()] == [(1, first.node_id)]
