"""Updates, drains and evictions share one disruption budget, and replace the primary last.

`BudgetWorld` checks the budget after every change, so these tests mostly assert on progress and order.
"""

import pytest
from msgspec.structs import replace

from manager.access.teams.scope import Scope, filter_snapshot
from manager.diagnostics.drain import TaskOutcome, preview_drain
from manager.diagnostics.explain_budget import iter_budget_waits, list_pending_evictions
from manager.orchestrator.dry_run import find_update_refusal, list_refusals
from manager.orchestrator.stops.primary_order import ELECTION_TIMEOUT
from manager.queries.availability.disruption import (
    assess_budget,
    decide_disruption,
    describe_decision,
    find_budget,
)
from manager.queries.availability.roles import get_primary
from manager.queries.availability.volume_stops import find_stop_requests
from manager.store.apply import apply_change_set
from shoal_common.api.access.teams import Team
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.commands import PauseUpdate, UpdateNode
from shoal_common.api.labels import DRAIN_FORCE
from shoal_common.api.services.extensions import Extensions, Readiness
from shoal_common.api.specs import SECOND, STACK_LABEL, START_FIRST, Placement, UpdateConfig
from shoal_common.api.states import Availability, TaskState
from tests.unit.manager.orchestrator.conftest import runs, web
from tests.unit.manager.orchestrator.updates.budget_world import STATEFUL, BudgetWorld
from tests.unit.manager.volumes.volume_world import database

ONE = Extensions(max_unavailable=1)
WITH_PRIMARY = Extensions(stateful=True, primary=Readiness(test=("TCP", "1")))
ALL_AT_ONCE = UpdateConfig(parallelism=0)


def update_wait(world):
    return find_update_refusal(world.now, world.now.services["s1"])


# -- updates -------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("extensions", [STATEFUL, ONE, Extensions(max_unavailable=2)])
def test_update_with_unlimited_parallelism_uses_exactly_the_budget(extensions):
    world = BudgetWorld().deploy(extensions, replicas=5, update_config=ALL_AT_ONCE)
    world.set_image("b")
    world.wait(0.5)
    world.wait(0.5)
    assert len(world.stopped) == (extensions.max_unavailable or 1)
    world.wait(12)
    assert world.images() == ["b"] * 5
    assert world.status()[0] == "completed"


def test_update_waits_while_a_node_is_down_and_names_the_replica():
    world = BudgetWorld().deploy(volumes=True)
    node = world.node(2)
    world.fail_node(node)
    world.set_image("b")
    world.wait(5)
    assert set(world.stopped) <= {2}
    wait = update_wait(world)
    assert wait.is_external
    assert f"db.2 (node {node} is down)" in describe_decision(wait)
    world.recover_node(node)
    world.wait(10)
    assert world.images() == ["b"] * 3
    assert update_wait(world) is None


def test_update_has_no_deadline_while_a_down_node_uses_up_the_budget():
    extensions = replace(STATEFUL, update_progress_deadline=20 * SECOND)
    config = UpdateConfig(failure_action="rollback")
    world = BudgetWorld().deploy(extensions, volumes=True, update_config=config)
    node = world.node(2)
    world.fail_node(node)
    world.set_image("b")
    world.wait(300, step=5)
    assert world.status()[0] == "updating"

    world.unready.add("b")
    world.recover_node(node)
    world.wait(60)
    assert world.now.services["s1"].update_status.code == "progress_deadline_exceeded"


@pytest.mark.parametrize("parallelism", [0, 1, 2])
def test_update_that_a_hung_engine_holds_fails_at_its_deadline(parallelism):
    extensions = replace(STATEFUL, update_progress_deadline=20 * SECOND)
    config = UpdateConfig(failure_action="rollback", parallelism=parallelism)
    world = BudgetWorld().deploy(extensions, volumes=True, update_config=config)
    node = world.now.nodes[world.node(1)]
    description = replace(node.description, engine_unavailable=True)
    world.do(Put(object=replace(node, description=description), base=node.version))
    world.script = lambda task: None if task.node_id == node.id else runs(task)
    world.set_image("b")
    world.wait(120, step=5)
    assert world.status()[0].startswith("rollback")


