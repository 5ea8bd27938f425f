"""Cache of the schedulable nodes and of the feasible nodes for each set of requirements.

A cache is valid as long as the snapshot's node map is the same object. `FeasibilityCache.for_snapshot`
rebuilds it when the map changes.
"""

from collections import Counter

from manager.data.pins import is_draining_volumes
from manager.queries.nodes.isolation import is_isolated
from manager.scheduler.filters import Filter, check_node_filters
from manager.scheduler.requirements import NO_NODE_REQUIREMENTS, NodeRequirements
from manager.store.snapshot import Snapshot
from manager.store.tables import Map
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node
from shoal_common.api.states import Availability, NodeState

MAX_CACHE_ENTRIES = 1_000


class FeasibleNodes:
    """The nodes that satisfy a `NodeRequirements`, sorted by ID, and the rejection count for each filter."""

    __slots__ = ("id_set", "ids", "rejections")

    def __init__(self, ids: list[Id], rejections: Counter[Filter]) -> None:
        self.ids = ids
        self.id_set = frozenset(ids)
        self.rejections = rejections


class FeasibilityCache:
    def __init__(self, nodes: Map[Id, Node]) -> None:
        self.nodes = nodes
        self._schedulable_ids = sorted(node.id for node in nodes.values() if is_schedulable(node))
        self._schedulable = FeasibleNodes(
            self._schedulable_ids, Counter({Filter.READY: len(nodes) - len(self._schedulable_ids)})
        )
        self.silent = frozenset(node.id for node in nodes.values() if node.is_silent)
        """These nodes remain feasible, but a task that needs one of them waits."""
        self.isolated = frozenset(node.id for node in nodes.values() if is_isolated(node))
        """These nodes remain feasible, but get only the tasks that no other node can run."""
        self._cache: dict[NodeRequirements, FeasibleNodes] = {}

    @classmethod
    def for_snapshot(cls, snapshot: Snapshot, previous: FeasibilityCache | None = None) -> FeasibilityCache:
        """Reuse `previous` if the nodes are unchanged, otherwise build a new cache."""
        if previous is not None and previous.nodes is snapshot.nodes:
            return previous
        return cls(snapshot.nodes)

    @property
    def schedulable(self) -> FeasibleNodes:
        """All nodes that accept new tasks."""
        return self._schedulable

    def get_feasible(self, requirements: NodeRequirements) -> FeasibleNodes:
        """Return the schedulable nodes that satisfy the requirements."""
        # Most templates share `NO_NODE_REQUIREMENTS`, so try the identity check first.
        if requirements is NO_NODE_REQUIREMENTS or requirements == NO_NODE_REQUIREMENTS:
            return self._schedulable
        feasible = self._cache.get(requirements)
        if feasible is None:
            # A miss costs only one pass over the nodes, so LRU eviction is not worth it.
            if len(self._cache) >= MAX_CACHE_ENTRIES:
                self._cache.clear()
            feasible = self._cache[requirements] = self._filter_nodes(requirements)
        return feasible

    def _filter_nodes(self, requirements: NodeRequirements) -> FeasibleNodes:
        rejections = Counter(self._schedulable.rejections)
        feasible_ids = []
        for node_id in self._schedulable_ids:
            failed_filter = check_node_filters(requirements, self.nodes[node_id])
            if failed_filter is None:
                feasible_ids.append(node_id)
            else:
                rejections[failed_filter] += 1
        return FeasibleNodes(feasible_ids, rejections)


def is_schedulable(node: Node, *, is_primary: bool = False) -> bool:
    """Return True if the node accepts new tasks: it is ready and active, and its engine is responsive.

    `is_primary` means that the node holds the task's volumes, which have yet to move. A draining node then
    also qualifies.
    """
    if node.status.state is not NodeState.READY or node.description.engine_unavailable:
        return False
    return node.spec.availability is Availability.ACTIVE or (
        is_primary and (is_draining_volumes(node) or bool(node.carried))
    )
