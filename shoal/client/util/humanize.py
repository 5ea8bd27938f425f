"""Human-readable times and sizes.

Scripts compare and parse this output, so it matches the Docker CLI exactly.
"""

from datetime import UTC, datetime
lazy from zoneinfo import ZoneInfo

from shoal_common.text.humanize import humanize_duration


def format_time_ago(timestamp: str, *, now: datetime) -> str:
    """Format an API timestamp as a relative time, such as "3 minutes ago"."""
    return humanize_duration(now - datetime.fromisoformat(timestamp)) + " ago"


def truncate_to_seconds(timestamp: str) -> str:
    """Drop the fractional seconds from an API timestamp, which is always UTC: 2026-01-02T03:04:05Z."""
    return f"{timestamp[:19]}Z"


def format_go_time(timestamp: str) -> str:
    """Format an RFC 3339 timestamp like Go's Time.String: 2026-01-02 03:04:05.6 +0000 UTC."""
    day, _, rest = timestamp.partition("T")
    if not rest:
        return timestamp
    if rest.endswith("Z"):
        clock, zone = rest[:-1], "+0000 UTC"
    else:
        offset = rest[-6:].replace(":", "")
        clock, zone = rest[:-6], f"{offset} {offset}"
    # Go omits trailing zeros from the fraction.
    if "." in clock:
        clock = clock.rstrip("0").rstrip(".")
    return f"{day} {clock} {zone}"


def format_time_in_zone(timestamp: str, zone: str) -> str:
    """Format an RFC 3339 timestamp in the given time zone: 2026-01-02 03:04:05 CET.

    Falls back to UTC if the zone is unknown on this host.
    """
    try:
        return datetime.fromisoformat(timestamp).astimezone(ZoneInfo(zone)).strftime("%Y-%m-%d %H:%M:%S %Z")
    except KeyError, ValueError, OSError:
        return datetime.fromisoformat(timestamp).astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S %Z")


def format_unix_time(seconds: float) -> str:
    """Format a Unix timestamp in Go's style, in the local time zone."""
    return datetime.fromtimestamp(seconds, UTC).astimezone().strftime("%Y-%m-%d %H:%M:%S %z %Z")


def utc_now() -> datetime:
    """Return the current UTC time. Commands call this once so that all table rows agree."""
    return datetime.now(UTC)


def format_binary_size(size: float) -> str:
    """Format a size in binary units, as used for memory: 512MiB."""
    return _format_in_largest_unit(size, 1024.0, ("B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"))


def format_decimal_size(size: float, *, digits: int = 4) -> str:
    """Format a size in decimal units, as used for images and volumes: 12.3MB."""
    return _format_in_largest_unit(size, 1000.0, ("B", "kB", "MB", "GB", "TB", "PB", "EB"), digits)


def _format_in_largest_unit(size: float, base: float, units: tuple[str, ...], digits: int = 4) -> str:
    """Format a size using the largest unit for which the value is at least 1."""
    *smaller, unit = units
    for smaller_unit in smaller:
        if size < base:
            unit = smaller_unit
            break
        size /= base
    return f"{size:.{digits}g}{unit}"
