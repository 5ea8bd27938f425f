"""A stateful replica never has two running tasks, whatever replaces it, and slots are always 1 to N."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from manager.dispatcher.assign import build_assigned_task
from manager.dispatcher.nodes import plan_orphaned_tasks
from manager.orchestrator.volatile_state import VolatileState
from shoal_common.api.changes import Put
from shoal_common.api.objects import Rebalance, Volume
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.stateful import replica_volume_name
from shoal_common.api.specs import SECOND, ContainerSpec, Mount, RestartPolicy, VolumeOptions
from shoal_common.api.states import Availability, NodeState, TaskState
from shoal_common.api.storage.volumes import STICKY_LABEL
from testkit.invariants import check_stateful_identity
from tests.unit.manager.orchestrator.conftest import World, runs, web

STATEFUL = Extensions(stateful=True)
ORDERED = Extensions(stateful=True, ordered_start=True)


class CheckedWorld(World):
    """Checks the at-most-one rule after every change."""

    def do(self, *changes):
        super().do(*changes)
        check_stateful_identity(self.now)

    def task(self, slot, service_id="s1"):
        (task,) = (task for task in self.wanted(service_id) if task.slot == slot)
        return task

    def slots(self, service_id="s1"):
        return [task.slot for task in self.running(service_id)]

    def started(self):
        return [task.slot for task in self.wanted() if task.desired_state is TaskState.RUNNING]


def database(image="a", replicas=3, *, has_volume=False):
    spec = web(image, replicas, name="db", restart_policy=RestartPolicy(delay=SECOND))
    options = VolumeOptions(labels={STICKY_LABEL: "true"})
    mounts = (Mount(type="volume", source="data", target="/data", volume_options=options),) * has_volume
    container = ContainerSpec(image=image, mounts=mounts)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


def never_stops(task):
    return None if task.desired_state > TaskState.COMPLETE else runs(task)


def never_starts(task):
    return TaskState.READY if runs(task) is TaskState.RUNNING else runs(task)


@pytest.fixture
def world():
    world = CheckedWorld()
    world.create(database(), extensions=STATEFUL)
    world.settle()
    assert world.slots() == [1, 2, 3]
    return world


def test_the_environment_is_fixed_at_creation_and_the_services_own_values_win(world):
    def container(slot):
        return build_assigned_task(world.now, world.task(slot), previous=None, version=1).spec.container

    world.scale(4)
    world.settle()
    assert container(2).hostname == "db-2"
    assert container(2).env == ("SHOAL_REPLICA=2", "SHOAL_REPLICAS=3", "SHOAL_PEERS=db-1,db-2,db-3")
    spec = database(replicas=4)
    own = ContainerSpec(image="a", env=("SHOAL_PEERS=elsewhere",))
    world.update(replace(spec, task_template=replace(spec.task_template, container_spec=own)))
    world.wait(20)
    assert container(2).env == ("SHOAL_REPLICA=2", "SHOAL_REPLICAS=4", "SHOAL_PEERS=elsewhere")


def test_a_task_on_a_down_node_is_kept_and_continues_when_the_node_returns(world):
    tasks, node = world.tasks(), world.task(2).node_id
    world.change_node(node, state=NodeState.DOWN)
    world.wait(3600, step=600)
    assert plan_orphaned_tasks(world.now, [node], limit=10) == []
    world.change_node(node, state=NodeState.READY)
    world.settle()
    assert world.tasks() == tasks


def test_removing_the_node_releases_the_replica(world):
    lost = world.task(2)
    world.change_node(lost.node_id, state=NodeState.DOWN)
    world.settle()
    world.remove_node(lost.node_id)
    world.wait(2)
    assert world.slots() == [1, 2, 3]
    assert world.task(2).id != lost.id


def test_an_expired_lease_alone_does_not_release_the_replica(world):
    lost = world.task(2)
    world.report(lost.id, TaskState.RUNNING, fence_timeout=30 * SECOND)
    world.change_node(lost.node_id, state=NodeState.DOWN)
    world.wait(3600, step=600)
    assert world.task(2).id == lost.id


def test_a_task_that_was_never_started_leaves_a_down_node(world):
    world.report(world.task(2).id, TaskState.FAILED)
    world.settle()
    prepared = world.task(2)
    assert prepared.state is TaskState.READY
    world.change_node(prepared.node_id, state=NodeState.DOWN)
    world.settle()
    assert world.task(2).state is TaskState.RUNNING


def test_a_start_first_drain_stops_the_old_task_first(world):
    old = world.task(2)
    world.script = never_stops
    world.change_node(old.node_id, availability=Availability.DRAIN, **{"io.shoal.drain-order": "start-first"})
    world.settle()
    assert world.now.tasks[old.id].desired_state is TaskState.SHUTDOWN
    assert world.slots() == [1, 3]
    world.report(old.id, TaskState.SHUTDOWN)
    world.settle()
    assert world.slots() == [1, 2, 3]


def test_a_prepared_replica_waits_for_its_predecessor_after_the_service_stops_being_stateful(world):
    old, world.script = world.task(2), never_stops
    world.change_node(old.node_id, availability=Availability.DRAIN)
    world.settle()
    prepared = world.task(2)
    world.change_node(old.node_id, state=NodeState.DOWN)
    world.update(database("b"), extensions=Extensions())
    world.wait(60)
    assert world.now.tasks[prepared.id].state is not TaskState.RUNNING
    assert world.image(world.task(2)) == "b"


def test_a_rebalance_moves_nothing():
    world = CheckedWorld(nodes=1)
    world.create(database(), extensions=STATEFUL)
    world.settle()
    tasks = world.tasks()
    world.add_node("n2")
    world.update(database(), rebalance=Rebalance(parallelism=1, moves_left=3))
    world.settle()
    assert (world.tasks(), world.now.services["s1"].rebalance) == (tasks, None)


def test_scaling_down_removes_the_highest_replica_even_if_another_is_broken(world):
    world.report(world.task(1).id, TaskState.FAILED)
    world.scale(2)
    world.wait(2)
    assert world.slots() == [1, 2]


@pytest.mark.parametrize("way", ["scale", "recreate"])
def test_a_new_replica_waits_for_the_task_that_had_its_name(world, way):
    old, world.script = world.task(3), never_stops
    if way == "scale":
        service_id = "s1"
        world.scale(2)
        world.settle()
        world.scale(3)
    else:
        service_id = "s2"
        world.remove()
        world.create(database(), "s2", extensions=STATEFUL)
    world.wait(60, step=30)
    assert world.task(3, service_id).state is TaskState.READY
    world.report(old.id, TaskState.SHUTDOWN)
    world.settle()
    assert world.task(3, service_id).state is TaskState.RUNNING


def test_becoming_stateful_renumbers_the_slots_after_the_old_task_has_stopped():
    world = CheckedWorld()
    world.create(database(replicas=2))
    world.settle()
    world.report(world.task(1).id, TaskState.FAILED)
    world.scale(1)
    world.settle()
    old, world.script = world.task(2), never_stops
    world.update(database(replicas=1), extensions=STATEFUL)
    world.settle()
    assert world.slots() == []
    world.report(old.id, TaskState.SHUTDOWN)
    world.settle()
    assert world.slots() == [1]


# -- start order ---------------------------------------------------------------------------------------------
@pytest.mark.parametrize(("extensions", "started"), [(STATEFUL, [1, 2, 3]), (ORDERED, [1])])
def test_replicas_start_in_parallel_unless_ordered(extensions, started):
    world = CheckedWorld()
    world.script = never_starts
    world.create(database(), extensions=extensions)
    world.settle()
    assert world.started() == started


def test_an_ordered_replica_starts_when_the_previous_one_is_ready():
    world = CheckedWorld()
    world.script = never_starts
    world.create(database(), extensions=ORDERED)
    world.settle()
    world.report(world.task(1).id, TaskState.RUNNING, ready=False)
    world.settle()
    assert world.started() == [1]
    world.report(world.task(1).id, TaskState.RUNNING)
    world.settle()
    assert world.started() == [1, 2]


@pytest.mark.parametrize("history", [1, 5])
def test_ordered_replicas_restart_together_after_all_have_failed(history):
    world = CheckedWorld(history=history)
    world.create(database(), extensions=ORDERED)
    world.settle()
    world.script = never_starts
    for task in world.running():
        world.report(task.id, TaskState.FAILED)
    world.wait(2)
    assert world.started() == [1, 2, 3]


def test_ordered_replicas_with_data_start_together_in_a_recreated_service():
    world = CheckedWorld()
    world.script = never_starts
    for slot in (1, 2, 3):
        world.do(
            Put(object=Volume(id=replica_volume_name("data", slot), primary_node=f"n{slot}", has_data=True))
        )
    world.create(database(has_volume=True), extensions=ORDERED)
    world.settle()
    assert world.started() == [1, 2, 3]


def test_a_waiting_replica_starts_as_soon_as_it_is_given_data():
    world = CheckedWorld()
    world.script = never_starts
    world.create(database(replicas=2, has_volume=True), extensions=ORDERED)
    world.settle()
    assert world.started() == [1]
    world.do(Put(object=Volume(id=replica_volume_name("data", 2), primary_node="n2", has_data=True)))
    world.settle()
    assert world.started() == [1, 2]


def test_an_update_repairs_an_ordered_service_whose_first_replica_never_became_ready():
    world = CheckedWorld()
    world.script = lambda task: never_starts(task) if world.image(task) == "a" else runs(task)
    world.create(database(), extensions=ORDERED)
    world.settle()
    world.update(database("b"))
    world.wait(20)
    assert (world.images(), world.status()[0]) == (["b", "b", "b"], "completed")


@pytest.mark.parametrize(("outcome", "nodes"), [(NodeState.READY, 3), (NodeState.DOWN, 2)])
def test_a_new_replica_waits_for_a_joining_node_instead_of_sharing_one(outcome, nodes):
    world = CheckedWorld()
    world.change_node("n3", state=NodeState.UNKNOWN)
    world.create(database(has_volume=True), extensions=STATEFUL)
    world.settle()
    assert world.slots() == [1, 2]
    world.change_node("n3", state=outcome)
    world.settle()
    assert (world.slots(), len({task.node_id for task in world.running()})) == ([1, 2, 3], nodes)


def test_replicas_spread_even_if_one_node_is_much_emptier():
    world = CheckedWorld(nodes=2)
    world.create(web(replicas=20), "s2")
    world.settle()
    world.add_node("n3")
    world.create(database(has_volume=True), extensions=STATEFUL)
    world.settle()
    assert len({task.node_id for task in world.running()}) == 3


# -- any sequence of events ----------------------------------------------------------------------------------
EVENTS = st.tuples(
    st.sampled_from(
        ["down", "up", "drain", "activate", "fail", "scale", "update", "recreate", "leader", "wait", "settle"]
        + ["orchestrate", "equip", "place", "work"] * 2
    ),
    st.integers(1, 3),
)


@pytest.mark.slow
@given(st.lists(EVENTS, min_size=15, max_size=40), st.sampled_from([STATEFUL, ORDERED]), st.booleans())
def test_no_sequence_of_events_runs_a_replica_twice_or_leaves_one_stopped(events, extensions, has_volume):
    world, service_id = CheckedWorld(), "s0"
    world.create(database(has_volume=has_volume), service_id, extensions=extensions)
    world.settle()
    for step, (event, number) in enumerate(events, 1):
        node = f"n{number}"
        match event:
            case "down" | "up":
                world.change_node(node, state=NodeState.DOWN if event == "down" else NodeState.READY)
            case "drain":
                world.change_node(
                    node, availability=Availability.DRAIN, **{"io.shoal.drain-order": "start-first"}
                )
            case "activate":
                world.change_node(node, availability=Availability.ACTIVE)
            case "fail":
                for task in world.running(service_id)[:number]:
                    world.report(task.id, TaskState.FAILED)
            case "scale":
                world.scale(number, service_id)
            case "update":
                world.update(database(f"v{step}", number, has_volume=has_volume), service_id)
            case "recreate":
                world.remove(service_id)
                service_id = f"s{step}"
                world.create(database(has_volume=has_volume), service_id, extensions=extensions)
            case "leader":
                world.volatile = VolatileState(leader_since=world.time)
            case "wait":
                world.wait(2, step=2)
            case _:
                getattr(world, event)()
    for node in ("n1", "n2", "n3"):
        world.change_node(node, state=NodeState.READY, availability=Availability.ACTIVE)
    world.wait(600, step=60)
    replicas = world.now.services[service_id].spec.mode.replicated.replicas
    assert world.slots(service_id) == [*range(1, replicas + 1)]
