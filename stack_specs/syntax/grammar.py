"""Derives the schema of stack file versions 3.0 to 3.13, as accepted by Docker 28, from `model`.

Each field of a struct is a key. Its type implies its schema, unless the annotation has another:

    init: Annotated[bool | None, Since(7)] = None
    dns: Annotated[tuple[str, ...], STRING_OR_SET] = ()

A file with no version, or with version "3", may use every key.
"""

import re
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, NamedTuple, get_args, get_origin

import msgspec

from shoal_common.text import units
from stack_specs.syntax.schema import Either, Key, Keys, ListOf, MapOf, ScalarOf, Schema
from stack_specs.syntax.yaml_scalars import Value

LATEST_MINOR = 13
ALWAYS = LATEST_MINOR + 1
"""`unique_before` value for lists whose items must be unique in every version."""
NOT_A_KEY = sentinel("NOT_A_KEY")
"""Annotates a field that the loader computes."""
UNSIGNED = sentinel("UNSIGNED")
"""Annotates an integer that must not be negative."""

_NAME = re.compile(r"[a-zA-Z0-9._-]+")
_LOWER = re.compile(r"[a-z]+")


# -- scalar validators ---------------------------------------------------------------------------------------
def _is_name(text: str) -> bool:
    """Return True for a valid object name."""
    return _NAME.fullmatch(text) is not None


def is_ulimit_name(text: str) -> bool:
    return _LOWER.fullmatch(text) is not None


def _is_not_empty(text: str) -> bool:
    """Return True for a valid label or variable name."""
    # Docker's pattern rejects names that consist only of newlines.
    return text.strip("\n") != ""


def _check_duration(value: Value) -> str | None:
    """Return an error message for an invalid duration, or None."""
    try:
        units.parse_duration(value if isinstance(value, str) else "")
    except ValueError as error:
        return str(error)
    return None


def _check_update_order(value: Value) -> str | None:
    """Return an error message for an invalid update order, or None."""
    if value in ("start-first", "stop-first"):
        return None
    return f"must be start-first or stop-first, got {value!r}"


def _check_size(value: Value) -> str | None:
    """Return an error message for a negative size, or None."""
    if isinstance(value, int | float) and value < 0:
        return "must not be negative"
    return None


# -- shared schemas ------------------------------------------------------------------------------------------
STRING = ScalarOf(("string",))
NUMBER = ScalarOf(("number",))
INTEGER = ScalarOf(("integer",))
BOOLEAN = ScalarOf(("boolean",))
DURATION = ScalarOf(("string",), _check_duration)
STRING_LIST = ListOf(item=STRING)
STRING_SET = ListOf(item=STRING, unique_before=ALWAYS)
STRING_OR_LIST = Either(options=(STRING, STRING_LIST))
STRING_OR_SET = Either(options=(STRING, STRING_SET))
MAP_OR_LIST = Either(
    options=(
        MapOf(value_schema=ScalarOf(("string", "number", "null")), is_valid_key=_is_not_empty),
        STRING_SET,
    )
)
"""Labels or variables, as a mapping or a NAME=VALUE list."""
DRIVER_OPTS = MapOf(value_schema=ScalarOf(("string", "number")), is_valid_key=_is_not_empty, strict=False)
LOG_OPTIONS = MapOf(
    value_schema=ScalarOf(("string", "number", "null")), is_valid_key=_is_not_empty, strict=False
)
NULLABLE_STRING = ScalarOf(("string", "null"))
UPDATE_ORDER = ScalarOf(("string",), _check_update_order)
BYTE_COUNT = ScalarOf(("integer",), _check_size)

_TOPOLOGIES = ListOf(item=Keys(open_since=0, keys={"segments": Key(MAP_OR_LIST)}))
CLUSTER_VOLUME = Keys(
    open_since=0,
    keys={
        "group": Key(STRING),
        "availability": Key(STRING),
        "access_mode": Key(
            Keys(
                open_since=0,
                keys={
                    "scope": Key(STRING),
                    "sharing": Key(STRING),
                    "block_volume": Key(Keys(open_since=0, keys={})),
                    "mount_volume": Key(
                        Keys(open_since=0, keys={"fs_type": Key(STRING), "mount_flags": Key(STRING_LIST)})
                    ),
                },
            )
        ),
        "accessibility_requirements": Key(
            Keys(open_since=0, keys={"requisite": Key(_TOPOLOGIES), "preferred": Key(_TOPOLOGIES)})
        ),
        "capacity_range": Key(
            Keys(open_since=0, keys={"required_bytes": Key(STRING), "limit_bytes": Key(STRING)})
        ),
    },
)
"""The model keeps this mapping as it is."""

