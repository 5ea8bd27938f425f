"""PROXY protocol v2 headers for traffic relayed between nodes. No I/O.

The header carries the client's address and the published port. It precedes the data of a TCP connection, and
each UDP datagram. See HAProxy's proxy-protocol.txt, section 2.2.
"""

import struct
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from worker.data_plane.plan.published_ports import Port

_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_PROXY = 0x21
_FAMILIES = {4: 0x10, 6: 0x20}
_PROTOCOLS = {"tcp": 1, "udp": 2}
_PROTOCOL_NAMES = {number: name for name, number in _PROTOCOLS.items()}
_ADDRESS_TYPES: dict[int, type[IPv4Address] | type[IPv6Address]] = {0x10: IPv4Address, 0x20: IPv6Address}
"""Keyed by address family."""
_FIXED_HEADER = struct.Struct("!12sBBH")
_PORTS = struct.Struct("!HH")
FIXED_HEADER_SIZE = _FIXED_HEADER.size
MAX_BODY_SIZE = 512
"""Limit on the variable part of a header: addresses and future extensions."""


class RelayHeader(NamedTuple):
    """Identifies a TCP connection or UDP flow to be forwarded."""

    port: Port
    client: str
    client_port: int
    from_peer: bool
    """True if another node forwarded the traffic. It must then go to a local task, to prevent forwarding
    loops.
    """


def encode_header(request: RelayHeader) -> bytes:
    protocol, host_ip, number = request.port
    client = ip_address(request.client)
    destination = ip_address(host_ip or ("0.0.0.0" if client.version == 4 else "::"))
    if destination.version != client.version:
        raise ValueError(f"address family mismatch between client {client} and destination {destination}")
    body = client.packed + destination.packed + _PORTS.pack(request.client_port, number)
    return (
        _FIXED_HEADER.pack(_SIGNATURE, _PROXY, _FAMILIES[client.version] | _PROTOCOLS[protocol], len(body))
        + body
    )


def parse_body_length(fixed: bytes) -> int:
    """Return the number of bytes that follow the fixed header. Raises ValueError if it is invalid."""
    if len(fixed) < FIXED_HEADER_SIZE:
        raise ValueError("truncated PROXY protocol header")
    signature, command, _, body_length = _FIXED_HEADER.unpack_from(fixed)
    if signature != _SIGNATURE or command != _PROXY or body_length > MAX_BODY_SIZE:
        raise ValueError("invalid PROXY protocol header")
    return int(body_length)


def parse_header(header: bytes) -> RelayHeader:
    """Parse a complete header. Raises ValueError if it is invalid."""
    body_length = parse_body_length(header)
    kind = header[FIXED_HEADER_SIZE - 3]
    protocol = _PROTOCOL_NAMES.get(kind & 0x0F)
    address_type = _ADDRESS_TYPES.get(kind & 0xF0)
    size = 4 if address_type is IPv4Address else 16
    is_complete = len(header) >= FIXED_HEADER_SIZE + body_length and body_length >= 2 * size + _PORTS.size
    if protocol is None or address_type is None or not is_complete:
        raise ValueError("unsupported or truncated address in PROXY protocol header")
    body = header[FIXED_HEADER_SIZE : FIXED_HEADER_SIZE + body_length]
    client, destination = address_type(body[:size]), address_type(body[size : 2 * size])
    client_port, number = _PORTS.unpack_from(body, 2 * size)
    host_ip = "" if destination.is_unspecified else str(destination)
    return RelayHeader((protocol, host_ip, number), str(client), client_port, from_peer=True)
