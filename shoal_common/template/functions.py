"""Template functions: Go's builtins and the Docker CLI's additions. No I/O."""

from __future__ import annotations

import json as _json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from shoal_common.template.printing import format_default, join_bounded, sprint, sprintf, sprintln, type_name
from shoal_common.template.values import Struct, to_json_value
from shoal_common.text.escape import escape_control_chars

_HTML_ESCAPES = str.maketrans(
    {"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&#34;", "'": "&#39;", "\0": "\ufffd"}
)
_JS_ESCAPES = {"\\": "\\\\", "'": "\\'", '"': '\\"'}
_URL_UNRESERVED = frozenset(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~")


class Function(NamedTuple):
    """A template function and its arity. `max_args` is None if the function is variadic."""

    call: Callable[..., Any]
    min_args: int = 1
    max_args: int | None = 1


def check_arg_count(name: str, min_args: int, max_args: int | None, count: int) -> str:
    """Return Go's error message if the argument count is wrong, or "" otherwise."""
    if min_args <= count and (max_args is None or count <= max_args):
        return ""
    at_least = "" if min_args == max_args else "at least "
    return f"wrong number of args for {name}: want {at_least}{min_args} got {count}"


# -- comparison ----------------------------------------------------------------------------------------------
_KINDS = (("bool", bool), ("int", int), ("float", float), ("string", str), ("nil", type(None)))
"""Comparable kinds. `bool` comes first because it is a subclass of `int`."""


def _kind(value: Any) -> str:
    return next((name for name, kind in _KINDS if isinstance(value, kind)), "")


def _equal(first: Any, *others: Any) -> bool:
    if not others:
        raise ValueError("missing argument for comparison")
    for value in (first, *others):
        if not _kind(value):
            raise ValueError(f"non-comparable type {format_default(value)}: {type_name(value)}")
    for other in others:
        # Any kind can be compared with nil.
        if _kind(other) != _kind(first) and None not in (first, other):
            raise ValueError("incompatible types for comparison")
    # Compare kinds too, because 1 == True in Python.
    return any(_kind(first) == _kind(other) and first == other for other in others)


def _less(first: Any, second: Any) -> bool:
    if _kind(first) != _kind(second):
        raise ValueError("incompatible types for comparison")
    if _kind(first) not in {"int", "float", "string"}:
        raise ValueError("invalid type for comparison")
    return bool(first < second)


# -- len, index, slice, call ---------------------------------------------------------------------------------
def _to_bytes(value: str) -> bytes:
    """Encode as UTF-8. Go measures and indexes strings in bytes."""
    return value.encode("utf-8", "surrogateescape")


def _length(value: Any) -> int:
    if isinstance(value, str):
        return len(_to_bytes(value))
    if isinstance(value, Struct) or not isinstance(value, Mapping | Sequence):
        raise ValueError(f"len of type {type_name(value)}")
    return len(value)


def _index(value: Any, *keys: Any) -> Any:
    for key in keys:
        if value is None:
            raise ValueError("index of untyped nil")
        if isinstance(value, Struct) or not isinstance(value, Mapping | Sequence):
            raise ValueError(f"can't index item of type {type_name(value)}")
        if isinstance(value, Mapping):
            if not isinstance(key, str):
                raise ValueError(f"value has type {type_name(key)}; should be string")
            # Go returns the zero value for a missing key, which is "" for labels.
            value = value.get(key, "")
            continue
        if not isinstance(key, int):
            raise ValueError(f"cannot index slice/array with type {type_name(key)}")
        sequence = _to_bytes(value) if isinstance(value, str) else value
        if not 0 <= key < len(sequence):
            raise ValueError(f"index out of range: {key}")
        value = sequence[key]
    return value


def _slice(value: Any, *bounds: Any) -> Any:
    if isinstance(value, Mapping) or not isinstance(value, Sequence):
        raise ValueError(f"can't slice item of type {type_name(value)}")
    sequence: Any = _to_bytes(value) if isinstance(value, str) else value
    start = bounds[0] if bounds else 0
    end = bounds[1] if len(bounds) > 1 else len(sequence)
    for index in (start, end):
        if not isinstance(index, int) or not 0 <= index <= len(sequence):
            raise ValueError(f"index out of range: {format_default(index)}")
    if start > end:
        raise ValueError(f"invalid slice index: {start} > {end}")
    part = sequence[start:end]
    if not isinstance(value, str):
        return part
    return part.decode("utf-8", "surrogateescape")


def _call(function: Any, *arguments: Any) -> Any:
    if function is None:
        raise ValueError("call of nil")
    if not callable(function):
        raise ValueError(f"non-function {format_default(function)} of type {type_name(function)}")
    return function(*arguments)


# -- strings -------------------------------------------------------------------------------------------------
def _require_string(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(f"expected string; found {format_default(value)}")
    return str(value)


def _require_int(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise ValueError(f"expected integer; found {format_default(value)}")
    return value


def _js_escape(*values: Any) -> str:
    return join_bounded(map(_js_escape_char, sprint(*values)))


def _js_escape_char(character: str) -> str:
    if character in _JS_ESCAPES:
        return _JS_ESCAPES[character]
    if character in "<>&=" or not character.isprintable():
        return f"\\u{ord(character):04X}"
    return character


def _url_escape(*values: Any) -> str:
    return "".join(map(_url_escape_byte, _to_bytes(sprint(*values))))


def _url_escape_byte(byte: int) -> str:
    if byte in _URL_UNRESERVED:
        return chr(byte)
    return "+" if byte == 0x20 else f"%{byte:02X}"


def to_json(value: Any) -> str:
    """Encode as compact JSON. Unlike Go's default encoder, does not escape <, > and &."""
    return escape_control_chars(_json.dumps(to_json_value(value), separators=(",", ":"), ensure_ascii=False))


def _split(value: Any, separator: Any) -> list[str]:
    """Split a string. The parts keep its `str` subclass, and therefore its display behavior."""
    _require_string(value)
    string, delimiter = str.__str__(value), _require_string(separator)
    parts = string.split(delimiter) if delimiter else list(string)
    string_type = type(value)
    return [string_type(part) for part in parts]


def _join(parts: Any, separator: Any) -> str:
    if isinstance(parts, Mapping | str) or not isinstance(parts, Sequence):
        raise ValueError(f"expected []string; found {format_default(parts)}")
    return join_bounded(map(_require_string, parts), _require_string(separator))


def _title(value: Any) -> str:
    return re.sub(r"(?<![\w])\w", lambda first: first[0].upper(), _require_string(value))


def _pad(value: Any, before: Any, after: Any) -> str:
    body = _require_string(value)
    # The Docker CLI does not pad an empty string.
    if not body:
        return ""
    # Cap the padding: managers expand untrusted templates and must not run out of memory.
    return join_bounded(
        [" " * min(_require_int(before), 1 << 16), body, " " * min(_require_int(after), 1 << 16)]
    )


def _truncate(value: Any, max_bytes: Any) -> str:
    body = _require_string(value)
    if len(_to_bytes(body)) < _require_int(max_bytes):
        return body
    return str(_slice(body, 0, max_bytes))


GO_FUNCTIONS: Mapping[str, Function] = {
    "and": Function(lambda *values: next((value for value in values if not value), values[-1]), 1, None),
    "or": Function(lambda *values: next((value for value in values if value), values[-1]), 1, None),
    "not": Function(lambda value: not value),
    "eq": Function(_equal, 1, None),
    "ne": Function(lambda first, second: not _equal(first, second), 2, 2),
    "lt": Function(_less, 2, 2),
    "le": Function(lambda first, second: not _less(second, first), 2, 2),
    "gt": Function(lambda first, second: _less(second, first), 2, 2),
    "ge": Function(lambda first, second: not _less(first, second), 2, 2),
    "len": Function(_length),
    "index": Function(_index, 1, None),
    "slice": Function(_slice, 1, 3),
    "call": Function(_call, 1, None),
    "print": Function(sprint, 0, None),
    "printf": Function(lambda form, *values: sprintf(_require_string(form), *values), 1, None),
    "println": Function(sprintln, 0, None),
    "html": Function(lambda *values: sprint(*values).translate(_HTML_ESCAPES), 0, None),
    "js": Function(_js_escape, 0, None),
    "urlquery": Function(_url_escape, 0, None),
}
DOCKER_FUNCTIONS: Mapping[str, Function] = {
    **GO_FUNCTIONS,
    "json": Function(to_json),
    "split": Function(_split, 2, 2),
    "join": Function(_join, 2, 2),
    "title": Function(_title),
    "lower": Function(lambda value: _require_string(value).lower()),
    "upper": Function(lambda value: _require_string(value).upper()),
    "pad": Function(_pad, 3, 3),
    "truncate": Function(_truncate, 2, 2),
}
