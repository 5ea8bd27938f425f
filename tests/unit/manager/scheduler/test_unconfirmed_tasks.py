"""After a forced recovery, a task that writes data waits for nodes that may still be running its slot."""

from msgspec.structs import replace

from manager.recovery.recovery import plan_forced_recovery
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.objects import NodeStatus, Service, Task
from shoal_common.api.operations.recoveries import Recovery
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.specs import ContainerSpec, Mount, Placement, ServiceSpec, TaskSpec
from shoal_common.api.states import NodeState, TaskState
from testkit.snapshots import apply_changes, new_cluster
from tests.unit.manager.scheduler.scheduler_helpers import after, node, placed, places, waiting, why

DATA = Mount(type="volume", source="data", target="/data")


def recovered(*, mount: Mount = DATA, constraint: str = "") -> Snapshot:
    """`m` went on alone.

    Its log has the task in slot 1 on itself, and that had ended when it started again.
    """
    template = TaskSpec(
        container_spec=ContainerSpec(image="x", mounts=(mount,)),
        placement=Placement(constraints=(constraint,) if constraint else ()),
    )
    service = Service(id="s1", spec=ServiceSpec(name="s1", task_template=template))
    snapshot = after(Put(object=new_cluster()), node("m"), node("w"), Put(object=service))
    snapshot = after(Put(object=task(snapshot, "before", TaskState.RUNNING, "m")), snapshot=snapshot)
    snapshot = apply_changes(
        snapshot, *plan_forced_recovery(snapshot, local_id="m", addr="m:2377", data_path_addr="", at=5), at=5
    )
    return ended(snapshot, "before", TaskState.FAILED)


def task(snapshot: Snapshot, task_id: str, state: TaskState, node_id: str = "") -> Task:
    version = snapshot.services["s1"].template_version
    return Task(
        id=task_id,
        service_id="s1",
        slot=1,
        node_id=node_id,
        template_version=version,
        status=TaskStatus(state=state),
    )


def ended(snapshot: Snapshot, task_id: str, state: TaskState) -> Snapshot:
    row, status = (
        snapshot.tasks[task_id],
        TaskStatus(state=state, container=ContainerStatus(container_id="c")),
    )
    return apply_changes(snapshot, Put(object=replace(row, status=status), base=row.version), at=6)


def with_next(snapshot: Snapshot) -> Snapshot:
    """The next task of the slot looks for a node."""
    return placed(apply_changes(snapshot, Put(object=task(snapshot, "next", TaskState.PENDING)), at=7))


def heard(snapshot: Snapshot, state: NodeState) -> Snapshot:
    """`w` is back, or was given up."""
    row = snapshot.nodes["w"]
    return apply_changes(
        snapshot, Put(object=replace(row, status=NodeStatus(state=state)), base=row.version), at=8
    )


def test_task_waits_for_an_unconfirmed_node_and_reports_the_reason() -> None:
    snapshot = with_next(recovered())
    assert snapshot.tasks["next"].node_id == ""
    assert why(snapshot) == (
        "no suitable node (the task may still be running on host-w, which has not reconnected since the swarm was recovered)"
    )
    for state in (NodeState.READY, NodeState.DOWN):
        assert placed(heard(snapshot, state)).tasks["next"].node_id


def test_task_does_not_wait_if_it_writes_no_data_or_cannot_run_on_the_unconfirmed_node() -> None:
    read_only = replace(DATA, read_only=True)
    for snapshot in (
        recovered(mount=read_only),
        recovered(mount=Mount(type="tmpfs", target="/tmp")),
        recovered(constraint="node.hostname==host-m"),
    ):
        assert with_next(snapshot).tasks["next"].node_id


def test_task_that_ran_after_the_recovery_is_replaced_immediately() -> None:
    """An update, or a move to another node, does not interrupt a service."""
    snapshot = recovered(mount=Mount(type="bind", source="/mnt/data", target="/data"))
    alive = apply_changes(snapshot, Put(object=task(snapshot, "alive", TaskState.RUNNING, "m")), at=6)
    assert with_next(alive).tasks["next"].node_id
    assert with_next(ended(alive, "alive", TaskState.SHUTDOWN)).tasks["next"].node_id


def test_service_created_after_the_recovery_starts_immediately() -> None:
    snapshot = recovered()
    made = Service(
        id="s2", spec=ServiceSpec(name="s2", task_template=snapshot.services["s1"].spec.task_template)
    )
    snapshot = apply_changes(snapshot, Put(object=made), at=9)
    assert sum(places(placed(waiting(snapshot, 2, "s2")), "s2").values()) == 2


def test_task_does_not_wait_in_a_cluster_that_was_never_recovered() -> None:
    snapshot = recovered()
    assert snapshot.cluster is not None
    assert snapshot.cluster.recoveries == (
        Recovery(at=5, index=snapshot.cluster.recoveries[0].index, node_id="m", excluded_managers={}),
    )
    never = apply_changes(
        snapshot, Put(object=replace(snapshot.cluster, recoveries=()), base=snapshot.cluster.version), at=6
    )
    assert with_next(never).tasks["next"].node_id
