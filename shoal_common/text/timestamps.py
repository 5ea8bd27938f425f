"""Conversion between Unix nanoseconds and the timestamps of Docker's API: RFC 3339 and Unix time.

`datetime` has only microseconds, so the fraction of a second is handled separately.
"""

from datetime import UTC, datetime, tzinfo
from functools import lru_cache

ZERO_TIME = "0001-01-01T00:00:00Z"
"""Go's zero time, which clients interpret as "never"."""
_SECOND = 10**9


def parse_rfc3339(text: str, default_zone: tzinfo | None = UTC) -> int:
    """Parse a time into Unix nanoseconds. Raises ValueError.

    As in Docker, the zone and the end of the time are optional: 2026-01-02T15. A `default_zone` of None is
    the local zone.
    """
    head, dot, tail = text.removesuffix("Z").partition(".")
    zone = tail.lstrip("0123456789")
    fraction = tail.removesuffix(zone)
    if dot and not fraction:
        raise ValueError(f"invalid time {text!r}: expected digits after the period")
    parsed = datetime.fromisoformat(head + zone)
    if parsed.tzinfo is None:
        parsed = parsed.replace(tzinfo=UTC if text.endswith("Z") else default_zone)
    return int(parsed.timestamp()) * _SECOND + int(f"{fraction[:9]:0<9}")


def format_rfc3339(nanoseconds: int) -> str:
    """Format like Go's RFC3339Nano. 0 becomes Go's zero time."""
    if not nanoseconds:
        return ZERO_TIME
    return format_log_timestamp(nanoseconds)[:-1].rstrip("0").rstrip(".") + "Z"


def format_log_timestamp(nanoseconds: int) -> str:
    """Format as RFC 3339 with a fixed nine-digit fraction, so that log messages line up."""
    seconds, fraction = divmod(nanoseconds, _SECOND)
    return f"{_format_seconds(seconds)}.{fraction:09d}Z"


def format_rfc3339_seconds(nanoseconds: int) -> str:
    """Format as RFC 3339 without a fraction."""
    return f"{_format_seconds(nanoseconds // _SECOND)}Z"


@lru_cache(maxsize=4096)
def _format_seconds(seconds: int) -> str:
    """Format the date and time to the second. Cached, because many tasks and log lines share a second."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S")


def format_unix_timestamp(nanoseconds: int) -> str:
    """Format as `seconds.nanoseconds`, as the API's `since` and `until` parameters expect."""
    return f"{nanoseconds // _SECOND}.{nanoseconds % _SECOND:09d}"
