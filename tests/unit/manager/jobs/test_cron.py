"""When a schedule is due: cron's times, the changes of summer time, and impossible schedules."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.jobs.cron import parse_schedule_or_never, validate_schedule
from shoal_common.api.specs import SECOND
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("schedule_errors")
BERLIN, NEW_YORK, LORD_HOWE = "Europe/Berlin", "America/New_York", "Australia/Lord_Howe"
MINUTE = 60 * SECOND


def ns(text: str) -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()) * SECOND


def utc(moment: int) -> str:
    return datetime.fromtimestamp(moment // SECOND, UTC).strftime("%m-%d %H:%M:%S").removesuffix(":00")


def due(expression: str, timezone: str, start: str, many: int) -> list[str]:
    times, found = parse_schedule_or_never(expression, timezone), [ns(start)]
    for _ in range(many):
        following = times.next_after(found[-1])
        assert following is not None
        found.append(following)
    return [utc(one) for one in found[1:]]


@pytest.mark.parametrize(
    ("expression", "timezone", "start", "expected"),
    [
        # clocks go from 2:00 to 3:00 on 29 March in Berlin: 1:00 UTC
        ("30 2 * * *", BERLIN, "2026-03-28T12:00", ["03-29 01:00", "03-30 00:30"]),
        ("0,30 2 * * *", BERLIN, "2026-03-28T12:00", ["03-29 01:00", "03-30 00:00", "03-30 00:30"]),
        ("15 30 2 * * *", BERLIN, "2026-03-28T12:00", ["03-29 01:00:15", "03-30 00:30:15"]),
        ("*/30 * * * *", BERLIN, "2026-03-29T00:15", ["03-29 00:30", "03-29 01:00", "03-29 01:30"]),
        ("0 3 * * *", BERLIN, "2026-03-28T12:00", ["03-29 01:00", "03-30 01:00"]),
        # and from 3:00 back to 2:00 on 25 October: 1:00 UTC, so that 2:30 comes at 0:30 and at 1:30
        ("30 2 * * *", BERLIN, "2026-10-24T12:00", ["10-25 00:30", "10-26 01:30"]),
        ("30 2 * * *", BERLIN, "2026-10-25T01:10", ["10-26 01:30"]),
        ("0 30 2 * * *", BERLIN, "2026-10-24T12:00", ["10-25 00:30", "10-26 01:30"]),
        (
            "*/30 * * * *",
            BERLIN,
            "2026-10-25T00:15",
            ["10-25 00:30", "10-25 01:00", "10-25 01:30", "10-25 02:00"],
        ),
        ("@hourly", BERLIN, "2026-10-25T00:15", ["10-25 01:00", "10-25 02:00"]),
        ("@daily", NEW_YORK, "2026-03-07T12:00", ["03-08 05:00", "03-09 04:00"]),
        # half an hour
        ("15 2 * * *", LORD_HOWE, "2026-10-03T00:00", ["10-03 15:30", "10-04 15:15"]),
        ("@every 90s", BERLIN, "2026-10-25T00:59", ["10-25 01:00:30", "10-25 01:02"]),
        ("CRON_TZ=Asia/Tokyo 0 6 * * *", "", "2026-01-01T00:00", ["01-01 21:00", "01-02 21:00"]),
        ("TZ=UTC 0 6 * * ?", "", "2026-01-01T00:00", ["01-01 06:00"]),
        ("0 0 29 2 *", "", "2026-01-01T00:00", ["02-29 00:00"]),
        ("0 9 1 * MON", "", "2026-06-01T10:00", ["06-08 09:00", "06-15 09:00"]),
        ("*/20 * * * * *", "", "2026-01-01T00:00", ["01-01 00:00:20", "01-01 00:00:40", "01-01 00:01"]),
    ],
)
def test_it_is_due_when_cron_would_run_it(
    expression: str, timezone: str, start: str, expected: list[str]
) -> None:
    assert due(expression, timezone, start, len(expected)) == expected


@pytest.mark.parametrize(
    ("expression", "timezone"),
    [
        ("0 3 * *", ""),
        ("61 3 * * *", ""),
        ("0 0 30 2 *", ""),
        ("* * */20 * 1L", ""),
        ("61 * * * * *", ""),
        ("@reboot", ""),
        ("Daily", ""),
        ("0 3 * * *", "europe/berlin"),
        ("0 3 * * *", "new york "),
        ("0 3 * * *", "GMT+2"),
        (f"{'*,' * 200}* * * * *", ""),
        ("@every", ""),
        ("@every 10ms", ""),
        (f"@every {'9' * 200}h", ""),
        ("@every 99999h", ""),
        ("", ""),
        ("0 3 * * *", "Mars/Olympus"),
        ("0 3 * * *", "../../etc/passwd"),
        ("0 3 * * *", "Europe"),
        ("TZ=UTC 0 3 * * *", BERLIN),
    ],
)
def test_what_nobody_can_mean_is_refused_by_name(expression: str, timezone: str) -> None:
    with GOLDEN.raises(ValueError, f"{expression!r} in {timezone!r}"):
        validate_schedule(expression, timezone)
    assert parse_schedule_or_never(expression, timezone).next_after(0) is None, (
        "a leader that meets it in its state goes on"
    )


@pytest.mark.parametrize("spelled", ["off", " OFF ", "CRON_TZ=Europe/Berlin off"])
def test_off_is_never_due(spelled: str) -> None:
    validate_schedule(spelled, "")
    assert parse_schedule_or_never(spelled, "").next_after(0) is None


@pytest.mark.parametrize(("spelled", "meant"), [("@Daily", "@daily"), ("@EVERY 5M", "@every 5m")])
def test_capitals_mean_the_same(spelled: str, meant: str) -> None:
    validate_schedule(spelled, "")
    assert parse_schedule_or_never(spelled, "").next_after(ns("2026-01-01")) == parse_schedule_or_never(
        meant, ""
    ).next_after(ns("2026-01-01"))


EXPRESSIONS = (
    "30 2 * * *",
    "0,30 1-3 * * *",
    "*/7 * * * *",
    "0 * * * *",
    "*/20 * * * * *",
    "5 */3 * * 1",
    "@every 7m",
    "0 0 1 * *",
)


@given(
    expression=st.sampled_from(EXPRESSIONS),
    timezone=st.sampled_from(("", BERLIN, NEW_YORK, LORD_HOWE)),
    begin=st.integers(ns("2026-01-01"), ns("2027-01-01")),
    span=st.integers(0, 40_000),
)
def test_the_last_of_several_is_the_one_before_the_next(
    expression: str, timezone: str, begin: int, span: int
) -> None:
    times = parse_schedule_or_never(expression, timezone)
    found = [begin]
    while (following := times.next_after(found[-1])) is not None and following <= begin + span * SECOND:
        found.append(following)
    assert all(one < other for one, other in pairwise(found))
    if len(found) > 1:
        assert times.last_until(found[1], begin + span * SECOND) == found[-1]


def test_the_last_of_a_years_seconds_is_found_at_once() -> None:
    times, start = parse_schedule_or_never("* * * * * *", BERLIN), ns("2026-01-01T00:00")
    until = start + int(timedelta(days=365).total_seconds()) * SECOND
    assert times.last_until(start + SECOND, until + 5) == until


FIELD = st.one_of(
    st.sampled_from(("*", "*/2", "L", "LW", "1#2", "5L", "MON", "?", "1-5/2", "9" * 5000, "1,2#1", "\u0663")),
    st.text(max_size=4),
)


@pytest.mark.slow
@given(
    expression=st.one_of(
        st.lists(FIELD, min_size=4, max_size=7).map(" ".join), st.text(max_size=20).map("@every {}".format)
    )
)
def test_no_text_of_a_label_ends_a_leader(expression: str) -> None:
    """Labels are read as they are, as they are not checked before."""
    times = parse_schedule_or_never(expression, "")
    first = times.next_after(ns("2026-01-01"))
    assert first is None or times.last_until(first, first + 3600 * SECOND) >= first
