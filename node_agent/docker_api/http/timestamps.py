"""Docker-compatible timestamp parsing and formatting, for `since` and `until`.

Accepted forms are 1700000000.000000001, 2024-01-02T03:04:05Z and 10m. Any year is valid. Times before 1970,
such as Go's zero time, are clamped to the epoch, and times after 2262 to the 64-bit maximum.
"""

import re
from datetime import UTC, datetime
from fractions import Fraction
from functools import lru_cache

from shoal_common.api.errors import InvalidArgument
from shoal_common.api.specs import SECOND

ZERO_TIME = "0001-01-01T00:00:00Z"
"""Go's zero time, which clients interpret as "never"."""
MAX_TIMESTAMP = (1 << 63) - 1
_UNITS = {
    "ns": 1,
    "us": 1_000,
    "µs": 1_000,
    "ms": 1_000_000,
    "s": SECOND,
    "m": 60 * SECOND,
    "h": 3600 * SECOND,
}
_UNIX = re.compile(r"[+-]?[0-9]{1,40}(?:\.[0-9]{1,40})?")
_DURATION_PART = re.compile(r"([0-9]{1,40}(?:\.[0-9]{1,40})?)(ns|us|µs|ms|s|m|h)")
_DURATION = re.compile(f"([+-]?)((?:{_DURATION_PART.pattern})+)")
_CALENDAR = re.compile(
    r"([0-9]{4}-[0-9]{2}-[0-9]{2})"
    r"(?:T([0-9]{2}(?::[0-9]{2}){0,2})(?:\.([0-9]{1,9}))?(Z|[+-][0-9]{2}:[0-9]{2})?)?Z?"
)


# -- parsing -------------------------------------------------------------------------------------------------
def parse_timestamp(text: str, *, now: int, name: str = "since") -> int:
    """Parse a timestamp into Unix nanoseconds.

    Durations count back from `now`. Times without a zone are UTC.
    """
    nanoseconds = _parse_unclamped(text, now)
    if nanoseconds is None:
        raise InvalidArgument(
            f"invalid value {text!r} for {name}: expected a Unix timestamp, an RFC 3339 time or a "
            "duration such as 10m",
            code="invalid_value",
            field=name,
            value=text,
        )
    return min(max(nanoseconds, 0), MAX_TIMESTAMP)


def _parse_unclamped(text: str, now: int) -> int | None:
    """Return Unix nanoseconds, or None if `text` is not a Unix timestamp, a duration or a calendar time."""
    if _UNIX.fullmatch(text):
        # A float lacks the precision for Unix nanoseconds.
        return int(Fraction(text) * SECOND)
    if duration := _DURATION.fullmatch(text):
        parts = _DURATION_PART.findall(duration[2])
        ago = sum(int(Fraction(amount) * _UNITS[unit]) for amount, unit in parts)
        return now + ago if duration[1] == "-" else now - ago
    calendar = _CALENDAR.fullmatch(text)
    if calendar is None:
        return None
    return _parse_calendar_time(*calendar.groups())


def _parse_calendar_time(
    day: str, time_of_day: str | None, fraction: str | None, zone: str | None
) -> int | None:
    """Return Unix nanoseconds, or None for an invalid date or time."""
    # Docker also accepts a bare date, or a time without minutes or seconds.
    hours, minutes, seconds = [*(time_of_day or "00").split(":"), "00", "00"][:3]
    offset = "+00:00" if zone in {None, "Z"} else zone
    try:
        parsed = datetime.fromisoformat(f"{day}T{hours}:{minutes}:{seconds}{offset}")
    except ValueError:
        return None
    since_epoch = parsed - datetime(1970, 1, 1, tzinfo=UTC)
    nanoseconds = int((fraction or "0").ljust(9, "0"))
    return int(since_epoch.total_seconds()) * SECOND + nanoseconds


# -- formatting ----------------------------------------------------------------------------------------------
def format_unix_timestamp(timestamp_ns: int) -> str:
    """Format as `seconds.nanoseconds`, for the engine's query parameters."""
    return f"{timestamp_ns // SECOND}.{timestamp_ns % SECOND:09d}"


def format_rfc3339(ns: int) -> str:
    """Format like Go's RFC3339Nano. 0 becomes Go's zero time."""
    if not ns:
        return ZERO_TIME
    seconds, fraction = divmod(ns, 1_000_000_000)
    return f"{_format_seconds(seconds)}.{fraction:09d}".rstrip("0").rstrip(".") + "Z"


@lru_cache(maxsize=4096)
def _format_seconds(seconds: int) -> str:
    """Format the date and time to the second. Cached, because tasks often start in the same second."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S")
