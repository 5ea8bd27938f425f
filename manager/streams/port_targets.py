"""Selects the tasks that a forwarded connection may go to. Pure."""

from typing import NamedTuple

from manager.queries.availability.roles import get_primary, get_role
from manager.store.snapshot import Snapshot
from manager.streams.stream_broker import get_node_name, is_node_lost
from shoal_common.api.errors import FailedPrecondition, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.roles import PRIMARY, ROLE_SUFFIXES
from shoal_common.api.states import TaskState
from shoal_common.text.suggestion import Suggestion


class TaskFilter(NamedTuple):
    """Narrows a service's tasks. Empty fields match all of them."""

    slot: str = ""
    """A slot number, or a node ID or hostname for a global service."""
    role: str = ""
    task_id: Id = ""


def select_port_targets(snapshot: Snapshot, service: Service, wanted: TaskFilter) -> list[Task]:
    """Return the matching tasks, best first. Raises FailedPrecondition, or Unavailable if there is none.

    The order is stable, so that a client's connections reach the same task. The newest version comes first,
    because an update will not stop it. A task selected by slot or ID need not be ready, as with `exec`.
    """
    name = service.spec.name
    if wanted.role and service.extensions.primary is None:
        raise FailedPrecondition(
            f"service {name} has no primary check, so its tasks have no roles. Use `{name}` or `{name}.SLOT`",
            code="no_primary_check",
            service=name,
        )
    if any(network.target == "host" for network in service.spec.task_template.networks):
        raise FailedPrecondition(
            f"service {name} uses the host's network, where a port can belong to any process. Connect to "
            "the node directly, or use `ssh -L`",
            code="host_network",
            service=name,
        )
    tasks = [task for task in snapshot.tasks_of(service.id).values() if _matches(snapshot, task, wanted)]
    if not tasks:
        state = "running" if wanted.slot or wanted.task_id else "ready"
        subject = f"{name}.{wanted.slot}" if wanted.slot else name + ROLE_SUFFIXES.get(wanted.role, "")
        problem = (
            f"task {wanted.task_id} is not running" if wanted.task_id else f"{subject} has no {state} task"
        )
        raise Unavailable(
            f"{problem}. Run `{Suggestion('service why', name)}` for details",
            code="no_ready_task",
            service=name,
        )
    return sorted(
        tasks,
        key=lambda task: (
            not task.is_ready,
            bool(task.canary_of),
            -task.template_version,
            task.slot,
            task.id,
        ),
    )


def _matches(snapshot: Snapshot, task: Task, wanted: TaskFilter) -> bool:
    if not task.is_desired or task.status.container is None or is_node_lost(snapshot, task.node_id):
        return False
    if wanted.task_id and task.id != wanted.task_id:
        return False
    slots = (str(task.slot),) if task.slot else (task.node_id, get_node_name(snapshot, task.node_id))
    if wanted.slot and wanted.slot not in slots:
        return False
    if wanted.role and get_role(snapshot, task) != wanted.role:
        return False
    # If several tasks claim to be the primary, none of them gets connections.
    if wanted.role == PRIMARY and get_primary(snapshot, task.service_id) is None:
        return False
    if wanted.slot or wanted.task_id:
        return TaskState.STARTING <= task.state <= TaskState.RUNNING
    return task.is_ready
