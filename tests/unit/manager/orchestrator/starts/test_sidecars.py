"""Sidecar tasks run on the nodes of their main tasks, and are replaced with them."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from manager.queries.lifecycle.sidecar_slots import explain_missing_sidecar_tasks
from shoal_common.api.changes import Put
from shoal_common.api.objects import Volume
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    GlobalMode,
    Mount,
    ReplicatedJobMode,
    Reservations,
    Resources,
    RestartPolicy,
    ServiceMode,
    TaskSpec,
    UpdateConfig,
    VolumeOptions,
)
from shoal_common.api.states import Availability, NodeState, TaskState, UpdateState
from shoal_common.api.storage.volumes import STICKY_LABEL
from tests.remedies.admission import of_service
from tests.unit.manager.assertions import assert_wording

BESIDE = Extensions(companion_of="vpn")


@pytest.fixture
def pair(world, make_web) -> Callable[..., None]:
    """Create the main service `vpn` (s2), and its companion `web` (s1)."""

    def create(replicas: int = 1, companions: int | None = None, **fields: object) -> None:
        world.create(make_web(name="vpn", replicas=replicas, **fields), "s2")
        world.create(make_web(replicas=companions or replicas), extensions=BESIDE)
        world.settle()

    return create


def places(world) -> list[tuple[int, str, str]]:
    """Return the slot, node and main task of each task that runs."""
    return [(task.slot, task.node_id, task.main_task_id) for task in world.running("s1")]


def mains(world) -> list[tuple[int, str, str]]:
    return [(task.slot, task.node_id, task.id) for task in world.running("s2")]


def test_sidecar_runs_beside_the_main_task_of_the_same_slot(world, pair) -> None:
    pair(replicas=3)
    assert len(places(world)) == 3
    assert places(world) == mains(world)


def test_sidecar_waits_for_its_main_service(world, make_web) -> None:
    world.create(make_web(), extensions=BESIDE)
    world.settle()
    assert world.tasks() == []
    assert_wording(
        "orchestration", "main service missing", of_service(world.now, world.now.services["s1"]).reasons
    )
    world.create(make_web(name="vpn"), "s2")
    world.settle()
    assert places(world) == mains(world)
    assert explain_missing_sidecar_tasks(world.now, world.now.services["s1"]) == ""


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_main_service_update_replaces_the_sidecar(world, pair, make_web, order: str) -> None:
    config = UpdateConfig(order=order, parallelism=1)
    pair(replicas=2, update_config=config)
    before = places(world)
    world.update(make_web("b", name="vpn", replicas=2, update_config=config), "s2")
    world.wait(60)
    assert world.images("s2") == ["b", "b"]
    assert places(world) == mains(world) != before


def test_sidecar_update_keeps_the_main_task(world, pair, make_web) -> None:
    pair()
    before = mains(world)
    world.update(make_web("b"))
    world.wait(30)
    assert world.images() == ["b"]
    assert places(world) == mains(world) == before


def test_sidecar_is_replaced_when_its_main_task_fails(world, pair) -> None:
    pair()
    ((_, _, main_id),) = mains(world)
    world.report(main_id, TaskState.FAILED)
    world.wait(30)
    assert mains(world)[0][2] != main_id
    assert places(world) == mains(world)


def test_sidecar_with_restart_condition_none_restarts_with_the_next_main_task(world, make_web) -> None:
    """It often ends because of the main task, with an exit code of its own."""
    world.create(make_web(name="vpn"), "s2")
    world.create(make_web(restart_policy=RestartPolicy(condition="none")), extensions=BESIDE)
    world.settle()
    world.report(world.running()[0].id, TaskState.FAILED)
    world.wait(30)
    assert places(world) == []
    world.report(mains(world)[0][2], TaskState.FAILED)
    world.wait(30)
    assert len(places(world)) == 1
    assert places(world) == mains(world)


@pytest.mark.parametrize(
    "change", [{"state": NodeState.DOWN}, {"availability": Availability.DRAIN}], ids=["lost", "drained"]
)
def test_sidecar_moves_to_another_node_with_its_main_task(world, pair, change: dict) -> None:
    pair()
    node_id = mains(world)[0][1]
    world.change_node(node_id, **change)
    world.wait(30)
    moved = [place for place in mains(world) if place[1] != node_id]
    assert len(moved) == 1
    assert [place for place in places(world) if place[1] != node_id] == moved


def test_sidecar_stops_when_its_main_service_is_removed(world, pair) -> None:
    pair()
    world.remove("s2")
    world.settle()
    assert world.wanted() == []


def test_sidecar_never_has_more_tasks_than_its_main_service(world, pair) -> None:
    pair(replicas=2, companions=3)
    assert places(world) == mains(world)
    assert_wording(
        "orchestration",
        "main service has fewer tasks",
        explain_missing_sidecar_tasks(world.now, world.now.services["s1"]),
    )
    world.scale(1, "s2")
    world.wait(10)
    assert len(mains(world)) == 1
    assert places(world) == mains(world)


def test_global_sidecar_runs_on_each_node_of_its_main_service(world, make_web) -> None:
    everywhere = ServiceMode(global_=GlobalMode())
    world.create(make_web(name="vpn", mode=everywhere), "s2")
    world.create(make_web(mode=everywhere), extensions=BESIDE)
    world.settle()
    assert len(places(world)) == 3
    assert places(world) == mains(world)


def test_main_task_is_placed_where_its_sidecar_also_fits(world, make_web) -> None:
    """Two main tasks of 1 CPU fit on a node of 4, but not with companions of 2."""
    world.create(make_web(name="vpn", replicas=3, resources=_reserving(1)), "s2")
    world.create(make_web(replicas=3, resources=_reserving(2)), extensions=BESIDE)
    world.settle()
    assert sorted(node_id for _, node_id, _ in mains(world)) == ["n1", "n2", "n3"]
    assert places(world) == mains(world)


def _reserving(cpus: int) -> Resources:
    return Resources(reservations=Reservations(nano_cpus=cpus * SECOND))


def test_main_task_is_pinned_to_the_node_of_its_sidecars_volume(world, make_web) -> None:
    """A download program keeps its data, though the VPN beside it has none."""
    mount = Mount(
        type="volume", source="data", target="/d", volume_options=VolumeOptions(labels={STICKY_LABEL: "true"})
    )
    with_data = TaskSpec(container_spec=ContainerSpec(image="a", mounts=(mount,)))
    world.do(Put(object=Volume(id="data", primary_node="n2", has_data=True)))
    world.create(make_web(name="vpn"), "s2")
    world.create(make_web(task_template=with_data), extensions=BESIDE)
    world.settle()
    assert places(world) == mains(world)
    assert places(world)[0][1] == "n2"
    world.change_node("n2", availability=Availability.DRAIN)
    world.wait(10)
    assert mains(world) == places(world) == []
    world.change_node("n2", availability=Availability.ACTIVE)
    world.wait(10)
    assert places(world) == mains(world)
    assert places(world)[0][1] == "n2"


def test_dependency_on_the_main_service_does_not_block_the_sidecar(world, make_web) -> None:
    """Compose implies one."""
    both = replace(BESIDE, depends_on=(Dependency(service="vpn"),))
    world.create(make_web(), extensions=both)
    world.create(make_web(name="vpn"), "s2")
    world.wait(5)
    assert places(world) == mains(world)
    world.report(mains(world)[0][2], TaskState.FAILED)
    world.wait(30)
    assert len(places(world)) == 1
    assert places(world) == mains(world)


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
def test_update_to_a_sidecar_of_a_smaller_service_removes_the_extra_tasks(world, make_web, order):
    spec = make_web(replicas=3, update_config=UpdateConfig(parallelism=1, order=order))
    world.create(make_web(name="vpn", replicas=2), "s2")
    world.create(spec)
    world.settle()
    world.update(spec, extensions=BESIDE)
    world.wait(60)
    assert places(world) == mains(world)
    assert world.now.services["s1"].update_status.state is UpdateState.COMPLETED


def test_update_to_a_sidecar_keeps_the_old_tasks_until_the_main_service_exists(world, make_web):
    world.create(make_web(replicas=2))
    world.settle()
    before = places(world)
    world.update(make_web(replicas=2), extensions=BESIDE)
    world.wait(10)
    assert places(world) == before


@pytest.mark.parametrize("state", [TaskState.FAILED, TaskState.SHUTDOWN])
def test_one_off_sidecar_is_not_repeated_when_its_main_task_fails(world, make_web, state):
    world.create(make_web(name="vpn", replicas=1), "s2")
    spec = make_web()
    job = replace(
        spec,
        labels={RUN_OF: "web"},
        mode=ServiceMode(replicated_job=ReplicatedJobMode()),
        update_config=None,
        task_template=replace(spec.task_template, restart_policy=RestartPolicy(condition="none")),
    )
    world.create(job, extensions=BESIDE)
    world.settle()
    (task,) = world.tasks()
    assert task.main_task_id == world.running("s2")[0].id
    assert task.state is TaskState.RUNNING

    world.report(task.main_task_id, TaskState.FAILED)
    world.orchestrate()
    world.report(task.id, state)
    world.wait(10)
    assert world.running("s2")
    assert [other.id for other in world.tasks()] == [task.id]
