"""Finds a service that holds the room that a pending task needs, although it could run elsewhere. No I/O.

The scheduler never moves a running task, so diagnostics suggest the move to the user.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from manager.diagnostics.problem import Remediation
from manager.queries.lifecycle.drift import has_exclusive_storage
from manager.scheduler.explain import find_data_node_id
from manager.scheduler.feasibility_cache import is_schedulable
from manager.scheduler.filters import NodeCapacity, check_node_filters
from manager.scheduler.requirements import Requirements, build_task_requirements
from manager.scheduler.volume_affinity import VolumeAffinityResolver
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from manager.store.usage import NO_USAGE, Usage, UsageDraft, holds_resources
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Task
from shoal_common.api.states import TaskState
from shoal_common.text.suggestion import Suggestion

MAX_CANDIDATES = 5
"""Bounds the pending tasks, the nodes and the services on them that are examined. Each takes a node scan."""


def suggest_making_room(snapshot: Snapshot, task: Task) -> Remediation | None:
    """Suggest moving a service that holds the pending task's room, has no data, and fits on other nodes.

    A forced update would not do, because the scheduler may choose the same node again.
    """
    if task.state is not TaskState.PENDING or not task.status.err:
        return None
    movable = (tasks for tasks in _iter_competitors(snapshot, task) if _is_movable(snapshot, tasks[0]))
    for tasks in islice(movable, MAX_CANDIDATES):
        if _fit_elsewhere(snapshot, tasks):
            name, node = snapshot.services[tasks[0].service_id].spec.name, snapshot.nodes[tasks[0].node_id]
            return Remediation(
                code="move_service",
                text=f"Make room on {node.called} by moving {name}, which can run on another node",
                command=Suggestion("service update --constraint-add", f"node.id!={node.id}", name),
                details={"service": name, "node": node.called},
            )
    return None


def _is_movable(snapshot: Snapshot, task: Task) -> bool:
    service = snapshot.services.get(task.service_id)
    if service is None or not task.slot or task.main_task_id or service.job_status is not None:
        return False
    return not has_exclusive_storage(snapshot, service, task)


def _iter_competitors(snapshot: Snapshot, task: Task) -> Iterator[Sequence[Task]]:
    """Yield the tasks that a service has on one node, if the pending task would fit there without them."""
    requirements, affinity = _get_requirements(snapshot, task), VolumeAffinityResolver(snapshot).resolve(task)
    if not requirements.consumes_capacity or affinity.blocked_reason:
        return
    only = snapshot.tasks.get(task.main_task_id, task).node_id or find_data_node_id(snapshot, task)
    nodes = (
        node
        for node in snapshot.nodes.values()
        if only in ("", node.id)
        and _count_room(node, NO_USAGE, task, requirements.exclude_nodes(affinity.fenced))
    )
    for node in islice(nodes, MAX_CANDIDATES):
        if _count_room(node, snapshot.usage(node.id), task, requirements):
            continue  # the task waits for something else
        by_service: dict[Id, list[Task]] = {}
        for _, other in sorted(snapshot.tasks_on(node.id).items()):
            if holds_resources(other) and other.is_desired and other.service_id != task.service_id:
                by_service.setdefault(other.service_id, []).append(other)
        for tasks in by_service.values():
            usage = UsageDraft(snapshot.indexes.usage)
            for other in tasks:
                usage.subtract(other, snapshot.template_of(other))
            if _count_room(node, usage.finish().get(node.id, NO_USAGE), task, requirements):
                yield tasks


def _fit_elsewhere(snapshot: Snapshot, tasks: Sequence[Task]) -> bool:
    requirements = _get_requirements(snapshot, tasks[0])
    others = (node for node in snapshot.nodes.values() if node.id != tasks[0].node_id)
    room = (_count_room(node, snapshot.usage(node.id), tasks[0], requirements, len(tasks)) for node in others)
    return sum(room) >= len(tasks)


def _count_room(node: Node, usage: Usage, task: Task, requirements: Requirements, limit: int = 1) -> int:
    """Return how many more tasks like this one the node would accept, up to `limit`."""
    if not is_schedulable(node) or check_node_filters(requirements.node_requirements, node) is not None:
        return 0
    capacity, replicas = NodeCapacity(node, usage), usage.per_service.get(task.service_id, 0)
    for count in range(limit):
        if capacity.check_fit(requirements, replicas + count) is not None:
            return count
        capacity.reserve(requirements)
    return limit


def _get_requirements(snapshot: Snapshot, task: Task) -> Requirements:
    sidecars = find_sidecars(snapshot, task.service_id).values()
    return build_task_requirements(snapshot, snapshot.template_of(task), sidecars)
