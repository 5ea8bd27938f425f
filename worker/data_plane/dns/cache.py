"""LRU cache for upstream DNS responses.

Positive responses expire with their record TTLs, and negative ones according to the SOA (RFC 2308). Entries
are keyed by question, flags, options and server, because servers can give different answers. Responses are
replayed unchanged except that their TTLs are reduced by the entry's age.
"""

import struct
from collections import OrderedDict
from socket import AF_INET, AF_INET6, inet_ntop

import msgspec

from shoal_common.api.values import Value
from worker.data_plane.dns import wire

SOA = 6
MAX_TTL = 3600
"""Maximum lifetime of an entry, in seconds."""
MAX_ENTRIES = 4096
"""Together with `MAX_RESPONSE_SIZE`, this limits the cache to 16 MiB."""
MAX_RESPONSE_SIZE = 4096
"""Larger responses, in bytes, are not cached."""
_EMPTY_OPT_SIZE = 11
"""Size of an OPT record without options. Options such as cookies make a response client-specific."""
_KEY_FLAGS = 0x0130
"""Query flags that can affect the response: RD, AD and CD."""
_ADDRESS_FAMILIES = {(wire.A, 4): AF_INET, (wire.AAAA, 16): AF_INET6}

CacheKey = tuple[bytes, int, bytes, str, bool]


class Record(Value, frozen=True, kw_only=True):
    """A resource record in a response."""

    name_offset: int
    kind: int
    ttl: int
    ttl_offset: int = msgspec.field(name="At")
    """Offset of the TTL field in the packet."""
    rdata: bytes = msgspec.field(name="Content")


class _CacheEntry(Value, frozen=True, kw_only=True):
    """A cached response."""

    packet: bytes
    stored_at: float = msgspec.field(name="Since")
    expires_at: float = msgspec.field(name="Until")
    ttls: tuple[tuple[int, int], ...]
    """(offset, original value) of each TTL."""


class DnsCache:
    """DNS response cache. `now` is monotonic time in seconds."""

    def __init__(self) -> None:
        self._entries: OrderedDict[CacheKey, _CacheEntry] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, packet: bytes, server: str, *, tcp: bool, now: float) -> bytes:
        """Return the cached response to the query `packet`, with the query's ID, or empty bytes on a miss."""
        key = _make_key(packet, server, tcp=tcp)
        if key is None or key not in self._entries:
            return b""
        entry = self._entries[key]
        if now >= entry.expires_at:
            del self._entries[key]
            return b""
        self._entries.move_to_end(key)
        return _build_cached_response(entry, packet, int(now - entry.stored_at))

    def put(self, packet: bytes, server: str, response: bytes, *, tcp: bool, now: float) -> None:
        """Store a response if it is cacheable."""
        key = _make_key(packet, server, tcp=tcp)
        if key is None or len(response) > MAX_RESPONSE_SIZE:
            return
        sections = _parse_sections(response)
        if sections is None:
            return
        seconds = _compute_cache_ttl(response, *sections)
        if not seconds:
            return
        records = [record for section in sections for record in section if record.kind != wire.OPT]
        ttls = tuple((record.ttl_offset, record.ttl) for record in records)
        self._entries[key] = _CacheEntry(packet=response, stored_at=now, expires_at=now + seconds, ttls=ttls)
        # Overwriting an existing key does not update its LRU position.
        self._entries.move_to_end(key)
        while len(self._entries) > MAX_ENTRIES:
            self._entries.popitem(last=False)


def _make_key(packet: bytes, server: str, *, tcp: bool) -> CacheKey | None:
    query = wire.parse_query(packet)
    if query is None:
        return None
    trailer = packet[12 + len(query.question) :]
    if len(trailer) not in (0, _EMPTY_OPT_SIZE):
        return None
    return query.question.lower(), query.flags & _KEY_FLAGS, trailer, server, tcp


def _build_cached_response(entry: _CacheEntry, packet: bytes, age: int) -> bytes:
    """Return the cached response with its TTLs reduced by `age`.

    The question is echoed in the client's letter case, which some clients verify.
    """
    response = bytearray(entry.packet)
    for offset, ttl in entry.ttls:
        struct.pack_into("!I", response, offset, max(0, ttl - age))
    query = wire.parse_query(packet)
    question = b"" if query is None else query.question
    response[:2] = packet[:2]
    response[12 : 12 + len(question)] = question
    return bytes(response)


