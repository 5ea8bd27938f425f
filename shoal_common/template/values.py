"""Template values for Go types that JSON lacks: structs, Stringers, and nil slices and maps. No I/O."""

from collections.abc import Mapping
from typing import Any
lazy import base64


class Stringer:
    """Marker for values that print as their `str()`, like Go's fmt.Stringer: for example, `5s`."""


class Struct(dict[str, Any]):
    """A Go struct: a mapping with a fixed set of fields.

    `printed_fields` lists the fields to print, in order. `raw` is the JSON representation.
    """

    def __init__(
        self,
        fields: Mapping[str, Any],
        *,
        name: str = "struct",
        printed_fields: tuple[str, ...] | None = None,
        raw: Any = None,
    ) -> None:
        super().__init__(fields)
        self.name = name
        self.printed_fields = tuple(fields) if printed_fields is None else printed_fields
        self.raw = dict(fields) if raw is None else raw

    def __bool__(self) -> bool:
        # A struct is always true in Go templates, even if it is empty.
        return True


class NilList(list[Any]):
    """A nil slice: empty, but encoded as JSON null."""


class NilMap(dict[str, Any]):
    """A nil map: empty, but encoded as JSON null."""


class _NoValue:
    """Result of looking up a missing map key."""

    def __bool__(self) -> bool:
        return False


NO_VALUE = _NoValue()


def to_json_value(value: Any) -> Any:
    """Convert a template value to JSON-serializable types."""
    if isinstance(value, Struct):
        return value.raw
    if isinstance(value, NilList | NilMap | _NoValue):
        return None
    if isinstance(value, Mapping):
        return {
            str.__str__(key): to_json_value(item) for key, item in sorted(value.items()) if not callable(item)
        }
    if isinstance(value, list | tuple):
        return [to_json_value(item) for item in value]
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    return value
