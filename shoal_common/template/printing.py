"""Value formatting compatible with Go's fmt: `{{.Value}}` output and all printf verbs and flags. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from shoal_common.template.values import NO_VALUE, Stringer, Struct

MAX_OUTPUT_LENGTH = 1 << 24
"""Maximum length of one result. Managers expand untrusted templates."""
_MAX_WIDTH = 1_000_000
_VERB = re.compile(
    r"%([-+# 0]*)(?:\[(\d+)\])?(\*|\d+)?(?:\.(?:\[(\d+)\])?(\*|\d*))?(?:\[(\d+)\])?(.?)", re.DOTALL
)
ESCAPES = {
    "\a": "\\a",
    "\b": "\\b",
    "\f": "\\f",
    "\n": "\\n",
    "\r": "\\r",
    "\t": "\\t",
    "\v": "\\v",
    "\\": "\\\\",
    '"': '\\"',
}


class FormatSpec(NamedTuple):
    """A parsed printf directive."""

    verb: str = "v"
    flags: str = ""
    width: int = 0
    precision: int | None = None


DEFAULT_SPEC = FormatSpec()


def format_default(value: Any) -> str:
    """Format a value as `{{.Value}}` prints it."""
    return value if type(value) is str else format_with_spec(value, DEFAULT_SPEC)


def join_bounded(chunks: Iterable[str], separator: str = "") -> str:
    """Join strings, raising ValueError as soon as the result would exceed MAX_OUTPUT_LENGTH."""
    parts, length = list[str](), 0
    for chunk in chunks:
        length += len(chunk) + len(separator)
        if length > MAX_OUTPUT_LENGTH:
            raise ValueError(f"output exceeds the limit of {MAX_OUTPUT_LENGTH} characters")
        parts.append(chunk)
    return separator.join(parts)


def format_with_spec(value: Any, spec: FormatSpec) -> str:
    """Format a value for a printf directive. As in Go, a mismatched verb produces `%!verb(type=value)`."""
    # As in Go, `%#v` bypasses the Stringer.
    if isinstance(value, Stringer) and spec.verb in "vsqxX" and "#" not in spec.flags:
        value = str(value)
    match value:
        case bool() if spec.verb in "vt":
            return _pad(str(value).lower(), spec)
        case bool():
            return _format_bad_verb(value, spec)
        case int():
            return _format_int(value, _drop_field_names_flag(spec))
        case float():
            return _format_float(value, _drop_field_names_flag(spec))
        case str():
            return _format_string(value, spec)
        case bytes() if spec.verb in "sqxX":
            return _format_string(value.decode("utf-8", "surrogateescape"), spec)
        case None if spec.verb == "v":
            return _pad("<nil>", spec)
        case None:
            return f"%!{spec.verb}(<nil>)"
        case _:
            return _format_composite(value, spec)


def _format_composite(value: Any, spec: FormatSpec) -> str:
    """Format a struct, map or slice, applying `spec` to each element."""
    match value:
        case Struct():
            with_names = "+" in spec.flags or "#" in spec.flags
            fields = (
                (f"{name}:" if with_names else "") + format_with_spec(value[name], spec)
                for name in value.printed_fields
            )
            return "{" + join_bounded(fields, " ") + "}"
        case Mapping():
            # Callable values represent methods, which are not printed.
            keys = [key for key in sorted(value) if not callable(value[key])]
            pairs = (f"{format_with_spec(key, spec)}:{format_with_spec(value[key], spec)}" for key in keys)
            return "map[" + join_bounded(pairs, " ") + "]"
        case Sequence():
            return "[" + join_bounded((format_with_spec(item, spec) for item in value), " ") + "]"
        case _:
            return "<no value>" if value is NO_VALUE else str(value)


def _drop_field_names_flag(spec: FormatSpec) -> FormatSpec:
    """Drop the `+` of `%+v`, where it selects field names rather than a sign."""
    if spec.verb != "v":
        return spec
    return spec._replace(flags=spec.flags.replace("+", ""))


# `bool` comes first because it is a subclass of `int`.
_TYPE_NAMES = (
    (bool, "bool"),
    (int, "int"),
    (float, "float64"),
    (str, "string"),
    (type(None), "<nil>"),
    (bytes, "[]uint8"),
)


def type_name(value: Any) -> str:
    """Return the Go type name for error messages and %T."""
    if isinstance(value, Struct):
        return value.name
    for kind, name in _TYPE_NAMES:
        if isinstance(value, kind):
            return name
    if isinstance(value, Mapping):
        return "map[string]interface {}"
    return "[]interface {}"


def _format_bad_verb(value: Any, spec: FormatSpec) -> str:
    return f"%!{spec.verb}({type_name(value)}={format_default(value)})"


def _pad(body: str, spec: FormatSpec) -> str:
    if "-" in spec.flags:
        return body.ljust(spec.width)
    return body.rjust(spec.width, "0" if "0" in spec.flags else " ")


_BASES = {
    "v": ("d", ""),
    "d": ("d", ""),
    "b": ("b", "0b"),
    "o": ("o", "0"),
    "O": ("o", "0o"),
    "x": ("x", "0x"),
    "X": ("X", "0X"),
}
"""Python format code and digit prefix of each integer verb."""


# -- numbers -------------------------------------------------------------------------------------------------
def _format_int(value: int, spec: FormatSpec) -> str:
    verb = spec.verb
    if verb in {"c", "q", "U"}:
        return _pad(_format_rune(value, verb), spec)
    if verb not in _BASES:
        return _format_bad_verb(value, spec)
    base, prefix = _BASES[verb]
    digits = format(abs(value), base).rjust(spec.precision or 0, "0")
    lead = "-" if value < 0 else _positive_sign(spec)
    if verb == "O" or "#" in spec.flags:
        lead += prefix
    # Zero padding goes after the sign, space padding before it.
    if "0" in spec.flags and "-" not in spec.flags and spec.precision is None:
        digits = digits.rjust(spec.width - len(lead), "0")
    return _pad(lead + digits, spec._replace(flags=spec.flags.replace("0", "")))


def _positive_sign(spec: FormatSpec) -> str:
    """Return the sign prefix for a non-negative number."""
    if "+" in spec.flags:
        return "+"
    return " " if " " in spec.flags else ""


def _format_rune(value: int, verb: str) -> str:
    """Format a code point for %c, %q or %U."""
    if verb == "U":
        return f"U+{value:04X}"
    character = chr(value) if 0 <= value < 0x110000 else "\ufffd"
    if verb == "c":
        return character
    body = go_quote(character)[1:-1].replace('\\"', '"').replace("'", "\\'")
    return f"'{body}'"


def _format_float(value: float, spec: FormatSpec) -> str:
    if spec.verb not in "veEfFgG":
        return _format_bad_verb(value, spec)
    if spec.precision is None and spec.verb in "vgG":
        digits = _format_shortest_float(value)
    else:
        precision = 6 if spec.precision is None else spec.precision
        digits = f"{value:.{precision}{spec.verb.replace('v', 'g')}}"
    # Go writes +Inf, -Inf and NaN.
    digits = digits.replace("inf", "+Inf").replace("-+", "-").replace("nan", "NaN")
    if spec.verb == "G":
        digits = digits.upper()

    sign = _positive_sign(spec)
    if digits[0] in "+-":
        sign, digits = digits[0], digits[1:]
    # Zero padding goes after the sign, space padding before it.
    if "0" in spec.flags and "-" not in spec.flags:
        return sign + digits.rjust(spec.width - len(sign), "0")
    return _pad(sign + digits, spec)


def _format_shortest_float(value: float) -> str:
    """Return the shortest round-trip representation, with an exponent below 1e-4 and from 1e6 up."""
    if not value:
        return f"{value:.0f}"
    digits = repr(abs(value)).partition("e")[0].replace(".", "").strip("0")
    exponential = f"{value:.{max(len(digits) - 1, 0)}e}"
    if not -4 <= int(exponential.partition("e")[2] or 0) < 6:
        return exponential
    return f"{value:.{max(len(digits), 1) + 5}f}".rstrip("0").removesuffix(".")


# -- strings -------------------------------------------------------------------------------------------------
def _format_string(value: str, spec: FormatSpec) -> str:
    if spec.verb in "xX":
        return _format_hex(value, spec)
    if spec.verb not in "vsq":
        return _format_bad_verb(value, spec)
    body = value if spec.precision is None else value[: spec.precision]
    if spec.verb == "q" and "#" in spec.flags and _can_backquote(body):
        body = f"`{body}`"
    elif spec.verb == "q" or "#" in spec.flags:
        body = go_quote(body, ascii_only="+" in spec.flags)
    return _pad(body, spec)


def _format_hex(value: str, spec: FormatSpec) -> str:
    data = value.encode("utf-8", "surrogateescape")[: spec.precision]
    digits = data.hex(" ") if " " in spec.flags else data.hex()
    if "#" in spec.flags and digits:
        digits = f"0x{digits}"
    return _pad(digits.upper() if spec.verb == "X" else digits, spec)


def _can_backquote(text: str) -> bool:
    """Return True if the string can be written as a Go raw string literal."""
    return "`" not in text and text.replace("\t", "").isprintable()


def go_quote(value: str, *, ascii_only: bool = False) -> str:
    """Quote a string as a Go string literal."""
    # Fast path: nothing to escape.
    if value.isprintable() and value.isascii() and '"' not in value and "\\" not in value:
        return f'"{value}"'
    return '"' + "".join(_escape_char(character, ascii_only=ascii_only) for character in value) + '"'


def _escape_char(character: str, *, ascii_only: bool) -> str:
    if character in ESCAPES:
        return ESCAPES[character]
    code = ord(character)
    if character.isprintable() and (code < 0x7F or not ascii_only):
        return character
    if 0xDC80 <= code <= 0xDCFF:  # surrogate-escaped invalid UTF-8 byte
        return f"\\x{code - 0xDC00:02x}"
    if code < 0x80:
        return f"\\x{code:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


# -- print, println, printf ----------------------------------------------------------------------------------
def sprint(*values: Any) -> str:
    """Concatenate the values, adding a space between two operands if neither is a string."""
    chunks: list[str] = []
    for position, value in enumerate(values):
        if position and not isinstance(value, str) and not isinstance(values[position - 1], str):
            chunks.append(" ")
        chunks.append(format_default(value))
    return join_bounded(chunks)


def sprintln(*values: Any) -> str:
    return join_bounded(map(format_default, values), " ") + "\n"


def sprintf(format_string: str, *values: Any) -> str:
    return join_bounded(_expand_format(format_default(format_string), _Arguments(values)))


class _Arguments:
    """Cursor over printf arguments, which are consumed in order or selected by 1-based index."""

    def __init__(self, values: Sequence[Any]) -> None:
        self._values, self._position, self._in_order = values, 0, True

    def seek(self, index: str | None) -> None:
        if index:
            self._position, self._in_order = int(index) - 1, False

    @property
    def has_next(self) -> bool:
        return 0 <= self._position < len(self._values)

    def take(self) -> Any:
        value = self._values[self._position] if self.has_next else None
        self._position += 1
        return value

    def unused(self) -> Sequence[Any]:
        """Return the unconsumed arguments, or none if explicit indexes were used."""
        return self._values[self._position :] if self._in_order else ()


def _expand_format(format_string: str, arguments: _Arguments) -> Iterator[str]:
    position = 0
    while (start := format_string.find("%", position)) >= 0:
        yield format_string[position:start]
        match = _VERB.match(format_string, start)
        assert match is not None, "the pattern matches any string that starts with %"
        position = match.end()
        yield from _format_directive(match, arguments)
    yield format_string[position:]
    # As in Go, append any unused arguments.
    extra = [
        "<nil>" if value is None else f"{type_name(value)}={format_default(value)}"
        for value in arguments.unused()
    ]
    if extra:
        yield f"%!(EXTRA {', '.join(extra)})"


def _format_directive(match: re.Match[str], arguments: _Arguments) -> Iterator[str]:
    """Yield the output of one directive, preceded by any width or precision errors."""
    flags, width_index, width, precision_index, precision, index, verb = match.groups()
    if verb in {"", "%"}:
        yield verb or "%!(NOVERB)"
        return
    width_value, bad_width = _parse_size(width, width_index, arguments)
    precision_value, bad_precision = _parse_size(precision, precision_index, arguments)
    if bad_width:
        yield "%!(BADWIDTH)"
    if bad_precision:
        yield "%!(BADPREC)"

    # In %[2]d, the regex captures the index as a width index.
    arg_index = index or (width_index if width is None else None)
    arguments.seek(arg_index)
    if not arguments.has_next:
        yield f"%!{verb}({'BADINDEX' if arg_index else 'MISSING'})"
        return
    value = arguments.take()
    if verb == "T":
        yield type_name(value)
        return
    width_value = width_value or 0
    # As in C, a negative width (only possible with `*`) left-aligns.
    if width_value < 0:
        flags += "-"
    yield format_with_spec(value, FormatSpec(verb, flags, abs(width_value), precision_value))


def _parse_size(size_text: str | None, index: str | None, arguments: _Arguments) -> tuple[int | None, bool]:
    """Parse a width or precision and return (value, is_invalid). `*` consumes an argument."""
    if size_text is None:
        return None, False
    if size_text == "*":
        arguments.seek(index)
        size = arguments.take()
    else:
        size = int(size_text or 0)
    if isinstance(size, int) and abs(size) <= _MAX_WIDTH:
        return size, False
    return None, True
