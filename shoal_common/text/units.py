"""Durations (1m30s), sizes (512M) and CPU counts (0.25) in flags, labels and files.

The patterns are compiled on first use, because the CLI imports this module.
"""

import re
import struct
from math import gcd

_NANOS_PER_UNIT = {
    "ns": 1,
    "us": 10**3,
    "µs": 10**3,
    "μs": 10**3,
    "ms": 10**6,
    "s": 10**9,
    "m": 60 * 10**9,
    "h": 3600 * 10**9,
    "d": 86_400 * 10**9,
    "w": 7 * 86_400 * 10**9,
}
"""Both the micro sign and the Greek mu are in common use."""
_DURATION_COMPONENT = r"([0-9]*)(?:\.([0-9]*))?([^0-9.]*)"
"""Captures the integer digits, fraction digits and unit."""
_SIZE = r"(?s)(.*[0-9.]|.*(?= )) ?([^0-9. ]*)"
"""Captures a number and its unit. The number is validated separately, for a more specific error."""
_NUMBER = r"\+?(?:[0-9](?:_?[0-9])*(?:\.(?:[0-9](?:_?[0-9])*)?)?|\.[0-9](?:_?[0-9])*)(?:[eE][-+]?[0-9]+)?"
"""Number syntax accepted by the Docker CLI, including `_` between digits."""
_SIZE_SUFFIX = r"([kmgtp]?)(?:i?b)?|b"
"""A size unit such as k, kb or KiB."""
_DIGIT_SEPARATOR = r"(?<=[0-9])_(?=[0-9])"
_RATIO = r"([-+]?)([0-9]+)/([0-9]+)"
"""A fraction such as 1/4."""
_DECIMAL = r"([-+]?)([0-9]*)(?:\.([0-9]*))?(?:[eE]([-+]?[0-9]{1,4}))?"
"""Captures the sign, integer digits, fraction digits and exponent."""
_NANO = 10**9
_MAX_INT64 = 2**63 - 1
_MAX_INPUT_LENGTH = 100


# -- types and errors ----------------------------------------------------------------------------------------
class DurationUnitError(ValueError):
    """A duration's unit is missing or unknown."""

    def __init__(self, text: str, unit: str) -> None:
        super().__init__(
            f"unknown or missing unit in duration {text!r}: expected a value such as 1m30s or 500ms"
        )
        self.unit = unit
        """The unknown unit, or "" if it is missing."""


class CpuPrecisionError(ValueError):
    """A CPU count has more than nine decimal places."""

    def __init__(self, text: str) -> None:
        super().__init__(f"{text!r} is too precise: at most 9 decimal places are allowed")


class Duration(int):
    """A duration in nanoseconds, formatted as in Go: 1m30s."""

    def __str__(self) -> str:
        if not self:
            return "0s"
        sign = "-" if self < 0 else ""
        remainder = abs(int(self))
        if remainder < _NANO:
            unit = next(unit for unit in ("ms", "µs", "ns") if remainder >= _NANOS_PER_UNIT[unit])
            return f"{sign}{_format_decimal(remainder, _NANOS_PER_UNIT[unit])}{unit}"
        minutes, seconds = divmod(remainder, 60 * _NANO)
        hours, minutes = divmod(minutes, 60)
        prefix = ""
        if hours:
            # As in Go, zero minutes are included after hours: 1h0m5s.
            prefix = f"{hours}h{minutes}m"
        elif minutes:
            prefix = f"{minutes}m"
        return f"{sign}{prefix}{_format_decimal(seconds, _NANO)}s"


def format_go_duration(nanoseconds: int) -> str:
    """Format a duration as in Go, so that `parse_duration` reads it back: 1m30s."""
    return str(Duration(nanoseconds))


def _format_decimal(amount: int, unit: int) -> str:
    """Format `amount / unit` without trailing zeros. `unit` must be a power of ten."""
    whole, remainder = divmod(amount, unit)
    if not remainder:
        return str(whole)
    places = len(str(unit)) - 1
    fraction = f"{remainder:0{places}}".rstrip("0")
    return f"{whole}.{fraction}"


def format_cpus(nanos: int) -> str:
    """Format nano-CPUs as a CPU count, such as 0.25."""
    return _format_decimal(nanos, _NANO)


class Bytes(int):
    """A size in bytes. Docker renders it as a string."""


