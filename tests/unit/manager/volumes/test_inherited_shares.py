"""A database on shared storage that only the nodes know about."""

import pytest
from msgspec.structs import replace

from manager.dispatcher.assign import build_assigned_task
from manager.volumes.shared_storage import plan_release
from shoal_common.api.changes import Remove, TaskChange
from shoal_common.api.reports import VolumeKind
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Availability, Kind
from tests.unit.manager.orchestrator.conftest import runs
from tests.unit.manager.volumes.test_external_volumes import set_volumes
from tests.unit.manager.volumes.test_single_databases import DatabaseWorld, bind, postgres, volume

SHARES = {"/nfs/db": "/nfs"}


@pytest.mark.parametrize(("image", "inherited"), [("postgres:15", SHARES), ("nginx", {})])
def test_only_a_database_expects_the_share_of_its_predecessor(image, inherited):
    world = DatabaseWorld()
    world.allows_overlap = True
    mount = bind("/nfs/db") if inherited else replace(bind("/nfs/db"), target="/cache")
    first = world.deploy(postgres(mount, image=image))
    world.do(TaskChange(id=first.id, status=replace(first.status, shares=SHARES)))
    world.settle()
    world.script = lambda task: runs(task) if task.id == first.id else None
    world.change_node(first.node_id, availability=Availability.DRAIN)
    world.wait(20)
    world.do(Remove(kind=Kind.TASK, id=first.id))  # the claim outlasts the task's record
    (second,) = world.wanted("s1")
    assert second.node_id not in ("", first.node_id)
    assert build_assigned_task(world.now, second, previous=None, version=1).expected_shares == inherited


def start_on_external_volume(*, plain_on="", **fields):
    world = DatabaseWorld()
    for node_id in world.now.nodes:
        set_volumes(world, node_id, data=VolumeKind.PLAIN if node_id == plain_on else VolumeKind.SHARED)
    return world, world.deploy(postgres(volume()), **fields)


def test_a_database_on_an_external_share_waits_for_its_lease_instead_of_being_pinned():
    world, first = start_on_external_volume(extensions=Extensions(on_disconnect="stop"))
    world.do(TaskChange(id=first.id, status=replace(first.status, fence_timeout=30 * SECOND)))
    world.lose(first)
    assert not world.now.volumes
    assert [task.id for task in world.alive()] == [first.id]
    world.do(*plan_release(world.now, first.node_id, outage_duration=60 * SECOND))
    world.wait(10)
    assert world.running("s1")[0].node_id != first.node_id


def test_an_external_share_that_is_absent_after_a_reboot_pins_nothing():
    world, first = start_on_external_volume()
    world.do(TaskChange(id=first.id, status=replace(first.status, shares={"data": "/nfs"})))
    set_volumes(world, first.node_id, data=VolumeKind.MOUNTED)
    world.wait(2)
    assert not world.now.volumes


def test_a_plain_volume_of_the_name_on_any_node_pins_the_database():
    world, first = start_on_external_volume(plain_on="n3")
    assert world.now.volumes["data"].primary_node == first.node_id
