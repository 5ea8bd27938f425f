"""Start conditions of stateful replicas: at most one task per identity, and ordered start. Pure.

A replica's new task may be prepared at any time, but starts only when `StartGate` allows it. The two places
that let a task start, `new_tasks.create` and `slots._start_if_due`, both ask the gate, so the
rule does not depend on why the task is replaced. `manager.queries.availability.identity` defines who holds an
identity.

Ordered start instead delays the creation of a replica's first task. Preparing it would create its volumes,
and so make it look like a replica that has run before.
"""

from collections.abc import Sequence
from functools import cached_property

from manager.data.volumes import get_slot_pinned_volumes
from manager.queries.availability.identity import find_leftover_holders, holds_identity
from manager.queries.lifecycle.drift import (
    get_placement_constraints,
    is_node_down,
    is_task_unreachable,
    may_be_running,
)
from manager.store.snapshot import Snapshot
from shoal_common.api.constraints import matches_constraints
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.specs import replica_count
from shoal_common.api.states import Availability, NodeState, TaskState


class StartGate:
    """Decides which replicas of one stateful service may start a task, for one snapshot."""

    def __init__(self, snapshot: Snapshot, service: Service) -> None:
        self._snapshot = snapshot
        self._service = service

    def find_holder(self, slot: int) -> Task | None:
        """Return a task that must stop before the replica starts another one, or None."""
        tasks = self._snapshot.tasks_of_slot(self._service.id, slot)
        holders = (
            *(task for task in tasks if holds_identity(self._snapshot, task) or self._is_adopted(task)),
            *(task for task in self._leftovers if task.slot == slot),
            *self._renumbered,
        )
        return next(iter(holders), None)

    def _is_adopted(self, task: Task) -> bool:
        """Return True for a running task from before the service became stateful, whose data it adopts."""
        return (
            task.desired_state > TaskState.READY
            and may_be_running(self._snapshot, task)
            and not self._snapshot.template_of(task).stateful
        )

    @cached_property
    def _leftovers(self) -> Sequence[Task]:
        return find_leftover_holders(self._snapshot, self._service)

    @cached_property
    def _renumbered(self) -> Sequence[Task]:
        """Running tasks of slots above the replica count, from before the service became stateful."""
        count, tasks = replica_count(self._service.spec), self._snapshot.tasks_of(self._service.id)
        return [task for _, task in sorted(tasks.items()) if task.slot > count and self._is_adopted(task)]


def count_startable_replicas(snapshot: Snapshot, service: Service) -> int:
    """Return the highest slot that may get a task.

    While a node is joining, a new replica waits rather than share a node, because its volume would keep it
    there. The wait is bounded: a node that does not connect is marked down.
    """
    highest = count_ordered_replicas(snapshot, service)
    nodes = list_candidate_nodes(snapshot, service)
    connected = sum(node.status.state is NodeState.READY for node in nodes)
    if connected == len(nodes):
        return highest
    return min(highest, max(connected, _find_highest_existing(snapshot, service)))


def list_candidate_nodes(snapshot: Snapshot, service: Service) -> Sequence[Node]:
    """Return the active nodes, connected or still joining, that satisfy the service's constraints."""
    constraints = get_placement_constraints(service.spec.task_template.placement)
    return [
        node
        for node in snapshot.nodes.values()
        if not is_node_down(node)
        and node.spec.availability is Availability.ACTIVE
        and matches_constraints(constraints, node)
    ]


def count_ordered_replicas(snapshot: Snapshot, service: Service) -> int:
    """Return the highest slot that ordered start allows, or the replica count without that option.

    Only a replica's first start is ordered. A member of a quorum may need its peers to become ready again, so
    ordering restarts could deadlock.
    """
    replicas = replica_count(service.spec)
    if not service.extensions.ordered_start:
        return replicas
    highest = _find_highest_existing(snapshot, service)
    is_ready = not highest or any(
        task.is_desired and task.is_ready and not is_task_unreachable(snapshot, task)
        for task in snapshot.tasks_of_slot(service.id, highest)
    )
    return min(replicas, highest + is_ready)


def _find_highest_existing(snapshot: Snapshot, service: Service) -> int:
    slots = range(replica_count(service.spec), 0, -1)
    return next((slot for slot in slots if _has_existed(snapshot, service, slot)), 0)


def _has_existed(snapshot: Snapshot, service: Service, slot: int) -> bool:
    """Return True if the replica has data, or a task that was not scaled away."""
    if any(task.desired_state is not TaskState.REMOVE for task in snapshot.tasks_of_slot(service.id, slot)):
        return True
    template = snapshot.templates[service.id, service.template_version]
    names = get_slot_pinned_volumes(snapshot, template, service.id, slot)
    return any(name in snapshot.volumes and snapshot.volumes[name].has_data for name in names)