# -- parsing -------------------------------------------------------------------------------------------------
def parse_duration(text: str, *, maximum: float = _MAX_INT64) -> Duration:
    """Parse a Go-style duration such as 1h2m3.5s or 500ms. Raises ValueError.

    The units are Go's ns, us, ms, s, m and h, and Compose's d and w. Only 0 may omit the unit.
    """
    _check_length(text)
    remainder = text[1:] if text[:1] in ("+", "-") else text
    if remainder == "0":
        return Duration(0)
    total, end = 0, 0
    while end < len(remainder):
        part = re.compile(_DURATION_COMPONENT).match(remainder, end)
        if part is None or not (part[1] or part[2]):
            raise ValueError(f"invalid duration {text!r}: expected a value such as 1m30s")
        whole, fraction, unit_name = part.groups()
        if unit_name not in _NANOS_PER_UNIT:
            raise DurationUnitError(text, unit_name)
        unit = _NANOS_PER_UNIT[unit_name]
        total += int(whole or 0) * unit
        if fraction:
            # Use floating point as Go does, even though it can lose precision.
            total += int(int(fraction) * (unit / 10 ** len(fraction)))
        end = part.end()
    if not remainder:
        raise ValueError(f"invalid duration {text!r}: expected a value such as 1m30s")
    if total > maximum:
        raise ValueError(f"duration {text!r} is out of range")
    return Duration(-total if text.startswith("-") else total)


def parse_non_negative_duration(text: str) -> int:
    """Parse a duration into nanoseconds. Raises ValueError if it is negative."""
    nanoseconds = parse_duration(text)
    if nanoseconds < 0:
        raise ValueError(f"duration {text!r} must not be negative")
    return int(nanoseconds)


def parse_size(text: str, *, base: int = 1024) -> Bytes:
    """Parse a size such as 512M, 1.5 GiB or 100 (bytes). Raises ValueError.

    The units k, m, g, t and p are case-insensitive powers of `base`. Docker's log options use 1000.
    """
    parts = re.fullmatch(_SIZE, text)
    if parts is None or not re.fullmatch(_NUMBER, parts[1]):
        raise ValueError(f"invalid size {text!r}: expected a value such as 512M")
    number, unit = parts.groups()
    suffix = re.fullmatch(_SIZE_SUFFIX, unit.lower())
    if suffix is None:
        raise ValueError(f"unknown unit in size {text!r}: expected a value such as 512M or 1.5g")
    # The letter's index is the exponent: 1 for k, 2 for m.
    power = " kmgtp".index(suffix[1] or " ")
    size_in_bytes = float(number) * base**power
    if size_in_bytes > _MAX_INT64:
        raise ValueError(f"size {text!r} is out of range")
    return Bytes(int(size_in_bytes))


def normalize_percentage(text: str) -> str:
    """Remove whitespace: `25 %` becomes `25%`."""
    return "".join(text.split())


def parse_nano_cpus(text: str) -> int:
    """Parse a CPU count such as 0.25, 1/4 or 2e-1 into nano-CPUs. Raises ValueError."""
    _check_length(text)
    numerator, denominator = _parse_fraction(re.sub(_DIGIT_SEPARATOR, "", text))
    nanos, remainder = divmod(numerator * _NANO, denominator)
    if remainder:
        raise CpuPrecisionError(text)
    if not -_MAX_INT64 <= nanos <= _MAX_INT64:
        raise ValueError(f"CPU count {text!r} is out of range")
    return nanos


def _check_length(text: str) -> None:
    """Reject long input, because arithmetic on thousands of digits is slow."""
    if len(text) > _MAX_INPUT_LENGTH:
        raise ValueError(f"value {text[:20]!r}... is too long ({len(text)} characters)")


def _parse_fraction(text: str) -> tuple[int, int]:
    """Parse a ratio or decimal into (numerator, denominator)."""
    ratio = re.fullmatch(_RATIO, text)
    # A zero denominator falls through and is rejected below.
    if ratio is not None and int(ratio[3]):
        numerator, denominator = int(ratio[1] + ratio[2]), int(ratio[3])
        divisor = gcd(numerator, denominator)
        return numerator // divisor, denominator // divisor
    decimal = re.fullmatch(_DECIMAL, text)
    if decimal is None or not (decimal[2] or decimal[3]):
        raise ValueError(f"invalid CPU count {text!r}: expected a number such as 0.5")
    sign, whole, fraction, exponent = decimal.groups(default="")
    digits = int(f"{sign}{whole}{fraction}")
    power = int(exponent or 0) - len(fraction)
    if power < 0:
        return digits, 10**-power
    return digits * 10**power, 1


def round_to_float32(number: float) -> float:
    """Round to float32, as stored by the API, and return the shortest decimal that round-trips."""
    packed = struct.pack("<f", number)
    rounded: float = struct.unpack("<f", packed)[0]
    for digits in range(1, 18):
        shorter = float(f"{rounded:.{digits}g}")
        if struct.pack("<f", shorter) == packed:
            return shorter
    return rounded
