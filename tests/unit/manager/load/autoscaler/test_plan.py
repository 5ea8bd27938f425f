"""As many tasks as the load takes: never outside the limits, soon more and late fewer, and on a steady load
always the same number.
"""

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.load.autoscaler.plan import RecommendationHistory, ScalingDecision, decide_replicas
from manager.load.autoscaler.readings import (
    MAX_RECOMMENDED_REPLICAS,
    MetricReading,
    TaskSample,
    evaluate_targets,
    format_metric,
)
from shoal_common.api.assignment import TaskLoad, TaskUsage
from shoal_common.api.services.autoscale import Autoscale
from shoal_common.api.specs import SECOND, Limits, Reservations, Resources
from testkit.assertions import GoldenTable, mentions

GOLDEN = GoldenTable("autoscaler_status")
CPU = Autoscale(min=2, max=20, cpu=70)
QUEUE = Autoscale(max=9, test=("HTTP", "1/"), per_task=100)
MIB = 1024 * 1024


def using(percent: float, memory: int = 0) -> TaskSample:
    return TaskSample(usage=TaskUsage("t", round(percent * 1e7), memory))


def answering(**fields: object) -> TaskSample:
    return TaskSample(load=TaskLoad(task_id="t", **fields))


# -- what figures come to ------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("wish", "samples", "replicas", "said", "wanted"),
    [
        (CPU, [using(34), using(34)], 2, "cpu 34% (target 70%)", 1),
        (CPU, [using(70), using(75)], 2, "cpu 72% (target 70%)", 2),
        (CPU, [using(100), using(100)], 2, "cpu 100% (target 70%)", 3),
        (CPU, [using(69), using(71), using(70)], 3, "cpu 70% (target 70%)", 3),
        (CPU, [using(0.34)], 1, "cpu 0.34% (target 70%)", 1),
        # two more have been made and do not serve yet: what there is to do is done by the old ones, and was
        # counted
        (CPU, [using(140), using(140)], 4, "cpu 140% (target 70%)", 4),
        # three cannot be placed and the load is gone: they have no part in it
        (CPU, [using(7), using(7)], 5, "cpu 7% (target 70%)", 1),
        (Autoscale(max=9, connections=100), [answering(connections=250), answering(connections=150)], 2, "connections 200 (target 100)", 4),
        (Autoscale(max=9, test=("HTTP", "1/"), target=2.5), [answering(number=5.0)], 1, "number 5 (target 2.5)", 2),
        (QUEUE, [answering(number=480), answering(number=500)], 2, "number 500 (target 100 per task)", 5),
        (QUEUE, [answering(number=0), answering(problem="x")], 2, "number 0 (target 100 per task)", 1),
    ],
)  # fmt: skip
def test_the_number_is_what_the_load_takes_at_the_target(
    wish: Autoscale, samples: list[TaskSample], replicas: int, said: str, wanted: int
) -> None:
    assert evaluate_targets(wish, None, samples, replicas) == [
        MetricReading(summary=said, recommended=wanted)
    ]


