"""Heartbeat timeouts, node status updates, and the validation and queuing of task status reports."""

from msgspec.structs import replace

from manager.dispatcher.liveness import ISOLATION_GRACE, LivenessTracker
from manager.dispatcher.nodes import (
    announced_absences,
    describe_node_transitions,
    effective_role,
    plan_absence,
    plan_node_updates,
    plan_orphaned_tasks,
)
from manager.dispatcher.statuses import (
    MAX_BATCH_SIZE,
    MAX_STATUS_TEXT_LENGTH,
    StatusQueue,
    plan_status_changes,
)
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.assignment import Hello
from shoal_common.api.changes import Change, Put, TaskChange
from shoal_common.api.objects import Node, NodeStatus, RaftMember, Service, Task
from shoal_common.api.reports import NodeDescription, TaskStatus, VolumeKind
from shoal_common.api.specs import NodeSpec, ServiceSpec
from shoal_common.api.states import Availability, NodeState, Role, TaskState
from testkit.assertions import mentions
from testkit.snapshots import apply_changes, new_cluster


def put(snapshot: Snapshot, *changes: Change) -> Snapshot:
    return apply_changes(snapshot, *changes, at=7)


# -- liveness ------------------------------------------------------------------------------------------------
def test_node_expires_one_timeout_after_its_last_heartbeat() -> None:
    liveness = LivenessTracker(timeout=3.0)
    assert liveness.find_expired(["n1"], at=100.0) == []
    liveness.record_heartbeat("n1", at=102.0)
    assert liveness.find_expired(["n1"], at=104.9) == []
    assert liveness.next_deadline(after=104.9) == 105.0
    assert liveness.find_expired(["n1"], at=105.0) == ["n1"]


def test_node_behind_nat_gets_a_longer_timeout() -> None:
    liveness = LivenessTracker(timeout=3.0, is_behind_nat=lambda node_id: node_id == "home")
    for node_id in ("home", "n1"):
        liveness.record_heartbeat(node_id, at=100.0)
    liveness.record_heartbeat("n2", at=114.0)
    assert liveness.find_expired(["home", "n1", "n2"], at=114.9) == ["n1"]
    assert liveness.find_expired(["home", "n2"], at=115.0) == ["home"]


def test_new_leader_gives_nodes_a_grace_period_to_reconnect() -> None:
    liveness = LivenessTracker(timeout=3.0)
    assert liveness.find_expired(["n1", "n2"], at=100.0) == []
    liveness.record_heartbeat("n2", at=104.0)
    assert liveness.find_expired(["n1", "n2"], at=104.4) == []
    assert liveness.find_expired(["n1", "n2"], at=104.5) == ["n1"]


def test_newly_joined_node_gets_a_grace_period() -> None:
    liveness = LivenessTracker(timeout=3.0)
    assert liveness.find_expired(["n9"], at=500.0) == []
    assert liveness.find_expired(["n9"], at=504.5) == ["n9"]


def test_announced_restart_extends_the_timeout_until_the_node_reconnects() -> None:
    liveness = LivenessTracker(timeout=3.0)
    liveness.record_absence("n1", at=100.0, seconds=30.0)
    liveness.record_heartbeat("n1", at=100.1)
    assert liveness.find_expired(["n1"], at=129.9) == []
    assert liveness.find_expired(["n1"], at=130.0) == ["n1"]
    liveness.record_absence("n1", at=200.0, seconds=30.0)
    liveness.record_connect("n1", at=202.0)
    assert liveness.find_expired(["n1"], at=205.0) == ["n1"]


def test_deadlines_are_extended_after_a_leader_stall() -> None:
    liveness = LivenessTracker(timeout=3.0)
    liveness.record_heartbeat("n1", at=100.0)
    liveness.extend_deadlines(at=110.0)
    assert liveness.find_expired(["n1"], at=112.9) == []
    assert liveness.next_deadline(after=110.0) == 113.0


# -- nodes ---------------------------------------------------------------------------------------------------
HELLO = Hello(
    description=NodeDescription(hostname="h"),
    addr="10.0.0.1",
    data_path_addr="10.1.0.1",
    availability="drain",
)


