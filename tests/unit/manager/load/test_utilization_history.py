"""How full things are is kept small for two weeks, and says of what it is not sure that nothing is known."""

from typing import Any

from manager.load.load_history import BucketHistory, UsageAccumulator, UsageSample
from manager.load.utilization_history import (
    MAX_SERIES,
    RETENTION_HOURS,
    SECONDS_PER_HOUR,
    CapacityResource,
    Forecast,
    PeakAccumulator,
    compute_forecast,
    compute_utilization,
    create_utilization_history,
    filter_current_forecasts,
    find_forecast_candidates,
    find_top_growing_service,
    get_hourly_levels,
    is_nearly_full,
    parse_resource_key,
)
from manager.store.snapshot import EMPTY_SNAPSHOT
from shoal_common.api.assignment import DiskUsage, NodeUsage, TaskUsage
from shoal_common.api.changes import Put
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.specs import Limits, Reservations, Resources, ServiceSpec, TaskSpec
from shoal_common.api.states import TaskState
from testkit.snapshots import apply_changes

GIB = 1 << 30
BEGIN = 1_700_000_000 // SECONDS_PER_HOUR * SECONDS_PER_HOUR


def kept(*hours: dict[str, float] | None) -> BucketHistory:
    """Return a history with these hours; None is a gap."""
    history = create_utilization_history()
    for number, levels in enumerate(hours):
        if levels is not None:
            hour = PeakAccumulator(BEGIN + number * SECONDS_PER_HOUR)
            hour.add(levels)
            history.add([hour.to_bucket()], now=BEGIN + (number + 1) * SECONDS_PER_HOUR)
    return history


def rounded(levels: Any) -> list[float]:
    return [round(level, 3) for level in levels]


