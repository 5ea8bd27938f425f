"""Lists and deletes conntrack entries. `plan.flows` decides which entries are stale.

The IPv6 addresses of tasks and services are derived from their IPv4 addresses. IPv6 flows are reported with
the IPv4 addresses, so that `plan.flows` can treat both families alike.
"""

import socket
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from shoal_common.kernel.netlink import (
    Netlink,
    NetlinkRequest,
    iter_attribute_payloads,
    pack_attribute,
    pack_nested,
    pack_string,
    pack_u8,
    pack_u32,
    parse_attributes,
)
from worker.data_plane.plan.flows import TCP, UDP, Flow, FlowQuery

_GET, _DELETE, _GET_COUNT = 0x101, 0x102, 0x105
_NFGENMSG: Mapping[int, bytes] = {
    family: struct.pack("=BBH", family, 0, 0) for family in (socket.AF_INET, socket.AF_INET6)
}
_ORIGINAL, _REPLY, _STATUS, _ZONE, _FILTER, _STATUS_MASK = 1, 2, 3, 18, 25, 26
_IP, _PROTOCOL = 1, 2
# CTA_IP_V4_* and CTA_IP_V6_* attribute types.
_SOURCE: Mapping[int, int] = {socket.AF_INET: 1, socket.AF_INET6: 3}
_DESTINATION: Mapping[int, int] = {socket.AF_INET: 2, socket.AF_INET6: 4}
_SOURCE_PORT, _DESTINATION_PORT = 2, 3
_TUPLE_ZONE, _PROTOCOL_INFO, _TCP_INFO, _TCP_STATE = 3, 4, 1, 1
_CLOSED_STATES = (b"\x07", b"\x08")
"""TIME_WAIT and CLOSE."""
_FILTER_SOURCE, _FILTER_PROTOCOL, _FILTER_DESTINATION_PORT = 1 << 0, 1 << 3, 1 << 5
_IPS_SEEN_REPLY, _IPS_DST_NAT = 1 << 1, 1 << 5
_ENOENT = 2
_NETLINK_NETFILTER = 12
_PROTOCOL_NUMBERS = {TCP: socket.IPPROTO_TCP, UDP: socket.IPPROTO_UDP}
_PROTOCOL_NAMES = {number: name for name, number in _PROTOCOL_NUMBERS.items()}
_GET_ELEMENTS = 0xA0D  # NFT_MSG_GETSETELEM of the nf_tables subsystem
_SET_TABLE, _SET_NAME, _SET_ELEMENTS, _ELEMENT_KEY, _VALUE = 1, 2, 3, 1, 1


def delete_flows(netlink: Netlink, flows: Iterable[Flow]) -> None:
    """Delete conntrack entries, so that the next packet of each flow is evaluated as a new connection."""
    requests = [
        # The entry may already have expired.
        NetlinkRequest(
            _DELETE, 0, flow.raw_key, description="delete conntrack entry", ignored_errnos=(_ENOENT,)
        )
        for flow in flows
    ]
    netlink.execute(*requests)


def has_conntrack_entries(netlink: Netlink) -> bool:
    """Return True if the namespace has any conntrack entries. Does not scan the table."""
    return any(parse_attributes(netlink.query(_GET_COUNT, _NFGENMSG[socket.AF_INET]), 4).get(1, b""))


def dump_flows(netlink: Netlink, query: FlowQuery, family: int = socket.AF_INET) -> Iterator[Flow]:
    """Yield the conntrack entries that match the query.

    A dump scans the host-wide hash table: 8 ms with 262,144 buckets, even if most are empty. Parsing takes
    another 20 us per entry.
    """
    header = _NFGENMSG[family]
    for body in netlink.dump(_GET, header + _encode_filter(query, family)):
        fields = parse_attributes(body, 4)
        original, reply = parse_attributes(fields[_ORIGINAL]), parse_attributes(fields[_REPLY])
        protocol = parse_attributes(original[_PROTOCOL])
        raw_key = header + pack_nested(_ORIGINAL, fields[_ORIGINAL])
        # Flows from different nodes can differ only in their zone (see `c_raw` in `published_ports`).
        if _ZONE in fields:
            raw_key += pack_attribute(_ZONE, fields[_ZONE])
        flow = Flow(
            protocol=_PROTOCOL_NAMES.get(protocol[1][0], ""),
            destination=_to_ipv4(parse_attributes(original[_IP])[_DESTINATION[family]]),
            port=int.from_bytes(protocol.get(_DESTINATION_PORT, b""), "big"),
            reply_source=_to_ipv4(parse_attributes(reply[_IP])[_SOURCE[family]]),
            seen_reply=bool(int.from_bytes(fields.get(_STATUS, b""), "big") & _IPS_SEEN_REPLY),
            is_forwarded=_TUPLE_ZONE in original,
            is_closed=_read_tcp_state(fields) in _CLOSED_STATES,
            raw_key=raw_key,
            raw_reply=fields[_REPLY],
        )
        # Older kernels ignore the filter.
        if flow.protocol == query.protocol:
            yield flow


class TaskClient(NamedTuple):
    """An open connection to a local task through a published port."""

    node_number: int | None
    """The node that has forwarded it over the routing mesh, which is the flow's zone. None if no node has."""
    source_port: int
    socket: FlowTuple
    """The task's end, whose source is the task."""


