"""A writer on shared storage is replaced as soon as its lease allows."""

from msgspec.structs import replace

from manager.data.fencing import observe_node_outages
from manager.dispatcher.nodes import plan_node_updates, plan_silence
from manager.orchestrator.plan import find_affected_keys
from manager.volumes.shared_storage import plan_release
from shoal_common.api.changes import TaskChange
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND
from tests.unit.manager.volumes.test_single_databases import DatabaseWorld, postgres, volume


def start_writer(world):
    task = world.deploy(postgres(volume("disk")), extensions=Extensions(on_disconnect="stop"))
    world.do(TaskChange(id=task.id, status=replace(task.status, fence_timeout=30 * SECOND)))
    return task.node_id


def test_the_deadline_counts_from_the_silence_of_the_node():
    node_id = start_writer(world := DatabaseWorld())
    world.do(*plan_silence(world.now, [node_id], at=5))
    first = observe_node_outages(world.now, [node_id], {}, 3.0)
    world.do(*plan_node_updates(world.now, {}, [node_id], at=20))
    assert observe_node_outages(world.now, [node_id], first, 20.0)[node_id].monotonic == 3.0


def test_the_end_of_the_lease_reconciles_the_service_at_once():
    node_id = start_writer(world := DatabaseWorld())
    world.do(*plan_node_updates(world.now, {}, [node_id], at=20))
    before = world.now
    world.do(*plan_release(before, node_id, outage_duration=60 * SECOND))
    assert find_affected_keys(world.now, before, world.now.changes_since(before)) == ["s1"]
