"""Parsing of the Retry-After header (RFC 9110, section 10.2.3)."""

import re
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

_SECONDS = re.compile(r"[0-9]{1,12}(\.[0-9]+)?")
"""Some services send fractional seconds."""


def parse_retry_after(value: str, *, date: str, now: float | None = None) -> float | None:
    """Return the seconds to wait, or None if the value is missing or invalid.

    An HTTP date is compared with the response's Date header, to tolerate clock skew. `now` is the Unix time
    to use if that header is missing.
    """
    if _SECONDS.fullmatch(value.strip()):
        return float(value)
    retry_at, sent_at = _parse_http_date(value), _parse_http_date(date) or now
    return None if retry_at is None or sent_at is None else max(0.0, retry_at - sent_at)


def _parse_http_date(text: str) -> float | None:
    with suppress(ValueError, TypeError, OverflowError):
        parsed: datetime = parsedate_to_datetime(text)
        return parsed.replace(tzinfo=parsed.tzinfo or UTC).timestamp()
    return None
