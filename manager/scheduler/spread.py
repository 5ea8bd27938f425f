"""Spread strategy: ranks feasible nodes by placement preferences, then by load. No I/O.

Within a preference group, nodes where the service recently failed rank last. Ties are broken by the service's
task count, then total task count, then node ID.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import heapify, heappop, heappush

from manager.scheduler.filters import Filter
from manager.scheduler.node_set import NodeSet
from manager.scheduler.requirements import Requirements
from shoal_common.api.constraints import get_node_attribute
from shoal_common.api.ids import Id
from shoal_common.api.specs import NamedResource

FAILURE_THRESHOLD = 5
"""Number of failures of a service within five minutes that deprioritizes a node.

Each further multiple increases the penalty.
"""

Rank = tuple[int, int, int, Id]
"""(failure penalty, service task count, total task count, node ID). The lowest rank wins."""


class NodeScorer:
    """Checks capacity and ranks nodes for a `SpreadGroup`.

    Kept separate from the group to avoid reference cycles, which would require garbage collection.
    """

    __slots__ = (
        "consumes_capacity",
        "node_set",
        "penalties",
        "rejections",
        "replica_counts",
        "requirements",
        "service_id",
    )

    def __init__(
        self, service_id: Id, requirements: Requirements, node_set: NodeSet, failures: Mapping[Id, int]
    ) -> None:
        self.service_id = service_id
        self.requirements = requirements
        self.consumes_capacity = requirements.consumes_capacity
        self.node_set = node_set
        self.replica_counts = node_set.get_replica_counts(service_id)
        self.penalties = {
            node_id: count // FAILURE_THRESHOLD
            for node_id, count in failures.items()
            if count >= FAILURE_THRESHOLD
        }
        self.rejections: Counter[Filter] = Counter()

    def can_fit(self, node_id: Id) -> bool:
        """Return True if the next task fits on the node, and count the rejection if not.

        A rejected node is not checked again for this group.
        """
        if not self.consumes_capacity:
            return True
        failed_filter = self.node_set.get_capacity(node_id).check_fit(
            self.requirements, self.node_set.count_toward_limit(self.service_id, node_id)
        )
        if failed_filter is None:
            return True
        self.rejections[failed_filter] += 1
        return False

    def rank(self, node_id: Id) -> Rank:
        return (
            self.penalties.get(node_id, 0),
            self.replica_counts.get(node_id, 0),
            self.node_set.loads.get(node_id, 0),
            node_id,
        )


class SpreadGroup:
    """Tasks with the same template, scheduled together in one pass."""

    def __init__(
        self, service_id: Id, requirements: Requirements, node_set: NodeSet, failures: Mapping[Id, int]
    ) -> None:
        self._service_id = service_id
        self._requirements = requirements
        self._node_set = node_set
        self._scorer = NodeScorer(service_id, requirements, node_set, failures)
        self._feasible = node_set.feasibility_cache.get_feasible(requirements.node_requirements)
        self._tree: SpreadLeaf | SpreadBranch
        # Without preferences, nodes can be visited lazily.
        if requirements.preferences:
            self._tree = build_spread_tree(self._scorer, self._feasible.ids, requirements.preferences)
        else:
            self._tree = SpreadLeaf(self._scorer, node_set.iter_by_load(self._feasible))

    def assign_next(self) -> tuple[Id, tuple[NamedResource, ...]] | None:
        """Reserve the best node for the next task.

        Returns (node ID, named resources), or None if no node fits.
        """
        node_id = self._tree.pick_node()
        if node_id is None:
            return None
        named_resources = self._node_set.add_task(self._service_id, node_id, self._requirements)
        self._tree.record_assignment(node_id)
        return node_id, named_resources

    @property
    def rejections(self) -> Counter[Filter]:
        """Number of nodes rejected by each filter, including capacity filters."""
        return self._feasible.rejections + self._scorer.rejections


# -- spread tree ---------------------------------------------------------------------------------------------
class SpreadLeaf:
    """Spread tree leaf: nodes that are equivalent under all placement preferences.

    `candidates` yields the least loaded nodes first. A node with no task of the service is picked
    immediately.
    """

    __slots__ = ("_assigned", "_candidates", "_heap", "_heapified", "_scorer")

    def __init__(self, scorer: NodeScorer, candidates: Iterator[Id]) -> None:
        self._scorer = scorer
        self._candidates = candidates
        self._heap: list[Rank] = []
        self._heapified = False
        self._assigned: set[Id] = set()
        """Nodes that this group moved to a higher load bucket, and that `_candidates` may yield again."""

    def pick_node(self) -> Id | None:
        # Ranking is needed only once every node has a task of the service.
        if not self._heapified:
            node_id = self._pick_unused_node()
            if node_id is not None:
                return node_id
            heapify(self._heap)
            self._heapified = True
        while self._heap:
            node_id = heappop(self._heap)[3]
            if self._scorer.can_fit(node_id):
                return node_id
        return None

    def _pick_unused_node(self) -> Id | None:
        """Return the next unpenalized node with no task of the service, or None.

        Skipped nodes are saved for ranking later.
        """
        # Hot loop: cache attributes in locals.
        scorer, assigned, heap = self._scorer, self._assigned, self._heap
        replica_counts, penalties, loads, consumes_capacity = (
            scorer.replica_counts,
            scorer.penalties,
            scorer.node_set.loads,
            scorer.consumes_capacity,
        )
        chosen = None
        visits = 0
        for node_id in self._candidates:
            visits += 1
            if node_id in assigned or (consumes_capacity and not scorer.can_fit(node_id)):
                continue
            if node_id not in replica_counts and node_id not in penalties:
                chosen = node_id
                break
            heap.append(
                (penalties.get(node_id, 0), replica_counts.get(node_id, 0), loads.get(node_id, 0), node_id)
            )
        scorer.node_set.visits += visits
        return chosen

    def record_assignment(self, node_id: Id) -> None:
        rank = self._scorer.rank(node_id)
        if self._heapified:
            heappush(self._heap, rank)
        else:
            self._heap.append(rank)
            self._assigned.add(node_id)


class SpreadBranch:
    """Spread tree branch: partitions nodes by the value of one preference label.

    The next task goes to the subtree with the fewest tasks of the service.
    """

    __slots__ = ("_heap", "_last_picked", "_subtrees")

    def __init__(self, subtrees: Sequence[tuple[int, str, SpreadLeaf | SpreadBranch]]) -> None:
        self._subtrees = {value: subtree for _, value, subtree in subtrees}
        self._heap = [(task_count, value) for task_count, value, _ in subtrees]
        heapify(self._heap)
        self._last_picked: tuple[int, str] = (0, "")

    def pick_node(self) -> Id | None:
        while self._heap:
            # `record_assignment` pushes the subtree back. An exhausted subtree is dropped.
            task_count, value = heappop(self._heap)
            node_id = self._subtrees[value].pick_node()
            if node_id is not None:
                self._last_picked = (task_count, value)
                return node_id
        return None

    def record_assignment(self, node_id: Id) -> None:
        task_count, value = self._last_picked
        self._subtrees[value].record_assignment(node_id)
        heappush(self._heap, (task_count + 1, value))


def build_spread_tree(
    scorer: NodeScorer, node_ids: Iterable[Id], preferences: Sequence[str]
) -> SpreadLeaf | SpreadBranch:
    """Build the spread tree for the nodes, with one level per placement preference.

    As in Docker Swarm, nodes without the label form a separate group.
    """
    if not preferences:
        # Sort by rank so that nodes with no task of the service come first.
        return SpreadLeaf(scorer, iter(sorted(node_ids, key=scorer.rank)))
    label, *remaining_preferences = preferences
    nodes_by_value: dict[str, list[Id]] = {}
    for node_id in node_ids:
        value = get_node_attribute(label, scorer.node_set.feasibility_cache.nodes[node_id]) or ""
        nodes_by_value.setdefault(value, []).append(node_id)
    subtrees = []
    for value, ids in sorted(nodes_by_value.items()):
        task_count = sum(scorer.replica_counts.get(node_id, 0) for node_id in ids)
        subtrees.append((task_count, value, build_spread_tree(scorer, ids, remaining_preferences)))
    return SpreadBranch(subtrees)
