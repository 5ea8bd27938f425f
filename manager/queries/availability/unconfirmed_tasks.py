"""Detection of tasks that may be running on nodes that have not reconnected since a forced recovery. Pure.

A recovered cluster resumes from one manager's disk, which may predate a task's replacement on another node.
That replacement keeps running unnoticed until its node reconnects, so a stateful task must not be started in
the meantime.
"""

from collections.abc import Mapping, Sequence

from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Task
from shoal_common.api.specs import SECOND
from shoal_common.api.states import NodeState, TaskState

AWAITING_RECONNECT_MESSAGE = "has not come back since the swarm was recovered"
"""Status message of a node that has not reconnected since a recovery.

Do not change the text: it is persisted, and compared by nodes of all versions.
"""
_MAX_LISTED_NODES = 3


def is_awaiting_reconnect(node: Node) -> bool:
    """Return True if the node has not reconnected since the recovery and is not yet marked down."""
    return node.status.message == AWAITING_RECONNECT_MESSAGE and node.status.state is NodeState.READY


def get_reconnect_timeouts(snapshot: Snapshot) -> Mapping[Id, float]:
    """Return the reconnect timeout, in seconds, of each node that has not reconnected since the recovery."""
    nodes = (
        node
        for node in snapshot.nodes.values()
        if node.status.restart_window and node.status.message == AWAITING_RECONNECT_MESSAGE
    )
    return {node.id: node.status.restart_window / SECOND for node in nodes}


def find_unconfirmed_nodes(snapshot: Snapshot) -> Sequence[Node]:
    """Return the nodes that have not reconnected since the recovery."""
    if not snapshot.recovered_at:
        return ()
    return [node for node in snapshot.nodes.values() if is_awaiting_reconnect(node)]


def format_unconfirmed_reason(nodes: Sequence[Node]) -> str:
    """Return the status message for a task that is blocked on these nodes."""
    names = sorted(node.called for node in nodes)
    if len(names) <= _MAX_LISTED_NODES:
        where = " or ".join(names)
    else:
        where = f"one of {len(names)} nodes"
    verb = "has" if len(names) == 1 else "have"
    return (
        f"the task may still be running on {where}, which {verb} not reconnected since the swarm was "
        "recovered"
    )


def may_have_unconfirmed_task(snapshot: Snapshot, task: Task) -> bool:
    """Return True if an unconfirmed node may be running an unknown task in this task's slot.

    That is ruled out if another task in the slot is running on a reconnected node, or was shut down there
    after the recovery.
    """
    service = snapshot.services.get(task.service_id)
    # Global tasks are never rescheduled to another node, and services created after the recovery have no
    # earlier tasks.
    if not task.slot or service is None or service.created_at > snapshot.recovered_at:
        return False
    assert snapshot.cluster is not None
    recovery_index = snapshot.cluster.recoveries[-1].index
    for other in snapshot.tasks_of_slot(task.service_id, task.slot):
        node = snapshot.nodes.get(other.node_id)
        if other.id == task.id or node is None or is_awaiting_reconnect(node):
            continue
        if TaskState.STARTING <= other.state <= TaskState.RUNNING and node.status.state is NodeState.READY:
            return False
        # The task ran until the recovered cluster stopped it, so it had not been replaced.
        if other.state is TaskState.SHUTDOWN and other.version > recovery_index:
            return False
    return True