def test_member_sees_no_eviction_although_node_labels_are_hidden():
    world = BudgetWorld()
    for node_id in world.now.nodes:
        world.change_node(node_id, zone="a")
    world.deploy(placement=Placement(constraints=("node.labels.zone==a",)), labels={STACK_LABEL: "shop"})
    team = Team(name="shop", stacks=("shop",))
    view = filter_snapshot(world.now, Scope("ann", view_teams=(team,)))
    assert list_refusals(view, view.services["s1"]) == []


def test_fix_rolls_out_although_no_replica_is_ready():
    world = BudgetWorld()
    world.unready.add("a")
    world.deploy()
    world.set_image("b")
    world.settle()
    assert world.images() == ["b"] * 3


def test_update_stops_at_a_new_task_that_never_becomes_ready_and_can_be_rolled_back():
    world = BudgetWorld().deploy(update_config=ALL_AT_ONCE)
    world.unready.add("b")
    world.set_image("b")
    world.wait(5)
    assert world.images() == ["a", "a", "b"]
    assert not update_wait(world).is_external
    world.set_image("a")
    world.wait(5)
    assert world.images() == ["a"] * 3
    assert world.stopped == [1]


def test_prepared_replacement_is_withdrawn_if_the_budget_is_gone_when_it_is_due():
    """It must also give up the update's parallelism, which the replica that failed meanwhile needs."""
    world = BudgetWorld().deploy()
    world.script = lambda task: None
    world.set_image("b")
    world.settle()
    assert [task.slot for task in world.wanted() if world.image(task) == "b"] == [1]
    world.set_status(world.task(3), ready=False)
    world.script = runs
    world.settle()
    assert world.stopped == []
    assert world.image(world.task(3)) == "b"
    world.wait(10)
    assert world.images() == ["b"] * 3


def test_paused_update_does_not_continue_when_the_budget_frees_up():
    world = BudgetWorld().deploy()
    world.script = lambda task: None
    world.set_image("b")
    world.settle()
    world.ask(PauseUpdate(request_id="r", id="s1"))
    world.set_status(world.task(3), ready=False)
    world.script = runs
    world.wait(2)
    world.set_status(world.task(3), ready=True)
    world.wait(2)
    assert world.images() == ["a"] * 3
    world.drain(world.node(2))
    world.wait(2)
    assert world.stopped == [2]
    assert world.images() == ["a"] * 3


def test_start_first_update_proceeds_with_an_exhausted_budget():
    world = BudgetWorld().deploy(ONE, update_config=UpdateConfig(parallelism=0, order=START_FIRST))
    world.set_status(world.task(3), ready=False)
    world.set_image("b")
    world.settle()
    assert world.images() == ["b"] * 3


def test_raising_the_budget_releases_a_waiting_update_and_replaces_no_other_task():
    world = BudgetWorld().deploy()
    world.set_options(max_unavailable=2)
    world.wait(2)
    assert world.stopped == []
    world.set_options(max_unavailable=1)
    world.fail_node(world.node(3))
    world.set_image("b")
    world.wait(2)
    world.set_options(max_unavailable=2)
    world.wait(3)
    assert [world.image(world.task(slot)) for slot in (1, 2)] == ["b", "b"]


# -- stale information ---------------------------------------------------------------------------------------
def test_node_that_died_but_is_not_marked_down_counts_against_the_budget():
    world = BudgetWorld().deploy(volumes=True)
    world.silent.add(world.node(3))
    world.drain(world.node(1))
    world.wait(3)
    assert world.stopped == []
    world.silent.clear()
    world.wait(1)
    assert world.stopped == [1]


