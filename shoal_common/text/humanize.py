"""Human-readable counts, sizes, durations and times. Durations follow Docker: `Up 3 minutes`. No I/O."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

_SIZE_UNITS = ((1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"))


def humanize_duration(duration: timedelta) -> str:
    """Format a duration in a single unit, such as `3 minutes` or `About an hour`."""
    seconds = int(duration.total_seconds())
    # Docker rounds hours and truncates all other units.
    minutes, hours = seconds // 60, int(duration.total_seconds() / 3600 + 0.5)
    if seconds < 60:
        if seconds < 1:
            return "Less than a second"
        return format_count(seconds, "second")
    if minutes < 60:
        return "About a minute" if minutes == 1 else f"{minutes} minutes"
    if hours == 1:
        return "About an hour"
    for limit, size, unit in (
        (48, 1, "hours"),
        (24 * 14, 24, "days"),
        (24 * 60, 24 * 7, "weeks"),
        (24 * 730, 24 * 30, "months"),
    ):
        if hours < limit:
            return f"{hours // size} {unit}"
    return f"{seconds // 3600 // 24 // 365} years"


def format_count(count: int, noun: str) -> str:
    """Format a count with a pluralized noun: `1 task`, `2 tasks`."""
    return f"{count} {noun}" + ("" if count == 1 else "s")


def join_names(names: Sequence[str]) -> str:
    """Join names for a sentence: `a`, `a and b`, `a, b and c`."""
    if len(names) <= 1:
        return "".join(names)
    return f"{', '.join(names[:-1])} and {names[-1]}"


def format_names(names: Sequence[str], limit: int) -> str:
    omitted = len(names) - limit
    return ", ".join(names[:limit]) + (f" and {omitted} more" if omitted > 0 else "")


def humanize_future_time(when: datetime, now: datetime, *, absolute: bool = False) -> str:
    """Format a future time informally: `tonight at 4:00`, `on Sunday`, `on 3 January`.

    Both times must be in the reader's time zone. UTC is labeled, because it is rarely the local zone.
    `absolute` avoids relative words such as "tomorrow", for text that is read later.
    """
    days = (when.date() - now.date()).days
    if when - now < timedelta(hours=12):
        # Treat an overdue time as now.
        when = max(when, now)
        days = (when.date() - now.date()).days
        # Forecasts are not accurate to the minute.
        time_of_day = f"at {when.hour}:00" + (" UTC" if when.tzname() == "UTC" else "")
        if absolute:
            return time_of_day
        # The hours after midnight are still `tonight`.
        is_night = when.hour >= 21 or when.hour < 6
        if is_night and days <= 1:
            return f"tonight {time_of_day}"
        return f"{'tomorrow' if days else 'today'} {time_of_day}"
    if days == 1 and not absolute:
        return "tomorrow"
    if days < 7:
        return f"on {when:%A}"
    return f"on {when.day} {when:%B}"


def format_rounded_size(size_bytes: int) -> str:
    """Format a byte count for a sentence: `1.2 GiB`. Docker's formats are in `shoal.client.util.humanize`."""
    for unit, suffix in _SIZE_UNITS:
        if abs(size_bytes) >= unit:
            return f"{round(size_bytes / unit, 1):g} {suffix}"
    return f"{size_bytes} B"


def format_utc_time(seconds: float) -> str:
    """Format a Unix timestamp for a sentence: `2026-01-02 03:04:05 UTC`."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
