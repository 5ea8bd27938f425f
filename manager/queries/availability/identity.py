"""Which tasks hold the identity of a stateful replica, and where each replica lives. Pure.

A task holds its replica's identity from the moment it may start until the store records a terminal state for
it. Every proof that a task has stopped is therefore written as a terminal state: its node's report, a
failover of its volume, the removal of its node, and `service rebuild`. See docs/design/controllers.md.
"""

from collections.abc import Iterator, Sequence

from manager.data.volumes import get_pinned_volumes
from manager.store.indexes import fold_name
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import NodeState, TaskState


def holds_identity(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task is a stateful replica that may be running, or may start at any time."""
    if task.state.is_terminal or task.desired_state <= TaskState.READY:
        return False
    if task.node_id and task.node_id not in snapshot.nodes:
        return False
    return (task.is_desired or task.state >= TaskState.ASSIGNED) and snapshot.template_of(task).stateful


def is_on_down_node(snapshot: Snapshot, task: Task) -> bool:
    node = snapshot.nodes.get(task.node_id)
    return node is not None and node.status.state is NodeState.DOWN


def find_leftover_holders(snapshot: Snapshot, service: Service) -> Sequence[Task]:
    """Return the tasks of removed services with the same name that still hold a replica's identity."""
    name = fold_name(service.spec.name)
    return [
        task
        for service_id in sorted(snapshot.indexes.by_service)
        if service_id not in snapshot.services
        for _, task in sorted(snapshot.tasks_of(service_id).items())
        if holds_identity(snapshot, task) and fold_name(snapshot.template_of(task).service_name) == name
    ]


def find_lost_holders(snapshot: Snapshot, service: Service, slot: int | None = None) -> Sequence[Task]:
    """Return the tasks on down nodes that hold the identity of one replica, or by default of any replica."""
    tasks = (*snapshot.tasks_of(service.id).values(), *find_leftover_holders(snapshot, service))
    lost = (
        task
        for task in tasks
        if slot in (None, task.slot) and is_on_down_node(snapshot, task) and holds_identity(snapshot, task)
    )
    return sorted(lost, key=lambda task: (task.slot, task.id))


def iter_replica_nodes(snapshot: Snapshot, service_id: Id) -> Iterator[tuple[Task, Id]]:
    """Yield each desired task with its node or, if it is unassigned, the node that has its data."""
    for task in snapshot.tasks_of(service_id).values():
        if not task.is_desired:
            continue
        volumes = map(snapshot.volumes.get, get_pinned_volumes(snapshot, task))
        data_nodes = (volume.primary_node for volume in volumes if volume is not None and volume.has_data)
        if node_id := task.node_id or next(data_nodes, ""):
            yield task, node_id
