"""Rebalancing and drains that start replacements first: the successor serves before its predecessor stops."""

from collections import Counter

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from shoal_common.api.changes import Put
from shoal_common.api.objects import Rebalance
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import Mount, Reservations, Resources, UpdateConfig
from shoal_common.api.states import Availability, NodeState, TaskState
from testkit.samples.swarm_flags import labels_after
from tests.unit.manager.orchestrator.conftest import runs

ORDER = {"io.shoal.drain-order": "start-first"}


def rebalance(world, at_once: int = 1, left: int = 50) -> None:
    service = world.now.services["s1"]
    world.do(
        Put(
            object=replace(service, rebalance=Rebalance(parallelism=at_once, moves_left=left)),
            base=service.version,
        )
    )


def places(world) -> dict[str, int]:
    return dict(Counter(task.node_id for task in world.running()))


def watched(world) -> list[tuple[int, int]]:
    """From now on: how many tasks run, and how many are wanted, after each step."""
    seen = []
    act = world.do

    def do(*changes) -> None:
        act(*changes)
        seen.append((len(world.running()), len(world.wanted())))

    world.do = do
    return seen


def test_rebalance_moves_tasks_to_new_nodes_without_losing_capacity(make_world, make_web) -> None:
    world = make_world(nodes=1)
    world.create(make_web(replicas=6))
    world.settle()
    world.add_node("n2")
    world.add_node("n3")
    world.settle()
    assert places(world) == {"n1": 6}
    seen = watched(world)
    rebalance(world, at_once=2)
    world.settle()
    assert places(world) == {"n1": 2, "n2": 2, "n3": 2}
    assert min(running for running, _ in seen) == 6
    assert max(wanted for _, wanted in seen) <= 8
    assert world.now.services["s1"].rebalance is None


def test_rebalance_of_a_balanced_service_moves_no_task(world, make_web) -> None:
    world.create(make_web(replicas=4))
    world.settle()
    before = [task.id for task in world.running()]
    rebalance(world)
    world.settle()
    assert [task.id for task in world.running()] == before
    assert world.now.services["s1"].rebalance is None


def test_service_with_the_rebalance_option_is_rebalanced_when_a_node_joins(make_world, make_web) -> None:
    world = make_world(nodes=1)
    world.create(make_web(replicas=4), extensions=Extensions(rebalance=1))
    world.create(make_web(name="other", replicas=4), "s2")
    world.settle()
    world.add_node("n2")
    world.volatile.record_node_joined(world.now)
    world.settle()
    assert places(world) == {"n1": 2, "n2": 2}
    assert {task.node_id for task in world.running("s2")} == {"n1"}


def test_cluster_rebalance_setting_is_the_default_for_services(make_world, make_web) -> None:
    world = make_world(nodes=1)
    cluster = world.now.cluster
    world.do(
        Put(
            object=replace(
                cluster, spec=replace(cluster.spec, labels=labels_after("swarm update --rebalance 2"))
            ),
            base=cluster.version,
        )
    )
    world.create(make_web(replicas=4))
    world.settle()
    world.add_node("n2")
    world.volatile.record_node_joined(world.now)
    world.settle()
    assert places(world) == {"n1": 2, "n2": 2}


def test_rebalance_ends_if_its_target_node_goes_down(make_world, make_web, only) -> None:
    world = make_world(nodes=1)
    world.create(make_web(replicas=4))
    world.settle()
    world.add_node("n2")
    node = world.now.nodes["n2"]
    rebalance(world)
    world.orchestrate()
    world.do(Put(object=replace(node, status=replace(node.status, state=NodeState.DOWN)), base=node.version))
    world.settle()
    assert places(world) == {"n1": 4}
    assert len(world.wanted()) == 4
    assert world.now.services["s1"].rebalance is None


def test_concurrent_update_and_rebalance_leave_tasks_updated_and_balanced(make_world, make_web) -> None:
    world = make_world(nodes=1)
    world.create(make_web("a", replicas=4))
    world.settle()
    world.add_node("n2")
    world.update(make_web("b", replicas=4), rebalance=Rebalance(parallelism=1, moves_left=4))
    world.settle()
    world.wait(60)
    assert world.images() == ["b"] * 4
    assert places(world) == {"n1": 2, "n2": 2}


def test_start_first_drain_keeps_all_replicas_running(world, make_web) -> None:
    world.create(make_web(replicas=6))
    world.settle()
    seen = watched(world)
    world.change_node("n1", availability=Availability.DRAIN, **ORDER)
    world.settle()
    assert places(world) == {"n2": 3, "n3": 3}
    assert min(running for running, _ in seen) == 6


def test_start_first_drain_keeps_a_task_whose_replacement_is_unschedulable(
    make_world, make_web, only
) -> None:
    world = make_world(nodes=2)
    world.create(make_web(placement=only("node.hostname==n1")))
    world.settle()
    world.change_node("n1", availability=Availability.DRAIN, **ORDER)
    world.settle()
    assert places(world) == {"n1": 1}
    assert sorted((task.state for task in world.wanted()), reverse=True) == [
        TaskState.RUNNING,
        TaskState.PENDING,
    ]


