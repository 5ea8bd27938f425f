"""Netlink monitor that detects external changes to Shoal's rules and devices, for immediate repair.

The kernel sends an event for every nftables transaction in the node's namespace, and for every deleted
interface and routing rule. Shoal recognizes its own transactions by their generation ID (see
`rulesets.ManagedTable`). Events also carry a PID, but it is meaningless inside a PID namespace.

The engine's per-container transactions are ignored, because they never need repair: Shoal's traffic skips the
drop rules in Docker's published-port chain regardless of where Docker inserts port rules, and Docker's other
tables accept and forward nothing. The periodic recheck still covers those tables. It also covers bans,
which tools such as fail2ban and CrowdSec can add every second.

Without permission to subscribe, no events arrive, and only the recheck every few seconds detects changes.
"""

import ctypes
import errno
import socket
import struct
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from shoal_common.aio.accepting import wait_readable
from shoal_common.aio.clock import Clock
from shoal_common.kernel.netlink import iter_attribute_payloads, parse_attributes
from shoal_common.kernel.netns import enter_netns
from shoal_common.kernel.rtnetlink import Neighbor, parse_neighbor, parse_routing_rule
from worker.data_plane.kernel.nft import NETLINK_NETFILTER
from worker.data_plane.plan.host_firewall import ENGINE_TABLE
from worker.data_plane.plan.marks import node_number_for_table
from worker.data_plane.plan.object_names import (
    ANCHOR_TABLE,
    BRIDGE_PREFIX,
    EGRESS_TABLE,
    ENCRYPTED_PREFIX,
    GATEWAY_BRIDGE,
    ROUTING_MESH_DEVICE,
    SHADOW_TABLE,
    TABLE,
    VXLAN_PREFIX,
)
from worker.data_plane.plan.routing_rules import PRIORITIES, is_own_rule

_SOL_NETLINK, _ADD_MEMBERSHIP, _NFNLGRP_NFTABLES = 270, 1, 7
_SO_ATTACH_FILTER = 26
_SO_RCVBUFFORCE, _RECEIVE_BUFFER_SIZE = 33, 4 << 20
"""The buffer is large because replacing a table emits one event per element."""
_NFT_MSG_NEWGEN = 0x0A0F  # Includes the nf_tables subsystem ID.
# NFT_MSG_NEWTABLE, DELTABLE, NEWCHAIN, DELCHAIN
_TABLE_AND_CHAIN_EVENTS = frozenset({0x0A00, 0x0A02, 0x0A03, 0x0A05})
_NFT_MSG_NEWCHAIN, _NFT_MSG_NEWSETELEM = 0x0A03, 0x0A0C
_RULE_EVENTS, _ELEMENT_EVENTS = (0x0A06, 0x0A08), (0x0A0C, 0x0A0E)
_ATTR_TABLE, _ATTR_CHAIN_OR_SET, _ATTR_HOOK, _ATTR_EXPRESSIONS = 1, 2, 4, 4
_SOURCE_ADDRESSES = ((1, 12), (1, 8))
"""The base and offset with which a rule loads an IPv4 or IPv6 source address."""
_MAX_IGNORED_CHANGES = 500
"""A larger transaction counts as relevant, so that the event loop need not parse the rest."""
_SMALL_FIREWALL, _BYTES_PER_SECOND, _MAX_BAN_DELAY = 100_000, 10_000, 300.0
"""After a ban, a listing of more than the first size is read again at this average rate."""
_OWN_TABLES = frozenset({TABLE, SHADOW_TABLE, ANCHOR_TABLE, EGRESS_TABLE})
_ATTR_GENERATION, _UNKNOWN_GENERATION = 1, 0
_LINK_GROUP, _NEIGHBOR_GROUP, _RULE_GROUP, _IPV6_RULE_GROUP = 1, 3, 8, 19
_ADDRESS_GROUPS = 5, 9
"""RTNLGRP_IPV4_IFADDR and RTNLGRP_IPV6_IFADDR."""
_RTM_DELLINK, _RTM_NEWRULE, _RTM_DELRULE = 17, 32, 33
_IFINFO_BYTES, _IFNAME = 16, 3
_MANAGED_PREFIXES = (BRIDGE_PREFIX, VXLAN_PREFIX, ENCRYPTED_PREFIX, GATEWAY_BRIDGE, ROUTING_MESH_DEVICE)
_HEADER = struct.Struct("=IHHII")
_MAX_PACKET_SIZE = 1 << 17


