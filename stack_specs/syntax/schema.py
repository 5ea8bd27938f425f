"""Schema validation: types, unknown keys, and keys that are newer than the file's version.

`grammar` builds schemas from the types defined here. Validation is no stricter than Docker's at this stage.
Semantic checks, such as for durations and ports, happen when the values are read.

Most of the code produces hints. A user who puts `replicas` next to `image` should be told where it belongs,
not just that the key is unknown.
"""

from collections.abc import Callable, Mapping
from difflib import get_close_matches
from typing import assert_never

import msgspec

from stack_specs.errors import QUOTE_HINT, UNQUOTE_HINT, FieldError, KeyPath
from stack_specs.syntax.yaml_hints import suggest_collection_fix
from stack_specs.syntax.yaml_scalars import Timestamp, Value

TYPE_NAMES: Mapping[type, str] = {
    str: "a string",
    bool: "a boolean",
    int: "an integer",
    float: "a number",
    list: "a list",
    dict: "a mapping",
    type(None): "null",
}
"""Type names for error messages."""
_TYPO_SIMILARITY_CUTOFF = 0.75
"""Minimum similarity for suggesting a key as a typo correction."""


class ScalarOf(msgspec.Struct, frozen=True):
    """A scalar of one of the given types: "string", "number", "integer", "boolean" or "null"."""

    kinds: tuple[str, ...]
    check: Callable[[Value], str | None] | None = None
    """Validator for a correctly typed value. Returns an error message or None."""


class ListOf(msgspec.Struct, frozen=True, kw_only=True):
    """A homogeneous list."""

    item: Schema
    unique_before: int = 0
    """First minor version that allows duplicate items."""


class MapOf(msgspec.Struct, frozen=True, kw_only=True):
    """A mapping with user-defined keys and homogeneous values."""

    value_schema: Schema
    is_valid_key: Callable[[str], bool]
    strict: bool = True
    """Reject keys that fail `is_valid_key`. Docker leaves some mappings unchecked."""


class Key(msgspec.Struct, frozen=True):
    """A key's value schema, and the minor version that introduced the key."""

    schema: Schema
    since: int = 0


class Keys(msgspec.Struct, frozen=True, kw_only=True):
    """A mapping with a fixed set of keys."""

    keys: Mapping[str, Key] = {}
    since: int = 0
    """Minor version that introduced this long syntax, if a short syntax also exists."""
    required: tuple[str, ...] = ()
    open_since: int | None = None
    """First minor version that ignores unknown keys, or None if all reject them. Docker matches the keys of
    such open mappings case-insensitively.
    """
    extensions_since: int | None = None
    """First minor version that allows `x-` extension fields."""
    nullable: bool = False
    remedies: Mapping[str, str] = {}
    """Hints for common mistakes by key: nonexistent keys, or values of the wrong type."""


class Either(msgspec.Struct, frozen=True, kw_only=True):
    """A union of schemas, selected by the value's type."""

    options: tuple[Schema, ...]


class UnknownKey(FieldError):
    """The key is not valid in this mapping."""


class MisspelledKey(UnknownKey):
    """An unknown key that resembles a valid one."""


Schema = ScalarOf | ListOf | MapOf | Keys | Either


def validate(value: Value, schema: Schema, *, minor_version: int, path: KeyPath = ()) -> None:
    """Validate `value` against the schema for version 3.`minor_version`. Raises FieldError at the first
    violation.
    """
    match schema:
        case ScalarOf():
            _check_scalar(value, schema, path)
        case ListOf():
            _check_list(value, schema, minor_version, path)
        case MapOf():
            _check_map(value, schema, minor_version, path)
        case Keys():
            _check_keys(value, schema, minor_version, path)
        case Either(options=options):
            validate(
                value,
                _select_alternative(value, options, minor_version, path),
                minor_version=minor_version,
                path=path,
            )
        case _:
            assert_never(schema)


def _select_alternative(
    value: Value, options: tuple[Schema, ...], minor_version: int, path: KeyPath
) -> Schema:
    """Return the first alternative that matches the value's type."""
    candidates = [option for option in options if _matches_type(value, option)]
    if not candidates:
        raise _make_type_error(
            path, value, [kind for option in options for kind in _list_accepted_types(option)]
        )
    chosen = candidates[0]
    if isinstance(chosen, Keys) and chosen.since > minor_version:
        raise FieldError(
            path,
            f'long syntax is not supported in version "3.{minor_version}"',
            f'use version "3.{chosen.since}" or later',
        )
    return chosen


