"""What a drain is said to move is what it moves, and nothing has changed for the asking."""

from collections import Counter

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from manager.diagnostics.drain import DrainPreview, TaskOutcome, preview_drain
from shoal_common.api.changes import Put
from shoal_common.api.labels import DRAIN_ORDER
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    SECOND,
    GlobalMode,
    Placement,
    Reservations,
    Resources,
    ServiceMode,
    UpdateConfig,
)
from shoal_common.api.states import Availability, TaskState
from tests.remedies.admission import status
from tests.unit.manager.assertions import assert_wording
from tests.unit.manager.orchestrator.conftest import World, runs, web

EVERYWHERE = ServiceMode(global_=GlobalMode())
LARGE = Resources(reservations=Reservations(nano_cpus=3 * SECOND))
"""Of the four processors that each node has."""


def asked(world: World, node_id: str = "n1", order: str = "") -> DrainPreview:
    return preview_drain(world.now, world.now.nodes[node_id], order=order)


def outcomes(found: DrainPreview) -> dict[str, tuple[TaskOutcome, str]]:
    return {one.name: (one.outcome, one.node_id) for one in found.tasks}


def services(found: DrainPreview) -> dict[str, tuple[int, int]]:
    return {one.service.spec.name: (one.running, one.min_running) for one in found.services}


def test_each_task_has_its_node_or_the_reason_why_none_takes_it() -> None:
    world = World(2)
    world.create(web(replicas=2, name="even"), "s1")
    world.create(web(replicas=2, name="large", resources=LARGE), "s2")
    world.create(web(name="each", mode=EVERYWHERE), "s3")
    world.create(web(name="pinned", placement=Placement(constraints=("node.hostname==n1",))), "s4")
    world.settle()
    before = world.now
    found = asked(world)
    assert world.now is before
    assert found.order == "stop-first"
    (even,) = (name for name in outcomes(found) if name.startswith("even"))
    (large,) = (one for one in found.tasks if one.name.startswith("large"))
    assert outcomes(found) == {
        "each.n1": (TaskOutcome.ENDS, ""),
        even: (TaskOutcome.MOVES, "n2"),
        large.name: (TaskOutcome.WAITS, ""),
        "pinned.1": (TaskOutcome.WAITS, ""),
    }
    assert (
        large.reason
        == "no suitable node (1 node not available for new tasks; insufficient resources on 1 node)"
    )
    assert_wording("explanations", "drain, insufficient CPU", large.nodes[0].reasons)
    assert services(found) == {"each": (2, 1), "even": (2, 1), "large": (2, 1), "pinned": (1, 0)}


def test_with_start_first_nothing_stops_before_its_successor_serves() -> None:
    world = World(2)
    world.create(web(name="moves"), "s1")
    world.settle()
    world.create(web(name="pinned", placement=Placement(constraints=("node.hostname==n1",))), "s2")
    world.settle()
    assert [task.node_id for task in world.running("s1")] == ["n1"]
    found = asked(world, order="start-first")
    assert outcomes(found) == {"moves.1": (TaskOutcome.MOVES, "n2"), "pinned.1": (TaskOutcome.STAYS, "")}
    assert services(found) == {"moves": (1, 1), "pinned": (1, 1)}
    world.change_node("n1", **{DRAIN_ORDER: "start-first"})
    assert asked(world) == found, "the node's own order counts"
    assert services(asked(world, order="stop-first")) == {"moves": (1, 0), "pinned": (1, 0)}


def test_a_drain_under_way_says_what_is_left() -> None:
    world = World(2)
    world.create(web(placement=Placement(constraints=("node.hostname==n1",))))
    world.settle()
    world.change_node("n1", availability=Availability.DRAIN, **{DRAIN_ORDER: "start-first"})
    world.settle()
    assert outcomes(asked(world)) == {"web.1": (TaskOutcome.STAYS, "")}


def test_preview_names_the_node_of_the_old_version_during_a_stuck_update() -> None:
    world = World(3)
    config = UpdateConfig(order="start-first", monitor=0)
    world.create(web("a", update_config=config))
    world.settle()
    world.script = lambda task: runs(task) if world.image(task) == "a" else None
    world.update(web("b", update_config=config))
    world.settle()
    predicted = outcomes(asked(world))
    world.change_node("n1", availability=Availability.DRAIN)
    world.settle()
    [moved] = world.running()
    assert predicted == {"web.1": (TaskOutcome.MOVES, moved.node_id)}


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    wishes=st.lists(
        st.tuples(
            st.integers(1, 5),
            st.sampled_from([None, LARGE]),
            st.sampled_from(["", "node.hostname==n1", "node.hostname!=n2"]),
        ),
        min_size=1,
        max_size=5,
    ),
    order=st.sampled_from(["stop-first", "start-first"]),
)
def test_it_comes_as_it_was_said(wishes, order: str) -> None:
    world = World(3)
    for number, (replicas, resources, constraint) in enumerate(wishes):
        placement = Placement(constraints=(constraint,)) if constraint else None
        world.create(
            web(replicas=replicas, name=f"w{number}", resources=resources, placement=placement), f"s{number}"
        )
    world.settle()
    found = asked(world, order=order)
    node = world.now.nodes["n1"]
    labels = {DRAIN_ORDER: order} if order == "start-first" else {}
    world.do(
        Put(
            object=replace(node, spec=replace(node.spec, availability=Availability.DRAIN, labels=labels)),
            base=node.version,
        )
    )
    world.settle()
    for one in found.tasks:
        task = world.now.tasks[one.task.id]
        slot = [
            other
            for other in world.wanted(task.service_id)
            if other.slot == task.slot and other.id != task.id
        ]
        assert [other.node_id for other in slot] == [one.node_id]
        assert (task.state is TaskState.RUNNING) == (one.outcome is TaskOutcome.STAYS)


@pytest.mark.parametrize("history", [1, 5])
@pytest.mark.parametrize("order", ["start-first", "stop-first"])
def test_move_whose_replacements_are_rejected_is_a_problem_until_one_starts(order, history):
    world = World(2, history=history)
    world.create(web(update_config=UpdateConfig(order=order)))
    world.settle()
    [old] = world.running()
    world.script = lambda task: runs(task) if task.id == old.id else TaskState.REJECTED
    world.change_node(old.node_id, availability=Availability.DRAIN)
    world.wait(12)
    for _ in range(20):
        [problem] = status(world.now, at=world.at.wall).problems
        assert problem.code == "crash_loop"
        assert f"{old.node_id} cannot move" in problem.title
        assert world.running() == [old]
        world.wait(5, step=5)

    world.script = runs
    world.wait(300, step=5)
    assert [task.node_id for task in world.running()] == ["n2"]
    assert not status(world.now, at=world.at.wall).problems


def test_preview_of_a_large_service_with_a_budget_ends():
    world = World(20)
    world.create(web(replicas=400), extensions=Extensions(max_unavailable=1))
    world.settle()
    found = Counter(outcome for outcome, _ in outcomes(asked(world)).values())
    assert found == {TaskOutcome.MOVES: 1, TaskOutcome.HELD: 19}
