"""Node state for one scheduling pass: the snapshot plus the assignments made so far.

Nodes are bucketed by load (task count). `iter_by_load` yields the least loaded nodes first without visiting
the rest, so scheduling one task is cheap at any cluster size. Assigning a task moves its node to the next
bucket.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from manager.scheduler.feasibility_cache import FeasibilityCache, FeasibleNodes
from manager.scheduler.filters import NodeCapacity
from manager.scheduler.requirements import Requirements
from manager.store.snapshot import Snapshot
from manager.store.usage import NO_USAGE, UsageDraft, counts_as_replica, holds_resources
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import NamedResource
from shoal_common.api.states import TaskState


class NodeSet:
    def __init__(
        self,
        snapshot: Snapshot,
        feasibility_cache: FeasibilityCache,
        *,
        outgoing: Collection[Task] = (),
        claims: Collection[Task] = (),
        overlapping: Collection[Task] = (),
    ) -> None:
        """`outgoing` lists running tasks that are about to be replaced.

        They still hold their resources but are ignored for spreading. `overlapping` tasks keep running
        beside their replacements for a while, so they also still count toward the replica limit. `claims` are
        exited tasks that hold their resources as if they were still stopping.
        """
        self.feasibility_cache = feasibility_cache
        self.visits = 0
        """Number of nodes evaluated, used to bound the pass."""
        self._snapshot = snapshot
        self._outgoing_ids = {task.id for task in outgoing}
        self._overlapping: dict[Id, Counter[Id]] = {}
        for task in overlapping:
            if task.id not in self._outgoing_ids:
                self._overlapping.setdefault(task.service_id, Counter())[task.node_id] += 1
        self._usage = snapshot.indexes.usage
        if outgoing or claims:
            usage = UsageDraft(self._usage)
            for task in outgoing:
                usage.subtract(task, snapshot.template_of(task))
                usage.add(replace(task, desired_state=TaskState.SHUTDOWN), snapshot.template_of(task))
            for task in claims:
                stopping = replace(
                    task, desired_state=TaskState.SHUTDOWN, status=TaskStatus(state=TaskState.RUNNING)
                )
                usage.add(stopping, snapshot.template_of(task))
            self._usage = usage.finish()
        self._loads = {node_id: usage.tasks for node_id, usage in self._usage.items() if usage.tasks}
        self._replica_counts: dict[Id, dict[Id, int]] = {}
        self._capacities: dict[Id, NodeCapacity] = {}
        self._buckets: dict[int, list[Id]] | None = None

    # -- queries ---------------------------------------------------------------------------------------------
    @property
    def loads(self) -> Mapping[Id, int]:
        """Task count by node. Nodes with no tasks are omitted."""
        return self._loads

    def get_replica_counts(self, service_id: Id) -> dict[Id, int]:
        """Return the service's task count by node, for spreading.

        A node with only overlapping tasks is listed with 0, so that nodes without any task are preferred.
        """
        replica_counts = self._replica_counts.get(service_id)
        if replica_counts is None:
            replica_counts = self._replica_counts[service_id] = self._count_replicas(service_id)
            for node_id, count in self._overlapping.get(service_id, {}).items():
                replica_counts[node_id] -= count
        return replica_counts

    def count_toward_limit(self, service_id: Id, node_id: Id) -> int:
        """Return the number of the service's tasks that count toward its maximum replicas on the node."""
        overlapping = self._overlapping.get(service_id)
        return self.get_replica_counts(service_id).get(node_id, 0) + (
            overlapping[node_id] if overlapping else 0
        )

    def _count_replicas(self, service_id: Id) -> dict[Id, int]:
        """Count by scanning the service's tasks or the nodes, whichever are fewer."""
        tasks = self._snapshot.tasks_of(service_id)
        if len(tasks) > len(self._usage):
            node_counts = (
                (node_id, usage.per_service.get(service_id)) for node_id, usage in self._usage.items()
            )
            return {node_id: count for node_id, count in node_counts if count}
        replica_counts: dict[Id, int] = {}
        for task in tasks.values():
            if holds_resources(task) and counts_as_replica(task) and task.id not in self._outgoing_ids:
                replica_counts[task.node_id] = replica_counts.get(task.node_id, 0) + 1
        return replica_counts

    def get_capacity(self, node_id: Id) -> NodeCapacity:
        capacity = self._capacities.get(node_id)
        if capacity is None:
            capacity = self._capacities[node_id] = NodeCapacity(
                self.feasibility_cache.nodes[node_id], self._usage.get(node_id, NO_USAGE)
            )
        return capacity

    # -- assignment ------------------------------------------------------------------------------------------
    def add_task(self, service_id: Id, node_id: Id, requirements: Requirements) -> tuple[NamedResource, ...]:
        """Account for a new task on the node, and return the named resources allocated to it."""
        replica_counts = self.get_replica_counts(service_id)
        replica_counts[node_id] = replica_counts.get(node_id, 0) + 1
        # Most tasks reserve nothing, so skip computing the node's capacity.
        named_resources = (
            self.get_capacity(node_id).reserve(requirements) if requirements.consumes_capacity else ()
        )
        load = self._loads.get(node_id, 0)
        self._loads[node_id] = load + 1
        if self._buckets is not None:
            self._move_to_next_bucket(self._buckets, node_id, load)
        return named_resources

    def keep_replica(self, task: Task) -> None:
        """Count an outgoing task as a replica again, because its replacement has to wait."""
        replica_counts = self.get_replica_counts(task.service_id)
        if task.id in self._outgoing_ids and counts_as_replica(task):
            self._outgoing_ids.remove(task.id)
            replica_counts[task.node_id] = replica_counts.get(task.node_id, 0) + 1

    @staticmethod
    def _move_to_next_bucket(buckets: dict[int, list[Id]], node_id: Id, load: int) -> None:
        """Move a node to the next load bucket, where `iter_by_load` may visit it again."""
        bucket = buckets.get(load, [])
        position = bisect_left(bucket, node_id)
        # A draining node is in no bucket, but can still receive tasks pinned to its volumes.
        if position < len(bucket) and bucket[position] == node_id:
            del bucket[position]
            insort(buckets.setdefault(load + 1, []), node_id)

    # -- iteration -------------------------------------------------------------------------------------------
    def iter_by_load(self, feasible: FeasibleNodes) -> Iterator[Id]:
        """Yield the feasible nodes in order of load, then ID.

        The caller may assign a task to the node just yielded, which moves it to the next bucket.
        """
        schedulable = self.feasibility_cache.schedulable
        if feasible is not schedulable and len(feasible.ids) * 4 < len(schedulable.ids):
            # Sorting a small subset is cheaper than scanning past all the other nodes.
            yield from sorted(feasible.ids, key=lambda node_id: (self._loads.get(node_id, 0), node_id))
            return
        buckets = self._get_buckets()
        # Earlier groups of the pass have left an empty bucket at each load that the nodes have passed.
        for load in [load for load, bucket in buckets.items() if not bucket]:
            del buckets[load]
        for load in _iter_loads(buckets):
            bucket = buckets[load]
            position = 0
            while position < len(bucket):
                node_id = bucket[position]
                if feasible is schedulable or node_id in feasible.id_set:
                    yield node_id
                if position < len(bucket) and bucket[position] == node_id:
                    position += 1  # otherwise the node moved up and the next one took its position

    def _get_buckets(self) -> dict[int, list[Id]]:
        if self._buckets is None:
            self._buckets = {}
            for node_id in self.feasibility_cache.schedulable.ids:
                self._buckets.setdefault(self._loads.get(node_id, 0), []).append(node_id)
        return self._buckets


def _iter_loads(buckets: dict[int, list[Id]]) -> Iterator[int]:
    """Yield the bucket loads in ascending order, including higher ones added during iteration."""
    load = min(buckets, default=0) - 1
    while higher_loads := [other for other in buckets if other > load]:
        load = min(higher_loads)
        yield load
