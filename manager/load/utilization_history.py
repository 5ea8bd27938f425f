"""Two weeks of utilization history for node disks, node memory and service memory limits. No I/O.

The leader samples every minute and stores each hour's peak level, using two bytes per disk, node or service.
Fifteen days, enough to capture weekly patterns, take 3 MiB for 1,000 nodes and 1,000 services.
"""

from collections.abc import Iterable, Mapping, Sequence
from struct import Struct as BinaryStruct
from typing import NamedTuple

from manager.load.forecasts import (
    HIGH_DISK_LEVEL,
    HIGH_MEMORY_LEVEL,
    HOURS_PER_DAY,
    MIN_DROP,
    predict_exhaustion,
)
from manager.load.load_history import BucketHistory, UsagePoint
from manager.store.snapshot import Snapshot
from shoal_common.api.assignment import DiskUsage, NodeUsage
from shoal_common.api.contracts import UsageBucket
from shoal_common.api.ids import Id
from shoal_common.api.specs import TaskSpec
from shoal_common.api.states import TaskState

SECONDS_PER_HOUR = 3600
"""Duration of a bucket."""
RETENTION_HOURS = 15 * 24
MAX_DISKS_PER_NODE = 4
"""A node reports its own disk and the engine's."""
MAX_PATH_LENGTH = 200
MAX_SERIES = 5000
"""Maximum number of levels per bucket. The lowest are dropped first."""
HOURS_PER_WEEK = 7 * 24
DISK_WARNING_LEVEL, DISK_CRITICAL_LEVEL = 0.9, 0.95
"""Utilization thresholds for a nearly full disk."""
STALE_AFTER = 3 * SECONDS_PER_HOUR
"""The history is stale if its newest bucket started more than this many seconds ago."""
_ROW = BinaryStruct("<H")
_FULL_SCALE = 0xFFFF


class CapacityResource(NamedTuple):
    """A resource with a limit: a service's per-task memory, a node's memory or a node's disk."""

    id: Id
    """Service or node ID."""
    path: str = ""
    """Disk path, or empty for memory."""

    @property
    def key(self) -> str:
        return f"{self.id} {self.path}" if self.path else self.id


class Forecast(NamedTuple):
    """A prediction that a resource will be exhausted."""

    resource: CapacityResource
    full_at: int
    """In seconds since the epoch, or 0 for a disk that is nearly full but barely growing."""
    level: float
    """Current utilization, as a fraction of the limit."""
    hourly_rate: float
    """Increase per hour, as a fraction of the limit."""
    top_service_id: Id = ""
    """For node memory, the service responsible for most of the last day's growth."""


def parse_resource_key(key: str) -> CapacityResource:
    id_, _, path = key.partition(" ")
    return CapacityResource(id_, path)


# -- sampling ------------------------------------------------------------------------------------------------
def compute_utilization(snapshot: Snapshot, usages: Mapping[Id, NodeUsage]) -> dict[str, float]:
    """Return the current utilization by resource key. A service's value is the maximum over its tasks."""
    levels: dict[str, float] = {}
    for node_id, usage in usages.items():
        node = snapshot.nodes.get(node_id)
        if node is None:
            continue
        if node.description.resources.memory_bytes:
            levels[node_id] = usage.memory_bytes / node.description.resources.memory_bytes
        for disk in usage.disks[:MAX_DISKS_PER_NODE]:
            levels[CapacityResource(node_id, disk.path[:MAX_PATH_LENGTH]).key] = disk_utilization(disk)
        for task_usage in usage.tasks:
            task = snapshot.tasks.get(task_usage.task_id)
            limit = 0 if task is None else memory_limit(snapshot.template_of(task).spec)
            if task is not None and limit:
                level = task_usage.memory_bytes / limit
                levels[task.service_id] = max(level, levels.get(task.service_id, 0.0))
    return levels


def memory_limit(spec: TaskSpec) -> int:
    """Return a task's memory limit in bytes, or 0 if it is unlimited."""
    if spec.resources is None or spec.resources.limits is None:
        return 0
    return spec.resources.limits.memory_bytes


def disk_utilization(disk: DiskUsage) -> float:
    """Return the fraction of disk space or inodes in use, whichever is higher."""
    return max(1 - disk.free / disk.total if disk.total else 0.0, disk.files)


class PeakAccumulator:
    """Accumulates each resource's peak utilization over one hour."""

    def __init__(self, start: int) -> None:
        self.start = start
        self._levels: dict[str, float] = {}

    def add(self, levels: Mapping[str, float]) -> None:
        for key, level in levels.items():
            self._levels[key] = max(level, self._levels.get(key, 0.0))

    def to_bucket(self) -> UsageBucket:
        keys = sorted(self._levels)
        if len(keys) > MAX_SERIES:
            # Sort by key again, because history lookups use binary search.
            keys = sorted(sorted(keys, key=lambda key: -self._levels[key])[:MAX_SERIES])
        rows = (_ROW.pack(round(_FULL_SCALE * min(1.0, max(0.0, self._levels[key])))) for key in keys)
        return UsageBucket(self.start, tuple(keys), b"".join(rows))


