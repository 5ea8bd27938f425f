"""Compares a service's task metrics with its autoscaling targets. No I/O."""

from collections.abc import Iterable, Sequence
from math import ceil, isclose, isfinite

from msgspec import Struct

from shoal_common.api.assignment import TaskLoad, TaskUsage
from shoal_common.api.services.autoscale import Autoscale, cpu_baseline, memory_baseline
from shoal_common.api.specs import Resources

MAX_RECOMMENDED_REPLICAS = 1_000_000
TOLERANCE = 0.1
"""Relative deviation from the target within which the replica count is unchanged."""


class TaskSample(Struct, frozen=True, kw_only=True, gc=False):
    """The metrics of one ready task. A field is None if its metrics are missing or stale."""

    usage: TaskUsage | None = None
    load: TaskLoad | None = None


class MetricReading(Struct, frozen=True, kw_only=True, gc=False):
    """The result of evaluating one autoscaling target."""

    summary: str
    """The measured value and the target, formatted for display."""
    recommended: int | None = None
    """Recommended replica count, or None if there are too few metrics."""


def evaluate_targets(
    autoscale: Autoscale, resources: Resources | None, samples: Sequence[TaskSample], replicas: int
) -> list[MetricReading]:
    """Return a reading for each target, highest recommendation first."""
    measured = _iter_readings(autoscale, resources, samples, replicas)
    return sorted(measured, key=lambda reading: -(reading.recommended or 0))


def _iter_readings(
    autoscale: Autoscale, resources: Resources | None, samples: Sequence[TaskSample], replicas: int
) -> Iterable[MetricReading]:
    usages = [sample.usage for sample in samples if sample.usage is not None]
    loads = [sample.load for sample in samples if sample.load is not None]
    ready_count = len(samples)
    if autoscale.cpu:
        processors = cpu_baseline(resources)
        percentages = [100 * usage.nano_cpus / processors for usage in usages]
        yield _evaluate_per_task_metric(
            "cpu", percentages, autoscale.cpu, replicas, ready_count=ready_count, unit="%"
        )
    memory = memory_baseline(resources)
    if autoscale.memory and memory:
        percentages = [100 * usage.memory_bytes / memory for usage in usages]
        yield _evaluate_per_task_metric(
            "memory", percentages, autoscale.memory, replicas, ready_count=ready_count, unit="%"
        )
    if autoscale.connections:
        counts = [load.connections for load in loads if load.connections is not None]
        yield _evaluate_per_task_metric(
            "connections", counts, autoscale.connections, replicas, ready_count=ready_count
        )
    if autoscale.test:
        numbers = [load.number for load in loads if load.number is not None and _is_valid_metric(load.number)]
        error_message = next((load.problem for load in loads if load.problem), "")
        if autoscale.per_task:
            yield _evaluate_service_metric(
                "number",
                numbers,
                autoscale.per_task,
                replicas,
                ready_count=ready_count,
                error_message=error_message,
            )
        else:
            yield _evaluate_per_task_metric(
                "number",
                numbers,
                autoscale.target,
                replicas,
                ready_count=ready_count,
                error_message=error_message,
            )


def _evaluate_per_task_metric(
    name: str,
    values: Sequence[float],
    target: float,
    replicas: int,
    *,
    ready_count: int,
    unit: str = "",
    error_message: str = "",
) -> MetricReading:
    """Evaluate a metric that each task measures separately.

    Unready tasks are excluded. Ready tasks without metrics are treated conservatively: as idle when scaling
    up, and as at the target when scaling down.
    """
    # Fewer than half of the ready tasks are not a representative sample.
    if not values or 2 * len(values) < ready_count:
        return _unavailable_reading(name, len(values), ready_count, error_message)
    load, average = sum(values), sum(values) / len(values)
    return MetricReading(
        summary=f"{name} {format_metric(average)}{unit} (target {format_metric(target)}{unit})",
        recommended=_recommend_replicas(
            load / target, average / target, replicas, unmeasured=ready_count - len(values)
        ),
    )


def _evaluate_service_metric(
    name: str,
    values: Sequence[float],
    target_per_task: float,
    replicas: int,
    *,
    ready_count: int,
    error_message: str,
) -> MetricReading:
    """Evaluate a service-wide metric.

    All tasks report the same metric, but at different times, so the highest value is used.
    """
    if not values:
        return _unavailable_reading(name, 0, ready_count, error_message)
    highest = max(values)
    return MetricReading(
        summary=f"{name} {format_metric(highest)} (target {format_metric(target_per_task)} per task)",
        recommended=_recommend_replicas(
            highest / target_per_task, highest / target_per_task / replicas, replicas, unmeasured=0
        ),
    )


def _recommend_replicas(load: float, ratio: float, replicas: int, *, unmeasured: int) -> int:
    """Return the recommended replica count.

    `load` is the fractional replica count that would exactly meet the target. `ratio` is the current per-task
    load relative to the target. `unmeasured` is the number of ready tasks without metrics.
    """
    # The tolerance prevents flapping near the target.
    if abs(ratio - 1) <= TOLERANCE or isclose(abs(ratio - 1), TOLERANCE):
        return replicas
    # Unmeasured tasks count as idle when scaling up, and as at the target when scaling down.
    if ratio > 1:
        return max(replicas, _round_up(load))
    return min(replicas, max(1, _round_up(load + unmeasured)))


def _round_up(number: float) -> int:
    """Round up, ignoring floating-point error."""
    return (
        MAX_RECOMMENDED_REPLICAS
        if number >= MAX_RECOMMENDED_REPLICAS
        else ceil(number - 1e-9 * max(1.0, number))
    )


def _is_valid_metric(number: float) -> bool:
    """Return True for a finite, non-negative value. Invalid input from a node must not crash the leader."""
    return isfinite(number) and number >= 0


def _unavailable_reading(
    name: str, reporting_count: int, task_count: int, error_message: str
) -> MetricReading:
    return MetricReading(
        summary=f"{name} unavailable ({error_message})"
        if error_message
        else f"{name} reported by {reporting_count} of {task_count} tasks"
    )


def format_metric(number: float) -> str:
    """Format a metric value with a precision suited to its magnitude."""
    if number >= 1e15:
        return f"{number:.0e}"
    if number >= 10 or number == int(number):
        return f"{number:.0f}"
    return f"{number:.2g}"
