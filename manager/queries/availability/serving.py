"""Whether a task serves. Pure.

Routing sends requests to the tasks that rank highest here, and scaling, updates, drains and rebalancing stop
those that rank lowest. Both read `get_serving`, so the task that has the traffic is stopped last.
"""

import enum

from manager.data.replicas import get_project_id
from manager.queries.availability.readiness_checks import get_check
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Node, Task
from shoal_common.api.states import NodeState, TaskState

SHUTDOWN_MESSAGE = "the host was shut down"
"""Do not reword it: it is persisted, and `has_shut_down` compares against it."""


class Serving(enum.IntEnum):
    """How far a task serves, in ascending order."""

    NONE = 0
    FALLBACK = 1
    """The task is not ready, but gets the requests that no other task can take."""
    UNCONFIRMED = 2
    """The task served until its node stopped responding. The node may have lost only its daemon."""
    PARTIAL = 3
    """The task has closed a port, and serves its other ports."""
    FULL = 4


def get_serving(snapshot: Snapshot, task: Task) -> Serving:
    node = snapshot.nodes.get(task.node_id)
    if node is None or not task.is_desired:
        return Serving.NONE
    reported = _get_reported_serving(snapshot, task)
    if is_node_up(node):
        return reported
    if task.status.primary:
        return Serving.NONE  # it may have a successor
    if node.is_silent:
        return min(reported, Serving.UNCONFIRMED)
    may_run = not (has_shut_down(node) or node.has_left or task.status.fence_timeout)
    return Serving.UNCONFIRMED if may_run and task.is_ready else Serving.NONE


def is_serving(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task gets its full share of the requests."""
    return get_serving(snapshot, task) is Serving.FULL


def _get_reported_serving(snapshot: Snapshot, task: Task) -> Serving:
    if task.is_ready:
        return Serving.FULL
    if task.is_on_standby:
        return Serving.PARTIAL if task.is_partly_ready else Serving.FALLBACK
    is_started = TaskState.STARTING <= task.state <= TaskState.RUNNING
    if not is_started or not get_project_id(snapshot, snapshot.template_of(task)):
        return Serving.NONE
    # Compose sends traffic to any started container, but a readiness check is a request to withhold it.
    service = snapshot.services.get(task.service_id)
    has_check = service is not None and get_check(service, task.template_version) is not None
    return Serving.NONE if has_check else Serving.FALLBACK


def is_node_up(node: Node | None) -> bool:
    """Return True if the node is neither silent, down nor removed."""
    return node is not None and node.status.state is not NodeState.DOWN and not node.is_silent


def has_shut_down(node: Node) -> bool:
    return node.status.message == SHUTDOWN_MESSAGE
