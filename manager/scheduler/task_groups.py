"""Selects one node for services that must run together because they share new data. No I/O.

The data is created before any task exists, so the choice cannot be left to the scheduling pass. It uses the
same filters, applied to all of the group's tasks at once.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from manager.scheduler.feasibility_cache import is_schedulable
from manager.scheduler.filters import Filter, NodeCapacity, check_node_filters, format_scheduling_error
from manager.scheduler.requirements import Requirements, build_requirements, require_lans
from manager.store.snapshot import Snapshot
from manager.store.tables import Map
from manager.store.templates import build_task_template
from manager.store.usage import NO_USAGE, Usage, UsageDraft
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ServiceSpec, replica_count
from shoal_common.api.stacks.project_data import GroupPlacement
from shoal_common.api.states import Kind

MAX_SIMULATED_REPLICAS = 100
"""Replicas of one service that count toward the choice. Bounds the work for each node."""


class TaskGroup(NamedTuple):
    """Services that must share a node."""

    services: Sequence[tuple[ServiceSpec, Extensions]]
    candidates: Sequence[Id]


def place_task_groups(snapshot: Snapshot, groups: Sequence[TaskGroup]) -> list[GroupPlacement]:
    """Return a node for each group, or the reason that none has room for one task of every service.

    The node that fits the most replicas wins, then the one with the fewest tasks. Earlier groups reduce the
    capacity for later ones.
    """
    usage = _usage_without(snapshot, (spec.name for group in groups for spec, _ in group.services))
    placed: dict[Id, list[Requirements]] = {}
    results = []
    for group in groups:
        templates = [(build_task_template(spec, extensions), spec) for spec, extensions in group.services]
        demands = [
            (require_lans(snapshot, build_requirements(template), template), replica_count(spec))
            for template, spec in templates
        ]
        rejections: Counter[Filter] = Counter()
        options = []
        for node in filter(None, map(snapshot.nodes.get, group.candidates)):
            node_usage, earlier = usage.get(node.id, NO_USAGE), placed.get(node.id, [])
            capacity = NodeCapacity(node, node_usage)
            for requirements in earlier:
                capacity.reserve(requirements)
            tasks = _fit_tasks(node, capacity, demands)
            if isinstance(tasks, Filter):
                rejections[tasks] += 1
            else:
                rank = (-len(tasks), node_usage.tasks + len(earlier), node.description.hostname, node.id)
                options.append((rank, node.id, tasks))
        if not options:
            results.append(GroupPlacement(error=format_scheduling_error(rejections)))
            continue
        _, node_id, tasks = min(options, key=lambda option: option[0])
        placed.setdefault(node_id, []).extend(tasks)
        results.append(GroupPlacement(node_id=node_id))
    return results


def _fit_tasks(
    node: Node, capacity: NodeCapacity, demands: Sequence[tuple[Requirements, int]]
) -> list[Requirements] | Filter:
    """Return the tasks that fit on the node, or the filter that rejects a service's first task."""
    if not is_schedulable(node):
        return Filter.READY
    tasks = []
    for requirements, _ in demands:
        rejection = check_node_filters(requirements.node_requirements, node)
        if rejection is None:
            rejection = capacity.check_fit(requirements, 0)
        if rejection is not None:
            return rejection
        capacity.reserve(requirements)
        tasks.append(requirements)
    for requirements, replicas in demands:
        for count in range(1, min(replicas, MAX_SIMULATED_REPLICAS)):
            if capacity.check_fit(requirements, count) is not None:
                break
            capacity.reserve(requirements)
            tasks.append(requirements)
    return tasks


def _usage_without(snapshot: Snapshot, service_names: Iterable[str]) -> Map[Id, Usage]:
    """Return the nodes' usage without the tasks of these services, which the deployment replaces."""
    usage = UsageDraft(snapshot.indexes.usage)
    for name in set(service_names):
        if service := snapshot.get_by_name(Kind.SERVICE, name):
            for task in snapshot.tasks_of(service.id).values():
                usage.subtract(task, snapshot.template_of(task))
    return usage.finish()
