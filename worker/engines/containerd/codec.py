"""Protobuf codec for containerd messages, driven by field numbers in type annotations."""

from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints

from msgspec import Struct

from shoal_common.formats.protobuf import MalformedMessage as NoMessage
from shoal_common.formats.protobuf import RawValue, pack_message, unpack_message
from worker.interfaces import EngineError


class Message(Struct, frozen=True, kw_only=True):
    """Base class for protobuf messages.

    Fields are declared as `Annotated[type, number]` and need defaults, because any field may be absent.
    Supported types are str, bytes, int, bool, an optional message, a tuple of these, and a mapping from str
    to these.
    """


class MalformedMessage(EngineError):
    """The data is not a valid containerd message."""

    code = "invalid_engine_response"


class _Field(NamedTuple):
    """Descriptor of a message field."""

    name: str
    number: int
    value_type: type
    """Type of the value, or of each element for repeated and map fields."""
    container_type: type | None
    """tuple, Mapping, or None for a single value."""


@cache
def _get_fields(message_type: type[Message]) -> tuple[_Field, ...]:
    return tuple(
        _parse_field(name, *get_args(hint))
        for name, hint in get_type_hints(message_type, include_extras=True).items()
    )


def _parse_field(name: str, annotation: Any, number: int) -> _Field:
    """Build a field descriptor from an annotation."""
    type_args = get_args(annotation)
    if get_origin(annotation) is Mapping:
        return _Field(name, number, type_args[1], Mapping)
    if get_origin(annotation) is tuple:
        return _Field(name, number, type_args[0], tuple)
    return _Field(name, number, type_args[0] if type_args else annotation, None)


# -- encoding ------------------------------------------------------------------------------------------------
def encode(message: Message) -> bytes:
    """Serialize a message to the protobuf wire format."""
    return pack_message(_encode_fields(message))


def _encode_fields(message: Message) -> Iterator[tuple[int, RawValue]]:
    """Yield (field number, wire value) pairs."""
    for field in _get_fields(type(message)):
        value = getattr(message, field.name)
        # A map is encoded as repeated entries with the key in field 1 and the value in field 2.
        if field.container_type is Mapping:
            yield from (
                (field.number, pack_message(((1, key.encode()), (2, _encode_value(item)))))
                for key, item in value.items()
            )
        elif field.container_type is tuple:
            yield from ((field.number, _encode_value(item)) for item in value)
        elif value or isinstance(value, Message):  # zero values are omitted
            yield field.number, _encode_value(value)


def _encode_value(value: Any) -> RawValue:
    if isinstance(value, Message):
        return encode(value)
    return value.encode() if isinstance(value, str) else value


# -- decoding ------------------------------------------------------------------------------------------------
def decode[M: Message](message_type: type[M], data: bytes) -> M:
    """Deserialize a message, ignoring unknown fields. Raises MalformedMessage."""
    raw = _unpack(data)
    return message_type(
        **{
            field.name: _decode_field(field, raw[field.number])
            for field in _get_fields(message_type)
            if field.number in raw
        }
    )


def _unpack(data: bytes) -> Mapping[int, Sequence[RawValue]]:
    """Split a message into raw fields. Raises MalformedMessage."""
    try:
        return unpack_message(data)
    except NoMessage as error:
        raise MalformedMessage(str(error)) from error


def _decode_field(field: _Field, values: Any) -> Any:
    """Decode a field from its wire values. For a singular field, the last value wins."""
    if field.container_type is Mapping:
        entries = [_unpack(_check_wire_type(bytes, raw)) for raw in values]
        return {
            _decode_value(str, entry.get(1, (b"",))[-1]): _decode_value(
                field.value_type, entry.get(2, (_zero_value(field.value_type),))[-1]
            )
            for entry in entries
        }
    if field.container_type is tuple:
        return tuple(_decode_value(field.value_type, raw) for raw in values)
    return _decode_value(field.value_type, values[-1])


def _zero_value(value_type: type) -> RawValue:
    """Return the wire value implied by an absent field."""
    return 0 if issubclass(value_type, int) else b""


def _decode_value(value_type: type, raw: RawValue) -> Any:
    if issubclass(value_type, int):
        return value_type(_check_wire_type(int, raw))
    data = _check_wire_type(bytes, raw)
    if issubclass(value_type, Message):
        return decode(value_type, data)
    try:
        return data.decode() if value_type is str else data
    except UnicodeDecodeError as error:
        raise MalformedMessage(f"invalid UTF-8 in protobuf string field: {error.reason}") from error


def _check_wire_type(expected_type: type[RawValue], raw: RawValue) -> Any:
    """Return `raw` if it has the expected type, or raise MalformedMessage."""
    if not isinstance(raw, expected_type):
        raise MalformedMessage(
            f"invalid protobuf wire type: expected {expected_type.__name__}, got {type(raw).__name__}"
        )
    return raw
