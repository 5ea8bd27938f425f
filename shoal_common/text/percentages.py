"""Parsing and formatting of rates as percentages."""

import re

RATE_OFF = "off"


def parse_percentage(text: str) -> float | None:
    """Parse a percentage such as `5%` into a fraction. Returns None for `off` or "". Raises ValueError."""
    if text in ("", RATE_OFF):
        return None
    if not re.fullmatch(r"[0-9]{1,3}(\.[0-9]{1,4})?%", text) or float(text[:-1]) > 100:
        raise ValueError(f"invalid value {text[:40]!r}: expected a percentage from 0% to 100%, or off")
    return float(text[:-1]) / 100


def format_percentage(rate: float) -> str:
    return f"{rate:.0%}" if rate >= 0.1 else f"{float(f'{100 * rate:.2g}'):g}%"