def test_replicas_are_not_evicted_while_all_nodes_are_silent():
    """After a leader change, no node has a session yet."""
    world = BudgetWorld().deploy(volumes=True)
    world.change_leader()
    world.silent.update(world.now.nodes)
    for node_id in list(world.now.nodes):
        world.drain(node_id)
    world.wait(3)
    assert world.stopped == []


def test_delayed_proposal_is_rejected_if_a_counted_replica_has_changed():
    world = BudgetWorld().deploy(volumes=True)
    world.drain(world.node(1))
    world.settle()
    world.time += 0.5
    proposal = ChangeSet(at=0, changes=tuple(world.want().changes))
    assert apply_change_set(world.now, world.now.version + 1, proposal)[0].tasks is not world.now.tasks
    world.set_status(world.task(2), ready=False)
    assert apply_change_set(world.now, world.now.version + 1, proposal)[1] is not None


# -- drains and evictions ------------------------------------------------------------------------------------
def test_three_drains_proceed_in_turn_with_the_primary_last():
    world = BudgetWorld().deploy(WITH_PRIMARY, volumes=True)
    world.elect(1)
    nodes = {slot: world.node(slot) for slot in (1, 2, 3)}
    for node_id in nodes.values():
        world.drain(node_id)
    world.wait(3)
    waits = list_refusals(world.now, world.now.services["s1"])
    assert [(wait.task.slot, [one.slot for one in wait.refusal.waits_for]) for wait in waits] == [
        (3, [2]),
        (1, [2]),
    ]
    for stopped in ([2], [2, 3], [2, 3, 1]):
        assert world.stopped == stopped
        world.activate(nodes[stopped[-1]])
        world.wait(3)
    assert len(world.running()) == 3


@pytest.mark.parametrize("primary", [1, 2, 3])
@pytest.mark.parametrize("first", [1, 2, 3])
def test_two_services_leave_draining_nodes_in_the_same_order(primary, first):
    world = BudgetWorld().deploy(WITH_PRIMARY, volumes=True)
    world.create(database("other", name="etcd", replicas=3), "s2", extensions=STATEFUL)
    world.settle()
    world.elect(primary)
    # The second service is not ready to stop a replica until the first has chosen a node.
    world.set_status(world.task(first, "s2"), ready=False)
    late = world.task(first, "s2").node_id
    draining = {world.node(slot) for slot in (1, 2, 3)} - {late}
    for node_id in sorted(draining):
        world.drain(node_id)
    world.wait(3)
    world.set_status(world.task(first, "s2"), ready=True)
    while draining:
        world.wait(3)
        [empty] = draining - {task.node_id for service in ("s1", "s2") for task in world.running(service)}
        world.activate(empty)
        draining.remove(empty)
        world.settle()
        world.elect(primary)


def test_constraint_eviction_of_all_replicas_on_a_node_goes_one_at_a_time():
    world = BudgetWorld(1).deploy(ONE, placement=Placement(constraints=("node.labels.db!=no",)))
    world.add_node("n2")
    world.change_node("n1", db="no")
    world.wait(3)
    assert [task.node_id for task in world.running()] == ["n2"] * 3


def test_waiting_drain_wakes_up_when_another_slot_becomes_ready():
    world = BudgetWorld().deploy(ONE)
    world.set_status(world.task(2), ready=False)
    world.drain(world.node(1))
    world.wait(2)
    assert world.stopped == []
    world.set_status(world.task(2), ready=True)
    world.wait(1)
    assert world.stopped == [1]


def test_forced_drain_ignores_the_budget_and_ends_with_the_drain():
    world = BudgetWorld().deploy(volumes=True)
    node_id = world.node(1)
    world.fail_node(world.node(2))
    world.drain(node_id, **{DRAIN_FORCE: "true"})
    world.change_leader()
    world.settle()
    assert world.stopped == [1]
    node = world.now.nodes[node_id]
    spec = replace(node.spec, availability=Availability.ACTIVE)
    world.ask(UpdateNode(request_id="r", id=node_id, version=node.version, spec=spec))
    assert DRAIN_FORCE not in world.now.nodes[node_id].spec.labels