@pytest.mark.parametrize(
    ("resources", "cpu", "memory"),
    [
        (None, "cpu 50% (target 70%)", None),
        (Resources(reservations=Reservations(nano_cpus=SECOND // 2, memory_bytes=400 * MIB)), "cpu 100% (target 70%)", "memory 50% (target 80%)"),
        (Resources(limits=Limits(nano_cpus=2 * SECOND, memory_bytes=800 * MIB), reservations=Reservations(nano_cpus=1, memory_bytes=1)),
         "cpu 25% (target 70%)", "memory 25% (target 80%)"),
    ],
)  # fmt: skip
def test_percents_are_of_the_limit_else_the_reservation_else_one_processor(
    resources: Resources | None, cpu: str, memory: str | None
) -> None:
    found = evaluate_targets(Autoscale(max=9, cpu=70, memory=80), resources, [using(50, 200 * MIB)], 1)
    assert {one.summary for one in found} == {cpu, memory} - {None}


def test_what_is_not_measured_is_taken_for_the_worse() -> None:
    """Nothing before there are more, all that it should have before there are fewer, and of too many it is no
    basis at all.
    """
    unheard = TaskSample()
    assert evaluate_targets(CPU, None, [using(100), using(100), unheard], 3)[0].recommended == 3
    assert evaluate_targets(CPU, None, [using(10), using(10), unheard], 3)[0].recommended == 2
    [partial] = evaluate_targets(CPU, None, [using(10), unheard, unheard], 3)
    assert partial == MetricReading(summary=partial.summary)
    assert mentions(partial.summary, "cpu", "1 of 3")
    refused = evaluate_targets(
        Autoscale(max=9, test=("HTTP", "1/"), target=1), None, [answering(problem="Connection refused")], 1
    )
    [failed] = refused
    assert failed == MetricReading(summary=failed.summary)
    assert mentions(failed.summary, "Connection refused")


@pytest.mark.parametrize(
    ("number", "text"),
    [
        (0, "0"),
        (0.256, "0.26"),
        (3.0, "3"),
        (9.96, "10"),
        (1234.5, "1234"),
        (2e9, "2000000000"),
        (1e300, "1e+300"),
    ],
)
def test_numbers_are_shown_with_what_tells_something(number: float, text: str) -> None:
    assert format_metric(number) == text


@given(
    numbers=st.lists(st.floats() | st.none(), min_size=1, max_size=4),
    target=st.floats(0, exclude_min=True, allow_infinity=False),
    per_task=st.booleans(),
)
def test_no_number_that_a_node_says_ends_the_leader(
    numbers: list[float | None], target: float, per_task: bool
) -> None:
    wish = Autoscale(max=9, test=("HTTP", "1/"), **{"per_task" if per_task else "target": target})
    [found] = evaluate_targets(wish, None, [answering(number=one) for one in numbers], 2)
    assert found.recommended is None or 1 <= found.recommended <= MAX_RECOMMENDED_REPLICAS
    assert 1 <= decide_replicas(wish, [found], 2, RecommendationHistory(), now=1.0).replicas <= 9


# -- over time -----------------------------------------------------------------------------------------------
def followed(
    wish: Autoscale, load: Callable[[float], float], *, replicas: int, seconds: int, every: float = 2.0
) -> list[tuple[float, int]]:
    """When there were how many tasks, for so many hundredths of a processor in all that are spread over
    them.
    """
    at, course, found = 1000.0, RecommendationHistory(), [(0.0, replicas)]
    while at < 1000 + seconds:
        samples = [using(load(at - 1000) / replicas)] * replicas
        made = decide_replicas(
            wish, evaluate_targets(wish, None, samples, replicas), replicas, course, now=at
        )
        if made.replicas != replicas:
            found.append((at - 1000, made.replicas))
        replicas, course, at = made.replicas, made.history, at + every
    return found


def test_more_tasks_come_soon_and_fewer_late() -> None:
    assert followed(CPU, lambda at: 300 if at < 60 else 50, replicas=2, seconds=600) == [
        (0.0, 2),
        (16.0, 5),
        (360.0, 2),
    ]


def test_a_short_peak_and_a_short_lull_change_nothing() -> None:
    def restless(at: float) -> float:
        return 140 + 200 * (at % 60 < 10) - 100 * (30 <= at % 60 < 50)

    assert followed(CPU, restless, replicas=2, seconds=1800) == [(0.0, 2)]


def test_the_windows_are_the_users() -> None:
    quick = Autoscale(min=1, max=5, cpu=50, up_after=0, down_after=4 * SECOND)
    assert followed(quick, lambda at: 200 if at < 10 else 0, replicas=1, seconds=60) == [
        (0.0, 1),
        (2.0, 4),
        (14.0, 1),
    ]


def _wish(least: int, more: int, up: int, down: int) -> Autoscale:
    return Autoscale(min=least, max=least + more, cpu=70, up_after=up * SECOND, down_after=down * SECOND)


WISHES = st.builds(_wish, st.integers(1, 5), st.integers(0, 30), st.integers(0, 30), st.integers(0, 60))


@given(wish=WISHES, start=st.integers(1, 50), loads=st.lists(st.floats(0, 10_000), min_size=1, max_size=8))
def test_whatever_the_load_the_limits_are_kept_and_a_steady_one_settles(
    wish: Autoscale, start: int, loads: list[float]
) -> None:
    start = min(max(start, wish.min), wish.max)
    found = followed(
        wish,
        lambda at: loads[min(int(at / 37), len(loads) - 1)],
        replicas=start,
        seconds=37 * len(loads) + 400,
    )
    assert all(wish.min <= number <= wish.max for _, number in found)
    last_change = 37 * (len(loads) - 1)
    after = [number for when, number in found if when > last_change]
    assert after in (sorted(after), sorted(after, reverse=True)), "it goes one way"
    assert found[-1][0] <= last_change + 2 * ((wish.up_after or 0) + (wish.down_after or 0)) / SECOND + 20, (
        "and stays there"
    )
    number = found[-1][1]
    assert wish.min == number or 70 * (number - 1) * 0.9 <= loads[-1] * 1.12, "with none too many"
    assert wish.max == number or loads[-1] / number <= 70 * 1.11, "and none too few"


def test_the_last_look_is_told_in_a_line() -> None:
    def said(
        percent: float, replicas: int, course: RecommendationHistory | None = None, at: float = 1.0
    ) -> ScalingDecision:
        return decide_replicas(
            CPU,
            evaluate_targets(CPU, None, [using(percent)] * replicas, replicas),
            replicas,
            course or RecommendationHistory(),
            now=at,
        )

    GOLDEN.check("within target", said(34, 2).summary)
    first = said(140, 2)
    GOLDEN.check("scale-up pending", first.summary)
    GOLDEN.check("scaled up", said(140, 2, first.history, at=20.0).summary)
    GOLDEN.check("scale-down pending", said(10, 4).summary)
    GOLDEN.check("at maximum", said(100, 20).summary)


def test_a_limit_that_has_been_too_low_for_long_is_told_and_raising_it_helps_at_once() -> None:
    def look(
        percent: float, course: RecommendationHistory, at: float, wish: Autoscale = CPU
    ) -> ScalingDecision:
        return decide_replicas(
            wish, evaluate_targets(CPU, None, [using(percent)] * 20, 20), 20, course, now=at
        )

    found = look(100, RecommendationHistory(), 1.0)
    assert found.uncapped_replicas == 0, "a peak is nobody's business"
    found = look(110, found.history, 16.0)
    assert (found.replicas, found.uncapped_replicas) == (20, 29)
    assert look(100, found.history, 16.0, Autoscale(min=2, max=30, cpu=70)).replicas == 29
    assert look(75, found.history, 18.0).uncapped_replicas == 0, "it is on its target"


def test_a_target_that_is_not_known_forbids_only_fewer() -> None:
    wish = Autoscale(max=9, cpu=70, connections=10, up_after=0, down_after=0)

    def second(samples: list[TaskSample], replicas: int) -> ScalingDecision:
        course = decide_replicas(
            wish, evaluate_targets(wish, None, samples, replicas), replicas, RecommendationHistory(), now=1.0
        ).history
        return decide_replicas(
            wish, evaluate_targets(wish, None, samples, replicas), replicas, course, now=3.0
        )

    assert second([using(140)], 1).replicas == 2
    assert second([using(10), using(10)], 2).replicas == 2
    GOLDEN.check("no metrics", second([TaskSample()], 1).summary)
