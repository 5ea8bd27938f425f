"""A silent node keeps its tasks and gets no new ones. Services that allow two copies recover at once."""

import pytest
from msgspec.structs import replace

from manager.dispatcher.service_endpoints import task_to_backend
from manager.orchestrator.plan import plan
from manager.queries.availability.disruption import assess_budget, find_budget
from manager.releases.outages import has_excuse
from shoal_common.api.changes import Put
from shoal_common.api.objects import NodeStatus
from shoal_common.api.services.extensions import Extensions, Readiness
from shoal_common.api.specs import SECOND, Mount, NetworkAttachmentConfig, RestartPolicy, UpdateConfig
from shoal_common.api.states import Availability, NodeState, TaskState
from tests.unit.manager.orchestrator.conftest import web

START_FIRST = UpdateConfig(parallelism=1, order="start-first")
NETWORKS = (NetworkAttachmentConfig(target="net1"),)
VOLUME = Mount(type="volume", source="data", target="/data")


def set_status(world, node_id, state=NodeState.READY, **fields):
    node = world.now.nodes[node_id]
    world.do(Put(object=replace(node, status=NodeStatus(state=state, **fields)), base=node.version))


def silence(world, node_id):
    set_status(world, node_id, silent_since=int(world.time * SECOND))
    world.wait(2)


def start(world, *mounts, extensions=None, service_id="s1", **fields):
    spec = web(**{"update_config": START_FIRST, **fields})
    template = spec.task_template
    template = replace(template, container_spec=replace(template.container_spec, mounts=mounts))
    world.create(replace(spec, task_template=template), service_id, extensions=extensions or Extensions())
    world.settle()
    return world.running(service_id)[0]


def start_copy(world, **fields):
    original = start(world, **fields)
    silence(world, original.node_id)
    [copy] = [task for task in world.running() if task != original]
    assert copy.node_id != original.node_id
    assert original in world.running()
    return original, copy


def test_copy_is_removed_when_the_node_returns(world):
    original, _ = start_copy(world)
    set_status(world, original.node_id)
    world.settle()
    assert world.tasks() == [original]


def test_copy_takes_over_when_the_node_is_down_and_can_get_its_own_copy(world):
    original, copy = start_copy(world)
    set_status(world, original.node_id, NodeState.DOWN)
    world.settle()
    assert world.wanted() == [copy]
    silence(world, copy.node_id)
    assert len(world.running()) == 2


def test_copy_outlasts_a_node_that_returns_without_its_task(world):
    original, copy = start_copy(world)
    set_status(world, original.node_id)
    assert not plan(
        world.now,
        timestamp=world.at,
        volatile=world.volatile,
        generate_id=str,
        has_heartbeat=lambda *_: False,
    ).changes
    world.report(original.id, TaskState.FAILED)
    world.settle()
    assert world.wanted() == [copy]


def test_task_that_may_not_be_retried_gets_no_copy(world):
    original = start(world, restart_policy=RestartPolicy(condition="none"))
    silence(world, original.node_id)
    assert world.tasks() == [original]


def test_failed_copy_is_not_retried_and_does_not_block_the_replacement(world):
    original, copy = start_copy(world, restart_policy=RestartPolicy(max_attempts=1))
    world.report(copy.id, TaskState.FAILED)
    world.wait(10)
    assert (world.running(), len(world.tasks())) == ([original], 2)
    set_status(world, original.node_id, NodeState.DOWN)
    world.settle()
    [replacement] = world.running()
    assert replacement.node_id != original.node_id


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
def test_update_replaces_both_copies(world, order):
    start_copy(world)
    world.update(web("b", update_config=UpdateConfig(order=order)))
    world.wait(10)
    assert world.images() == ["b"]


def test_drain_of_the_silent_node_keeps_the_copy(world):
    original, copy = start_copy(world)
    world.change_node(original.node_id, availability=Availability.DRAIN)
    world.settle()
    assert world.wanted() == [copy]


