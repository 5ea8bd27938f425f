"""Replicas that can't start until a node is back. Pure.

Such a replica must not hold up the others: it takes no place in an update's parallelism, and a scale-down
doesn't stop the last serving replica in its favor.
"""

from manager.data.pins import find_own_copy, is_draining_volumes
from manager.data.volumes import get_pinned_volumes_with_sidecars
from manager.queries.availability.disruption import get_main_service
from manager.queries.availability.lost_tasks import is_held
from manager.queries.lifecycle.dependencies import creation_order
from manager.queries.lifecycle.drift import is_node_down, may_be_running
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import Availability


def waits_for_node(snapshot: Snapshot, service: Service, slot: int) -> bool:
    """Return True if the replica is held on a down node, or its data is on a down, drained or removed one.

    A paused node doesn't count, because only the update itself would have stopped a replica there.
    """
    tasks = _list_main_tasks(snapshot, service, slot)
    if any(is_held(snapshot, task) for task in tasks):
        return True
    if any(task.is_desired and may_be_running(snapshot, task) for task in tasks):
        return False
    if not (node_id := find_data_node(snapshot, service, slot)):
        return False
    node = snapshot.nodes.get(node_id)
    if node is None or is_node_down(node):
        return True
    return node.spec.availability is Availability.DRAIN and not is_draining_volumes(node)


def find_data_node(snapshot: Snapshot, service: Service, slot: int) -> Id:
    """Return the only node on which the replica can start, or "" if it doesn't stay with its data."""
    desired = (task for task in _list_main_tasks(snapshot, service, slot) if task.is_desired)
    if (task := max(desired, key=creation_order, default=None)) is None:
        return ""
    for name in get_pinned_volumes_with_sidecars(snapshot, task):
        if (volume := snapshot.volumes.get(name)) is not None and volume.primary_node:
            return volume.primary_node
    own = find_own_copy(snapshot, task)
    return "" if own is None else own[1]


def _list_main_tasks(snapshot: Snapshot, service: Service, slot: int) -> tuple[Task, ...]:
    """A sidecar waits with its main task. A global service's slots (0) wait for no other node."""
    return snapshot.tasks_of_slot(get_main_service(snapshot, service).id, slot) if slot else ()
