"""Fast parser and encoder for single-question DNS messages, with EDNS support. No I/O.

This is all that cluster-internal names need. A response takes 1.2 us, compared with 63 to 143 us using a
library. Other messages go to `slow_path`.
"""

import struct
from collections.abc import Iterator, Sequence
from functools import lru_cache
from socket import AF_INET6, inet_ntop
from string import hexdigits

import msgspec

from shoal_common.api.values import Value

A, CNAME, PTR, AAAA, OPT, ANY = 1, 5, 12, 28, 41, 255
IN = 1
NOERROR, FORMERR, SERVFAIL, NXDOMAIN, NOTIMP, REFUSED = 0, 1, 2, 3, 4, 5
TTL = 1
"""Record TTL in seconds. Short, because records change as tasks start and stop."""
_HEADER = struct.Struct("!HHHHHH")
_RESPONSE, _AUTHORITATIVE, _TRUNCATED = 0x8000, 0x0400, 0x0200
_RECURSION_DESIRED, _RECURSION_AVAILABLE = 0x0100, 0x0080
_MAX_UDP_SIZE = 1232
_QNAME_POINTER = b"\xc0\x0c"


class Query(Value, frozen=True, kw_only=True):
    """A parsed DNS query."""

    id: int = msgspec.field(name="Identity")
    flags: int
    name: bytes
    """Lowercase QNAME in wire format, used as the lookup key."""
    qtype: int = msgspec.field(name="Kind")
    question: bytes
    """The raw question section, echoed in the response."""
    udp_size: int = 0
    """The client's EDNS UDP payload size, or 0 without EDNS."""


# -- Queries -------------------------------------------------------------------------------------------------
def parse_query(packet: bytes) -> Query | None:
    """Parse a standard single-question query. Return None for any other message. Never raises."""
    size = len(packet)
    # 12-byte header plus a question of at least 5 bytes.
    if size < 17:
        return None
    query_id, flags, questions, answers, authorities, additional = _HEADER.unpack_from(packet)
    # 0xFA00 covers QR, OPCODE and TC.
    if flags & 0xFA00 or questions != 1 or answers or authorities or additional > 1:
        return None
    end = _find_name_end(packet, 12)
    if not end or end + 4 > size:
        return None
    qtype, qclass = struct.unpack_from("!HH", packet, end)
    if qclass != IN:
        return None
    udp_size = 0
    if additional:
        if not _is_edns0_record(packet, end + 4):
            return None
        udp_size = struct.unpack_from("!H", packet, end + 7)[0]
    return Query(
        id=query_id,
        flags=flags,
        name=packet[12:end].lower(),
        qtype=qtype,
        question=packet[12 : end + 4],
        udp_size=udp_size,
    )


def should_try_next_server(response: bytes) -> bool:
    """Return True for SERVFAIL, NOTIMP, REFUSED or a referral, as the libc resolver does."""
    flags, answers = struct.unpack_from("!H2xH", response, 2)
    code = flags & 0x0F
    is_referral = (
        code == NOERROR and not answers and not flags & (_AUTHORITATIVE | _RECURSION_AVAILABLE | _TRUNCATED)
    )
    return code in (SERVFAIL, NOTIMP, REFUSED) or is_referral


def _find_name_end(packet: bytes, offset: int) -> int:
    """Return the offset just past the name at `offset`, or 0 if the name is compressed or malformed."""
    start, size = offset, len(packet)
    while offset < size:
        length = packet[offset]
        if length == 0:
            return offset + 1 if offset + 1 - start <= 255 else 0
        if length > 63:
            return 0
        offset += length + 1
    return 0


def _is_edns0_record(packet: bytes, offset: int) -> bool:
    """Return True if the rest of the packet is exactly one OPT record of version 0."""
    if len(packet) < offset + 11 or packet[offset : offset + 3] != b"\0\0\x29" or packet[offset + 6] != 0:
        return False
    (length,) = struct.unpack_from("!H", packet, offset + 9)
    return len(packet) == offset + 11 + int(length)


