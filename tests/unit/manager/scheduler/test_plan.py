"""Task placement: spreading, preferences, failure penalties, capacity and bounded passes."""

from hypothesis import given
from hypothesis import strategies as st

from manager.scheduler.feasibility_cache import FeasibilityCache
from manager.scheduler.plan import SchedulingResult, schedule_tasks
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import TaskChange
from shoal_common.api.specs import (
    PortConfig,
)
from shoal_common.api.states import Availability, TaskState
from tests.unit.manager.scheduler.scheduler_helpers import (
    GIB,
    after,
    carried_out,
    node,
    placed,
    places,
    service,
    waiting,
    why,
)


# -- spreading -----------------------------------------------------------------------------------------------
def test_tasks_of_a_service_are_spread_evenly() -> None:
    snapshot = placed(waiting(after(node("a"), node("b"), node("c"), service()), 8))
    assert sorted(places(snapshot).values()) == [2, 3, 3]
    task = snapshot.tasks["s1-00001"]
    assert (task.state, task.status.message, task.status.err) == (
        TaskState.ASSIGNED,
        "scheduler assigned task to node",
        "",
    )


def test_spread_ties_are_broken_by_total_task_count() -> None:
    snapshot = placed(
        waiting(
            after(node("a"), node("b"), service("s1"), service("s2", constraints=("node.id==a",))), 4, "s2"
        )
    )
    snapshot = placed(waiting(snapshot, 1))
    assert places(snapshot) == {"b": 1}
    snapshot = placed(waiting(snapshot, 1))
    assert places(snapshot) == {"a": 1, "b": 1}


def test_replacement_goes_to_the_node_with_the_fewest_replicas() -> None:
    snapshot = placed(waiting(after(node("a"), node("b"), node("c"), service()), 6))
    gone = min(task.id for task in snapshot.tasks.values() if task.node_id == "b")
    snapshot = after(TaskChange(id=gone, desired_state=TaskState.SHUTDOWN), snapshot=snapshot)
    snapshot = placed(waiting(snapshot, 1))
    assert max(snapshot.tasks_of("s1").values(), key=lambda task: task.id).node_id == "b"


def test_many_services_of_one_task_fill_the_nodes_evenly() -> None:
    snapshot = after(
        *(node(f"n{number}") for number in range(5)), *(service(f"s{number}") for number in range(20))
    )
    for number in range(20):
        snapshot = waiting(snapshot, 1, f"s{number}")
    snapshot = placed(snapshot)
    assert {snapshot.usage(node_id).tasks for node_id in snapshot.nodes} == {4}


def test_a_preference_spreads_over_its_values_before_nodes() -> None:
    nodes = [node("a1", zone="a"), node("a2", zone="a"), node("a3", zone="a"), node("b1", zone="b")]
    snapshot = placed(waiting(after(*nodes, service(preferences=("node.labels.zone",))), 8))
    assert places(snapshot)["b1"] == 4
    assert sorted(places(snapshot).values()) == [1, 1, 2, 4]


def test_nested_preferences_spread_level_by_level() -> None:
    nodes = [
        node("a1", zone="a", rack="1"),
        node("a2", zone="a", rack="2"),
        node("a3", zone="a", rack="2"),
        node("b1", zone="b", rack="1"),
    ]
    snapshot = placed(
        waiting(after(*nodes, service(preferences=("node.labels.zone", "node.labels.rack"))), 8)
    )
    assert places(snapshot) == {"a1": 2, "a2": 1, "a3": 1, "b1": 4}


def test_nodes_without_the_preference_label_form_their_own_group() -> None:
    nodes = [node("a1", zone="a"), node("x1"), node("x2")]
    snapshot = placed(waiting(after(*nodes, service(preferences=("node.labels.zone",))), 4))
    assert places(snapshot) == {"a1": 2, "x1": 1, "x2": 1}


def test_full_preference_group_overflows_to_the_others() -> None:
    nodes = [node("a1", zone="a", cpus=1), node("b1", zone="b", cpus=8)]
    snapshot = placed(waiting(after(*nodes, service(preferences=("node.labels.zone",), cpus=1)), 6))
    assert places(snapshot) == {"a1": 1, "b1": 5}


