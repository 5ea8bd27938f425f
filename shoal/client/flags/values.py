"""Parsers for scalar flag values, matching the Docker CLI's syntax and error messages.

Messages keep Go's function prefixes, such as `strconv.ParseInt: ...`, because users search the web for them.
Invalid values raise ValueError, and `parser` adds the flag name.
"""

import re
from collections.abc import Iterable
lazy import csv

lazy from shoal_common.text import units
lazy from shoal_common.text.units import round_to_float32
lazy from stack_specs.syntax import shell_split

_TRUE = frozenset(("1", "t", "T", "true", "TRUE", "True"))
_FALSE = frozenset(("0", "f", "F", "false", "FALSE", "False"))


# -- numbers and booleans ------------------------------------------------------------------------------------
def parse_bool(text: str) -> bool:
    """Parse a boolean like Go's ParseBool, which does not accept `yes` or `on`."""
    if text in _TRUE:
        return True
    if text in _FALSE:
        return False
    raise ValueError(f'strconv.ParseBool: parsing "{text}": invalid syntax')


def parse_int(text: str) -> int:
    """Parse a 64-bit integer, either decimal or prefixed with 0x, 0o, 0b or 0."""
    return _parse_bounded_int(text, "ParseInt", minimum=-(2**63), maximum=2**63 - 1)


def parse_uint(text: str) -> int:
    """Parse an unsigned integer. As in Go, any sign is rejected, including +."""
    return _parse_bounded_int(text, "ParseUint", minimum=0, maximum=2**64 - 1)


def parse_count(text: str) -> int:
    """Parse an unsigned integer, also accepting `true` (1) and `false` (0), as in --rebalance=true."""
    if text.lower() in {"true", "false"}:
        return int(text.lower() == "true")
    return parse_uint(text)


def _parse_bounded_int(text: str, go_function: str, *, minimum: int, maximum: int) -> int:
    """Parse a Go integer literal and check its range. `go_function` is named in error messages.

    Unlike Python, Go treats a leading 0 as octal and rejects surrounding whitespace.
    """
    octal = re.fullmatch(r"([+-]?)0([0-7]+)", text)
    try:
        number = int(f"{octal[1]}0o{octal[2]}" if octal else text, 0)
    except ValueError:
        number = None
    if number is None or text != text.strip() or (minimum == 0 and text[:1] in {"+", "-"}):
        raise ValueError(f'strconv.{go_function}: parsing "{text}": invalid syntax')
    if not minimum <= number <= maximum:
        raise ValueError(f'strconv.{go_function}: parsing "{text}": value out of range')
    return number


def parse_float32(text: str) -> float:
    """Parse a float and round it to the API's 32-bit precision, so that it equals the stored value."""
    try:
        number = float(text)
        # Python accepts underscores and whitespace, but Go does not.
        if "_" in text or text != text.strip():
            raise ValueError
    except ValueError:
        raise ValueError(f'strconv.ParseFloat: parsing "{text}": invalid syntax') from None
    return round_to_float32(number)


# -- durations, sizes and CPUs -------------------------------------------------------------------------------
def parse_duration(text: str) -> int:
    """Parse a duration such as 1h30m, 1.5s or 90d into nanoseconds."""
    try:
        return int(units.parse_duration(text))
    except units.DurationUnitError as error:
        unit = f'unknown unit "{error.unit}"' if error.unit else "missing unit"
        raise ValueError(f'time: {unit} in duration "{text}"') from None
    except ValueError:
        raise ValueError(f'time: invalid duration "{text}"') from None


def add_default_unit(text: str) -> str:
    """Turn a bare number into a duration in seconds, and return any other text unchanged."""
    return f"{text}s" if text != "0" and re.fullmatch(r"[+-]?[0-9]+(\.[0-9]+)?", text) else text


def parse_duration_flag(text: str) -> int:
    """Parse a duration or a number of seconds into nanoseconds."""
    return parse_duration(add_default_unit(text))


def parse_nonnegative_duration(text: str) -> int:
    """Parse a duration flag into nanoseconds, rejecting negative values."""
    value = parse_duration_flag(text)
    if value < 0:
        raise ValueError("duration cannot be negative")
    return value


def parse_duration_seconds(text: str) -> int:
    """Parse a duration flag into whole seconds."""
    return parse_nonnegative_duration(text) // 1_000_000_000


def parse_seconds(text: str) -> int:
    """Parse a flag that Docker takes in whole seconds. A duration is also accepted, and rounded up."""
    try:
        return parse_int(text)
    except ValueError:
        return -(-parse_nonnegative_duration(text) // 1_000_000_000)


def parse_time_limit(text: str) -> float:
    """Parse a duration that is not negative into seconds."""
    return parse_nonnegative_duration(text) / 1e9


def parse_size(text: str) -> int:
    """Parse a size such as 512m or 1.5GiB into bytes. k, m, g, t and p are powers of 1024."""
    try:
        return int(units.parse_size(text.strip()))
    except ValueError:
        raise ValueError(f"invalid size: '{text}'") from None


def parse_nano_cpus(text: str) -> int:
    """Parse a CPU count such as 0.5 or 1/2 into nano-CPUs."""
    try:
        return units.parse_nano_cpus(text)
    except units.CpuPrecisionError:
        raise ValueError("value is too precise") from None
    except ValueError:
        raise ValueError(f"failed to parse {text} as a rational number") from None


# -- compound values -----------------------------------------------------------------------------------------
def split_command(text: str) -> list[str]:
    """Split a command string using shell rules, as in --entrypoint 'sh -c "echo hi"'."""
    try:
        return shell_split.split_command(text)
    except shell_split.IncompleteCommandError as error:
        context = "after escape character" if error.is_trailing_escape else "when expecting closing quote"
        raise ValueError(f"EOF found {context}") from None


def split_fields(text: str) -> list[str]:
    """Split CSV fields. A field that contains a comma must be quoted: '"device=0,1",driver=nvidia'."""
    try:
        return next(csv.reader([text], strict=True), []) if text else []
    except csv.Error:
        raise ValueError('parse error on line 1: extraneous or missing " in quoted-field') from None


def parse_key_values(entries: Iterable[str]) -> dict[str, str]:
    """Convert KEY=VALUE entries to a dict. A bare KEY maps to "", and the last duplicate wins."""
    return {key: value for key, _, value in (entry.partition("=") for entry in entries)}
