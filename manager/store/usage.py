"""Per-node resource usage index for scheduler filters and spreading, maintained by `apply`."""

from collections import Counter, defaultdict
from collections.abc import Mapping

from msgspec import Struct

from manager.store.tables import Map
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Task, Template
from shoal_common.api.states import TaskState

HostPort = tuple[str, int, str]
"""(protocol, published port, host address). An empty address means all addresses."""


class Usage(Struct, frozen=True, kw_only=True, gc=False):
    """Resource usage of one node. A task holds resources from assignment until it terminates.

    `tasks` and `per_service` exclude tasks that are being shut down.
    """

    nano_cpus: int = 0
    memory_bytes: int = 0
    generic: Map[str, int] = Map()
    """Reserved generic resources by kind, such as `gpu` or `fpga`."""
    named_counts: Map[tuple[str, str], int] = Map()
    """Named generic resources in use. These are also counted in `generic`."""
    port_counts: Map[HostPort, int] = Map()
    tasks: int = 0
    per_service: Map[Id, int] = Map()

    @property
    def named(self) -> frozenset[tuple[str, str]]:
        """Named generic resources in use, as (kind, value) pairs."""
        return frozenset(self.named_counts)

    @property
    def host_ports(self) -> frozenset[HostPort]:
        return frozenset(self.port_counts)


NO_USAGE = Usage()


GPU = "gpu"
"""Device request capability, and the generic resource kind that such a request consumes."""


def count_requested_gpus(template: Template) -> int:
    """Return the number of GPUs that a task needs.

    A request for all GPUs counts as one, because the node's GPU count is unknown here.
    """
    gpus = 0
    for request in template.device_requests:
        if any(GPU in capabilities for capabilities in request.capabilities):
            gpus += len(request.device_ids) or max(1, request.count)
    return gpus


def count_free_generic_resources(node: Node, usage: Usage) -> dict[str, int]:
    """Return the node's free generic resource count by kind."""
    available: Counter[str] = Counter()
    for resource in node.description.resources.generic_resources:
        discrete, named = resource.discrete_resource_spec, resource.named_resource_spec
        if discrete is not None:
            available[discrete.kind] += discrete.value
        if named is not None:
            available[named.kind] += 1
    for kind, count in usage.generic.items():
        available[kind] -= count
    return available


# -- task predicates -----------------------------------------------------------------------------------------
def holds_resources(task: Task) -> bool:
    """Return True if the task has been assigned and its node has not reported a terminal state.

    A node ID alone is not enough: global tasks have one before they are assigned.
    """
    return bool(task.node_id) and TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING


def counts_as_replica(task: Task) -> bool:
    """Return True unless the task is being shut down. Used for spreading and max-replicas."""
    return task.is_desired


# -- drafts --------------------------------------------------------------------------------------------------
class UsageDraft:
    """Mutable usage of the nodes that a change set touches."""

    __slots__ = ("_base", "_drafts")

    def __init__(self, base: Map[Id, Usage]) -> None:
        self._base = base
        self._drafts: dict[Id, _NodeDraft] = {}

    def add(self, task: Task, template: Template) -> None:
        """Add the task's resources, if it holds any."""
        if holds_resources(task):
            self._open_node(task.node_id).adjust(task, template, 1)

    def subtract(self, task: Task, template: Template) -> None:
        """Subtract the task's resources. `task` must be the same value that was passed to `add`."""
        if holds_resources(task):
            self._open_node(task.node_id).adjust(task, template, -1)

    def _open_node(self, node_id: Id) -> _NodeDraft:
        draft = self._drafts.get(node_id)
        if draft is None:
            draft = self._drafts[node_id] = _NodeDraft(self._base.get(node_id, NO_USAGE))
        return draft

    def finish(self) -> Map[Id, Usage]:
        """Return the updated index. Nodes without tasks have no entry."""
        if not self._drafts:
            return self._base
        nodes = self._base.mutate()
        for node_id, draft in self._drafts.items():
            usage = draft.finish()
            # Omit idle nodes, so that the index equals one rebuilt from the tables.
            if draft.is_in_use:
                nodes[node_id] = usage
            else:
                nodes.pop(node_id, None)
        return nodes.finish()


class _NodeDraft:
    """Mutable usage of one node, as running totals and per-key deltas."""

    __slots__ = (
        "_base",
        "_cpus",
        "_generic",
        "_memory",
        "_named",
        "_per_service",
        "_ports",
        "_tasks",
        "is_in_use",
    )

    def __init__(self, base: Usage) -> None:
        self._base = base
        self._cpus = base.nano_cpus
        self._memory = base.memory_bytes
        self._tasks = base.tasks
        # Deltas relative to `base`.
        self._per_service: defaultdict[Id, int] = defaultdict(int)
        self._generic: defaultdict[str, int] = defaultdict(int)
        self._named: defaultdict[tuple[str, str], int] = defaultdict(int)
        self._ports: defaultdict[HostPort, int] = defaultdict(int)
        self.is_in_use = False

    def adjust(self, task: Task, template: Template, sign: int) -> None:
        """Add (`sign` = 1) or subtract (`sign` = -1) the task's resources."""
        if counts_as_replica(task):
            self._tasks += sign
            self._per_service[task.service_id] += sign
        for port in template.host_ports:
            if port.published_port:
                # Ports are reference-counted: two tasks can briefly share one, and the first to exit must not
                # free it.
                self._ports[port.protocol, port.published_port, port.host_ip] += sign
        gpus = count_requested_gpus(template)
        if gpus:
            self._generic[GPU] += sign * gpus
        for resource in task.resources:
            self._named[resource.kind, resource.value] += sign

        resources = template.spec.resources
        if resources is None or resources.reservations is None:
            return
        reserved = resources.reservations
        self._cpus += sign * reserved.nano_cpus
        self._memory += sign * reserved.memory_bytes
        for generic in reserved.generic_resources:
            discrete, named = generic.discrete_resource_spec, generic.named_resource_spec
            if discrete is not None:
                self._generic[discrete.kind] += sign * discrete.value
            if named is not None:
                # The specific values, chosen by the scheduler, are in `task.resources`.
                self._generic[named.kind] += sign

    def finish(self) -> Usage:
        base = self._base
        usage = Usage(
            nano_cpus=self._cpus,
            memory_bytes=self._memory,
            generic=_apply_deltas(base.generic, self._generic),
            named_counts=_apply_deltas(base.named_counts, self._named),
            port_counts=_apply_deltas(base.port_counts, self._ports),
            tasks=self._tasks,
            per_service=_apply_deltas(base.per_service, self._per_service),
        )
        self.is_in_use = usage != NO_USAGE
        return usage


def _apply_deltas[K](base: Map[K, int], deltas: Mapping[K, int]) -> Map[K, int]:
    """Return `base` with the deltas added, omitting keys whose count is zero."""
    if not any(deltas.values()):
        return base
    draft = base.mutate()
    for key, delta in deltas.items():
        total = base.get(key, 0) + delta
        if total:
            draft[key] = total
        else:
            draft.pop(key, None)
    return draft.finish()