def test_replacements_that_fail_are_tried_again_later_while_the_old_task_stays(
    world, make_web, at_once
) -> None:
    world.create(make_web(restart_policy=at_once))
    world.settle()
    (old,) = world.running()
    world.script = lambda task: None if task.id == old.id else TaskState.FAILED
    world.change_node(old.node_id, availability=Availability.DRAIN, **ORDER)
    world.wait(20)
    assert [task.id for task in world.running()] == [old.id]
    assert len([task for task in world.tasks() if task.state is TaskState.FAILED]) < 8


def test_a_node_that_dies_while_it_is_drained_is_not_waited_for(world, make_web) -> None:
    world.create(make_web(replicas=3))
    world.settle()
    world.change_node("n1", availability=Availability.DRAIN, **ORDER)
    world.orchestrate()
    world.change_node("n1", state=NodeState.DOWN)
    world.settle()
    assert set(places(world)) == {"n2", "n3"}
    assert len(world.running()) == 3


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.integers(1, 9), st.integers(1, 4), st.data())
def test_rebalance_spreads_tasks_evenly_and_never_drops_below_the_replica_count(
    make_world, make_web, replicas, nodes, data
) -> None:
    world = make_world(nodes=1)
    world.create(make_web(replicas=replicas))
    world.settle()
    for number in range(nodes):
        world.add_node(f"x{number}")
    if data.draw(st.booleans()):
        world.change_node("x0", availability=Availability.PAUSE)
    at_once = data.draw(st.integers(1, 3))
    seen = watched(world)
    rebalance(world, at_once, left=replicas)
    world.settle()
    counts = [
        places(world).get(node.id, 0)
        for node in world.now.nodes.values()
        if node.spec.availability is Availability.ACTIVE
    ]
    assert max(counts) - min(counts) <= 1
    assert min(running for running, _ in seen) == replicas
    assert max(wanted for _, wanted in seen) <= replicas + at_once
    assert world.now.services["s1"].rebalance is None


def test_unschedulable_move_does_not_block_an_update(make_world, make_web) -> None:
    """The move would wait for the update's end, and the update for the task that moves."""
    world = make_world(nodes=1)
    quarter, whole = (Resources(reservations=Reservations(memory_bytes=size << 30)) for size in (2, 8))
    world.create(make_web("a", replicas=4, resources=quarter))
    world.settle()
    world.add_node("n2")
    world.create(make_web(name="full", resources=whole), "s0")
    world.settle()
    world.update(
        make_web("b", replicas=4, resources=quarter), rebalance=Rebalance(parallelism=1, moves_left=4)
    )
    world.wait(60)
    assert world.images() == ["b"] * 4
    assert world.now.services["s1"].rebalance is None
    assert world.status()[0] == "completed"


def test_start_first_drain_keeps_the_old_task_during_a_start_first_update(world, make_web) -> None:
    config = UpdateConfig(order="start-first", parallelism=0)
    world.create(make_web(replicas=3, update_config=config))
    world.settle()
    world.script = lambda task: (
        None if world.image(task) == "b" and task.state is TaskState.ASSIGNED else runs(task)
    )
    world.update(make_web("b", replicas=3, update_config=config))
    world.settle()
    assert world.images() == ["a"] * 3
    world.change_node(world.running()[0].node_id, availability=Availability.DRAIN, **ORDER)
    world.settle()
    assert world.images() == ["a"] * 3, "no successor serves yet"
    world.script = runs
    world.wait(20)
    assert world.images() == ["b"] * 3


# -- a plain drain follows the service's update order --------------------------------------------------------
def start_first_web(make_web, *mounts: Mount, **more):
    spec = make_web(replicas=1, update_config=UpdateConfig(order="start-first"), **more)
    container = replace(spec.task_template.container, mounts=mounts)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


def drain_and_count(world, **labels: str) -> list[int]:
    """Drain the node of the only task. Return the number of running tasks after each step."""
    world.settle()
    (old,) = world.running()
    seen = watched(world)
    world.change_node(old.node_id, availability=Availability.DRAIN, **labels)
    world.settle()
    assert old.node_id not in places(world)
    return [running for running, _ in seen]


@pytest.mark.parametrize(
    "mounts", [(), (Mount(type="bind", source="/etc/web", target="/etc/web", read_only=True),)]
)
def test_a_plain_drain_leaves_no_gap_in_a_start_first_service(world, make_web, mounts) -> None:
    world.create(start_first_web(make_web, *mounts))
    counts = drain_and_count(world)
    assert (min(counts), counts[-1]) == (1, 1)


@pytest.mark.parametrize(("source", "moves"), [("volume:data", False), ("bind:/mnt/nfs/data", True)])
def test_a_plain_drain_never_starts_a_second_writer(world, make_web, source: str, moves: bool) -> None:
    kind, name = source.split(":")
    world.create(start_first_web(make_web, Mount(type=kind, source=name, target="/data")))
    counts = drain_and_count(world)
    assert (min(counts), max(counts), counts[-1]) == (0, 1, moves)


def test_an_explicit_drain_order_overrides_the_update_order(world, make_web) -> None:
    world.create(start_first_web(make_web))
    assert max(drain_and_count(world, **{"io.shoal.drain-order": "stop-first"})) == 1


def test_a_plain_drain_empties_the_node_even_if_no_other_node_has_room(make_world, make_web) -> None:
    world = make_world(nodes=1)
    world.create(start_first_web(make_web))
    assert drain_and_count(world)[-1] == 0
    assert [task.state for task in world.wanted()] == [TaskState.PENDING]
    world.change_node("n1", availability=Availability.ACTIVE)
    world.settle()
    assert places(world) == {"n1": 1}
