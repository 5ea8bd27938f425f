"""A task that no volume pins still prefers its previous node, because the volume would be empty elsewhere."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from shoal_common.api.objects import Task
from shoal_common.api.reports import ContainerStatus
from shoal_common.api.specs import SECOND, ContainerSpec, Mount, RestartPolicy, ServiceSpec, VolumeOptions
from shoal_common.api.states import Availability, TaskState
from shoal_common.api.storage.volumes import STICKY_LABEL
from tests.unit.manager.orchestrator.conftest import World, runs


def database(
    make_web: Callable[..., ServiceSpec],
    image: str,
    options: VolumeOptions | None = None,
    *,
    source: str = "data",
) -> ServiceSpec:
    spec = make_web(restart_policy=RestartPolicy(delay=SECOND), labels={STICKY_LABEL: "false"})
    mount = Mount(type="volume", source=source, target="/data", volume_options=options)
    container = ContainerSpec(image=image, mounts=(mount,))
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


@pytest.fixture
def running(world, make_web, only) -> Task:
    """A database on the node with the most tasks."""
    world.create(database(make_web, "a"))
    world.settle()
    (task,) = world.running()
    world.create(make_web(name="other", replicas=5, placement=only(f"node.id=={task.node_id}")), "s2")
    world.settle()
    return task


def fail(world: World) -> None:
    (task,) = world.running()
    world.report(task.id, TaskState.FAILED, container=ContainerStatus(container_id="c"))
    world.wait(20)


def test_update_keeps_the_task_on_its_node_even_if_the_node_rejects_the_image(
    world, make_web, running
) -> None:
    world.update(database(make_web, "b"))
    world.settle()
    assert [(world.image(task), task.node_id) for task in world.running()] == [("b", running.node_id)]

    world.script = lambda task: (
        TaskState.REJECTED if world.image(task) == "c" and task.node_id == running.node_id else runs(task)
    )
    world.update(database(make_web, "c"))
    world.wait(60)
    assert [(world.image(task), task.node_id) for task in world.running()] == [("b", running.node_id)]


def test_repeatedly_failing_task_restarts_on_the_same_node(world, running) -> None:
    """An empty volume would mend many a database, and its users would not notice at once."""
    for _ in range(8):
        fail(world)
        assert [task.node_id for task in world.running()] == [running.node_id]


def test_task_restarts_on_the_same_node_if_another_service_has_a_sticky_volume(
    world, make_web, running
) -> None:
    sticky = VolumeOptions(labels={STICKY_LABEL: "true"})
    world.create(replace(database(make_web, "a", sticky, source="shop"), name="shop"), "s3")
    world.settle()
    assert list(world.now.volumes) == ["shop"]
    fail(world)
    assert [task.node_id for task in world.running()] == [running.node_id]


def test_restart_rejected_by_its_node_moves_to_another_node(world, running) -> None:
    world.script = lambda task: TaskState.REJECTED if task.node_id == running.node_id else runs(task)
    fail(world)
    (task,) = world.running()
    assert task.node_id != running.node_id


def test_volume_labeled_as_not_sticky_has_no_node_affinity(world, make_web, running) -> None:
    world.update(database(make_web, "b", VolumeOptions(labels={STICKY_LABEL: "false"})))
    world.settle()
    (task,) = world.running()
    assert task.node_id != running.node_id


def test_drain_overrides_volume_affinity(world, running) -> None:
    world.change_node(running.node_id, availability=Availability.DRAIN)
    world.settle()
    (task,) = world.running()
    assert task.node_id != running.node_id
