"""YAML scalar resolution and formatting, compatible with Docker's decoder (go-yaml v3).

The rules match neither YAML 1.1 nor 1.2. `yes`, `no`, `on` and `off` are strings. 0440 and 0o440 are octal.
1_000 is a number, but 22:22 is not. 2001-12-14 is a date, which Docker rejects where a string is expected.
"""

import datetime
import re

import msgspec


class Timestamp(msgspec.Struct, frozen=True, kw_only=True):
    """A YAML timestamp. No key requires one, but labels and variables use its string form."""

    go_string: str = msgspec.field(name="shown")
    """As printed by Docker: 2001-12-14 00:00:00 +0000 UTC"""
    rfc3339: str
    """As serialized by the API: 2001-12-14T00:00:00Z"""


Scalar = bool | int | float | str | Timestamp | None
type Value = Scalar | list[Value] | dict[str, Value]
type Json = bool | int | float | str | list[Json] | dict[str, Json] | None


_KEYWORDS: dict[str, Scalar] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL"), None),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
    **dict.fromkeys((".inf", ".Inf", ".INF", "+.inf", "+.Inf", "+.INF"), float("inf")),
    **dict.fromkeys(("-.inf", "-.Inf", "-.INF"), float("-inf")),
    **dict.fromkeys((".nan", ".NaN", ".NAN"), float("nan")),
}
_INTEGER = re.compile(
    r"([-+]?)(?:0[xX]([0-9a-fA-F]+)|0[oO]([0-7]+)|0[bB]([01]+)|0([0-7]*)|([1-9][0-9]{0,99}))"
)
"""Captures the sign, then the digits in base 16, 8, 2, 8 (leading zero) or 10."""
_FLOAT = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?")
"""A float that starts with a digit or sign."""
_LEADING_DOT_FLOAT = re.compile(r"\.[0-9](?:_?[0-9])*(?:[eE][-+]?[0-9]+)?")
"""A float such as .5."""
_TIME = r"([0-9]{1,2}):([0-9]{1,2}):([0-9]{1,2})([.,][0-9]+)?"
"""Captures hours, minutes, seconds and fractional seconds."""
_TIMESTAMP = re.compile(
    rf"([0-9]{{4}})-([0-9]{{1,2}})-([0-9]{{1,2}})(?:[Tt]{_TIME}(Z|[-+][0-9]{{2}}:[0-9]{{2}})| {_TIME})?"
)
"""A date with an optional time and zone."""
_NUMERIC_START_CHARS = frozenset("+-0123456789")
"""Scalars that start with any other character are strings, keywords or leading-dot floats."""


def resolve_scalar(text: str, *, allow_timestamps: bool = True) -> Scalar:
    """Resolve a plain (unquoted) scalar. Set `allow_timestamps` to False if its tag rules out a date.

    yes, 22:22              strings
    0440, 0o17, 0x1F        octal, octal and hexadecimal integers
    1_000, .5, 1e3          numbers
    ~, null                 None
    2001-12-14              Timestamp
    """
    if text in _KEYWORDS:
        return _KEYWORDS[text]
    # The empty string is a keyword, so text[0] exists.
    if text[0] == ".":
        if not _LEADING_DOT_FLOAT.fullmatch(text):
            return text
        number = float(text)
        return text if number == float("inf") else number
    if text[0] not in _NUMERIC_START_CHARS:
        return text
    timestamp = _parse_timestamp(text) if allow_timestamps else None
    if timestamp is not None:
        return timestamp
    plain = text.replace("_", "")
    integer = _parse_integer(plain)
    if integer is not None:
        return integer
    if _FLOAT.fullmatch(plain):
        number = float(plain)
        # A number that overflows stays a string.
        if abs(number) != float("inf"):
            return number
    return text


# -- numbers and timestamps ----------------------------------------------------------------------------------
def _parse_integer(text: str) -> int | None:
    """Parse a 64-bit integer, or return None."""
    parts = _INTEGER.fullmatch(text)
    if parts is None:
        return None
    sign, *digits_by_base = parts.groups()
    number = 0
    for base, digits in zip((16, 8, 2, 8, 10), digits_by_base, strict=True):
        if digits:
            number = int(digits, base)
    if sign == "-":
        number = -number
    # Without a sign, go-yaml also accepts the uint64 range.
    if -(2**63) <= number < 2**63 or (not sign and number < 2**64):
        return number
    return None


def _parse_timestamp(text: str) -> Timestamp | None:
    parts = _TIMESTAMP.fullmatch(text)
    if parts is None:
        return None
    year, month, day = map(int, parts.group(1, 2, 3))
    clock_parts = parts.group(4, 5, 6) if parts[4] else parts.group(9, 10, 11)
    hour, minute, second = (int(part or 0) for part in clock_parts)
    if not _is_valid_date(year, month, day) or hour > 23 or minute > 59 or second > 59:
        return None

    date = f"{year:04}-{month:02}-{day:02}"
    clock = f"{hour:02}:{minute:02}:{second:02}"
    # Skip the separator and truncate to nanoseconds, as Go does.
    fraction = (parts[7] or parts[12] or "")[1:10].rstrip("0")
    if fraction:
        clock += f".{fraction}"
    zone = parts[8] or "Z"
    if zone in ("Z", "+00:00", "-00:00"):
        return Timestamp(go_string=f"{date} {clock} +0000 UTC", rfc3339=f"{date}T{clock}Z")
    offset = zone.replace(":", "")
    return Timestamp(go_string=f"{date} {clock} {offset} {offset}", rfc3339=f"{date}T{clock}{zone}")


def _is_valid_date(year: int, month: int, day: int) -> bool:
    try:
        # `datetime` has no year 0. Year 4 is also a leap year.
        datetime.date(year or 4, month, day)
    except ValueError:
        return False
    return True


# -- conversions ---------------------------------------------------------------------------------------------
def as_mapping(value: Value) -> dict[str, Value]:
    """Return the value if it is a mapping, else an empty dict."""
    return value if isinstance(value, dict) else {}


def format_scalar(value: Value) -> str:
    """Format a scalar as Docker does where the API requires a string.

    1.50        1.5
    0x1F        31
    1000000.0   1e+06
    """
    match value:
        case None:
            return ""
        case bool():
            return "true" if value else "false"
        case float():
            return _format_float(value)
        case Timestamp():
            return value.go_string
        case _:
            return str(value)


def _format_float(number: float) -> str:
    """Format a float in its shortest form. As in Go, use an exponent from 1e6 up and below 1e-4."""
    mantissa, _, exponent = f"{number!r}".partition("e")
    sign = "-" if mantissa.startswith("-") else ""
    whole, _, fraction = mantissa.lstrip("-").partition(".")
    digits = (whole + fraction).lstrip("0")
    if not digits.strip("0"):
        return sign + "0"

    # `point` is the exponent in scientific notation.
    point = len(whole) + int(exponent or 0) - (len(whole + fraction) - len(digits)) - 1
    digits = digits.rstrip("0")
    if point < -4 or point >= 6:
        first, others = digits[0], digits[1:]
        return f"{sign}{first}{'.' if others else ''}{others}e{point:+03}"
    if point < 0:
        return f"{sign}0.{'0' * (-point - 1)}{digits}"
    if len(digits) <= point + 1:
        return sign + digits.ljust(point + 1, "0")
    return f"{sign}{digits[: point + 1]}.{digits[point + 1 :]}"
