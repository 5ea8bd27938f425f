"""Ordering nodes by load when a pinned task needs a node that accepts no other tasks."""

from msgspec.structs import replace

from shoal_common.api.changes import Put
from shoal_common.api.objects import Service, Volume
from shoal_common.api.specs import Mount, VolumeOptions
from shoal_common.api.states import Availability
from shoal_common.api.storage.volumes import DRAIN_VOLUMES, STICKY_LABEL
from testkit.snapshots import new_cluster
from tests.unit.manager.scheduler.scheduler_helpers import after, node, placed, places, service, waiting


def test_pinned_task_is_assigned_to_its_drained_node_in_a_pass_with_other_tasks() -> None:
    volume = Mount(type="volume", source="data", volume_options=VolumeOptions(labels={STICKY_LABEL: "true"}))
    follows = service("second", volume_driver="local")
    assert isinstance(follows.object, Service)
    template = follows.object.spec.task_template
    assert template.container_spec is not None
    container = replace(template.container_spec, mounts=(volume,))
    spec = replace(follows.object.spec, task_template=replace(template, container_spec=container))

    snapshot = after(
        Put(object=new_cluster()),
        *(node("open"), node("drained", **{DRAIN_VOLUMES: "move"})),
        *(service("busy", constraints=("node.id==drained",)), service("first")),
        Put(object=replace(follows.object, spec=spec)),
    )
    snapshot = placed(waiting(snapshot, 2, "busy"))
    home = snapshot.nodes["drained"]
    drained = replace(home, spec=replace(home.spec, availability=Availability.DRAIN))
    snapshot = after(
        Put(object=Volume(id="data", primary_node="drained", has_data=True)),
        Put(object=drained, base=home.version),
        snapshot=snapshot,
    )
    # The first task makes the scheduler sort the open nodes by their load, where the drained one is missing.
    snapshot = placed(waiting(waiting(snapshot, 1, "first"), 1, "second"))
    assert places(snapshot, "second") == {"drained": 1}