def test_no_node_expires_while_many_nodes_are_reconnecting() -> None:
    """A node behind hundreds of others is not lost, but in a queue. After the queue, those that did not come
    are.
    """
    liveness, nodes = LivenessTracker(timeout=3.0), [f"n{number:03}" for number in range(100)]
    assert liveness.find_expired(nodes, at=100.0) == []
    for number, node_id in enumerate(nodes[:90]):
        liveness.record_connect(node_id, at=101.0 + number * 0.04)
    assert liveness.find_expired(nodes[60:], at=104.6) == []
    for node_id in nodes[:90]:
        liveness.record_heartbeat(node_id, at=105.0)
    assert liveness.find_expired(nodes, at=105.6) == nodes[90:]


def test_expiry_is_delayed_if_most_nodes_of_a_large_cluster_go_silent() -> None:
    liveness, nodes = LivenessTracker(timeout=3.0), [f"n{number:03}" for number in range(100)]
    for node_id in nodes:
        liveness.record_heartbeat(node_id, at=100.0)
    assert liveness.find_expired(nodes, at=103.0) == []
    assert liveness.find_expired(nodes, at=132.9) == []
    assert liveness.find_expired(nodes, at=133.0) == nodes


def test_expiry_is_delayed_while_nodes_recover_from_a_shared_outage() -> None:
    liveness, nodes = LivenessTracker(timeout=3.0), [f"n{number:03}" for number in range(100)]
    for number, node_id in enumerate(nodes):
        liveness.record_heartbeat(node_id, at=100.0 if number < 30 else 104.0)
    for number, node_id in enumerate(nodes[:20]):
        liveness.record_connect(node_id, at=102.0 + number * 0.1)
    assert liveness.find_expired(nodes, at=103.1) == []
    for at in (106.8, 109.7):
        assert liveness.find_expired(nodes[20:], at=at) == []
        for node_id in nodes[30:]:
            liveness.record_heartbeat(node_id, at=at)
    assert liveness.find_expired(nodes[20:], at=110.0) == nodes[20:30], "and no longer than that"


def test_expiry_is_not_delayed_if_a_minority_of_nodes_goes_silent() -> None:
    liveness, nodes = LivenessTracker(timeout=3.0), [f"n{number:03}" for number in range(100)]
    for node_id in nodes:
        liveness.record_heartbeat(node_id, at=100.0 if node_id < "n040" else 101.0)
    assert liveness.find_expired(nodes, at=103.0) == nodes[:40]


def test_expiry_is_not_delayed_if_most_nodes_of_a_small_cluster_go_silent() -> None:
    liveness, nodes = LivenessTracker(timeout=3.0), [f"n{number:03}" for number in range(10)]
    for node_id in nodes:
        liveness.record_connect(node_id, at=100.0)
    liveness.record_heartbeat(nodes[0], at=102.5)
    assert liveness.find_expired(nodes, at=103.0) == nodes[1:]


def test_expiry_is_delayed_if_the_leader_is_isolated_from_all_nodes() -> None:
    """They do not die within one heartbeat: it is the leader's firewall or cable."""
    liveness = LivenessTracker(timeout=3.0)
    liveness.record_connect("n1", at=100.0)
    liveness.record_connect("n2", at=100.9)
    assert liveness.find_expired(["n1", "n2"], at=103.0 + ISOLATION_GRACE - 0.1) == []
    assert liveness.find_expired(["n1", "n2"], at=104.0 + ISOLATION_GRACE) == ["n1", "n2"]


def test_isolation_grace_does_not_apply_with_only_one_other_node() -> None:
    liveness = LivenessTracker(timeout=3.0)
    liveness.record_connect("n1", at=100.0)
    assert liveness.find_expired(["n1"], at=103.0) == ["n1"]