def _check_scalar(value: Value, schema: ScalarOf, path: KeyPath) -> None:
    if not _matches_type(value, schema):
        raise _make_type_error(path, value, _list_accepted_types(schema))
    # Null means unset, so skip the validator.
    problem = None
    if schema.check is not None and value is not None:
        problem = schema.check(value)
    if problem is not None:
        raise FieldError(path, problem)


def _check_list(value: Value, schema: ListOf, minor_version: int, path: KeyPath) -> None:
    """Validate the items and, if required, their uniqueness."""
    if not isinstance(value, list):
        raise _make_type_error(path, value, ["list"])
    seen: dict[str, int] = {}
    for index, item in enumerate(value):
        validate(item, schema.item, minor_version=minor_version, path=(*path, index))
        # If duplicates are allowed, use the index so that items never collide.
        identity = _canonicalize(item) if minor_version < schema.unique_before else str(index)
        if identity in seen:
            raise FieldError((*path, index), f"duplicate of item {seen[identity]}", "remove one of them")
        seen[identity] = index


def _check_map(value: Value, schema: MapOf, minor_version: int, path: KeyPath) -> None:
    if not isinstance(value, dict):
        raise _make_type_error(path, value, ["mapping"])
    for name, item in value.items():
        if schema.is_valid_key(name):
            validate(item, schema.value_schema, minor_version=minor_version, path=(*path, name))
        elif schema.strict:
            raise FieldError(
                (*path, name),
                f"invalid name {name!r}",
                "use only letters, digits, '.', '_' and '-'",
            )


def _check_keys(value: Value, schema: Keys, minor_version: int, path: KeyPath) -> None:
    if value is None and schema.nullable:
        return
    if not isinstance(value, dict):
        raise _make_type_error(path, value, ["mapping"])
    for name, item in value.items():
        is_open = schema.open_since is not None and schema.open_since <= minor_version
        key = schema.keys.get(name.lower() if is_open else name)
        if key is not None and key.since <= minor_version:
            _check_field(item, key.schema, minor_version, (*path, name), schema.remedies.get(name))
        elif not _is_extension(name, schema, minor_version) and not is_open:
            raise _make_unknown_key_error(name, schema, minor_version, path)
    for name in schema.required:
        if name not in value:
            raise FieldError(path, f"{name!r} is required", f"add `{name}:`")


def _check_field(value: Value, schema: Schema, minor_version: int, path: KeyPath, remedy: str | None) -> None:
    """Validate a field's value. `remedy` overrides the hint for a type error."""
    try:
        validate(value, schema, minor_version=minor_version, path=path)
    except FieldError as error:
        # Errors in nested values already have a more specific hint.
        if remedy is None or error.path != path:
            raise
        raise FieldError(path, error.problem, remedy) from error


def _is_extension(name: str, schema: Keys, minor_version: int) -> bool:
    """Return True if `name` is an `x-` extension field that is allowed here."""
    return (
        name.startswith("x-")
        and schema.extensions_since is not None
        and schema.extensions_since <= minor_version
    )


# -- unknown keys --------------------------------------------------------------------------------------------
def _make_unknown_key_error(name: str, schema: Keys, minor_version: int, path: KeyPath) -> FieldError:
    """Build the error for an unknown key.

    The hint is, in order of preference: a newer version, the fix for a known mistake, or a similar key.
    """
    path, problem = (*path, name), f"unknown key {name!r}"
    since = None
    if name in schema.keys:
        since = schema.keys[name].since
    elif name.startswith("x-"):
        since = schema.extensions_since
    if since is not None:
        return FieldError(
            path, f'{problem} in version "3.{minor_version}"', f'use version "3.{since}" or later'
        )
    if name in schema.remedies:
        return FieldError(path, problem, schema.remedies[name])
    known = [key for key, known in schema.keys.items() if known.since <= minor_version]
    suggestions = get_close_matches(name, known, n=1, cutoff=_TYPO_SIMILARITY_CUTOFF)
    if suggestions:
        return MisspelledKey(path, problem, f"did you mean {suggestions[0]!r}?")
    remedy = "remove it"
    if schema.extensions_since is not None:
        remedy = "remove it, or prefix it with x- if it is meant for other tools"
    return UnknownKey(path, problem, remedy)