SERVICE_REMEDIES = {
    "replicas": "move it under `deploy:`",
    "scale": "use `deploy: {replicas: ...}`",
    "resources": "move it under `deploy:`",
    "placement": "move it under `deploy:`",
    "restart_policy": "move it under `deploy:`",
    "update_config": "move it under `deploy:`",
    "cpus": "use `deploy: {resources: {limits: {cpus: ...}}}`",
    "mem_reservation": "use `deploy: {resources: {reservations: {memory: ...}}}`",
    "volume": "did you mean 'volumes'?",
    "port": "did you mean 'ports'?",
    "env": "did you mean 'environment'?",
    "file": "did you mean 'env_file'?",
    "config": "did you mean 'configs'?",
    "gpus": "use `x-shoal: {gpus: ...}`",
    "x_shoal": "did you mean 'x-shoal'?",
    "pids_limit": "use `deploy: {resources: {limits: {pids: ...}}}`",
}
"""Hints for keys that are common in `docker compose` files."""


# -- derivation ----------------------------------------------------------------------------------------------
class Since(NamedTuple):
    """Annotates a key with the minor version that introduced it."""

    minor: int


class StackStruct(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of the stack model."""

    syntax: ClassVar[Keys] = Keys()
    """The rules for the mapping as a whole, and any keys that have no field."""
    short_forms: ClassVar[tuple[Schema, ...]] = ()
    """What may be written instead of the mapping."""


_SCHEMAS: Mapping[Any, Schema] = {
    str: STRING,
    **dict.fromkeys((bool, bool | None), BOOLEAN),
    **dict.fromkeys((int, int | None), INTEGER),
    float: NUMBER,
    **dict.fromkeys((units.Duration, units.Duration | None), DURATION),
    units.Bytes: STRING,
    tuple[str, ...]: STRING_SET,
    **dict.fromkeys((Mapping[str, str], Mapping[str, str | None]), MAP_OR_LIST),
    Mapping[str, str] | None: DRIVER_OPTS,
}
"""The schema that each type implies."""


def get_field(struct_type: type[msgspec.Struct], name: str) -> tuple[Any, ...]:
    """Return a field's type, followed by its annotations."""
    hint = struct_type.__annotations__[name]
    origin: object = get_origin(hint)
    return get_args(hint) if origin is Annotated else (hint,)


def derive_keys(struct_type: type[StackStruct], *, without: tuple[str, ...] = ()) -> Keys:
    """Return the schema of a struct's long syntax."""
    keys = {}
    for name in struct_type.__struct_fields__:
        hint, *notes = get_field(struct_type, name)
        if NOT_A_KEY not in notes and name not in without:
            schema = next((note for note in notes if isinstance(note, Schema)), None) or derive_schema(hint)
            keys[name] = Key(schema, next((note.minor for note in notes if isinstance(note, Since)), 0))
    return msgspec.structs.replace(struct_type.syntax, keys={**keys, **struct_type.syntax.keys})


def derive_schema(hint: Any) -> Schema:
    """Return the schema of a plain type, a struct, an optional struct or a tuple of structs."""
    if hint in _SCHEMAS:
        return _SCHEMAS[hint]
    if arguments := get_args(hint):
        item = derive_schema(arguments[0])
        return ListOf(item=item) if get_origin(hint) is tuple else item
    keys = derive_keys(hint)
    return Either(options=(*hint.short_forms, keys)) if hint.short_forms else keys


def derive_named(
    struct_type: type[StackStruct], *, strict: bool = True, without: tuple[str, ...] = ()
) -> MapOf:
    """Return the schema of a mapping from names to structs."""
    return MapOf(value_schema=derive_keys(struct_type, without=without), is_valid_key=_is_name, strict=strict)
