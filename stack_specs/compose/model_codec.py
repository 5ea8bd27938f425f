"""Type-driven decoding and encoding of the Compose model.

Each mapping with fixed keys, such as a health check, is declared once, as a struct:

    class Healthcheck(ModelStruct):
        test: Annotated[list[str], HEALTH_TEST] = []
        retries: int | None = None

The validation schema, the decoder and the encoder are all derived from the annotations.
"""

from functools import cache
from types import NoneType
from typing import Annotated, Any, ClassVar, get_args, get_origin, get_type_hints

import msgspec

from stack_specs.compose.value_types import (
    BOOLEAN,
    INTEGER,
    STRING,
    UNIQUE_STRING_LIST,
    ValueType,
    list_of,
    map_of,
    one_of,
)
from stack_specs.errors import KeyPath
from stack_specs.syntax.schema import Either, Key, Keys, Schema
from stack_specs.syntax.yaml_scalars import Value, as_mapping

_BUILTIN_TYPES: dict[object, ValueType] = {str: STRING, bool: BOOLEAN, int: INTEGER}
"""Value types of fields that have no `Annotated` metadata."""


class ModelStruct(msgspec.Struct, frozen=True, kw_only=True):
    """Base class for Compose mappings with fixed keys. A field is None if its key is absent."""

    short_forms: ClassVar[tuple[Schema, ...]] = ()
    """Schemas of the accepted short syntaxes, which `long_forms` expands."""
    required_keys: ClassVar[tuple[str, ...]] = ()
    always_encoded: ClassVar[tuple[str, ...]] = ()
    """Keys that Compose includes in JSON output even when empty."""
    default_true_keys: ClassVar[tuple[str, ...]] = ()
    """Boolean keys that Compose outputs only when false."""
    never_encoded: ClassVar[tuple[str, ...]] = ("extensions",)
    nullable: ClassVar[bool] = False
    extensible: ClassVar[bool] = True
    """True if `x-` extension fields are allowed."""

    extensions: dict[str, Any] = {}
    """The `x-` extension fields."""


def decode_struct[P: ModelStruct](struct_type: type[P], value: Value, path: KeyPath = ()) -> P:
    """Decode a schema-validated mapping into a struct. Raises FieldError."""
    field_types = _field_types(struct_type)
    fields: dict[str, Any] = {}
    extensions: dict[str, Value] = {}
    for key, field_value in as_mapping(value).items():
        if key in field_types:
            fields[key] = field_types[key].read(field_value, (*path, key))
        else:
            # After schema validation, any unknown key is an extension field.
            extensions[key] = field_value
    return struct_type(**fields, extensions=extensions)


@cache
def struct_schema(struct_type: type[ModelStruct]) -> Schema:
    """Return the validation schema of a struct, including its short syntaxes."""
    keys = Keys(
        keys={key: Key(value_type.shape) for key, value_type in _field_types(struct_type).items()},
        required=struct_type.required_keys,
        extensions_since=0 if struct_type.extensible else None,
        nullable=struct_type.nullable,
    )
    return Either(options=(*struct_type.short_forms, keys)) if struct_type.short_forms else keys


# -- value types ---------------------------------------------------------------------------------------------
def named_map_of(struct_type: type[ModelStruct]) -> ValueType:
    """Return the type of a name-to-struct mapping that also accepts a plain list of names."""
    collection = map_of(resolve_value_type(struct_type), is_valid_key=is_valid_name)
    return ValueType(Either(options=(UNIQUE_STRING_LIST.shape, collection.shape)), collection.read)


def unique_list_of(struct_type: type[ModelStruct]) -> ValueType:
    """Return the type of a list of structs without duplicates."""
    return list_of(resolve_value_type(struct_type), unique=True)


def one_or_list_of(struct_type: type[ModelStruct]) -> ValueType:
    """Return the type of a list of structs that also accepts a single item in short syntax."""
    collection = list_of(resolve_value_type(struct_type))
    return ValueType(Either(options=(*struct_type.short_forms, collection.shape)), collection.read)


def all_or_list_of(struct_type: type[ModelStruct]) -> ValueType:
    """Return the type of a list of structs that also accepts the string `all`."""
    collection = list_of(resolve_value_type(struct_type))
    return ValueType(Either(options=(one_of("all").shape, collection.shape)), collection.read)


def is_valid_name(name: str) -> bool:
    """Return True if `name` is a valid service, network or volume name."""
    return name.isascii() and name.translate(_PUNCTUATION).isalnum()


_PUNCTUATION = str.maketrans("", "", "._-")


@cache
def _field_types(struct_type: type[ModelStruct]) -> dict[str, ValueType]:
    types = get_type_hints(struct_type, include_extras=True)
    return {
        key: resolve_value_type(types[key]) for key in struct_type.__struct_fields__ if key != "extensions"
    }


def resolve_value_type(type_: Any) -> ValueType:
    """Return the value type for a field annotation."""
    if isinstance(type_, type) and type_ in _BUILTIN_TYPES:
        return _BUILTIN_TYPES[type_]
    if isinstance(type_, type) and issubclass(type_, ModelStruct):
        return ValueType(
            struct_schema(type_),
            lambda value, path: None if value is None else decode_struct(type_, value, path),
        )
    arguments = get_args(type_)
    match get_origin(type_):
        case origin if origin is Annotated:
            value_type: ValueType = arguments[1]
            return value_type
        case origin if origin is list:
            return list_of(resolve_value_type(arguments[0]))
        case origin if origin is dict:
            return map_of(resolve_value_type(arguments[1]), is_valid_key=is_valid_name)
        case _:
            # The remaining case is `T | None`.
            return resolve_value_type(next(argument for argument in arguments if argument is not NoneType))


# -- encoding ------------------------------------------------------------------------------------------------
def encode_struct(struct: ModelStruct, *, in_yaml: bool = False) -> dict[str, Any]:
    """Encode a struct to match Compose's JSON or YAML output. Only YAML includes extension fields."""
    fields = {}
    for field in _fields(type(struct)):
        value = getattr(struct, field.name)
        if _should_encode(struct, field, value, in_yaml=in_yaml):
            name = field.name if in_yaml else field.encode_name
            fields[name] = _encode_value(value, in_yaml=in_yaml)
    return {**fields, **struct.extensions} if in_yaml else fields


_fields = cache(msgspec.structs.fields)
"""Cached because looking up the fields is slower than encoding the struct."""


def _should_encode(
    struct: ModelStruct, field: msgspec.structs.FieldInfo, value: Any, *, in_yaml: bool
) -> bool:
    """Return True if Compose includes the field in its output."""
    if field.name in struct.never_encoded:
        return False
    if field.name in struct.default_true_keys:
        return not value
    return _has_value(value, field.default) or (not in_yaml and field.name in struct.always_encoded)


def _has_value(value: Any, default: Any) -> bool:
    """Return True if a field is set. If its default is None, an empty value counts as set."""
    if default is None:
        return value is not None
    if isinstance(value, ModelStruct):
        return bool(value != default)
    return bool(value)


def _encode_value(value: Any, *, in_yaml: bool) -> Any:
    match value:
        case ModelStruct():
            return encode_struct(value, in_yaml=in_yaml)
        case float() if value.is_integer():
            return int(value)
        case list():
            return [_encode_value(item, in_yaml=in_yaml) for item in value]
        case dict():
            return {key: _encode_value(item, in_yaml=in_yaml) for key, item in value.items()}
        case _:
            return value