# -- Names ---------------------------------------------------------------------------------------------------
@lru_cache(maxsize=65536)
def encode_name(name: str) -> bytes:
    """Encode a name such as `Web.shop` in lowercase wire format. Return empty bytes if it is invalid."""
    labels = name.lower().rstrip(".").encode("ascii", "replace").split(b".")
    if any(not 0 < len(label) < 64 for label in labels):
        return b""
    return b"".join(bytes((len(label),)) + label for label in labels) + b"\0"


def decode_name(name: bytes) -> str:
    labels, offset = [], 0
    while offset < len(name) and name[offset]:
        labels.append(name[offset + 1 : offset + 1 + name[offset]].decode("ascii", "replace"))
        offset += name[offset] + 1
    return ".".join(labels)


def iter_parent_offsets(name: bytes) -> Iterator[int]:
    """Yield the offset at which each parent domain begins, apart from the root."""
    offset = name[0] + 1
    while offset < len(name) - 1:
        yield offset
        offset += name[offset] + 1


def parse_reverse_name(name: bytes) -> str:
    """Return the IP address in an in-addr.arpa or ip6.arpa name, or an empty string."""
    labels = decode_name(name).split(".")
    if labels[32:] == ["ip6", "arpa"]:
        digits = "".join(reversed(labels[:32]))
        is_address = len(digits) == 32 and all(digit in hexdigits for digit in digits)
        if not is_address:
            return ""
        return inet_ntop(AF_INET6, bytes.fromhex(digits))
    if labels[4:] != ["in-addr", "arpa"]:
        return ""
    octets = labels[3::-1]
    for octet in octets:
        if not octet.isdigit() or len(octet) > 3 or int(octet) > 255:
            return ""
    return ".".join(octets)


# -- Responses -----------------------------------------------------------------------------------------------
def encode_address_record(packed: bytes) -> bytes:
    """Encode an A or AAAA record."""
    record_type = A if len(packed) == 4 else AAAA
    return _QNAME_POINTER + struct.pack("!HHIH", record_type, IN, TTL, len(packed)) + packed


def encode_ptr_record(name: str) -> bytes:
    target = encode_name(name)
    return _QNAME_POINTER + struct.pack("!HHIH", PTR, IN, TTL, len(target)) + target


def encode_response(
    query: Query, records: Sequence[bytes] = (), *, code: int = NOERROR, tcp: bool = False
) -> bytes:
    """Encode a response. If not all records fit, set the TC flag so that the client retries over TCP."""
    opt_record = b""
    if query.udp_size:
        opt_record = struct.pack("!BHHIH", 0, OPT, _MAX_UDP_SIZE, 0, 0)
    # Every client accepts 512 bytes. Responses over 1232 bytes risk fragmentation and loss.
    limit = 65535 if tcp else min(max(query.udp_size, 512), _MAX_UDP_SIZE)
    available = limit - 12 - len(query.question) - len(opt_record)
    record_count, used = 0, 0
    for record in records:
        used += len(record)
        if used > available:
            break
        record_count += 1
    flags = _RESPONSE | _AUTHORITATIVE | _RECURSION_AVAILABLE | query.flags & _RECURSION_DESIRED | code
    if record_count < len(records):
        flags |= _TRUNCATED
    header = _HEADER.pack(query.id, flags, 1, record_count, 0, 1 if opt_record else 0)
    return b"".join((header, query.question, *records[:record_count], opt_record))


def encode_error_response(packet: bytes, code: int) -> bytes:
    """Encode a header-only error response to an unparsable message.

    Returns empty bytes if the message is itself a response or is shorter than a header.
    """
    if len(packet) < 12:
        return b""
    query_id, flags = struct.unpack_from("!HH", packet)
    if flags & _RESPONSE:
        return b""
    # Echo OPCODE and RD.
    return _HEADER.pack(query_id, _RESPONSE | flags & 0x7900 | code, 0, 0, 0, 0)