# -- type checks and hints -----------------------------------------------------------------------------------
def _matches_type(value: Value, schema: Schema) -> bool:
    match schema:
        case ScalarOf(kinds=kinds):
            return any(_has_scalar_type(value, kind) for kind in kinds)
        case ListOf():
            return isinstance(value, list)
        case MapOf():
            return isinstance(value, dict)
        case Keys(nullable=nullable):
            return isinstance(value, dict) or (value is None and nullable)
        case Either(options=options):
            return any(_matches_type(value, option) for option in options)
        case _:
            assert_never(schema)


def _has_scalar_type(value: Value, kind: str) -> bool:
    match kind:
        case "string":
            return isinstance(value, str | Timestamp)  # Docker only rejects a date at a later stage
        case "boolean":
            return isinstance(value, bool)
        case "number":
            # bool is a subclass of int.
            return isinstance(value, int | float) and not isinstance(value, bool)
        case "integer":
            if isinstance(value, float):
                return value.is_integer()
            return isinstance(value, int) and not isinstance(value, bool)
        case _:
            return value is None


def _list_accepted_types(schema: Schema) -> list[str]:
    match schema:
        case ScalarOf(kinds=kinds):
            return list(kinds)
        case ListOf():
            return ["list"]
        case MapOf():
            return ["mapping"]
        case Keys(nullable=nullable):
            return ["mapping", "null"] if nullable else ["mapping"]
        case Either(options=options):
            return [kind for option in options for kind in _list_accepted_types(option)]
        case _:
            assert_never(schema)


def _make_type_error(path: KeyPath, value: Value, expected: list[str]) -> FieldError:
    names = {"boolean": "boolean (true or false)"}
    # Alternatives may accept the same type, so deduplicate.
    *others, last = [names.get(kind, kind) for kind in dict.fromkeys(expected)]
    choice = f"{', '.join(others)} or {last}" if others else last
    kind = "a date" if isinstance(value, Timestamp) else TYPE_NAMES[type(value)]
    return FieldError(
        path, f"must be {_choose_article(choice)} {choice}, got {kind}", _suggest_type_fix(value, expected)
    )


def _choose_article(word: str) -> str:
    """Return `a` or `an`."""
    return "an" if word[0] in "aeiou" else "a"


def _suggest_type_fix(value: Value, expected: list[str]) -> str:
    """Return a hint for a value of the wrong type, or "".

    ports: 80               list expected: put each item after a dash
    hostname: 5             string expected: add quotes
    environment: [A: 1]     parsed as a mapping: write A=1
    """
    if "string" in expected and isinstance(value, int | float):
        return QUOTE_HINT
    if isinstance(value, str):
        if {"integer", "number", "boolean"} & set(expected):
            return _suggest_unquoting(value, expected)
        if remedy := suggest_collection_fix(value):
            return remedy
    if "string" in expected and isinstance(value, dict):
        return (
            "a colon followed by a space starts a mapping, so quote the string, or use NAME=value for a "
            "variable or label"
        )
    if "mapping" in expected and value is None:
        return "remove the key, or indent its contents under it"
    if "mapping" in expected and "list" not in expected and isinstance(value, list):
        return "use `key: value` entries instead of list items"
    if "list" not in expected or isinstance(value, list):
        return ""
    if value is None:
        return "remove the key, or add at least one item"
    return "put each item on a separate line, starting with a dash"


def _suggest_unquoting(text: str, expected: list[str]) -> str:
    """Return a hint for a string where a number or boolean is expected."""
    word = {"yes": "true", "on": "true", "no": "false", "off": "false"}.get(text.lower())
    if word is not None and "boolean" in expected:
        return f"use {word}"
    if text.isdigit() or text in ("true", "false"):
        return UNQUOTE_HINT
    return ""


def _canonicalize(value: Value) -> str:
    """Return a key for JSON equality: 80 equals 80.0, but not "80"."""
    if isinstance(value, dict):
        entries = [f"{key!r}:{_canonicalize(value[key])}" for key in sorted(value)]
        return f"{{{','.join(entries)}}}"
    if isinstance(value, list):
        return f"[{','.join(map(_canonicalize, value))}]"
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return repr(value.rfc3339 if isinstance(value, Timestamp) else value)