def test_a_node_where_the_service_keeps_failing_comes_last() -> None:
    snapshot = waiting(after(node("a"), node("b"), service()), 2)
    template = snapshot.services["s1"].template_version
    snapshot = placed(snapshot, failures={("s1", template): {"a": 5}})
    assert places(snapshot) == {"b": 2}
    snapshot = placed(waiting(snapshot, 1), failures={("s1", template): {"a": 4}})
    assert places(snapshot) == {"a": 1, "b": 2}


def test_node_with_the_fewest_failures_is_chosen_if_the_service_fails_everywhere() -> None:
    snapshot = waiting(after(node("a"), node("b"), node("c"), service()), 1)
    template = snapshot.services["s1"].template_version
    assert places(placed(snapshot, failures={("s1", template): {"a": 15, "b": 10, "c": 10}})) == {"b": 1}
    assert places(placed(snapshot, failures={("s1", template + 1): {"a": 15}})) == {"a": 1}, (
        "another template's failures do not count"
    )


# -- tasks that belong to a node -----------------------------------------------------------------------------
def test_global_task_is_confirmed_on_its_preassigned_node() -> None:
    snapshot = placed(waiting(after(node("a"), node("b"), service(memory=GIB)), 1, node_id="b"))
    task = snapshot.tasks["s1-00001"]
    assert (task.node_id, task.state, task.status.message) == (
        "b", TaskState.ASSIGNED, "scheduler confirmed task can run on preassigned node",
    )  # fmt: skip


def test_one_of_two_competing_global_tasks_gets_the_remaining_capacity() -> None:
    snapshot = after(node("a", memory=GIB), service("s1", memory=GIB), service("s2", memory=GIB))
    snapshot = placed(waiting(waiting(snapshot, 1, "s1", node_id="a"), 1, "s2", node_id="a"))
    assert [snapshot.tasks[task_id].state for task_id in ("s1-00001", "s2-00001")] == [
        TaskState.ASSIGNED,
        TaskState.PENDING,
    ]
    assert why(snapshot, "s2") == "no suitable node (insufficient resources on 1 node)"


def test_task_preassigned_to_a_drained_node_reports_it_as_unavailable() -> None:
    snapshot = placed(waiting(after(node("a", availability=Availability.DRAIN), service()), 1, node_id="a"))
    assert why(snapshot) == "no suitable node (1 node not available for new tasks)"


# -- rounds --------------------------------------------------------------------------------------------------
def test_pass_is_bounded_and_defers_the_remaining_tasks() -> None:
    snapshot = waiting(after(node("a"), service()), 30)
    done = schedule_tasks(snapshot, limit=10)
    assert (len(done.changes), len(done.deferred)) == (10, 20)


def test_pass_visits_a_bounded_number_of_nodes() -> None:
    nodes = [node(f"n{number:02}", memory=1) for number in range(20)]
    snapshot = after(*nodes, *(service(f"s{number}", memory=GIB) for number in range(10)))
    for number in range(10):
        snapshot = waiting(snapshot, 1, f"s{number}")
    done = schedule_tasks(snapshot, max_visits=50)
    assert (len(done.unschedulable), len(done.deferred)) == (3, 7)


def test_unchanged_scheduling_error_is_not_written_again() -> None:
    snapshot = placed(waiting(after(service()), 3))
    done = schedule_tasks(snapshot)
    assert (done.changes, len(done.unschedulable)) == ([], 3)


def test_task_with_desired_state_shutdown_is_not_scheduled() -> None:
    snapshot = waiting(after(node("a"), service()), 1)
    snapshot = after(TaskChange(id="s1-00001", desired_state=TaskState.SHUTDOWN), snapshot=snapshot)
    assert schedule_tasks(snapshot) == SchedulingResult(changes=[], unschedulable=[], deferred=[])


