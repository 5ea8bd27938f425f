"""The volume controller finishes the work that a change gives it, without a resync."""

from msgspec.structs import replace

from manager.data.volume_records import iter_pinned_task_ids
from manager.loops.leader_loop import StoreDelta
from manager.store.snapshot import Changes
from manager.volumes.controller import VolumeController
from shoal_common.api.changes import Put
from tests.unit.manager.volumes.volume_world import VolumeWorld, database


def finish(world, controller):
    while keys := controller.dequeue(100):
        if changes := controller.plan(world.now, keys).changes:
            world.do(*changes)


def test_tasks_that_start_together_on_one_volume_are_all_recorded():
    world, controller = VolumeWorld(nodes=1), VolumeController()
    for name in ("web", "worker"):
        spec = database(name=name)
        container = replace(spec.task_template.container, hostname=f"{name}-host")
        world.create(replace(spec, task_template=replace(spec.task_template, container_spec=container)), name)
    while any([world.orchestrate(), world.equip(), world.place(), world.work()]):
        pass
    controller.enqueue(iter_pinned_task_ids(world.now))
    finish(world, controller)
    assert world.volume().task_hostnames == {"web": "web-host", "worker": "worker-host"}


def test_stack_that_a_node_reports_later_is_recorded():
    world, controller = VolumeWorld(nodes=1), VolumeController()
    world.create(database())
    world.settle()
    before = world.now
    (node,) = before.nodes.values()
    description = replace(node.description, volume_stacks={"data": "shop"})
    world.do(Put(object=replace(node, description=description), base=node.version))
    controller.on_change(world.now, StoreDelta(before, Changes(nodes=frozenset({node.id}))))
    finish(world, controller)
    assert world.volume().stacks == ("shop",)
