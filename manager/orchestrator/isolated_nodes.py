"""Which tasks leave a node that other nodes can't reach. Pure.

Unlike a drained node, such a node may still do useful work, so a task leaves only if it loses nothing and the
scheduler has a better node for it. Otherwise, its replacement would come back, and be evicted again.
"""

from functools import cached_property

from msgspec.structs import replace

from manager.data.needs import keeps_data_on_node
from manager.data.volumes import (
    get_pinned_volumes_with_sidecars,
    stays_with_data,
)
from manager.queries.availability.retries import forbids_retry
from manager.queries.nodes.isolation import is_isolated
from manager.scheduler.feasibility_cache import FeasibilityCache
from manager.scheduler.host_affinity import HostAffinityResolver
from manager.scheduler.node_set import NodeSet
from manager.scheduler.plan import find_rejecting_nodes, make_group
from manager.scheduler.spread import NodeScorer
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from manager.store.usage import holds_resources
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.sidecars import is_one_off
from shoal_common.api.states import TaskState


class IsolatedTasks:
    """Decides for one snapshot, and shares the scheduler's view of the nodes between the tasks."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._host_affinities = HostAffinityResolver(snapshot)

    @cached_property
    def _node_set(self) -> NodeSet:
        return NodeSet(self._snapshot, FeasibilityCache.for_snapshot(self._snapshot))

    def should_move(self, task: Task, service: Service) -> bool:
        """Return True if the task is on an isolated node, and a reachable node can run its replacement."""
        snapshot = self._snapshot
        if not is_isolated(snapshot.nodes.get(task.node_id)) or not _is_repeatable(snapshot, task, service):
            return False
        group = make_group(snapshot, [replace(task, template_version=service.template_version)])
        if (
            any(map(keeps_data_on_node, (snapshot.template_of(task), *group.templates)))
            or get_pinned_volumes_with_sidecars(snapshot, task)
            or stays_with_data(snapshot, service, task.slot)
        ):
            return False
        nodes = self._node_set.feasibility_cache
        if self._host_affinities.resolve(task) in nodes.isolated:
            return False
        # A replacement that is being prepared may have taken the last room.
        for other in snapshot.tasks_of_slot(*slot_of(task)):
            is_prepared = other.desired_state is TaskState.READY and holds_resources(other)
            if is_prepared and other.created_at >= task.created_at and other.node_id not in nodes.isolated:
                return True
        excluded = nodes.isolated | nodes.silent | find_rejecting_nodes(snapshot, group.tasks[0])
        scorer = NodeScorer(service.id, group.requirements, self._node_set, {})
        feasible = nodes.get_feasible(group.requirements.node_requirements).ids
        return any(node_id not in excluded and scorer.can_fit(node_id) for node_id in feasible)


def _is_repeatable(snapshot: Snapshot, task: Task, service: Service) -> bool:
    """Return True for a replica that another task can replace without repeating work or losing a role."""
    return bool(task.slot) and not (
        service.job_status is not None
        or service.extensions.stateful
        or snapshot.template_of(task).stateful
        or is_one_off(service.spec)
        or forbids_retry(snapshot, task)
    )
