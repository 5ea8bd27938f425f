"""Selects which task gets the traffic for an address that several tasks of a slot share. Pure.

All tasks of a stateful replica have the same address. Two of them are live while an update prepares the
replacement, and after a replica on an unreachable node was rebuilt. Nodes receive the address in only one
backend, so their forwarding entries and DNS records never conflict, whichever version they run.
"""

from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.states import TaskState


def is_backend(task: Task) -> bool:
    """Return True if the task is assigned to a node and has not terminated."""
    return bool(task.node_id) and TaskState.ASSIGNED <= task.state <= TaskState.RUNNING


def find_address_sharers(snapshot: Snapshot, task: Task) -> list[Task]:
    """Return the other backends in the task's slot that have one of its addresses."""
    if not task.attachments or not task.slot:
        return []
    return [
        other
        for other in snapshot.tasks_of_slot(task.service_id, task.slot)
        if other.id != task.id and is_backend(other) and _get_addresses(other) & _get_addresses(task)
    ]


def get_routed_addresses(snapshot: Snapshot, task: Task) -> dict[Id, str]:
    """Return the addresses whose traffic goes to this task, by network and without a prefix length."""
    taken = set[tuple[Id, str]]()
    for other in find_address_sharers(snapshot, task):
        if _get_precedence(other) > _get_precedence(task):
            taken |= _get_addresses(other)
    return {
        attachment.network_id: attachment.address.partition("/")[0]
        for attachment in task.attachments
        if attachment.address and (attachment.network_id, attachment.address) not in taken
    }


def _get_addresses(task: Task) -> set[tuple[Id, str]]:
    return {(attachment.network_id, attachment.address) for attachment in task.attachments}


def _get_precedence(task: Task) -> tuple[bool, bool, int, Id]:
    """Rank the task that is allowed to run first, then started tasks, then the newest.

    A stopping task thus keeps the address until its replacement may start, and can drain its connections.
    """
    return task.desired_state is TaskState.RUNNING, task.state >= TaskState.STARTING, task.created_at, task.id
