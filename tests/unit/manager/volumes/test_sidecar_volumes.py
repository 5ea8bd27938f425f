"""A sidecar's volumes guide the placement of its main task, but never keep that task from its own data."""

import pytest

from manager.queries.availability.volume_stops import plan_stop_tasks
from manager.volumes.moves.plan import plan_switch
from shoal_common.api.commands import MoveVolume, SetVolumePrimary
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.states import TaskState
from testkit.assertions import raises_code
from tests.unit.manager.orchestrator.conftest import web
from tests.unit.manager.volumes.volume_world import VolumeWorld, database


@pytest.mark.parametrize("sidecars", [1, 2])
def test_main_task_restarts_with_its_own_volume_if_the_sidecars_volume_is_elsewhere(sidecars):
    world = VolumeWorld()
    world.create(database("data{{.Task.Slot}}", replicas=2))
    world.settle()
    sidecar = database("logs", name="shipper", replicas=sidecars)
    world.create(sidecar, "s2", extensions=Extensions(companion_of="db"))
    world.settle()
    [failed] = [task for task in world.running() if task.node_id != world.home("logs")]
    world.report(failed.id, TaskState.FAILED)
    world.wait(10)
    world.settle()
    assert {task.node_id for task in world.running()} == {world.home("data1"), world.home("data2")}
    assert failed.id not in {task.id for task in world.running()}
    assert [task.node_id for task in world.running("s2")] == [world.home("logs")]


@pytest.mark.parametrize("sidecars", [0, 1])
def test_main_task_follows_a_volume_that_only_its_sidecar_mounts(sidecars):
    world = VolumeWorld()
    world.create(web())
    world.create(database(), "s2", extensions=Extensions(companion_of="web"))
    world.settle()
    world.scale(sidecars, "s2")
    world.wait(10)
    target = "n1" if world.home() != "n1" else "n2"
    world.ask(MoveVolume(request_id="m", name="data", target=target))
    world.do(*plan_stop_tasks([world.volume()]))
    world.settle()
    world.do(*plan_switch(world.now, [world.volume()], at=1))
    world.scale(1, "s2")
    world.wait(10)
    assert [task.node_id for task in (*world.running(), *world.running("s2"))] == [target, target]


def test_volume_of_a_stopped_sidecar_gets_another_primary_only_after_its_main_task_stops():
    world = VolumeWorld()
    world.create(web())
    world.create(database(), "s2", extensions=Extensions(companion_of="web"))
    world.settle()
    world.scale(0, "s2")
    world.wait(10)
    target = "n1" if world.home() != "n1" else "n2"
    command = SetVolumePrimary(request_id="p", name="data", node_id=target)
    with raises_code(FailedPrecondition, "volume_in_use"):
        world.ask(command)
    world.scale(0)
    world.wait(10)
    world.ask(command)
    world.scale(1)
    world.scale(1, "s2")
    world.wait(10)
    assert [task.node_id for task in (*world.running(), *world.running("s2"))] == [target, target]


def test_main_task_restarts_on_its_node_if_its_sidecars_have_volumes_on_different_nodes():
    world = VolumeWorld()
    world.create(web())
    world.create(database(), "s2", extensions=Extensions(companion_of="web"))
    world.settle()
    world.create(database("logs", name="shipper"), "s3")
    world.settle()
    assert world.home("logs") != world.home()
    world.update(database("logs", name="shipper"), "s3", extensions=Extensions(companion_of="web"))
    world.report(world.running()[0].id, TaskState.FAILED)
    world.wait(20)
    assert [task.node_id for task in (*world.running(), *world.running("s2"))] == [world.home()] * 2