def test_feasibility_cache_is_reused_until_a_node_changes() -> None:
    snapshot = waiting(after(node("a"), service()), 1)
    roster = FeasibilityCache.for_snapshot(snapshot)
    assert FeasibilityCache.for_snapshot(placed(snapshot), roster) is roster
    assert FeasibilityCache.for_snapshot(after(node("b"), snapshot=snapshot), roster) is not roster


# -- properties ----------------------------------------------------------------------------------------------
case = st.fixed_dictionaries(
    {
        "constraints": st.sampled_from([(), ("node.labels.disk==ssd",), ("node.labels.disk!=ssd",)]),
        "preferences": st.sampled_from([(), ("node.labels.zone",)]),
        "max_replicas": st.sampled_from([0, 0, 1, 2]),
        "memory": st.sampled_from([0, GIB, 3 * GIB]),
        "ports": st.sampled_from(
            [(), (PortConfig(protocol="tcp", target_port=80, published_port=80, publish_mode="host"),)]
        ),
    }
)
machine = st.fixed_dictionaries(
    {
        "memory": st.sampled_from([GIB, 4 * GIB]),
        "disk": st.sampled_from(["ssd", "hdd"]),
        "zone": st.sampled_from(["a", "b"]),
        "availability": st.sampled_from([Availability.ACTIVE, Availability.ACTIVE, Availability.PAUSE]),
    }
)


@given(
    st.lists(machine, max_size=8),
    st.lists(st.tuples(case, st.integers(1, 12)), min_size=1, max_size=4),
    st.integers(1, 7),
)
def test_no_node_is_overcommitted_and_no_schedulable_task_stays_pending(
    machines: list, cases: list, slice_: int
) -> None:
    snapshot = EMPTY_SNAPSHOT
    for number, one in enumerate(machines):
        snapshot = after(node(f"n{number}", **one), snapshot=snapshot)
    for number, (wishes, count) in enumerate(cases):
        snapshot = waiting(after(service(f"s{number}", **wishes), snapshot=snapshot), count, f"s{number}")
    while (done := schedule_tasks(snapshot, limit=slice_)).changes:
        snapshot = carried_out(snapshot, done)
    for one in snapshot.nodes.values():
        usage = snapshot.usage(one.id)
        assert usage.memory_bytes <= one.description.resources.memory_bytes
        assert set(usage.port_counts.values()) <= {1}
        assert not usage.tasks or one.spec.availability is Availability.ACTIVE
    for number, (wishes, _) in enumerate(cases):
        _fits(snapshot, f"s{number}", wishes)


def _fits(snapshot: Snapshot, service_id: str, wishes: dict) -> None:
    """Checked from the options themselves, not by the filters."""
    waits = any(task.state is TaskState.PENDING for task in snapshot.tasks_of(service_id).values())
    counts = places(snapshot, service_id)
    for one in snapshot.nodes.values():
        ssd = one.spec.labels["disk"] == "ssd"
        suits = not wishes["constraints"] or ssd is (wishes["constraints"][0] == "node.labels.disk==ssd")
        full = bool(wishes["max_replicas"]) and counts.get(one.id, 0) >= wishes["max_replicas"]
        room = one.description.resources.memory_bytes - snapshot.usage(one.id).memory_bytes
        taken = bool(wishes["ports"]) and bool(snapshot.usage(one.id).host_ports)
        could = (
            one.spec.availability is Availability.ACTIVE
            and suits
            and not full
            and not taken
            and wishes["memory"] <= room
        )
        assert not (waits and could)
        assert suits or one.id not in counts
        assert not wishes["max_replicas"] or counts.get(one.id, 0) <= wishes["max_replicas"]


@given(st.integers(1, 9), st.lists(st.integers(1, 15), min_size=1, max_size=5))
def test_replica_counts_of_nodes_differ_by_at_most_one(nodes: int, batches: list[int]) -> None:
    snapshot = after(service(), *(node(f"n{number}") for number in range(nodes)))
    for count in batches:
        snapshot = placed(waiting(snapshot, count))
        counts = [places(snapshot).get(node_id, 0) for node_id in snapshot.nodes]
        assert max(counts) - min(counts) <= 1
