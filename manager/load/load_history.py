"""One day of node and service usage history, in five-minute buckets. No I/O.

Nodes report usage to the leader every few seconds. The leader samples the reports and stores the average for
each bucket.

A bucket uses six bytes per node or service: CPUs and GiB of memory as half-precision floats, plus the running
task count. One day of 1,000 nodes and 1,000 services takes 4 MiB.

Missing data is never stored as zero. A missing bucket means that there was no leader or no running manager.
For a node that did not report, only the task count is stored.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from math import isfinite, nan
from struct import Struct as BinaryStruct
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from shoal_common.aio.time_slicing import Steps, iter_batches
from shoal_common.api.assignment import NodeUsage
from shoal_common.api.contracts import UsageBucket
from shoal_common.api.ids import Id
from shoal_common.api.states import TaskState

BUCKET_SECONDS = 300
BUCKETS_PER_DAY = 288
MAX_SERIES = 2500
"""Maximum number of nodes and services per bucket. Those using the least memory are dropped first."""
_ROW = BinaryStruct("<eeH")
"""CPUs and GiB of memory as half-precision floats, and the number of tasks."""
_FLOAT16_MAX = 65_504.0
_GIB = 1 << 30
CLUSTER_SERIES_ID = ""
"""Pseudo-ID for the total across all nodes."""
_FAILED_STATES = frozenset({TaskState.FAILED, TaskState.REJECTED})


class UsageSample(Struct, gc=False):
    """The usage of a node or service: one sample, or the sum of several."""

    tasks: int = 0
    cpus: float = 0.0
    memory: float = 0.0
    """In GiB."""
    connections: int | None = None
    sample_count: int = 1
    """Number of samples that include CPU and memory usage."""


class UsagePoint(NamedTuple):
    """The usage of a node or service in one bucket."""

    timestamp: int
    tasks: int
    cpus: float | None
    memory_bytes: int | None
    connections: int | None
    failures: int
    requests: tuple[float, float, int] | None = None
    """See `UsageBucket.requests`."""


# -- sampling ------------------------------------------------------------------------------------------------
class UsageSampler:
    """Builds usage samples from node reports.

    Caches each task's service and node IDs, which never change and are slower to read from a snapshot.
    """

    def __init__(self) -> None:
        self._task_owners: dict[Id, tuple[Id, Id]] = {}

    def sample(self, snapshot: Snapshot, usages: Mapping[Id, NodeUsage]) -> Steps[dict[Id, UsageSample]]:
        """Return a sample for each node and service, and for the cluster, keyed by ID.

        `usages` holds the nodes' recent reports.
        """
        loads = {id_: UsageSample(sample_count=0) for id_ in (*snapshot.nodes, *snapshot.services)}
        # Rebuilding the cache evicts tasks that are no longer running.
        task_owners: dict[Id, tuple[Id, Id]] = {}
        for batch in iter_batches(snapshot.tasks_by_state(TaskState.RUNNING)):
            for task_id in batch:
                owners = self._task_owners.get(task_id) or _get_task_owners(snapshot, task_id)
                task_owners[task_id] = owners
                for id_ in owners:
                    if id_ in loads:
                        loads[id_].tasks += 1
            yield len(batch)
        self._task_owners = task_owners
        for node_id, usage in usages.items():
            if node_id in loads:
                # Reports lag behind the store, and may come from removed nodes.
                _add_usage(loads[node_id], usage.nano_cpus, usage.memory_bytes)
            for task in usage.tasks:
                service = loads.get(task_owners.get(task.task_id, _UNKNOWN_OWNERS)[0])
                if service is not None:
                    _add_usage(service, task.nano_cpus, task.memory_bytes)
            for load in usage.loads:
                service = loads.get(task_owners.get(load.task_id, _UNKNOWN_OWNERS)[0])
                if service is not None and load.connections is not None:
                    service.connections = (service.connections or 0) + load.connections
            yield len(usage.tasks)
        for service_id in snapshot.services:
            if not loads[service_id].tasks:
                loads[service_id].sample_count = 1  # no tasks means zero usage, not missing data
        loads[CLUSTER_SERIES_ID] = _sum_nodes([loads[node_id] for node_id in snapshot.nodes])
        return loads


_UNKNOWN_OWNERS = (" ", " ")
"""Service and node IDs for an unknown task. Real IDs never contain a space."""


def _sum_nodes(nodes: Sequence[UsageSample]) -> UsageSample:
    tasks, cpus, memory, sample_count = 0, 0.0, 0.0, 0
    for node in nodes:
        tasks += node.tasks
        cpus += node.cpus
        memory += node.memory
        # The total is valid if any node has reported.
        sample_count = max(sample_count, int(node.sample_count > 0))
    return UsageSample(tasks=tasks, cpus=cpus, memory=memory, sample_count=sample_count)


def _get_task_owners(snapshot: Snapshot, task_id: Id) -> tuple[Id, Id]:
    """Return the task's service ID and node ID."""
    task = snapshot.tasks[task_id]
    return task.service_id, task.node_id