# -- history and forecasts -----------------------------------------------------------------------------------
def create_utilization_history() -> BucketHistory:
    return BucketHistory(bucket_seconds=SECONDS_PER_HOUR, max_buckets=RETENTION_HOURS, row_size=_ROW.size)


def get_hourly_levels(history: BucketHistory, key: str) -> list[float]:
    """Return a resource's hourly utilization, filling gaps with the preceding value."""
    levels: list[float] = []
    last = 0
    for bucket, row in history.iter_rows(key):
        level = _ROW.unpack(row)[0] / _FULL_SCALE
        if levels:
            levels += levels[-1:] * ((bucket.at - last) // SECONDS_PER_HOUR - 1)
        levels.append(level)
        last = bucket.at
    return levels


def find_forecast_candidates(history: BucketHistory, now: int) -> list[str]:
    """Return the keys of resources whose peak in the last day is high enough for a forecast.

    `now` is in seconds since the epoch.
    """
    last = history.last
    if last is None or now - last.at > STALE_AFTER:
        return []
    candidates = set[str]()
    for bucket in history.iter_latest(HOURS_PER_DAY):
        for key, (level,) in zip(bucket.ids or (), _ROW.iter_unpack(bucket.rows), strict=True):
            if level >= HIGH_MEMORY_LEVEL * _FULL_SCALE:
                candidates.add(key)
    # Resources missing from the newest bucket no longer exist.
    return sorted(candidates.intersection(last.ids or ()))


def compute_forecast(history: BucketHistory, key: str, now: int) -> Forecast | None:
    """Return the forecast for a resource, or None if it is not expected to fill up."""
    last = history.last
    assert last is not None, "key must come from `find_forecast_candidates`"
    resource = parse_resource_key(key)
    levels = get_hourly_levels(history, key)
    # The newest bucket may cover only part of an hour.
    end = min(last.at + SECONDS_PER_HOUR, now)
    growth = predict_exhaustion(levels, threshold=HIGH_DISK_LEVEL if resource.path else HIGH_MEMORY_LEVEL)
    if growth is not None:
        return Forecast(
            resource, end + round(growth.hours_left * SECONDS_PER_HOUR), levels[-1], growth.hourly_rate
        )
    if resource.path and is_nearly_full(levels):
        return Forecast(resource, 0, levels[-1], 0.0)
    return None


def filter_current_forecasts(
    forecasts: Iterable[Forecast], snapshot: Snapshot, usages: Mapping[Id, NodeUsage]
) -> list[Forecast]:
    """Drop forecasts for resources whose utilization has since fallen, according to the nodes' latest
    reports.
    """
    levels, current = compute_utilization(snapshot, usages), []
    for forecast in forecasts:
        resource = forecast.resource
        # A service without a level has no tasks, but a node may just not have reported yet.
        default_level = 0.0 if resource.id in snapshot.services else 1.0
        if levels.get(resource.key, default_level) > forecast.level - MIN_DROP:
            current.append(forecast)
    return current


def find_top_growing_service(snapshot: Snapshot, usage_history: BucketHistory, node_id: Id) -> Id:
    """Return the service that accounts for over half of a node's memory growth in the last day, or ""."""
    services = {
        task.service_id for task in snapshot.tasks_on(node_id).values() if task.state is TaskState.RUNNING
    }
    growth = {
        service_id: _memory_growth(usage_history.get_points(service_id)) for service_id in sorted(services)
    }
    top_service = max(growth, key=growth.__getitem__, default="")
    if top_service and growth[top_service] > _memory_growth(usage_history.get_points(node_id)) / 2 > 0:
        return top_service
    return ""


def _memory_growth(points: Sequence[UsagePoint]) -> int:
    """Return the growth in memory usage since its minimum, in bytes."""
    values = [point.memory_bytes for point in points if point.memory_bytes is not None]
    return values[-1] - min(values) if values else 0


def is_nearly_full(levels: Sequence[float]) -> bool:
    """Return True if a disk is nearly full.

    Some disks run at high utilization permanently, so after a week only the critical threshold applies.
    """
    if levels[-1] >= DISK_CRITICAL_LEVEL:
        return True
    return levels[-1] >= DISK_WARNING_LEVEL and min(levels[-HOURS_PER_WEEK:]) < DISK_WARNING_LEVEL