def test_announced_absence_is_stored_until_the_node_reconnects_or_is_down() -> None:
    snapshot = put(
        EMPTY_SNAPSHOT,
        Put(object=new_cluster()),
        Put(object=Node(id="n1")),
    )
    assert announced_absences(snapshot) == {}
    gone = put(snapshot, *plan_absence(snapshot, "n1", seconds=30.0))
    assert announced_absences(gone) == {"n1": 30.0}
    assert plan_absence(gone, "n1", seconds=30.0) == []
    assert plan_absence(gone, "unknown", seconds=30.0) == []
    assert announced_absences(put(gone, *plan_node_updates(gone, {"n1": HELLO}, []))) == {}
    assert announced_absences(put(gone, *plan_node_updates(gone, {}, ["n1"]))) == {}


def test_node_transitions_are_logged_and_summarized_if_there_are_many() -> None:
    nodes = [
        Put(object=Node(id=f"n{number:02}", status=NodeStatus(state=NodeState.READY, addr="10.0.0.9")))
        for number in range(30)
    ]
    snapshot = put(EMPTY_SNAPSHOT, *nodes)
    lost = plan_node_updates(snapshot, {}, ["n01"])
    [line] = describe_node_transitions(snapshot, lost)
    assert mentions(line, "n01", "10.0.0.9", "down", "heartbeat failure")
    back = put(snapshot, *lost)
    [line] = describe_node_transitions(back, plan_node_updates(back, {"n01": HELLO}, []))
    assert mentions(line, HELLO.description.hostname, "10.0.0.1", "ready")
    assert describe_node_transitions(snapshot, plan_node_updates(snapshot, {"n02": HELLO}, [])) == [], (
        "only its description changed"
    )
    crowd = describe_node_transitions(snapshot, plan_node_updates(snapshot, {}, sorted(snapshot.nodes)))
    assert len(crowd) == 11
    assert mentions(crowd[-1], 20)


def test_hello_marks_the_node_ready_and_stores_its_description() -> None:
    snapshot = put(EMPTY_SNAPSHOT, Put(object=Node(id="n1")))
    snapshot = put(snapshot, *plan_node_updates(snapshot, {"n1": HELLO}, []))
    node = snapshot.nodes["n1"]
    assert (node.status, node.description, node.data_path_addr) == (
        NodeStatus(state=NodeState.READY, addr="10.0.0.1"),
        HELLO.description,
        "10.1.0.1",
    )
    assert node.spec.availability is Availability.DRAIN
    assert plan_node_updates(snapshot, {"n1": HELLO}, []) == []


def test_a_node_keeps_its_volumes_until_its_engine_has_listed_them_again() -> None:
    volumes = {"uploads": VolumeKind.SHARED}
    node = Node(id="n1", description=NodeDescription(named_volumes=volumes))
    snapshot = put(EMPTY_SNAPSHOT, Put(object=node))
    snapshot = put(snapshot, *plan_node_updates(snapshot, {"n1": HELLO}, []))
    assert snapshot.nodes["n1"].description.named_volumes == volumes


def test_only_a_first_hello_sets_the_availability() -> None:
    seen = Node(id="n1", status=NodeStatus(state=NodeState.DOWN))
    snapshot = put(EMPTY_SNAPSHOT, Put(object=seen))
    snapshot = put(snapshot, *plan_node_updates(snapshot, {"n1": HELLO}, []))
    assert snapshot.nodes["n1"].spec.availability is Availability.ACTIVE


def test_expired_node_is_marked_down_with_its_address_unless_it_reconnected() -> None:
    snapshot = put(
        EMPTY_SNAPSHOT, Put(object=Node(id="n1", status=NodeStatus(state=NodeState.READY, addr="a")))
    )
    snapshot = put(snapshot, *plan_node_updates(snapshot, {}, ["n1"]))
    assert snapshot.nodes["n1"].status == NodeStatus(
        state=NodeState.DOWN, message="heartbeat failure", addr="a"
    )
    assert plan_node_updates(snapshot, {}, ["n1", "gone"]) == []
    back = put(snapshot, *plan_node_updates(snapshot, {"n1": HELLO}, ["n1"]))
    assert back.nodes["n1"].status.state is NodeState.READY