def _add_usage(load: UsageSample, nano_cpus: int, memory_bytes: int) -> None:
    """Add the usage of a task or a node to a sample."""
    load.cpus += nano_cpus / 1e9
    load.memory += memory_bytes / _GIB
    load.sample_count = 1


def count_new_failures(before: Snapshot, snapshot: Snapshot) -> dict[Id, int]:
    """Count the tasks that failed between two snapshots, per node, per service and cluster-wide."""
    changes, failures = snapshot.changes_since(before), dict[Id, int]()
    # Fall back to a full scan if no change set is available.
    for task_id in snapshot.tasks if changes is None else changes.tasks:
        task, earlier = snapshot.tasks.get(task_id), before.tasks.get(task_id)
        if task is None or task.state not in _FAILED_STATES:
            continue
        # Already counted.
        if earlier is not None and earlier.state in _FAILED_STATES:
            continue
        for id_ in {CLUSTER_SERIES_ID, task.service_id, task.node_id}:
            failures[id_] = failures.get(id_, 0) + 1
    return failures


# -- aggregation ---------------------------------------------------------------------------------------------
class UsageAccumulator:
    """Accumulates the samples of one bucket."""

    def __init__(self, start: int) -> None:
        self.start = start
        self._totals: dict[Id, UsageSample] = {}
        self._failures: dict[Id, int] = {}

    def add(self, loads: Mapping[Id, UsageSample], failures: Mapping[Id, int]) -> None:
        """Add a sample. CPU and memory are summed for averaging, and the task count is overwritten."""
        for id_, load in loads.items():
            total = self._totals.get(id_)
            if total is not None:
                load.cpus += total.cpus
                load.memory += total.memory
                load.sample_count += total.sample_count
            self._totals[id_] = load
        for id_, count in failures.items():
            self._failures[id_] = self._failures.get(id_, 0) + count

    def to_bucket(self) -> UsageBucket:
        """Return a bucket with average CPU and memory usage, and the latest task and connection counts."""
        loads = self._totals
        if len(loads) > MAX_SERIES:
            by_memory = sorted(loads, key=lambda id_: -_average(loads[id_].memory, loads[id_]))
            loads = {id_: loads[id_] for id_ in by_memory[:MAX_SERIES]}
        ids = tuple(sorted(loads))
        rows = b"".join(_pack_row(loads[id_]) for id_ in ids)
        connections = {id_: load.connections for id_, load in loads.items() if load.connections is not None}
        return UsageBucket(self.start, ids, rows, self._failures, connections)


def _average(total: float, load: UsageSample) -> float:
    return total / max(1, load.sample_count)


def _pack_row(load: UsageSample) -> bytes:
    """Pack the averages into a row, using NaN if there were no usage samples."""
    cpus = memory = nan
    if load.sample_count:
        cpus = min(max(0.0, _average(load.cpus, load)), _FLOAT16_MAX)
        memory = min(max(0.0, _average(load.memory, load)), _FLOAT16_MAX)
    return _ROW.pack(cpus, memory, min(load.tasks, 0xFFFF))


