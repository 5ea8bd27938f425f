"""What comes back again and again: said, then counted."""

from shoal_common.aio.log_throttle import MAX_THROTTLE_KEYS, LogThrottle, format_repeat_suffix
from testkit.assertions import mentions


def test_the_same_fault_is_said_once_and_then_counted_ever_more_rarely() -> None:
    repeats = LogThrottle()
    said = {second: count for second in range(24 * 3600) if (count := repeats.record("web.1", float(second)))}
    assert list(said)[:4] == [0, 60, 180, 420]
    assert list(said.values())[:4] == [1, 60, 120, 240]
    assert len(said) < 35, "a day of it"
    assert sum(said.values()) > 23 * 3600, "nothing is lost from the count"


def test_another_fault_and_one_that_comes_back_after_long_are_news() -> None:
    repeats = LogThrottle()
    assert [repeats.record("a", 0.0), repeats.record("b", 1.0), repeats.record("a", 2.0)] == [1, 1, 0]
    assert repeats.record("a", 1_000.0) == 1


def test_however_many_kinds_there_are_the_lines_stay_few() -> None:
    repeats = LogThrottle()
    assert (
        sum(repeats.record(f"10.0.{number // 256}.{number % 256}", 1.0) > 0 for number in range(10_000))
        == MAX_THROTTLE_KEYS + 1
    )


def test_a_few_may_be_said_before_they_are_counted() -> None:
    repeats = LogThrottle(burst=3)
    assert [repeats.record("a", now) for now in (0.0, 1.0, 2.0, 3.0, 4.0, 61.0, 62.0)] == [
        1,
        1,
        1,
        0,
        0,
        3,
        1,
    ]


def test_the_count_is_told_where_there_is_one() -> None:
    assert format_repeat_suffix(1) == ""
    assert mentions(format_repeat_suffix(7), 7)
