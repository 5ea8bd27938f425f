"""Timestamp parsing for --since, --until and --at.

Accepts a date, an ISO timestamp, Unix time or a relative time: `2026-01-02T15:04`, `1735830240`, `10m`, `3d`,
`yesterday`, `yesterday 14:00`, `08:30`, `2 hours ago`.
"""

import re
from contextlib import suppress
from datetime import datetime, timedelta

from shoal.client.errors import CliError
from shoal.client.flags import values
from shoal.client.flags.parser import LONG_DURATION, Flags
from shoal.client.util.humanize import utc_now
from shoal_common.text.timestamps import format_unix_timestamp, parse_rfc3339

_UNIX_TIMESTAMP = r"\d+(\.\d+)?"
_CLOCK_TOLERANCE = 60
"""Seconds by which a time that was read on the manager may be ahead of this host's clock."""
_AGO = re.compile(r"([0-9]{1,5}) ?(second|sec|minute|min|hour|day|week)s?(?: ago)?")
_DAY_AND_TIME = re.compile(r"(?=\S)(today|yesterday)?(?:(?(1) +)([0-9]{1,2}):([0-9]{2})(?::([0-9]{2}))?)?")


def parse_time_range(flags: Flags) -> dict[str, str]:
    """Return --since and --until, if set, as API query parameters. Raises CliError if invalid."""
    bounds = {}
    for name in ("since", "until"):
        if text := flags.text(name):
            try:
                bounds[name] = parse_timestamp(text)
            except ValueError as error:
                hint = "expected a value such as 2h, 3d, yesterday or 2026-01-31T15:04"
                raise CliError(f'invalid value for "{name}": {error}; {hint}') from None
    return bounds


def parse_since(flags: Flags) -> dict[str, str]:
    """Like `parse_time_range`, but leave an age to the manager, whose clock dates its records.

    Records are of the past, so a start in the future is an error.
    """
    bounds = parse_time_range(flags)
    text = flags.text("since")
    if text.startswith("-") or float(bounds.get("since", 0)) > utc_now().timestamp() + _CLOCK_TOLERANCE:
        raise CliError(f'invalid value for "since": "{text}" is in the future; for two hours ago, use 2h')
    if not re.fullmatch(_UNIX_TIMESTAMP, text):
        with suppress(ValueError):
            return {"since": f"{LONG_DURATION.parse(text)}s"}
    return bounds


def parse_timestamp(text: str, *, now: datetime | None = None) -> str:
    """Convert `text` to Unix time for the API. Times without a zone are local, unless `now` has a zone."""
    now = now or datetime.now()  # noqa: DTZ005 - today's UTC offset may not apply to another day
    if re.fullmatch(_UNIX_TIMESTAMP, text):
        return text
    if match := _DAY_AND_TIME.fullmatch(text.lower()):
        hour, minute, second = (int(part or 0) for part in match.groups()[1:])
        today = now.replace(hour=hour, minute=minute, second=second, microsecond=0)
        return str(int((today - timedelta(days=match[1] == "yesterday")).timestamp()))
    try:
        ago = _parse_duration(text)
    except ValueError:
        # Not a duration; parse it as a date.
        pass
    else:
        return format_unix_timestamp(int(now.timestamp() * 1_000_000_000) - ago)
    try:
        return format_unix_timestamp(parse_rfc3339(text, now.tzinfo))
    except ValueError:
        raise ValueError(f'failed to parse value as time or duration: "{text}"') from None


def _parse_duration(text: str) -> int:
    """Parse `10m`, `3d12h` or `2 hours ago` into nanoseconds. Raises ValueError if invalid."""
    if match := _AGO.fullmatch(text.lower()):
        text = match[1] + match[2][0]
    return values.parse_duration(text.removesuffix(" ago"))
