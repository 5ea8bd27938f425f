"""Typed access to the values of a stack file mapping.

`schema` has already checked the value types. The remaining errors are those that Docker also reports at this
stage: negative counts, dates where strings are expected, and invalid sizes or durations.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any, get_args, get_origin

import msgspec

from shoal_common.text import units
from shoal_common.text.units import Bytes, Duration
from stack_specs.errors import QUOTE_HINT, FieldError, KeyPath
from stack_specs.syntax.grammar import UNSIGNED, get_field
from stack_specs.syntax.limits import SizeBudget
from stack_specs.syntax.yaml_scalars import Timestamp, Value, format_scalar


class Fields:
    """A schema-validated mapping and its key path. Missing and null values are treated as empty."""

    def __init__(self, mapping: Mapping[str, Value], path: KeyPath) -> None:
        self._mapping, self.path = mapping, path

    def __iter__(self) -> Iterator[str]:
        return iter(self._mapping)

    def get_raw(self, key: str) -> Value:
        return self._mapping.get(key)

    def key_path(self, key: str) -> KeyPath:
        return (*self.path, key)

    def make_error(self, key: str, problem: str, remedy: str = "") -> FieldError:
        return FieldError(self.key_path(key), problem, remedy)

    def get_str(self, key: str) -> str:
        """Return a string, or "" if unset."""
        value = self.get_raw(key)
        if value is None:
            return ""
        return require_str(value, self.key_path(key))

    def get_strs(self, key: str) -> tuple[str, ...]:
        """Return a list of strings. A single string is treated as a one-item list."""
        value = self.get_raw(key)
        if value is None:
            return ()
        if isinstance(value, list):
            return tuple(require_str(item, path) for path, item in self.iter_items(key))
        return (require_str(value, self.key_path(key)),)

    def iter_items(self, key: str) -> Iterator[tuple[KeyPath, Value]]:
        """Yield the path and value of each item in the list at `key`."""
        value = self.get_raw(key)
        if isinstance(value, list):
            for index, item in enumerate(value):
                yield (*self.path, key, index), item

    def get_scalar_strs(self, key: str) -> tuple[str, ...]:
        """Return a list of strings or numbers, formatted as strings."""
        return tuple(format_scalar(item) for _, item in self.iter_items(key))

    def get_bool(self, key: str) -> bool:
        return self.get_raw(key) is True

    def get_optional_bool(self, key: str) -> bool | None:
        value = self.get_raw(key)
        return value if isinstance(value, bool) else None

    def get_float(self, key: str) -> float:
        """Return a number, or 0 if unset."""
        value = self.get_raw(key)
        return float(value) if isinstance(value, int | float) else 0.0

    def get_int(self, key: str) -> int:
        """Return an integer, truncating any fraction, or 0 if unset."""
        value = self.get_raw(key)
        return int(value) if isinstance(value, int | float) else 0

    def get_uint(self, key: str) -> int:
        """Return a non-negative integer, or 0 if unset."""
        return self.get_optional_uint(key) or 0

    def get_optional_uint(self, key: str) -> int | None:
        """Return a non-negative integer, or None if unset."""
        if self.get_raw(key) is None:
            return None
        value = self.get_int(key)
        if value < 0:
            raise self.make_error(key, f"must not be negative, got {value}")
        # These fields are uint64 in Docker's API.
        if value >= 2**64:
            raise self.make_error(key, f"value {value} is out of range")
        return value

    def get_optional_duration(self, key: str) -> Duration | None:
        if self.get_raw(key) is None:
            return None
        return self.parse_with(key, units.parse_duration)

    def get_duration(self, key: str) -> Duration:
        """Return a duration, or 0 if unset."""
        return self.get_optional_duration(key) or Duration(0)

    def get_size(self, key: str) -> Bytes:
        """Return a size in bytes, or 0 if unset."""
        if self.get_raw(key) is None:
            return Bytes(0)
        return self.parse_with(key, units.parse_size)

    def parse_with[T](self, key: str, parse: Callable[[str], T]) -> T:
        """Apply `parse` to a string value, converting its ValueError to FieldError."""
        try:
            return parse(self.get_str(key))
        except ValueError as error:
            raise self.make_error(key, str(error)) from error

    def get_pairs(self, key: str) -> dict[str, str | None]:
        """Return a mapping or NAME=VALUE list as a dict. A bare name maps to None."""
        return as_pairs(self.get_raw(key), self.key_path(key))

    def get_labels(self, key: str) -> dict[str, str]:
        """Like `get_pairs`, but a bare name maps to ""."""
        return {name: value or "" for name, value in self.get_pairs(key).items()}

    def get_options(self, key: str) -> dict[str, str] | None:
        """Return a mapping with its values formatted as strings, or None if unset."""
        value = self.get_raw(key)
        if not isinstance(value, dict):
            return None
        return {name: format_scalar(item) for name, item in value.items()}

    def get_child(self, key: str) -> Fields | None:
        """Return the nested mapping at `key`, or None."""
        value = self.get_raw(key)
        if isinstance(value, dict):
            return Fields(value, self.key_path(key))
        return None

    def get_children(self, key: str) -> list[Fields]:
        """Return the mappings in the list at `key`."""
        return [Fields(item, path) for path, item in self.iter_items(key) if isinstance(item, dict)]

    def get_extras(self) -> dict[str, Value]:
        """Return the `x-` extension fields."""
        return {key: value for key, value in self._mapping.items() if key.startswith("x-")}


def require_str(value: Value, path: KeyPath) -> str:
    """Return the value, or raise FieldError if it is not a string."""
    if isinstance(value, str):
        return value
    description = "a date" if isinstance(value, Timestamp) else repr(value)
    raise FieldError(path, f"must be a string, got {description}", QUOTE_HINT)


def as_pairs(value: Value, path: KeyPath) -> dict[str, str | None]:
    """Convert a mapping or NAME=VALUE list to a dict."""
    if isinstance(value, dict):
        return {name: format_scalar(item) if item is not None else None for name, item in value.items()}
    pairs: dict[str, str | None] = {}
    if isinstance(value, list):
        for index, item in enumerate(value):
            name, separator, rest = require_str(item, (*path, index)).partition("=")
            pairs[name] = rest if separator else None
    return pairs


# -- decoding model structs ----------------------------------------------------------------------------------
_DECODERS: Mapping[Any, Callable[[Fields, str], Any]] = {
    str: Fields.get_str,
    bool: Fields.get_bool,
    bool | None: Fields.get_optional_bool,
    int: Fields.get_int,
    int | None: Fields.get_optional_uint,
    float: lambda fields, key: units.round_to_float32(fields.get_float(key)),
    Duration: Fields.get_duration,
    Duration | None: Fields.get_optional_duration,
    Bytes: Fields.get_size,
    tuple[str, ...]: Fields.get_strs,
    Mapping[str, str]: Fields.get_labels,
    Mapping[str, str] | None: Fields.get_options,
    Mapping[str, str | None]: Fields.get_pairs,
}
"""Field decoders by type annotation."""


def decode_struct[StructT: msgspec.Struct](
    struct_type: type[StructT], fields: Fields, **overrides: Any
) -> StructT:
    """Build a model struct from a mapping.

    Each field is read from the key of the same name and decoded according to its type. `overrides` supplies
    the values of fields that need special handling.
    """
    for name, decoder in _get_field_decoders(struct_type):
        if name not in overrides:
            overrides[name] = decoder(fields, name)
    return struct_type(**overrides)


@cache
def _get_field_decoders(
    struct_type: type[msgspec.Struct],
) -> Sequence[tuple[str, Callable[[Fields, str], Any]]]:
    """Return each field's name and decoder. Cached, because comparing types costs more than decoding."""
    decoders: list[tuple[str, Callable[[Fields, str], Any]]] = []
    for name in struct_type.__struct_fields__:
        hint, *notes = get_field(struct_type, name)
        decoder = Fields.get_uint if UNSIGNED in notes else _DECODERS.get(hint)
        decoders.append((name, decoder or _make_struct_decoder(hint)))
    return decoders


def _make_struct_decoder(hint: Any) -> Callable[[Fields, str], Any]:
    """Return a decoder for a nested struct, an optional struct or a tuple of structs."""
    # Unwrap `T | None` and `tuple[T, ...]`.
    struct_type = next(filter(_is_struct_type, (hint, *get_args(hint))), msgspec.Struct)
    # For optional fields, a missing mapping is distinct from an empty one.
    default = struct_type() if hint is struct_type else None

    def decode_one(fields: Fields, key: str) -> Any:
        child = fields.get_child(key)
        if child is None:
            return default
        return decode_struct(struct_type, child)

    def decode_list(fields: Fields, key: str) -> Any:
        return tuple(decode_struct(struct_type, item) for item in fields.get_children(key))

    if get_origin(hint) is tuple:
        return decode_list
    return decode_one


def _is_struct_type(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, msgspec.Struct)


class LoadContext(msgspec.Struct, frozen=True, kw_only=True):
    """Inputs and collected warnings for loading one stack file."""

    env: Mapping[str, str]
    working_dir: str
    """Base directory for relative paths."""
    read: Callable[[str], bytes]
    warnings: list[str]
    """User-facing warnings, in the order found."""
    budget: SizeBudget = msgspec.field(default_factory=SizeBudget)
