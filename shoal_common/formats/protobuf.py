"""Schemaless Protocol Buffers encoding and decoding, by field number. No I/O.

Used for containerd's API, BuildKit progress reports and Docker swarm mode's state records.
"""

from collections.abc import Iterable, Mapping, Sequence

RawValue = int | bytes
_VARINT, _LENGTH_DELIMITED = 0, 2
_FIXED_SIZES = {1: 8, 5: 4}
_SIGN_BIT, _UINT64_MODULUS = 1 << 63, 1 << 64


class MalformedMessage(ValueError):
    """The data is not a valid protobuf message."""


def encode_varint(number: int) -> bytes:
    """Encode an integer as a base-128 varint."""
    # Negative numbers are encoded in 64-bit two's complement.
    number %= _UINT64_MODULUS
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    out.append(number)
    return bytes(out)


def pack_message(fields: Iterable[tuple[int, RawValue]]) -> bytes:
    """Encode (field number, value) pairs as a message.

    Pass one pair per element of a repeated field. Nested messages must already be encoded.
    """
    out = bytearray()
    for number, value in fields:
        if isinstance(value, int):
            out += encode_varint(number << 3 | _VARINT) + encode_varint(value)
        else:
            out += encode_varint(number << 3 | _LENGTH_DELIMITED) + encode_varint(len(value)) + value
    return bytes(out)


def unpack_message(message: bytes) -> Mapping[int, Sequence[RawValue]]:
    """Decode a message into a list of values per field number. Raises MalformedMessage."""
    fields: dict[int, list[RawValue]] = {}
    offset = 0
    while offset < len(message):
        tag, offset = _read_varint(message, offset)
        number, wire_type = tag >> 3, tag & 7
        value: RawValue
        if wire_type == _VARINT:
            value, offset = _read_varint(message, offset)
            if value >= _SIGN_BIT:
                value -= _UINT64_MODULUS
        else:
            size, offset = (
                (_FIXED_SIZES[wire_type], offset)
                if wire_type in _FIXED_SIZES
                else _read_length(message, offset, wire_type)
            )
            value, offset = message[offset : offset + size], offset + size
        if offset > len(message) or not number:
            raise MalformedMessage(f"protobuf field {number} is invalid or truncated")
        fields.setdefault(number, []).append(value)
    return fields


def get_nested_field(message: bytes, *path: int) -> RawValue | None:
    """Return the last value at a path of field numbers, or None if absent. Raises MalformedMessage."""
    value: RawValue | None = message
    for number in path:
        if not isinstance(value, bytes):
            return None
        values = unpack_message(value).get(number)
        value = values[-1] if values else None
    return value


def _read_length(message: bytes, offset: int, wire_type: int) -> tuple[int, int]:
    if wire_type != _LENGTH_DELIMITED:
        raise MalformedMessage(f"unknown protobuf wire type {wire_type}")
    return _read_varint(message, offset)


def _read_varint(message: bytes, offset: int) -> tuple[int, int]:
    number = 0
    # A 64-bit varint takes at most ten bytes.
    for shift in range(0, 70, 7):
        if offset == len(message):
            raise MalformedMessage("truncated protobuf varint")
        number |= (message[offset] & 127) << shift
        offset += 1
        if message[offset - 1] < 128:
            return number % _UINT64_MODULUS, offset
    raise MalformedMessage("protobuf varint is too long")