@pytest.mark.parametrize(
    ("mounts", "fields"),
    [
        ((), {"update_config": None}),
        ((), {"replicas": 2}),
        ((), {"extensions": Extensions(on_disconnect="stop")}),
        ((), {"extensions": Extensions(stateful=True)}),
        ((), {"extensions": Extensions(primary=Readiness())}),
        ((Mount(type="bind", source="/srv", target="/data"),), {}),
        ((VOLUME,), {}),
        ((replace(VOLUME, read_only=True),), {}),
    ],
)
def test_ineligible_services_get_no_copy(world, mounts, fields):
    task = start(world, *mounts, **fields)
    before = world.tasks()
    silence(world, task.node_id)
    assert world.tasks() == before


def test_every_slot_gets_a_copy_once_all_nodes_are_silent(world):
    start(world, replicas=2)
    for task in world.running():
        silence(world, task.node_id)
    assert len(world.running()) == 4


@pytest.mark.parametrize(
    ("mounts", "networks", "count"), [((VOLUME,), NETWORKS, 1), ((VOLUME,), (), 2), ((), NETWORKS, 2)]
)
def test_no_copy_is_cut_off_from_a_service_that_stays_on_the_node(make_world, mounts, networks, count):
    world = make_world(1)
    world.network()
    start(world, networks=NETWORKS)
    start(world, *mounts, service_id="s2", name="db", networks=networks)
    world.add_node("n2")
    silence(world, "n1")
    assert len(world.running()) == count


def test_new_tasks_avoid_a_silent_node(world):
    silence(world, "n1")
    start(world, replicas=6)
    assert [task.node_id for task in world.running()].count("n2") == 3


def test_drain_waits_for_the_only_other_node(make_world):
    world = make_world(2)
    old = start(world)
    silence(world, "n2")
    world.change_node("n1", availability=Availability.DRAIN)
    world.wait(10)
    assert world.running() == [old]
    assert not any(task.status.err for task in world.tasks())
    set_status(world, "n2")
    world.settle()
    assert [task.node_id for task in world.running()] == ["n2"]


def test_restart_waits_for_the_node_that_has_the_volume(world):
    old = start(world, VOLUME)
    world.report(old.id, TaskState.FAILED, container=old.status.container)
    silence(world, old.node_id)
    world.wait(10)
    assert [task.state for task in world.wanted()] == [TaskState.PENDING]
    set_status(world, old.node_id)
    world.settle()
    assert [task.node_id for task in world.running()] == [old.node_id]


def test_pinned_task_is_a_last_resort_while_its_node_is_silent_or_down(world, only):
    task = start(world, placement=only("node.id==n1"))
    silence(world, "n1")
    assert world.tasks() == [task]
    for _ in range(2):
        backend = task_to_backend(world.now, task, "web")
        assert (backend.ready, backend.fallback, backend.abandoned) == (False, True, False)
        set_status(world, "n1", NodeState.DOWN)


def test_silent_primary_gets_no_traffic(world):
    task = start(world, extensions=Extensions(primary=Readiness()))
    world.report(task.id, TaskState.RUNNING, primary=True)
    assert task_to_backend(world.now, world.now.tasks[task.id], "web").role
    silence(world, task.node_id)
    backend = task_to_backend(world.now, world.now.tasks[task.id], "web")
    assert (backend.ready, backend.fallback, backend.role) == (False, False, "")


def test_silent_replica_counts_against_the_budget(world):
    task = start(world, replicas=3, extensions=Extensions(stateful=True))
    silence(world, task.node_id)
    budget = find_budget(world.now, world.now.services["s1"])
    assert set(assess_budget(world.now, budget).unavailable) == {task.slot}


def test_database_on_a_silent_node_excuses_the_failures_of_a_release(world):
    world.network()
    database = start(world, VOLUME, service_id="s2", name="db", networks=NETWORKS)
    start(world, networks=NETWORKS)
    world.wait(1)
    released_at = world.at.wall
    silence(world, database.node_id)
    assert has_excuse(world.now, world.now.services["s1"], released_at)
