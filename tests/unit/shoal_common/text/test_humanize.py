"""Times are said as people say them."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from shoal_common.text.humanize import humanize_future_time

BERLIN = timezone(timedelta(hours=1), "CET")
FRIDAY = datetime(2027, 1, 15, 20, 30, tzinfo=BERLIN)


@pytest.mark.parametrize(
    ("hours", "said", "later"),
    [
        (-1, "today at 20:00", "at 20:00"),
        (1, "tonight at 21:00", "at 21:00"),
        (8, "tonight at 4:00", "at 4:00"),
        (11.6, "tomorrow at 8:00", "at 8:00"),
        (20, "tomorrow", "on Saturday"),
        (40, "on Sunday", "on Sunday"),
        (24 * 6, "on Thursday", "on Thursday"),
        (24 * 19, "on 3 February", "on 3 February"),
    ],
)
def test_a_moment_is_named_by_its_distance(hours: float, said: str, later: str) -> None:
    at = FRIDAY + timedelta(hours=hours)
    assert humanize_future_time(at, FRIDAY) == said
    assert humanize_future_time(at, FRIDAY, absolute=True) == later


def test_utc_is_named() -> None:
    now = FRIDAY.astimezone(UTC)
    assert humanize_future_time(now + timedelta(hours=8), now) == "tonight at 3:00 UTC"
