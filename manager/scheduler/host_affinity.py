"""Selects the preferred node of a Compose project's host group (`shoal_common.api.stacks.host_groups`). Pure.

This is a preference and not a constraint: the group fails over as a whole, and a service that its data or
its constraints tie to another node still runs.
"""

from collections import Counter

from manager.data.replicas import get_project_id
from manager.data.volumes import get_slot_pinned_volumes
from manager.queries.nodes.isolation import is_isolated
from manager.scheduler.feasibility_cache import is_schedulable
from manager.scheduler.filters import check_node_filters
from manager.scheduler.requirements import build_requirements, require_lans
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task, Template
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.host_groups import find_host_groups


class HostAffinityResolver:
    """Selects each group's node once per scheduling pass."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._groups: dict[str, dict[str, frozenset[str]]] = {}
        """The group of each service, by project and service name."""
        self._nodes: dict[frozenset[str], Id] = {}

    def resolve(self, task: Task) -> Id:
        """Return the node that the task should run on, or "" if it has no preference."""
        snapshot = self._snapshot
        service = snapshot.services[task.service_id]
        if service.hook_run is not None:
            service = snapshot.services.get(service.hook_run.service_id, service)
        stack = snapshot.stacks.get(service.spec.labels.get(STACK_LABEL, ""))
        if stack is None or not stack.spec.is_project:
            return ""
        services = snapshot.services_of_stack(stack.id).values()
        if stack.id not in self._groups:
            groups = find_host_groups({other.spec.name: (other.spec, other.extensions) for other in services})
            self._groups[stack.id] = {name: group.services for group in groups for name in group.services}
        group = self._groups[stack.id].get(service.spec.name)
        if group is None:
            return ""
        if group not in self._nodes:
            self._nodes[group] = self._select_node(
                [other for other in services if other.spec.name in group], task
            )
        return "" if self._was_rejected(task, self._nodes[group]) else self._nodes[group]

    def should_stay(self, template: Template, task: Task) -> bool:
        """Return True if clients reach a project's task at its node's address, so that it should not move.

        A task that belongs to a group follows the group instead.
        """
        uses_host = template.host_ports or any(item.target == "host" for item in template.spec.networks)
        return bool(uses_host and get_project_id(self._snapshot, template)) and not self.resolve(task)

    def _select_node(self, members: list[Service], task: Task) -> Id:
        """Rank the nodes by the members that they can run, by reachability, then by those that they do run.

        Among equals, the task stays where it last ran, or else takes the node with the fewest tasks.
        """
        snapshot = self._snapshot
        nodes = [node for node in snapshot.nodes.values() if is_schedulable(node)]
        eligible = Counter(node.id for member in members for node in self._filter_nodes(member, nodes))
        running = Counter(
            other.node_id
            for member in members
            if member.id != task.service_id
            for other in snapshot.tasks_of(member.id).values()
            if other.is_desired and not other.state.is_terminal
        )
        slot_tasks = snapshot.tasks_of_slot(*slot_of(task))
        started = [other for other in slot_tasks if other.status.container is not None]
        previous = max(started, key=lambda other: other.created_at).node_id if started else ""
        return min(
            eligible,
            key=lambda node_id: (
                -eligible[node_id],
                is_isolated(snapshot.nodes[node_id]),
                -running[node_id],
                node_id != previous,
                len(snapshot.tasks_on(node_id)),
                node_id,
            ),
            default="",
        )

    def _filter_nodes(self, service: Service, nodes: list[Node]) -> list[Node]:
        """Return the nodes that the service's constraints and data allow."""
        snapshot = self._snapshot
        template = snapshot.templates[service.id, service.template_version]
        requirements = require_lans(snapshot, build_requirements(template), template).node_requirements
        volumes = map(snapshot.volumes.get, get_slot_pinned_volumes(snapshot, template, service.id, 1))
        primaries = {volume.primary_node for volume in volumes if volume is not None and volume.primary_node}
        return [
            node
            for node in nodes
            if primaries <= {node.id} and check_node_filters(requirements, node) is None
        ]

    def _was_rejected(self, task: Task, node_id: Id) -> bool:
        """Return True if the node repeatedly rejected this version, for example because it lacks a device."""
        rejections = sum(
            other.was_rejected and (other.node_id, other.template_version) == (node_id, task.template_version)
            for other in self._snapshot.tasks_of_slot(*slot_of(task))
        )
        return rejections > 1
