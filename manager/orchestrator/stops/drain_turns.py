"""The order in which services with a disruption budget leave several draining nodes. Pure.

A replica with a sticky volume stays down until its node is reactivated, and administrators reactivate a node
once it is empty. If two services spent their budgets on different nodes, neither node would ever empty. All
services therefore rank the nodes alike. This only orders stops; the budget still decides on each one.
"""

from collections.abc import Iterable

from manager.data.volumes import get_pinned_volumes_with_sidecars
from manager.orchestrator.context import Slots
from manager.orchestrator.stops.primary_order import sort_primary_last
from manager.queries.availability.disruption import find_budget, is_running
from manager.queries.availability.roles import is_primary
from manager.store.indexes import Slot
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.states import Availability


def sort_for_stopping(snapshot: Snapshot, service: Service, slots: Slots) -> Iterable[Slot]:
    """Return the slots with the primary last, except that those on draining nodes follow the nodes' order."""
    ordered = sort_primary_last(snapshot, service, slots)
    if find_budget(snapshot, service) is None:
        return ordered
    draining = {
        slot: task.node_id
        for slot, tasks in slots.items()
        for task in tasks
        if is_running(snapshot, task) and snapshot.nodes[task.node_id].spec.availability is Availability.DRAIN
    }
    if len(set(draining.values())) < 2:
        return ordered
    started = _find_awaited_nodes(snapshot)

    def rank(node_id: Id) -> tuple[bool, bool, Id]:
        if node_id in started:
            return False, False, node_id  # roles can change, but this order must not
        return True, any(is_primary(snapshot, task) for task in snapshot.tasks_on(node_id).values()), node_id

    ranks = {node_id: rank(node_id) for node_id in set(draining.values())}
    in_turn = iter(sorted(filter(draining.__contains__, ordered), key=lambda slot: ranks[draining[slot]]))
    return [next(in_turn) if slot in draining else slot for slot in ordered]


def _find_awaited_nodes(snapshot: Snapshot) -> set[Id]:
    """Return the nodes that hold the data of a stopped replica of any service with a budget."""
    return {
        snapshot.volumes[name].primary_node
        for service in snapshot.services.values()
        if find_budget(snapshot, service) is not None
        for task in snapshot.tasks_of(service.id).values()
        if task.is_desired and not task.node_id
        for name in get_pinned_volumes_with_sidecars(snapshot, task)
        if name in snapshot.volumes
    }