# -- history -------------------------------------------------------------------------------------------------
class BucketHistory:
    """This manager's copy of a bucketed time series. Retains one day by default."""

    def __init__(
        self,
        *,
        bucket_seconds: int = BUCKET_SECONDS,
        max_buckets: int = BUCKETS_PER_DAY,
        row_size: int = _ROW.size,
    ) -> None:
        """`row_size` is the number of bytes per node or service in a bucket."""
        self._retention, self._row_size = bucket_seconds * max_buckets, row_size
        self._buckets: dict[int, UsageBucket] = {}

    def add(self, buckets: Iterable[UsageBucket], *, now: int) -> None:
        """Add new buckets, ignoring expired and future ones. `now` is in seconds since the epoch."""
        oldest = now - self._retention
        for bucket in expand_ids(buckets):
            # Validate buckets from other managers, so that a malformed one cannot corrupt the history.
            if oldest < bucket.at <= now and len(bucket.rows) == self._row_size * len(bucket.ids or ()):
                self._buckets.setdefault(bucket.at, self._intern_ids(bucket))
        # Sort, because buckets from other managers may fill gaps.
        self._buckets = {
            timestamp: self._buckets[timestamp] for timestamp in sorted(self._buckets) if timestamp > oldest
        }

    def _intern_ids(self, bucket: UsageBucket) -> UsageBucket:
        """Reuse the previous bucket's ID objects. IDs rarely change, and take more memory than the values."""
        last = self.last
        if last is None or last.ids is None or bucket.ids is None:
            return bucket
        if last.ids == bucket.ids:
            return replace(bucket, ids=last.ids)
        interned = {id_: id_ for id_ in last.ids}
        return replace(bucket, ids=tuple(interned.get(id_, id_) for id_ in bucket.ids))

    @property
    def timestamps(self) -> tuple[int, ...]:
        """Start times of the stored buckets, which managers compare when syncing."""
        return tuple(self._buckets)

    @property
    def last(self) -> UsageBucket | None:
        return next(reversed(self._buckets.values()), None)

    def iter_latest(self, limit: int) -> Iterator[UsageBucket]:
        """Iterate over up to `limit` buckets, newest first."""
        return islice(reversed(self._buckets.values()), limit)

    def get_missing(
        self, peer_timestamps: Iterable[int], *, limit: int | None = None
    ) -> tuple[UsageBucket, ...]:
        """Return the oldest `limit` buckets (default: all) not in `peer_timestamps`, with compressed IDs."""
        peer_timestamps = set(peer_timestamps)
        missing = [bucket for timestamp, bucket in self._buckets.items() if timestamp not in peer_timestamps]
        return compress_ids(missing[:limit])

    def get_points(self, id_: Id, *in_progress: UsageBucket) -> list[UsagePoint]:
        """Return a point for each bucket that contains the node or service.

        `in_progress` is the bucket that is still being accumulated.
        """
        return [_unpack_point(bucket, id_, row) for bucket, row in self.iter_rows(id_, *in_progress)]

    def iter_rows(self, id_: Id, *in_progress: UsageBucket) -> Iterator[tuple[UsageBucket, bytes]]:
        """Yield (bucket, row) for each bucket that contains the ID."""
        for bucket in (*self._buckets.values(), *in_progress):
            # IDs are sorted within a bucket.
            ids = bucket.ids or ()
            index = bisect_left(ids, id_)
            if index < len(ids) and ids[index] == id_:
                yield bucket, bucket.rows[index * self._row_size : (index + 1) * self._row_size]


def _unpack_point(bucket: UsageBucket, id_: Id, row: bytes) -> UsagePoint:
    cpus, memory, tasks = _ROW.unpack(row)
    # NaN marks missing data.
    has_usage = isfinite(cpus) and isfinite(memory)
    return UsagePoint(
        timestamp=bucket.at,
        tasks=tasks,
        cpus=round(cpus, 4) if has_usage else None,
        memory_bytes=round(memory * _GIB) if has_usage else None,
        connections=bucket.connections.get(id_),
        failures=bucket.failures.get(id_, 0),
        requests=bucket.requests.get(id_),
    )


def compress_ids(buckets: Sequence[UsageBucket]) -> tuple[UsageBucket, ...]:
    """Omit the IDs of each bucket that has the same IDs as its predecessor."""
    compressed, ids = [], None
    for bucket in buckets:
        is_same = ids is not None and bucket.ids == ids
        compressed.append(replace(bucket, ids=None) if is_same else bucket)
        ids = bucket.ids
    return tuple(compressed)


def expand_ids(buckets: Iterable[UsageBucket]) -> Iterable[UsageBucket]:
    """Restore the IDs omitted by `compress_ids`."""
    ids: tuple[Id, ...] = ()
    for bucket in buckets:
        ids = ids if bucket.ids is None else bucket.ids
        yield replace(bucket, ids=ids)
