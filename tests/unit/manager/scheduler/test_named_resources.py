"""A named generic resource is assigned to one task at a time, and is released when the task ends."""

from hypothesis import given
from hypothesis import strategies as st

from manager.scheduler.plan import schedule_tasks
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.objects import Node, NodeStatus, Service, Task
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.specs import (
    ContainerSpec,
    DiscreteResource,
    GenericResource,
    NamedResource,
    Reservations,
    Resources,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import NodeState, TaskState
from testkit.snapshots import apply_changes


def world(nodes: int, names: int, each: int) -> Snapshot:
    snapshot = EMPTY_SNAPSHOT
    for number in range(nodes):
        named = tuple(
            GenericResource(named_resource_spec=NamedResource(kind="gpu", value=f"u{one}"))
            for one in range(names)
        )
        description = NodeDescription(resources=Reservations(generic_resources=named))
        snapshot = apply_changes(
            snapshot,
            Put(
                object=Node(
                    id=f"n{number}", description=description, status=NodeStatus(state=NodeState.READY)
                )
            ),
        )
    wish = GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu", value=each))
    template = TaskSpec(
        container_spec=ContainerSpec(image="i"),
        resources=Resources(reservations=Reservations(generic_resources=(wish,))),
    )
    return apply_changes(
        snapshot, Put(object=Service(id="s1", spec=ServiceSpec(name="s1", task_template=template)))
    )


def waiting(snapshot: Snapshot, *ids: str) -> Snapshot:
    version = snapshot.services["s1"].template_version
    status = TaskStatus(state=TaskState.PENDING)
    return apply_changes(
        snapshot,
        *(
            Put(object=Task(id=one, service_id="s1", template_version=version, slot=1, status=status))
            for one in ids
        ),
    )


def placed(snapshot: Snapshot) -> Snapshot:
    done = schedule_tasks(snapshot)
    return apply_changes(snapshot, *done.changes) if done.changes else snapshot


def test_task_holds_its_named_resources_until_it_ends() -> None:
    snapshot = placed(waiting(world(1, 3, 2), "t1", "t2"))
    assert [one.value for one in snapshot.tasks["t1"].resources] == ["u0", "u1"]
    assert snapshot.tasks["t2"].node_id == ""
    snapshot = placed(apply_changes(snapshot, TaskChange(id="t1", status=TaskStatus(state=TaskState.FAILED))))
    assert [one.value for one in snapshot.tasks["t2"].resources] == ["u0", "u1"]
    assert snapshot.usage("n0").named == {("gpu", "u0"), ("gpu", "u1")}


@given(
    st.integers(1, 3),
    st.integers(0, 5),
    st.integers(1, 3),
    st.lists(st.tuples(st.booleans(), st.integers(0, 9)), max_size=12),
)
def test_named_resource_is_never_assigned_to_two_live_tasks(
    nodes: int, names: int, each: int, story: list[tuple[bool, int]]
) -> None:
    snapshot = world(nodes, names, each)
    for step, (comes, which) in enumerate(story):
        if comes:
            snapshot = placed(waiting(snapshot, f"t{step:02}"))
        elif snapshot.tasks:
            task = sorted(snapshot.tasks.values(), key=lambda one: one.id)[which % len(snapshot.tasks)]
            snapshot = placed(
                apply_changes(
                    snapshot,
                    TaskChange(id=task.id, status=TaskStatus(state=max(task.state, TaskState.FAILED))),
                )
            )
        held = [
            (task.node_id, one.value)
            for task in snapshot.tasks.values()
            if task.node_id and not task.state.is_terminal
            for one in task.resources
        ]
        assert len(held) == len(set(held))
        assert all(len(task.resources) == each for task in snapshot.tasks.values() if task.node_id)