# -- response parsing ----------------------------------------------------------------------------------------
def _compute_cache_ttl(
    response: bytes, answers: list[Record], authorities: list[Record], additional: list[Record]
) -> int:
    """Return how many seconds a response can be cached.

    Returns 0 for errors, truncated responses and negative responses without an SOA.
    """
    flags = int.from_bytes(response[2:4], "big")
    rcode = flags & 0x0F
    if flags & 0x0200 or rcode not in (wire.NOERROR, wire.NXDOMAIN):
        return 0
    lifetimes = [record.ttl for record in (*answers, *additional) if record.kind != wire.OPT]
    # The last SOA field (MINIMUM) is the negative caching TTL.
    soas = [record for record in authorities if record.kind == SOA]
    negative_ttls = [min(record.ttl, int.from_bytes(record.rdata[-4:], "big")) for record in soas]
    if not negative_ttls and (rcode == wire.NXDOMAIN or not answers):
        return 0
    return min([*lifetimes, *negative_ttls, MAX_TTL])


def list_answer_addresses(response: bytes) -> list[str]:
    """Return the addresses of the question's name, or of the name at the end of its CNAME chain."""
    sections = _parse_sections(response)
    if sections is None:
        return []
    answers = [(_read_name(response, record.name_offset), record) for record in sections[0]]
    # The data follows the TTL and its own length.
    aliases = {
        owner: _read_name(response, record.ttl_offset + 6)
        for owner, record in answers
        if record.kind == wire.CNAME
    }
    name = _read_name(response, 12)
    while name in aliases:
        name = aliases.pop(name)
    return [
        inet_ntop(family, record.rdata)
        for owner, record in answers
        if name and owner == name and (family := _ADDRESS_FAMILIES.get((record.kind, len(record.rdata))))
    ]


def _read_name(packet: bytes, offset: int) -> bytes:
    """Return a possibly compressed name in lowercase wire format, or empty bytes if it is malformed."""
    name = b""
    for _ in range(256):  # Pointers can form a loop.
        if offset >= len(packet):
            break
        length = packet[offset]
        if length == 0:
            return name.lower() + b"\0"
        if length >= 0xC0:
            offset = int.from_bytes(packet[offset : offset + 2]) & 0x3FFF
        else:
            name += packet[offset : offset + length + 1]
            offset += length + 1
    return b""


def _parse_sections(packet: bytes) -> tuple[list[Record], list[Record], list[Record]] | None:
    """Return the answer, authority and additional sections.

    Returns None if the packet is malformed or does not have exactly one question.
    """
    if len(packet) < 12:
        return None
    questions, *counts = struct.unpack_from("!4H", packet, 4)
    offset = _skip_name(packet, 12)
    if questions != 1 or not offset:
        return None
    # Skip the question's type and class.
    offset += 4
    sections: tuple[list[Record], list[Record], list[Record]] = ([], [], [])
    for section, count in zip(sections, counts, strict=True):
        for _ in range(count):
            name_offset, start = offset, _skip_name(packet, offset)
            if not start or start + 10 > len(packet):
                return None
            kind, _, ttl, length = struct.unpack_from("!HHIH", packet, start)
            rdata_offset = start + 10
            offset = rdata_offset + length
            if offset > len(packet):
                return None
            if ttl >= 1 << 31:  # RFC 2181, section 8
                ttl = 0
            section.append(
                Record(
                    name_offset=name_offset,
                    kind=kind,
                    ttl=ttl,
                    ttl_offset=start + 4,
                    rdata=packet[rdata_offset:offset],
                )
            )
    return sections


def _skip_name(packet: bytes, offset: int) -> int:
    """Return the offset just past the name that starts at `offset`, or 0 if it is malformed."""
    while offset < len(packet):
        length = packet[offset]
        if length == 0:
            return offset + 1
        # A compression pointer always ends the name.
        if length >= 0xC0:
            return offset + 2
        if length > 63:
            return 0
        offset += length + 1
    return 0