@pytest.mark.parametrize(("drained", "forced"), [(1, 2), (2, 1)])
def test_forced_drain_uses_up_the_budget_of_a_stop_in_the_same_pass(drained, forced):
    world = BudgetWorld().deploy(volumes=True)
    world.drain(world.node(drained))
    world.drain(world.node(forced), **{DRAIN_FORCE: "true"})
    state = assess_budget(world.now, find_budget(world.now, world.now.services["s1"]))
    assert not decide_disruption(state, [world.task(drained)]).is_allowed
    world.wait(5)
    assert world.stopped == [forced]


def test_service_without_a_budget_is_drained_at_once():
    world = BudgetWorld(1).deploy(Extensions())
    world.drain("n1")
    world.settle()
    assert world.stopped == [1, 2, 3]


# -- unready replicas ----------------------------------------------------------------------------------------
def start_with_unready(*slots, **options):
    world = BudgetWorld(4).deploy(**{"volumes": True, **options})
    for slot in slots:
        world.set_status(world.task(slot), ready=False)
    return world


def is_kept(world, task):
    world.wait(2)
    return world.now.tasks[task.id].is_desired


@pytest.mark.parametrize("unready", [(2,), (2, 3)])
@pytest.mark.parametrize("is_rebooting", [False, True])
def test_drain_keeps_an_unready_replica_while_another_waits_for_its_node(unready, is_rebooting):
    world = start_with_unready()
    first, task = world.node(1), world.task(2)
    for slot in (1, 2, 3):
        world.drain(world.node(slot))
        world.wait(1)
    if is_rebooting:
        world.fail_node(first)
    for slot in unready:
        world.set_status(world.task(slot), ready=False)
    assert is_kept(world, task)
    node = world.now.nodes[task.node_id]
    [eviction] = list_pending_evictions(world.now, node, world.at.wall)
    assert eviction.is_held
    assert eviction.reason.startswith("waiting for db.1")
    assert [one.outcome for one in preview_drain(world.now, node).tasks] == [TaskOutcome.HELD]

    for slot in unready:
        world.set_status(world.task(slot), ready=True)
    world.recover_node(first)
    world.activate(first)
    world.wait(3)
    assert len(world.stopped) == 2


@pytest.mark.parametrize("operation", ["drain", "constraint", "move"])
@pytest.mark.parametrize(
    ("unready", "limit", "waits"),
    [((1,), 1, False), ((1, 2), 1, True), ((1, 2), 2, False), ((1, 2, 3), 1, False)],
)
def test_unready_replica_is_evicted_within_the_budget_or_if_none_is_ready(operation, unready, limit, waits):
    world = start_with_unready(
        *unready,
        extensions=replace(STATEFUL, max_unavailable=limit),
        template={"placement": Placement(constraints=("node.labels.db!=no",))},
    )
    task = world.task(1)
    [volume] = [one.id for one in world.now.volumes.values() if one.primary_node == task.node_id]
    if operation == "drain":
        world.drain(task.node_id)
    elif operation == "constraint":
        world.change_node(task.node_id, db="no")
    else:
        world.move(volume, "n4")
    assert is_kept(world, task) == waits
    if waits:
        [wait] = iter_budget_waits(world.now, world.now.services["s1"], find_stop_requests(world.now))
        assert wait.details["waits_for"] == ["db.2"]
        if operation == "move":
            assert world.now.volumes[volume].move.wait_reason == wait.reason
        world.set_status(world.task(2), ready=True)
        assert not is_kept(world, task)


