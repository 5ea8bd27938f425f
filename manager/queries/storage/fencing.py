"""Fencing guarantees of a lost node: whether it stops the tasks that use a volume, and how soon. Pure."""

from collections.abc import Iterator

from manager.queries.storage.volumes import get_movable_volumes
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Expect
from shoal_common.api.features import FENCING
from shoal_common.api.objects import Node, Task, Volume
from shoal_common.api.services.fencing import ON_DISCONNECT_STOP, NodeOutage, fence_timeout
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind, TaskState

DEFAULT_DRAIN_TIMEOUT = 5 * SECOND
"""Connection drain timeout of a stopping task, in nanoseconds, unless the service sets --drain-timeout."""
FENCE_MARGIN = 5 * SECOND
"""Added to the fence timeout: a deposed leader renews leases until it notices, and the watchdog polls."""


def compute_node_outage(snapshot: Snapshot, node: Node, *, at: int) -> NodeOutage:
    """Return the confirmed fence timeouts of the node's replicated volumes, and the unfenced volumes."""
    timeouts: dict[str, int] = {}
    unfenced: dict[str, str] = {}
    for _, task in sorted(snapshot.tasks_on(node.id).items()):
        # ORPHANED is set by the manager. Only a status reported by the node proves that a task has exited.
        if task.state.is_terminal and task.state is not TaskState.ORPHANED:
            continue
        for name in get_movable_volumes(snapshot, task):
            volume = snapshot.volumes.get(name)
            if volume is None or volume.replica is None or volume.primary_node != node.id:
                continue
            if timeout := _get_fence_timeout(snapshot, node, task):
                timeouts[name] = max(timeout, timeouts.get(name, 0))
            else:
                unfenced[name] = snapshot.template_of(task).service_name
    return NodeOutage(at=at, fence_timeouts=timeouts, unfenced=unfenced)


def build_outage_record(snapshot: Snapshot, node: Node, *, at: int) -> NodeOutage | None:
    """Return the outage to store when marking a node down, or None if it has no replicated volumes."""
    if snapshot.feature_level < FENCING.level:
        return None
    if not any(_iter_replicated_volumes(snapshot, node)):
        return None
    return compute_node_outage(snapshot, node, at=at)


def list_outage_preconditions(snapshot: Snapshot, node: Node) -> list[Expect]:
    """Return preconditions on the tasks that an outage record describes.

    The node's last report may be committed first, and may have removed a lease or ended a task.
    """
    replicated = {volume.id for volume in _iter_replicated_volumes(snapshot, node)}
    return [
        Expect(kind=Kind.TASK, id=task.id, base=task.version)
        for _, task in sorted(snapshot.tasks_on(node.id).items())
        if not task.state.is_terminal and replicated.intersection(get_movable_volumes(snapshot, task))
    ]


def _iter_replicated_volumes(snapshot: Snapshot, node: Node) -> Iterator[Volume]:
    return (
        one for one in snapshot.volumes.values() if one.primary_node == node.id and one.replica is not None
    )


def _get_fence_timeout(snapshot: Snapshot, node: Node, task: Task) -> int:
    """Return the task's fence timeout, or 0 if the task may keep running on a disconnected node."""
    if task.status.fence_timeout or task.state >= TaskState.RUNNING:
        return task.status.fence_timeout
    # The task was assigned just before the node was lost. If the service is unchanged since then, the node
    # can only have received the current options, and will not start the task without a lease.
    service, template = snapshot.services.get(task.service_id), snapshot.template_of(task)
    if service is None or service.extensions.on_disconnect != ON_DISCONNECT_STOP:
        return 0
    # A stored outage already reflects this check. Ignore later updates, such as a job's next run.
    if node.status.outage is None and service.updated_at > task.created_at:
        return 0
    if node.description.feature_level < FENCING.level:
        return 0
    drain_timeout = service.extensions.drain_timeout
    return fence_timeout(
        drain_timeout=DEFAULT_DRAIN_TIMEOUT if drain_timeout is None else drain_timeout,
        grace=max(template.spec.container.grace, service.spec.task_template.container.grace),
        has_pre_stop=bool(template.pre_stop),
    )