def test_demoted_manager_keeps_its_role_until_it_leaves_raft() -> None:
    assert effective_role(Node(id="n", spec=NodeSpec(role=Role.WORKER), member=RaftMember())) is Role.MANAGER
    assert effective_role(Node(id="n", spec=NodeSpec(role=Role.WORKER))) is Role.WORKER
    assert effective_role(Node(id="n", spec=NodeSpec(role=Role.MANAGER))) is Role.MANAGER


def test_tasks_are_orphaned_in_batches() -> None:
    snapshot = put(EMPTY_SNAPSHOT, Put(object=Service(id="s", spec=ServiceSpec(name="s"))))
    tasks = [
        Task(id=f"t{one}", service_id="s", template_version=1, slot=one + 1, node_id="n1") for one in range(5)
    ]
    snapshot = put(snapshot, *(Put(object=task) for task in tasks))
    snapshot = put(snapshot, *plan_orphaned_tasks(snapshot, ["n1"], limit=3))
    assert sum(task.state is TaskState.ORPHANED for task in snapshot.tasks.values()) == 3
    snapshot = put(snapshot, *plan_orphaned_tasks(snapshot, ["n1"], limit=3))
    assert plan_orphaned_tasks(snapshot, ["n1"], limit=3) == []


# -- reports -------------------------------------------------------------------------------------------------
def running(message: str = "") -> TaskStatus:
    return TaskStatus(state=TaskState.RUNNING, timestamp=1, message=message)


def one_task() -> Snapshot:
    snapshot = put(EMPTY_SNAPSHOT, Put(object=Service(id="s", spec=ServiceSpec(name="s"))))
    status = TaskStatus(state=TaskState.STARTING)
    return put(
        snapshot,
        Put(object=Task(id="t", service_id="s", template_version=1, slot=1, node_id="n1", status=status)),
    )


def test_status_is_accepted_only_from_the_tasks_node_and_never_moves_backward() -> None:
    snapshot = one_task()
    assert plan_status_changes(snapshot, {"t": ("n1", running())}) == [TaskChange(id="t", status=running())]
    for node_id, task_id, state in (
        ("n2", "t", TaskState.RUNNING),
        ("n1", "other", TaskState.RUNNING),
        ("n1", "t", TaskState.READY),
        ("n1", "t", TaskState.ASSIGNED),
        ("n1", "t", TaskState.ORPHANED),
    ):
        assert plan_status_changes(snapshot, {task_id: (node_id, TaskStatus(state=state))}) == []
    snapshot = put(snapshot, *plan_status_changes(snapshot, {"t": ("n1", running())}))
    assert plan_status_changes(snapshot, {"t": ("n1", running())}) == []
    assert plan_status_changes(snapshot, {"t": ("n1", running("healthy"))}) != []


def test_empty_terminal_status_does_not_overwrite_the_stored_error() -> None:
    failed = TaskStatus(state=TaskState.FAILED, timestamp=5, message="started", err="task: non-zero exit (1)")
    snapshot = put(one_task(), TaskChange(id="t", status=failed))
    assert plan_status_changes(snapshot, {"t": ("n1", TaskStatus(state=TaskState.FAILED, timestamp=9))}) == []
    assert plan_status_changes(snapshot, {"t": ("n1", replace(failed, err="task: non-zero exit (2)"))}) != []


def test_long_status_message_is_truncated() -> None:
    [change] = plan_status_changes(one_task(), {"t": ("n1", running("x" * 100_000))})
    assert isinstance(change, TaskChange)
    assert change.status == running("x" * MAX_STATUS_TEXT_LENGTH)


def test_status_queue_is_fifo_and_keeps_the_latest_report_of_each_task() -> None:
    reports = StatusQueue()
    for number in range(MAX_BATCH_SIZE + 10):
        reports.add("n1", f"t{number}", running())
    reports.add("n1", "t0", running("later"))
    taken = reports.take_batch()
    assert len(taken) == MAX_BATCH_SIZE
    assert taken["t0"] == ("n1", running("later"))
    assert len(reports) == 10
    reports.add("n1", "t1", running("newest"))
    reports.requeue(taken)
    assert len(reports) == MAX_BATCH_SIZE + 10
    assert reports.take_batch()["t1"] == ("n1", running("newest"))