@pytest.mark.parametrize("cause", ["force", "update", "exit"])
def test_held_unready_replica_is_released_by_force_an_update_or_its_exit(cause):
    world = start_with_unready(1, 2, volumes=False)
    task = world.task(1)
    world.drain(task.node_id)
    assert is_kept(world, task)
    if cause == "force":
        world.drain(task.node_id, **{DRAIN_FORCE: "true"})
    elif cause == "update":
        world.set_image("b")
    else:
        world.set_status(task, state=TaskState.FAILED)
    assert not is_kept(world, task)


@pytest.mark.parametrize("obstacle", ["drain", "pause", "constraint"])
def test_update_keeps_an_unready_replica_whose_replacement_could_not_start(obstacle):
    world = start_with_unready(template={"placement": Placement(constraints=("node.labels.db!=no",))})
    first, task = world.node(1), world.task(2)
    world.drain(first)
    world.wait(2)
    world.set_status(task, ready=False)
    if obstacle == "constraint":
        world.change_node(task.node_id, db="no")
    else:
        world.change_node(task.node_id, availability=Availability(obstacle))
    world.set_image("b")
    assert is_kept(world, task)
    assert "db.1" in describe_decision(find_update_refusal(world.now, world.now.services["s1"]))

    world.change_node(task.node_id, availability=Availability.ACTIVE, db="yes")
    assert not is_kept(world, task)
    world.activate(first)
    world.wait(10)
    assert world.images() == ["b"] * 3


# -- the primary ---------------------------------------------------------------------------------------------
@pytest.mark.parametrize("extensions", [WITH_PRIMARY, replace(WITH_PRIMARY, stateful=False)])
@pytest.mark.parametrize("config", [None, ALL_AT_ONCE])
def test_update_replaces_the_primary_last(extensions, config):
    world = BudgetWorld().deploy(extensions, update_config=config)
    world.elect(1)
    world.set_image("b")
    world.wait(10)
    assert world.stopped == [2, 3, 1]


def test_replica_that_becomes_the_primary_while_its_replacement_is_prepared_goes_last():
    world = BudgetWorld().deploy(WITH_PRIMARY)
    world.elect(1)
    world.set_image("b")
    world.settle()
    assert [task.slot for task in world.wanted() if task.state is TaskState.READY] == [2]
    world.elect(2)
    world.wait(10)
    assert world.stopped == [1, 3, 2]


@pytest.mark.parametrize("winner", [1, None])
def test_update_waits_for_an_election_but_not_forever(winner):
    world = BudgetWorld().deploy(WITH_PRIMARY)
    world.elect(2)
    world.settle()
    world.elect(None)
    world.settle()
    world.set_image("b")
    world.wait(ELECTION_TIMEOUT - 1, step=10)
    assert world.stopped == []
    assert get_primary(world.now, "s1") is None
    world.elect(winner)
    world.wait(5)
    assert world.stopped == ([2, 3, 1] if winner else [1, 2, 3])


# -- sidecars ------------------------------------------------------------------------------------------------
def start_with_sidecar():
    world = BudgetWorld().deploy(update_config=ALL_AT_ONCE)
    spec = web(name="proxy", image="p", replicas=3, update_config=ALL_AT_ONCE)
    world.create(spec, "s2", extensions=Extensions(companion_of="db"))
    world.settle()
    return world


@pytest.mark.parametrize("updated", ["s1", "s2"])
def test_budget_covers_a_service_and_its_sidecars(updated):
    world = start_with_sidecar()
    world.unready.add("b")
    world.set_image("b", updated)
    world.wait(3)
    assert world.images(updated).count("b") == 1
    world.set_image("c", updated)
    world.wait(5)
    assert world.images(updated) == ["c"] * 3


def test_sidecar_that_is_broken_everywhere_does_not_block_its_main_service():
    world = start_with_sidecar()
    world.unready.add("p")
    for task in world.running("s2"):
        world.set_status(task, ready=False)
    world.set_image("b")
    world.wait(5)
    assert world.images() == ["b"] * 3
