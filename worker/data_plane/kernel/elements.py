"""Netlink encoding of nftables set and map element updates. No I/O.

Bypasses libnftables, which reads every table, chain and set in the namespace before each change. Supports
the types of the sets that change with a task: addresses, protocols, ports, backend indexes and verdicts.
"""

import socket
import struct
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial

from shoal_common.kernel.netlink import CREATE, NetlinkRequest, pack_attribute, pack_nested, pack_string
from worker.data_plane.plan.balancing import INDEX_TYPE
from worker.data_plane.plan.tables import ElementsChange, Table

NFNL_SUBSYS_NFTABLES = 10
_NEW_ELEMENTS, _DELETE_ELEMENTS = NFNL_SUBSYS_NFTABLES << 8 | 12, NFNL_SUBSYS_NFTABLES << 8 | 14
_NFGENMSG = {
    "ip": struct.pack("=BBH", socket.AF_INET, 0, 0),
    "ip6": struct.pack("=BBH", socket.AF_INET6, 0, 0),
    "inet": struct.pack("=BBH", 1, 0, 0),
}
_TABLE, _SET, _ELEMENTS = 1, 2, 3
_ELEMENT, _KEY, _DATA = 1, 1, 2
_VALUE, _VERDICT = 1, 2
_CODE, _CHAIN = 1, 2
_NESTED = 0x8000
_VERDICT_CODES = {"accept": 1, "jump": -3, "goto": -4}
_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP, "sctp": socket.IPPROTO_SCTP}
_COMPONENTS: Mapping[str, Callable[[str], bytes]] = {
    "ipv4_addr": socket.inet_aton,
    "ipv6_addr": partial(socket.inet_pton, socket.AF_INET6),
    "inet_proto": lambda name: bytes((_PROTOCOLS[name],)),
    "inet_service": lambda port: struct.pack("!H", int(port)),
    INDEX_TYPE: lambda index: struct.pack("=I", int(index)),
}
"""How the kernel stores each nftables type."""
_MAX_MESSAGE_ELEMENTS = 500
"""The element list of a message must fit in 64 KiB."""
_MAX_BATCH_ELEMENTS = 2100
"""The batch must fit in the socket's default send buffer."""
_Encoder = Callable[[str], bytes]


def encode_element_changes(
    table: Table, changes: Sequence[ElementsChange]
) -> tuple[NetlinkRequest, ...] | None:
    """Return the netlink requests, or None if a set's type is unsupported or the change is too large."""
    requests, count = [], 0
    for change in changes:
        name = change.set_name
        encoders = _find_encoders(table.sets[name].type)
        count += len(change.removed) + len(change.added)
        if encoders is None or count > _MAX_BATCH_ELEMENTS:
            return None
        encode_key, encode_data = encoders
        header = _encode_header(table.family, table.name, name)
        removed = [pack_attribute(_ELEMENT | _NESTED, encode_key(key)) for key in change.removed]
        added = [
            pack_attribute(_ELEMENT | _NESTED, encode_key(key) + encode_data(value))
            for key, value in change.added.items()
        ]
        for kind, flags, elements in ((_DELETE_ELEMENTS, 0, removed), (_NEW_ELEMENTS, CREATE, added)):
            for start in range(0, len(elements), _MAX_MESSAGE_ELEMENTS):
                body = header + pack_nested(_ELEMENTS, *elements[start : start + _MAX_MESSAGE_ELEMENTS])
                requests.append(NetlinkRequest(kind, flags, body, description=f"change elements of {name}"))
    return tuple(requests)


@lru_cache(maxsize=256)
def _encode_header(family: str, table: str, set_name: str) -> bytes:
    return _NFGENMSG[family] + pack_string(_TABLE, table) + pack_string(_SET, set_name)


@lru_cache(maxsize=256)
def _find_encoders(set_type: str) -> tuple[_Encoder, _Encoder] | None:
    """Return the encoders of an element's key and data attributes. Sets with flags are unsupported."""
    key_type, _, data_type = set_type.partition(" : ")
    encode_key = _find_value_encoder(_KEY, key_type)
    encode_data: _Encoder | None = _encode_verdict
    if data_type != "verdict":
        encode_data = _find_value_encoder(_DATA, data_type) if data_type else lambda _: b""
    return None if encode_key is None or encode_data is None else (encode_key, encode_data)


def _find_value_encoder(attribute: int, value_type: str) -> _Encoder | None:
    is_supported = _COMPONENTS.keys() >= set(value_type.split(" . "))
    return partial(_encode_value, attribute, value_type) if is_supported else None


@lru_cache(maxsize=1024)  # A replacement deletes and adds the same few keys several times.
def _encode_value(attribute: int, value_type: str, text: str) -> bytes:
    names = value_type.split(" . ")
    parts = [_COMPONENTS[name](part) for name, part in zip(names, text.split(" . "), strict=True)]
    # Each part of a concatenation fills whole 32-bit registers.
    value = b"".join(parts if len(parts) == 1 else [part.ljust(4, b"\0") for part in parts])
    return pack_attribute(attribute | _NESTED, pack_attribute(_VALUE, value))


def _encode_verdict(text: str) -> bytes:
    verdict, _, chain = text.partition(" ")
    code = pack_attribute(_CODE, struct.pack("!i", _VERDICT_CODES[verdict]))
    return pack_nested(_DATA, pack_nested(_VERDICT, code, pack_string(_CHAIN, chain) if chain else b""))
