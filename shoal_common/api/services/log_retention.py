"""Log retention settings for removed tasks, and the origin metadata of retained logs."""

import re
from collections.abc import Mapping

from msgspec import Struct

from shoal_common.api.ids import Id
from shoal_common.api.specs import SECOND
from shoal_common.api.values import Value
from shoal_common.text.stored_durations import parse_stored_duration
from shoal_common.text.units import parse_size

KEEP_LOGS = "io.shoal.keep-logs"
"""Cluster label: the age and size limits for the logs of removed tasks on each node."""
_DEFAULT_SIZE = 5 * 1000**3
MIN_LOG_RETENTION_SIZE = 10 * 1000**2
_OFF_VALUES = ("", "0", "off", "false", "no", "none")
_STORED_SIZE = re.compile(r"([0-9]{1,6}(?:\.[0-9]{1,3})?[mgt])(i?)b?", re.IGNORECASE)
"""The spellings that every version reads. Unlike in Docker's flags, only a unit with `i` is binary."""


class LogLimits(Value, frozen=True, kw_only=True):
    """Per-node log retention limits. The oldest lines are evicted first."""

    size: int = _DEFAULT_SIZE
    """Maximum disk usage in bytes."""
    seconds: int = 0
    """Maximum age; 0 for no limit."""


def parse_log_limits(text: str) -> LogLimits | None:
    """Parse an age, a size or both, as in `14d,5GB`. Return None if retention is off. Raises ValueError."""
    if text.strip().lower() in _OFF_VALUES:
        return None
    limits: dict[str, int] = {}
    for part in text.replace(",", " ").split():
        name, value = _parse_limit(part)
        if name in limits:
            raise ValueError(
                f"invalid log retention {text[:80]!r}: expected at most one age and one size, such as 14d,5GB"
            )
        limits[name] = value
    return LogLimits(**limits)


def _parse_limit(part: str) -> tuple[str, int]:
    """Parse one limit into a `LogLimits` field name and value."""
    size = _STORED_SIZE.fullmatch(part)
    is_ambiguous = re.fullmatch(r"[\d.]+m", part)  # minutes or megabytes
    if size is None and not is_ambiguous and (age := parse_stored_duration(part, step=3600 * SECOND)):
        return "seconds", age // SECOND
    if size is None or part.endswith("m"):
        raise ValueError(
            f"invalid log retention limit {part[:80]!r}: expected an age, a size or both, such as 14d,5GB"
        )
    limit = int(parse_size(size[1], base=1024 if size[2] else 1000))
    if limit < MIN_LOG_RETENTION_SIZE:
        raise ValueError(f"log retention size {part!r} is too small: the minimum is 10MB")
    return "size", limit


def log_limits_from_labels(labels: Mapping[str, str]) -> LogLimits | None:
    """Parse the retention limits from the cluster labels. Raises ValueError."""
    try:
        return parse_log_limits(labels.get(KEEP_LOGS, ""))
    except ValueError as error:
        raise ValueError(f"label {KEEP_LOGS}: {error}") from error


UNKNOWN_FILE = ("", "", "")
"""Marks `LogOrigin.files` as possibly incomplete, which restricts the logs to administrators."""


class LogOrigin(Struct, frozen=True, gc=False, array_like=True):
    """The removed task that wrote a retained log line, as recorded by its node.

    Managers authorize log reads against this record, because the task and its service may no longer exist.
    """

    task_id: Id
    service_id: Id
    service_name: str
    slot: int = 0
    stack: str = ""
    """Value of the service's stack label, if any."""
    files: tuple[tuple[str, Id, str], ...] = ()
    """Secrets and configs that the task could have logged, as (`secret` or `config`, ID, name)."""