def test_a_service_is_as_full_as_its_fullest_task_and_without_a_limit_it_has_no_level() -> None:
    snapshot = apply_changes(
        EMPTY_SNAPSHOT,
        Put(object=Node(id="n1", description=NodeDescription(resources=Reservations(memory_bytes=8 * GIB)))),
    )
    for name, limit in (("limited", 2 * GIB), ("free", 0)):
        resources = Resources(limits=Limits(memory_bytes=limit))
        spec = ServiceSpec(name=name, task_template=TaskSpec(resources=resources))
        snapshot = apply_changes(snapshot, Put(object=Service(id=name, spec=spec)))
        version = snapshot.services[name].template_version
        for slot in (1, 2):
            task = Task(
                id=f"{name}{slot}",
                service_id=name,
                slot=slot,
                node_id="n1",
                template_version=version,
                status=TaskStatus(state=TaskState.RUNNING),
            )
            snapshot = apply_changes(snapshot, Put(object=task))
    usage = NodeUsage(
        nano_cpus=0,
        memory_bytes=2 * GIB,
        tasks=(
            TaskUsage("limited1", 0, GIB // 2),
            TaskUsage("limited2", 0, GIB),
            TaskUsage("free1", 0, GIB),
            TaskUsage("gone", 0, GIB),
        ),
        disks=(DiskUsage("/var/lib/shoal", 100, 40, 0.1), DiskUsage("/images", 100, 90, 0.7)),
    )
    levels = compute_utilization(snapshot, {"n1": usage, "left": usage})
    assert levels == {"n1": 0.25, "n1 /var/lib/shoal": 0.6, "n1 /images": 0.7, "limited": 0.5}
    assert parse_resource_key("n1 /images") == CapacityResource("n1", "/images")

    def forecast(subject: CapacityResource, level: float) -> Forecast:
        return Forecast(subject, BEGIN, level, 0.01)

    lasts = [forecast(CapacityResource("limited"), 0.51), forecast(CapacityResource("n1", "/images"), 0.71)]
    mended = [
        forecast(CapacityResource("limited"), 0.9),
        forecast(CapacityResource("free"), 0.9),
        forecast(CapacityResource("n1"), 0.8),
    ]
    silent = [forecast(CapacityResource("n2", "/"), 0.9)]
    assert filter_current_forecasts([*lasts, *mended, *silent], snapshot, {"n1": usage}) == [*lasts, *silent]


def test_who_has_taken_most_of_a_nodes_memory_is_named() -> None:
    snapshot = apply_changes(EMPTY_SNAPSHOT, Put(object=Node(id="n1")))
    for name in ("leaky", "calm"):
        snapshot = apply_changes(snapshot, Put(object=Service(id=name, spec=ServiceSpec(name=name))))
        version, running = snapshot.services[name].template_version, TaskStatus(state=TaskState.RUNNING)
        task = Task(id=name, service_id=name, slot=1, node_id="n1", template_version=version, status=running)
        snapshot = apply_changes(snapshot, Put(object=task))

    def day(leaky: float, node: float) -> BucketHistory:
        history = BucketHistory()
        for number in range(4):
            grown = {"leaky": leaky, "calm": 0.1, "n1": node}
            loads = {id_: UsageSample(tasks=1, memory=1 + number * by) for id_, by in grown.items()}
            measured = UsageAccumulator(BEGIN + number * 300)
            measured.add(loads, {})
            history.add([measured.to_bucket()], now=BEGIN + 3600)
        return history

    assert find_top_growing_service(snapshot, day(leaky=0.8, node=1.0), "n1") == "leaky"
    assert find_top_growing_service(snapshot, day(leaky=0.4, node=1.0), "n1") == ""
    assert find_top_growing_service(snapshot, day(leaky=0.0, node=0.0), "n1") == ""


def test_the_highest_level_of_an_hour_counts_and_a_gap_has_the_level_before_it() -> None:
    hour = PeakAccumulator(BEGIN)
    for level in (0.2, 0.5, 0.3):
        hour.add({"n1": level})
    history = kept(None, None, {"n1": 0.6}, None, None, {"n1": 0.7, "n2": 0.9})
    history.add([hour.to_bucket()], now=BEGIN + 6 * SECONDS_PER_HOUR)
    assert rounded(get_hourly_levels(history, "n1")) == [0.5, 0.5, 0.6, 0.6, 0.6, 0.7]
    assert rounded(get_hourly_levels(history, "n2")) == [0.9]
    assert get_hourly_levels(history, "n3") == []


def test_two_weeks_of_many_stay_small() -> None:
    levels = {f"{number:025}": number / (MAX_SERIES + 10) for number in range(MAX_SERIES + 10)}
    history = kept(*[levels] * 2, *[{"n1": 0.1}] * RETENTION_HOURS)
    assert len(history.timestamps) == RETENTION_HOURS - 1
    hour = PeakAccumulator(BEGIN)
    hour.add(levels)
    # The emptiest are left out.
    assert len(hour.to_bucket().rows) == 2 * MAX_SERIES
    assert f"{0:025}" not in (hour.to_bucket().ids or ())


def test_old_levels_foresee_nothing() -> None:
    history = kept(*({"n1 /": 0.5 + hour / 80} for hour in range(30)))
    end = BEGIN + 30 * SECONDS_PER_HOUR
    assert find_forecast_candidates(history, end) == ["n1 /"]
    assert find_forecast_candidates(history, end + 6 * SECONDS_PER_HOUR) == []
    forecast = compute_forecast(history, "n1 /", end)
    assert forecast is not None
    assert abs(forecast.full_at - end) / SECONDS_PER_HOUR < 14
    assert 0.01 < forecast.hourly_rate < 0.015


def test_a_disk_that_has_been_nearly_full_for_a_week_is_meant_to_be() -> None:
    assert is_nearly_full([0.7] * 100 + [0.92])
    assert not is_nearly_full([0.7] * 100 + [0.89])
    assert not is_nearly_full([0.7] * 100 + [0.92] * 200)
    assert is_nearly_full([0.96] * 300)