class CommitReader:
    """Reassembles nftables transactions from netlink events.

    The kernel sends the changes in one or more packets, followed by the generation ID.
    """

    def __init__(self) -> None:
        self._is_relevant = False
        """Whether the transaction being read has had a relevant change so far."""
        self._changes = 0

    def read(self, packet: bytes) -> list[int]:
        """Return the generation IDs of the relevant transactions that end in this packet.

        An empty packet signals lost events.
        """
        if not packet:
            return [_UNKNOWN_GENERATION]
        generations = []
        for kind, message in _iter_messages(packet):
            if kind == _NFT_MSG_NEWGEN:
                if self._is_relevant:
                    generations.append(_parse_generation(message))
                self._is_relevant, self._changes = False, 0
            elif not self._is_relevant:
                self._changes += 1
                # Skip the 4-byte nfgenmsg header, whose first byte is the family.
                attrs = parse_attributes(message, _HEADER.size + 4)
                self._is_relevant = self._changes > _MAX_IGNORED_CHANGES or _is_urgent(
                    kind, message[_HEADER.size], attrs
                )
        return generations


def _is_urgent(kind: int, family: int, attrs: Mapping[int, bytes]) -> bool:
    """Return True if an nftables event may call for a repair."""
    table = _get_string_attribute(attrs, _ATTR_TABLE)
    name = "" if kind in _TABLE_AND_CHAIN_EVENTS else _get_string_attribute(attrs, _ATTR_CHAIN_OR_SET)
    return is_relevant_change(family, table, name) and (
        _is_own_change(kind, table) or not _is_ban(kind, attrs)
    )


def _is_own_change(kind: int, table: str) -> bool:
    """Return True if the event concerns Shoal's tables, unless the DNS server has allowed an address."""
    return table in _OWN_TABLES and (kind, table) != (_NFT_MSG_NEWSETELEM, EGRESS_TABLE)


def _is_ban(kind: int, attrs: Mapping[int, bytes]) -> bool:
    """Return True if the event concerns set elements, or a rule that applies only to a given source."""
    if kind not in _RULE_EVENTS:
        return kind in _ELEMENT_EVENTS
    has_source = False
    for expression in map(parse_attributes, iter_attribute_payloads(attrs.get(_ATTR_EXPRESSIONS, b""))):
        name = _get_string_attribute(expression, 1)
        fields = {
            key: int.from_bytes(value) for key, value in parse_attributes(expression.get(2, b"")).items()
        }
        if name == "cmp" and has_source:
            return fields.get(2) == 0  # NFT_CMP_EQ
        if name != "bitwise":  # It applies a prefix's mask.
            has_source = name == "payload" and (fields.get(2), fields.get(3)) in _SOURCE_ADDRESSES
    return False


def _parse_generation(message: bytes) -> int:
    return int.from_bytes(parse_attributes(message, _HEADER.size + 4).get(_ATTR_GENERATION, b""), "big")


# -- Links and routing rules ---------------------------------------------------------------------------------
def parse_removed_links(packet: bytes) -> list[str]:
    """Return the names of the interfaces that were deleted or detached from a bridge."""
    links = [message for kind, message in _iter_messages(packet) if kind == _RTM_DELLINK]
    return [
        _get_string_attribute(parse_attributes(link, _HEADER.size + _IFINFO_BYTES), _IFNAME) for link in links
    ]


def should_resync(packet: bytes) -> bool:
    """Return True if a Shoal interface or routing rule was deleted, or events were lost (empty packet).

    A new rule that Shoal's shortcuts would skip also counts.
    """
    if not packet or any(name.startswith(_MANAGED_PREFIXES) for name in parse_removed_links(packet)):
        return True
    for kind, message in _iter_messages(packet):
        if kind in (_RTM_NEWRULE, _RTM_DELRULE):
            rule = parse_routing_rule(message[_HEADER.size :])
            if kind == _RTM_DELRULE and node_number_for_table(rule.table):
                return True
            if kind == _RTM_NEWRULE and rule.priority in PRIORITIES and not is_own_rule(rule):
                return True
    return False


def _get_string_attribute(attrs: Mapping[int, bytes], attr_type: int) -> str:
    return attrs.get(attr_type, b"").rstrip(b"\0").decode(errors="replace")


def _iter_messages(packet: bytes) -> Iterator[tuple[int, bytes]]:
    offset = 0
    while offset + _HEADER.size < len(packet):
        length, kind, *_ = _HEADER.unpack_from(packet, offset)
        if length <= _HEADER.size:
            return
        yield kind, packet[offset : offset + length]
        # Messages are 4-byte aligned.
        offset += (length + 3) & ~3