def find_clients(namespace: Path | None, address: str, ports: Iterable[int]) -> list[TaskClient] | None:
    """Return the open TCP flows from these ports to `address`, or None after an error."""
    clients = []
    try:
        with closing(Netlink(_NETLINK_NETFILTER, namespace=namespace)) as netlink:
            for port in ports:
                for flow in dump_flows(netlink, FlowQuery(protocol=TCP, port=port, reply_source=address)):
                    # Older kernels ignore the filter.
                    if not flow.is_closed and (flow.port, flow.reply_source) == (port, address):
                        zone = parse_attributes(parse_attributes(flow.raw_key, 4)[_ORIGINAL]).get(_TUPLE_ZONE)
                        number = None if zone is None else int.from_bytes(zone)
                        original, reply = parse_tuples(flow)
                        clients.append(TaskClient(number, original.source_port, reply))
    except OSError:
        return None
    return clients


def find_outgoing_port(
    namespace: Path | None, source: tuple[str, int], destination: tuple[str, int]
) -> int | None:
    """Return the source port that a local IPv4 TCP connection has after NAT, or None if that is unknown."""
    family = socket.AF_INET
    addresses = pack_attribute(_SOURCE[family], socket.inet_aton(source[0]))
    addresses += pack_attribute(_DESTINATION[family], socket.inet_aton(destination[0]))
    ports = pack_u8(1, socket.IPPROTO_TCP) + pack_attribute(_SOURCE_PORT, source[1].to_bytes(2))
    ports += pack_attribute(_DESTINATION_PORT, destination[1].to_bytes(2))
    key = pack_nested(_ORIGINAL, pack_nested(_IP, addresses) + pack_nested(_PROTOCOL, ports))
    try:
        with closing(Netlink(_NETLINK_NETFILTER, namespace=namespace)) as netlink:
            reply = parse_attributes(netlink.query(_GET, _NFGENMSG[family] + key), 4)[_REPLY]
    except OSError:
        return None
    return int.from_bytes(parse_attributes(parse_attributes(reply)[_PROTOCOL])[_DESTINATION_PORT])


def _read_tcp_state(fields: Mapping[int, bytes]) -> bytes:
    tcp_info = parse_attributes(fields.get(_PROTOCOL_INFO, b"")).get(_TCP_INFO, b"")
    return parse_attributes(tcp_info).get(_TCP_STATE, b"")


class FlowTuple(NamedTuple):
    """One direction of a flow, with packed addresses of either family."""

    source: bytes
    source_port: int
    destination: bytes
    destination_port: int


def parse_tuples(flow: Flow) -> tuple[FlowTuple, FlowTuple]:
    """Return the original and the reply direction of a dumped flow."""
    family = flow.raw_key[0]

    def parse(raw: bytes) -> FlowTuple:
        fields = parse_attributes(raw)
        addresses, ports = parse_attributes(fields[_IP]), parse_attributes(fields[_PROTOCOL])
        return FlowTuple(
            addresses[_SOURCE[family]],
            int.from_bytes(ports[_SOURCE_PORT], "big"),
            addresses[_DESTINATION[family]],
            int.from_bytes(ports[_DESTINATION_PORT], "big"),
        )

    return parse(parse_attributes(flow.raw_key, 4)[_ORIGINAL]), parse(flow.raw_reply)


def _to_ipv4(address: bytes) -> str:
    """Format the last four bytes as an IPv4 address. Shoal's IPv6 addresses embed their IPv4 address."""
    return socket.inet_ntoa(address[-4:])


def _encode_filter(query: FlowQuery, family: int) -> bytes:
    """Encode the netlink attributes for kernel-side filtering of a dump."""
    protocol = pack_u8(1, _PROTOCOL_NUMBERS[query.protocol])
    fields = _FILTER_PROTOCOL
    if query.port:
        protocol += pack_attribute(_DESTINATION_PORT, struct.pack("!H", query.port))
        fields |= _FILTER_DESTINATION_PORT
    selection = pack_nested(_ORIGINAL, pack_nested(_PROTOCOL, protocol))
    filter_flags = pack_u32(_ORIGINAL, fields)
    # The IPv6 prefix is unknown here, so IPv6 dumps are not filtered by address.
    if query.reply_source and family == socket.AF_INET:
        address = pack_attribute(_SOURCE[family], socket.inet_aton(query.reply_source))
        selection += pack_nested(_REPLY, pack_nested(_IP, address))
        filter_flags += pack_u32(_REPLY, _FILTER_SOURCE)
    selection += pack_nested(_FILTER, filter_flags)
    if query.untranslated:
        # The masked bits must be clear. For TCP, only unreplied connection attempts matter.
        mask = _IPS_DST_NAT | _IPS_SEEN_REPLY if query.protocol == TCP else _IPS_DST_NAT
        selection += pack_attribute(_STATUS, bytes(4)) + pack_attribute(_STATUS_MASK, struct.pack("!I", mask))
    return selection


def read_address_set(netlink: Netlink, table: str, name: str, family: int = socket.AF_INET) -> frozenset[str]:
    """Return the elements of an nftables address set."""
    return frozenset(map(_to_ipv4, read_set_keys(netlink, table, name, family)))


def read_set_keys(netlink: Netlink, table: str, name: str, family: int) -> list[bytes]:
    """Return the keys of an nftables set, as the kernel stores them."""
    keys = []
    header = struct.pack("=BBH", family, 0, 0)
    for body in netlink.dump(
        _GET_ELEMENTS, header + pack_string(_SET_TABLE, table) + pack_string(_SET_NAME, name)
    ):
        for element in iter_attribute_payloads(parse_attributes(body, 4).get(_SET_ELEMENTS, b"")):
            keys.append(parse_attributes(parse_attributes(element)[_ELEMENT_KEY])[_VALUE])
    return keys
