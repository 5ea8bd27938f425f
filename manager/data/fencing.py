"""Whether the tasks that use a volume have stopped, so that it can be used on another node. Pure.

A task has stopped if its node has reported that, or if the node is down and the task's `--on-disconnect stop`
deadline has passed. Silence proves nothing, and neither does a state that the leader has set.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from manager.data.volumes import VolumeUsers, get_movable_volumes
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Expect
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Task, Volume
from shoal_common.api.services.fencing import ON_DISCONNECT_STOP, NodeOutage, fence_timeout
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind, NodeState, TaskState
from shoal_common.api.storage.cluster_backups import LOST_NODE, PENDING_RESTORE_NODE

DEFAULT_DRAIN_TIMEOUT = 5 * SECOND
"""Connection drain timeout of a stopping task, in nanoseconds, unless the service sets --drain-timeout."""
FENCE_MARGIN = 5 * SECOND
"""Added to the fence timeout: a deposed leader renews leases until it notices, and the watchdog polls."""


class LostWriters(NamedTuple):
    """The tasks that may still write to a volume on a primary node that is down or removed."""

    node_name: str
    are_fenced: bool
    """True if all of them have a deadline."""
    delay: int
    """Nanoseconds from the loss of the node until the last deadline has passed, or 0 if none has one."""


class OutageObservation(NamedTuple):
    """When this leader first saw an outage. Deadlines count from then, so that no wall clock decides."""

    outage_at: int
    """`NodeOutage.at`, which distinguishes the outages of a node."""
    monotonic: float


def has_reported_exit(task: Task) -> bool:
    """Return True if the task's node has reported its exit, or the task was never allowed to start."""
    return task.state.is_terminal and task.state is not TaskState.ORPHANED


def is_exit_pending(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task's node can still report its exit. For other nodes, see `find_lost_writers`."""
    node = snapshot.nodes.get(task.node_id)
    return node is not None and node.status.state is not NodeState.DOWN and not task.state.is_terminal


def find_lost_writers(snapshot: Snapshot, volume: Volume) -> LostWriters | None:
    """Return the tasks whose exit the volume's primary node cannot report, or None if there are none.

    Tasks on other lost nodes don't count, because they write to copies that were already given up.
    """
    if volume.primary_node in ("", LOST_NODE, PENDING_RESTORE_NODE):
        return None
    node = snapshot.nodes.get(volume.primary_node)
    if node is None:  # its tasks may have been deleted
        return LostWriters(volume.hostname or volume.primary_node, are_fenced=False, delay=0)
    if node.status.state is not NodeState.DOWN:
        return None
    timeouts = [
        get_fence_timeout(snapshot, task)
        for task in VolumeUsers(snapshot).find_tasks(volume.id)
        if task.node_id == node.id and not has_reported_exit(task)
    ]
    if not timeouts:
        return None
    delay = max(timeouts) + FENCE_MARGIN if any(timeouts) else 0
    return LostWriters(node.called, are_fenced=all(timeouts), delay=delay)


def observe_outages(
    snapshot: Snapshot, volumes: Iterable[Volume], previous: Mapping[Id, OutageObservation], now: float
) -> Mapping[Id, OutageObservation]:
    """Like `observe_node_outages`, for the primary nodes of the volumes."""
    return observe_node_outages(snapshot, (volume.primary_node for volume in volumes), previous, now)


def observe_node_outages(
    snapshot: Snapshot, node_ids: Iterable[Id], previous: Mapping[Id, OutageObservation], now: float
) -> Mapping[Id, OutageObservation]:
    """Return an observation for each of the nodes that is silent or down.

    An outage begins with the silence, because that is when the node's leases stop. `now` is monotonic.
    """
    lost = {}
    for node in map(snapshot.nodes.get, node_ids):
        if node is None or (node.status.state is not NodeState.DOWN and not node.is_silent):
            continue
        at = node.updated_at if node.status.outage is None else node.status.outage.at
        at = node.status.silent_since or at
        seen = previous.get(node.id)
        lost[node.id] = seen if seen is not None and seen.outage_at == at else OutageObservation(at, now)
    return lost


def compute_node_outage(snapshot: Snapshot, node: Node, *, at: int) -> NodeOutage:
    """Return the confirmed fence timeouts of the node's replicated volumes, and the unfenced volumes."""
    timeouts: dict[str, int] = {}
    unfenced: dict[str, str] = {}
    for _, task in sorted(snapshot.tasks_on(node.id).items()):
        if has_reported_exit(task):
            continue
        for name in get_movable_volumes(snapshot, task):
            volume = snapshot.volumes.get(name)
            if volume is None or volume.replica is None or volume.primary_node != node.id:
                continue
            if timeout := get_fence_timeout(snapshot, task, is_recorded=node.status.outage is not None):
                timeouts[name] = max(timeout, timeouts.get(name, 0))
            else:
                unfenced[name] = snapshot.template_of(task).service_name
    return NodeOutage(at=at, fence_timeouts=timeouts, unfenced=unfenced)


def build_outage_record(snapshot: Snapshot, node: Node, *, at: int) -> NodeOutage | None:
    """Return the outage to store when marking a node down, or None if no deadline depends on it."""
    tasks = snapshot.tasks_on(node.id).values()
    has_lease = any(task.status.fence_timeout and not task.state.is_terminal for task in tasks)
    if not has_lease and not any(_iter_replicated_volumes(snapshot, node)):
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


def get_fence_timeout(snapshot: Snapshot, task: Task, *, is_recorded: bool = False) -> int:
    """Return the task's fence timeout, or 0 if the task may keep running on a disconnected node.

    `is_recorded` is True if the caller also consults the outage that was stored when the node was lost.
    """
    if task.status.fence_timeout or task.state >= TaskState.RUNNING:
        return task.status.fence_timeout
    # The task was assigned just before the node was lost. If the service is unchanged since then, the node
    # can only have received the current options, and will not start the task without a lease.
    service, template = snapshot.services.get(task.service_id), snapshot.template_of(task)
    if service is None or service.extensions.on_disconnect != ON_DISCONNECT_STOP:
        return 0
    # A stored outage already reflects this check. Ignore later updates, such as a job's next run.
    if not is_recorded and service.updated_at > task.created_at:
        return 0
    drain_timeout = service.extensions.drain_timeout
    return fence_timeout(
        drain_timeout=DEFAULT_DRAIN_TIMEOUT if drain_timeout is None else drain_timeout,
        grace=max(template.spec.container.grace, service.spec.task_template.container.grace),
        has_pre_stop=bool(template.pre_stop),
    )