# -- Monitors ------------------------------------------------------------------------------------------------
class ChangeMonitor:
    """Monitors nftables, links and routing rules. Subscribes on construction."""

    def __init__(self, namespace: Path | None) -> None:
        with enter_netns(namespace):
            self._nft_socket = _open_event_socket(NETLINK_NETFILTER, _NFNLGRP_NFTABLES)
            self._route_socket = _open_event_socket(
                socket.NETLINK_ROUTE, _LINK_GROUP, _RULE_GROUP, _IPV6_RULE_GROUP
            )
        self._commit_reader = CommitReader()

    def ignore_sender(self, port_id: int) -> None:
        """Don't wake up for the transactions of this netlink socket, which must stay open."""
        _ignore_sender(self._nft_socket, port_id)

    async def wait_changed(self) -> frozenset[int]:
        """Wait for a relevant nftables transaction, or the deletion of a Shoal interface or routing rule.

        Events since the previous call are included and coalesced, because an engine commits dozens of
        transactions in a row. Returns the generation IDs, so that the caller can ignore its own transactions.
        An empty set means that a recheck is required.
        """
        while True:
            await wait_readable(self._nft_socket, self._route_socket)
            generations = set[int]()
            for packet in _drain_socket(self._nft_socket):
                generations.update(self._commit_reader.read(packet))
            # Drain the socket, or the remaining events would cause another wakeup.
            removals = [packet for packet in _drain_socket(self._route_socket) if should_resync(packet)]
            if removals:
                return frozenset()
            if generations:
                if _UNKNOWN_GENERATION in generations:
                    return frozenset()
                return frozenset(generations)

    def close(self) -> None:
        self._nft_socket.close()
        self._route_socket.close()


class TableWatch:
    """Tells which nftables transactions left Shoal's tables alone, so that they need no reload.

    A transaction is harmless only if all of its events were read. Lost events, or a subscription that began
    later or was denied, therefore cause a reload. Unlike `ChangeMonitor`, it is read on demand, by the worker
    thread.
    """

    def __init__(self, namespace: str | Path | None, read_generation: Callable[[], int]) -> None:
        with enter_netns(namespace):
            self._socket = _open_event_socket(NETLINK_NETFILTER, _NFNLGRP_NFTABLES)
        self._read_generation = read_generation
        self._complete_after = read_generation()
        """No event of a later generation was lost. The kernel increments the generation before it sends
        events.
        """
        self._harmless = set[int]()
        self._is_harmful = False
        """Whether the transaction being read has had a harmful change so far."""

    def ignore_sender(self, port_id: int) -> None:
        """Skip the transactions of this netlink socket. They then count as changes."""
        _ignore_sender(self._socket, port_id)

    def count_changes(self, after: int, until: int) -> int:
        """Return how many transactions between two generations may have changed Shoal's tables.

        Transactions up to `after` are forgotten.
        """
        has_overflowed = False
        for packet in _drain_socket(self._socket):
            has_overflowed |= not packet
            if not has_overflowed:
                self._read(packet)
        if has_overflowed:
            self._complete_after, self._is_harmful = self._read_generation(), False
        self._harmless = {generation for generation in self._harmless if generation > after}
        return until - after - sum(generation <= until for generation in self._harmless)

    def _read(self, packet: bytes) -> None:
        for kind, message in _iter_messages(packet):
            if kind == _NFT_MSG_NEWGEN:
                generation = _parse_generation(message)
                if not self._is_harmful and generation > self._complete_after:
                    self._harmless.add(generation)
                self._is_harmful = False
            elif not self._is_harmful:
                attrs = parse_attributes(message, _HEADER.size + 4)
                # The newest of two base chains with one priority runs first, and Shoal's must precede
                # Docker's.
                is_new_hook = kind == _NFT_MSG_NEWCHAIN and _ATTR_HOOK in attrs
                self._is_harmful = is_new_hook or _is_own_change(
                    kind, _get_string_attribute(attrs, _ATTR_TABLE)
                )

    def close(self) -> None:
        self._socket.close()


class FirewallWatch:
    """Tells which of the other programs' tables to read again. It is read on demand.

    Changes that are not urgent wait in proportion to the firewall's size, which bounds their cost.
    """

    def __init__(self, namespace: Path | None, clock: Clock, *, ip: str = "ip", own_port_id: int = 0) -> None:
        with enter_netns(namespace):
            self._socket = _open_event_socket(NETLINK_NETFILTER, _NFNLGRP_NFTABLES)
        if own_port_id:
            _ignore_sender(self._socket, own_port_id)
        # An IPv6 allowlist also keeps a port closed for IPv4.
        self._families = {INET: "inet", _IPV6: "ip6"} | ({IPV4: "ip"} if ip == "ip" else {})
        self._clock = clock
        self._deferred = set[str]()
        self._caught_up_at = clock.monotonic()

    def read_changes(self, size: int) -> set[str] | None:
        """Return tables such as `ip filter`, or None for all. `size` is the length of their listings."""
        changed = set[str]()
        is_complete = bool(self._socket.getsockname()[1])  # The groups, if the subscription was permitted.
        for packet in _drain_socket(self._socket):
            is_complete = is_complete and bool(packet)
            for kind, message in _iter_messages(packet) if is_complete else ():
                family = message[_HEADER.size]
                if kind == _NFT_MSG_NEWGEN or family not in self._families:
                    continue
                attrs = parse_attributes(message, _HEADER.size + 4)
                name = _get_string_attribute(attrs, _ATTR_TABLE)
                table = f"{self._families[family]} {name}"
                if name not in _OWN_TABLES and table not in changed:
                    is_urgent = _is_urgent(kind, INET if family == INET else IPV4, attrs)
                    (changed if is_urgent else self._deferred).add(table)
        now = self._clock.monotonic()
        if now - self._caught_up_at >= min((size - _SMALL_FIREWALL) / _BYTES_PER_SECOND, _MAX_BAN_DELAY):
            changed |= self._deferred
        self._deferred -= changed
        if not self._deferred:
            self._caught_up_at = now
        return changed if is_complete else None

    def close(self) -> None:
        self._socket.close()


