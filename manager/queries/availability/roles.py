"""Queries for the roles of a service's tasks: which is the primary, and whether several claim to be. Pure.

A task that passes the primary check claims the role. Its claim counts while it is running on a node that is
neither silent nor down, unless the leader has marked it as stale (`manager.dispatcher.primary_claims`). A
stopping task keeps its role, because it may still accept writes.
"""

from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.reports import get_reported_role
from shoal_common.api.services.roles import PRIMARY
from shoal_common.api.states import NodeState, TaskState


def get_role(snapshot: Snapshot, task: Task) -> str:
    """Return `PRIMARY`, `REPLICA`, or an empty string if the task's role is unknown or it has none."""
    role = get_reported_role(task.status)
    if not role or task.state is not TaskState.RUNNING:
        return ""
    service, node = snapshot.services.get(task.service_id), snapshot.nodes.get(task.node_id)
    if service is None or service.extensions.primary is None:
        return ""
    if node is None or node.status.state is NodeState.DOWN or node.is_silent:
        return ""
    return role


def is_primary(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task claims to be the primary, even if another task does too."""
    return get_role(snapshot, task) == PRIMARY


def list_primaries(snapshot: Snapshot, service_id: Id) -> list[Task]:
    """Return the tasks that claim to be the primary, by slot. More than one is a conflict."""
    tasks = [task for task in snapshot.tasks_of(service_id).values() if is_primary(snapshot, task)]
    return sorted(tasks, key=lambda task: (task.slot, task.id))


def get_primary(snapshot: Snapshot, service_id: Id) -> Task | None:
    """Return the service's primary, or None if no task or several tasks claim the role."""
    primaries = list_primaries(snapshot, service_id)
    return primaries[0] if len(primaries) == 1 else None
