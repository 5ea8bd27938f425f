"""A database that moves tells its next node which share held its data."""

import pytest
from msgspec.structs import replace

from manager.dispatcher.assign import build_assigned_task
from shoal_common.api.changes import TaskChange
from shoal_common.api.states import Availability
from tests.unit.manager.volumes.test_single_databases import DatabaseWorld, bind, postgres

SHARES = {"/nfs/db": "/nfs"}


@pytest.mark.parametrize(("image", "inherited"), [("postgres:15", SHARES), ("nginx", {})])
def test_only_a_database_expects_the_share_of_its_predecessor(image, inherited):
    world = DatabaseWorld()
    world.allows_overlap = True
    mount = bind("/nfs/db") if inherited else replace(bind("/nfs/db"), target="/cache")
    first = world.deploy(postgres(mount, image=image))
    world.change_node(first.node_id, availability=Availability.DRAIN)
    world.wait(20)
    world.do(TaskChange(id=first.id, status=replace(world.now.tasks[first.id].status, shares=SHARES)))
    (second,) = world.running("s1")
    assert second.node_id != first.node_id
    assert build_assigned_task(world.now, second, previous=None, version=1).expected_shares == inherited