class NeighborWatch:
    """Collects changes to neighbor and FDB entries, which are read on demand. Subscribes on construction."""

    def __init__(self, namespace: Path | None) -> None:
        with enter_netns(namespace):
            self._socket = _open_event_socket(socket.NETLINK_ROUTE, _NEIGHBOR_GROUP)

    def read_changes(self, devices: Container[int]) -> Collection[Neighbor] | None:
        """Return the last state of each entry that changed since the previous call, or None if that is
        unknown.
        """
        changes = {}
        is_complete = bool(self._socket.getsockname()[1])  # The groups, if the subscription was permitted.
        for packet in _drain_socket(self._socket):
            is_complete = is_complete and bool(packet)
            for kind, message in _iter_messages(packet) if is_complete else ():
                if entry := parse_neighbor(kind, message[_HEADER.size :], devices):
                    changes[entry.family, entry.device, entry.key] = entry
        return changes.values() if is_complete else None

    def close(self) -> None:
        self._socket.close()


class AddressMonitor:
    """Monitors changes to the host's IP addresses."""

    def __init__(self) -> None:
        self._route_socket = _open_event_socket(socket.NETLINK_ROUTE, *_ADDRESS_GROUPS)

    async def wait_changed(self) -> None:
        await wait_readable(self._route_socket)
        for _ in _drain_socket(self._route_socket):
            pass  # Coalesce all pending events.

    def close(self) -> None:
        self._route_socket.close()


def _open_event_socket(family: int, *groups: int) -> socket.socket:
    sock = socket.socket(
        socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK, family
    )
    sock.bind((0, 0))
    with suppress(PermissionError):
        for group in groups:
            sock.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _RECEIVE_BUFFER_SIZE)
    return sock


def _ignore_sender(listener: socket.socket, port_id: int) -> None:
    """Make the kernel drop the events that one socket causes. If it can't, they are only slower to skip."""
    # Classic BPF: load the header's port ID, and keep the packet unless it matches.
    instructions = (
        (0x20, 0, 0, 12),
        (0x15, 0, 1, socket.ntohl(port_id)),
        (0x06, 0, 0, 0),
        (0x06, 0, 0, 0xFFFF_FFFF),
    )
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *fields) for fields in instructions))
    with suppress(OSError):
        listener.setsockopt(
            socket.SOL_SOCKET,
            _SO_ATTACH_FILTER,
            struct.pack("HP", len(instructions), ctypes.addressof(program)),
        )


def _drain_socket(listener: socket.socket) -> Iterator[bytes]:
    """Yield all buffered packets, and an empty packet for each buffer overflow.

    After an overflow, the kernel sends no events until the buffer is drained.
    """
    while True:
        try:
            yield listener.recv(_MAX_PACKET_SIZE)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            yield b""


INET, IPV4, _IPV6 = 1, 2, 10
"""NFPROTO values of the table families that can see Shoal's traffic."""
_IGNORED_TABLES = frozenset({"ip nat", "ip raw"})
_DOCKER_PORTS_CHAIN = "ip filter", "DOCKER"
_DOCKER_FORWARD_CHAIN = ENGINE_TABLE, "filter-FORWARD"
"""The chain in Docker's nftables table that holds Shoal's accept rule."""


# -- Event filtering -----------------------------------------------------------------------------------------
def is_relevant_change(family: int, table: str, object_name: str) -> bool:
    """Return True if an nftables change can affect Shoal's rules.

    `object_name` is the chain or set that contains the changed rule or element. It is empty if a table or a
    whole chain changed.
    """
    if family not in (INET, IPV4):
        return False
    name = f"{'ip' if family == IPV4 else 'inet'} {table}"
    if name in _IGNORED_TABLES:
        return False
    if name == ENGINE_TABLE and object_name:
        return (name, object_name) == _DOCKER_FORWARD_CHAIN
    return (name, object_name) != _DOCKER_PORTS_CHAIN
