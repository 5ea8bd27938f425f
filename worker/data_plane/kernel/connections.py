"""Socket inspection: counts a task's inbound connections and finds the listeners on a port.

Connection draining waits for the count to reach zero.
"""

import errno
import socket
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, suppress
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from socket import AF_INET, AF_INET6, IPPROTO_TCP

from shoal_common.api.network.port_mismatch import Listeners
from shoal_common.api.values import Value
from shoal_common.kernel.netlink import REQUEST, Netlink, parse_attributes
from shoal_common.kernel.netns import enter_netns, get_netns_path, read_netns_inode

_ESTABLISHED, _LISTEN = "01", "0A"
_STATE_BITS = {_ESTABLISHED: 1 << 1, _LISTEN: 1 << 10}
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY = 4, 20
_DIAG_REQUEST = struct.Struct("=BB2xI48x")
_DIAG_RESPONSE = struct.Struct("!BB2xH2x16s16s")
_DIAG_INODE = struct.Struct("=68xI")
_DIAG_IPV6_ONLY = 11
"""The attribute INET_DIAG_SKV6ONLY. Attributes follow the inode."""
_DIAG_LOOKUP = struct.Struct("=IHH8x BB2xI 2s2x16s20x8s")
"""A netlink header and a request for one socket: its local port, its local address and a cookie."""
_ANY_COOKIE = b"\xff" * 8
_LOOKUP_RESULT = struct.Struct("=4xH10xi")
"""The type of a reply, and the negative errno if it is an error."""
_IPV4_MAPPED_PREFIX = "0000000000000000FFFF0000"
"""Prefix of an IPv4-mapped address in /proc/net/tcp6."""
_LOOPBACK_PREFIXES = ("127.", "[::1]")
ANY_ADDRESS = "0.0.0.0"


class TcpSocket(Value, frozen=True, kw_only=True):
    """A TCP socket's endpoints and state."""

    address: str
    port: int
    remote: str
    state: str
    is_ipv6: bool = False
    ipv6_address: str = ""
    """The local address of an IPv6 socket that takes no IPv4 connections."""


def count_inbound_connections(addresses: Iterable[str], sockets: Iterable[TcpSocket]) -> int:
    """Count the established connections to `addresses` whose local port has a listener."""
    local_addresses, sockets = set(addresses), list(sockets)
    ports = {listener.port for listener in sockets if listener.state == _LISTEN}
    count = 0
    for connection in sockets:
        if (
            connection.state == _ESTABLISHED
            and connection.address in local_addresses
            and connection.port in ports
        ):
            count += 1
    return count


def summarize_listeners(
    sockets: Iterable[TcpSocket], address: str = "", all_addresses: Collection[str] = ()
) -> Listeners:
    """Group the listening ports by who can reach them.

    `address` gets the task's traffic, if it is known. `all_addresses` are those on the task's networks.
    """
    bound: dict[int, set[str]] = {}
    ipv6, loopback = set[int](), set[int]()
    for listener in sockets:
        if listener.state != _LISTEN:
            continue
        local = listener.ipv6_address or listener.address
        if local.startswith(_LOOPBACK_PREFIXES):
            loopback.add(listener.port)
            continue
        bound.setdefault(listener.port, set()).add(local)
        if listener.is_ipv6:
            ipv6.add(listener.port)
    ports = frozenset(port for port in bound if not address or bound[port] & {ANY_ADDRESS, address})
    return Listeners(
        ports=ports,
        address=address,
        ipv6=ports & ipv6,
        loopback=frozenset(loopback),
        elsewhere={port: min(bound[port]) for port in bound.keys() - ports},
        one_network=frozenset(
            port for port in ports if ANY_ADDRESS not in bound[port] and not bound[port] >= set(all_addresses)
        ),
    )


# -- Listeners on a port -------------------------------------------------------------------------------------
class BoundSocket(Value, frozen=True, kw_only=True):
    """A listening TCP socket or a bound UDP socket."""

    address: str
    inode: int


def parse_bound_sockets(table: str, *, v6: bool, tcp: bool, port: int) -> Iterator[BoundSocket]:
    """Yield the sockets bound to `port` in a /proc/net socket table."""
    for line in table.splitlines()[1:]:
        fields = line.split()
        address, port_hex = fields[1].split(":")
        if int(port_hex, 16) != port or (tcp and fields[3] != _LISTEN):
            continue
        yield BoundSocket(address=_format_bound_address(address, v6=v6), inode=int(fields[9]))


def _format_bound_address(address: str, *, v6: bool) -> str:
    if v6 and not int(address, 16):
        return "::"
    if v6 and not address.startswith(_IPV4_MAPPED_PREFIX):
        return address.lower()
    return _parse_ipv4(address)


def list_bound_sockets(protocol: str, port: int) -> list[BoundSocket]:
    """Return the sockets bound to `port` in the current thread's network namespace.

    Includes IPv6 sockets, because most are dual-stack.
    """
    sockets: list[BoundSocket] = []
    for name, v6 in ((protocol, False), (f"{protocol}6", True)):
        table = Path("/proc/thread-self/net") / name
        if table.exists():
            sockets += parse_bound_sockets(table.read_text(), v6=v6, tcp=protocol == "tcp", port=port)
    return sockets


def iter_tcp_listeners() -> Iterator[tuple[int, BoundSocket]]:
    """Yield the listening TCP sockets in the current thread's network namespace, with their ports."""
    try:
        messages = _dump_tcp_sockets(_STATE_BITS[_LISTEN])
    except OSError:
        yield from iter_proc_listeners()
        return
    for message in messages:
        family, _, port, local, _ = _DIAG_RESPONSE.unpack_from(message)
        v6 = family == AF_INET6
        words = struct.unpack_from("<4I" if v6 else "<I", local)
        address = _format_bound_address("".join(f"{word:08X}" for word in words), v6=v6)
        yield port, BoundSocket(address=address, inode=_DIAG_INODE.unpack_from(message)[0])


def iter_proc_listeners() -> Iterator[tuple[int, BoundSocket]]:
    """Like `iter_tcp_listeners`, without sock_diag. The kernel scans its whole connection hash table."""
    for name in ("tcp", "tcp6"):
        with suppress(FileNotFoundError), (Path("/proc/thread-self/net") / name).open() as table:
            next(table)
            for fields in map(str.split, table):
                if fields[3] != _LISTEN:
                    break  # The kernel lists the listeners first.
                address, port = fields[1].split(":")
                address = _format_bound_address(address, v6=name == "tcp6")
                yield int(port, 16), BoundSocket(address=address, inode=int(fields[9]))


# -- Sockets of a process ------------------------------------------------------------------------------------
def parse_tcp_table(table: str) -> Iterator[TcpSocket]:
    """Parse /proc/PID/net/tcp or tcp6. IPv6 addresses are treated as IPv4-mapped."""
    for line in table.splitlines()[1:]:
        _, local, remote, state, *_ = line.split()
        address, port = local.split(":")
        packed = b"".join(bytes.fromhex(address[i : i + 8])[::-1] for i in range(0, len(address), 8))
        yield TcpSocket(
            address=_parse_ipv4(address),
            port=int(port, 16),
            remote=_parse_ipv4(remote.split(":")[0]),
            state=state,
            is_ipv6=len(address) > 8,
            ipv6_address=_format_ipv6_only(packed, is_v6_only=False) if len(address) > 8 else "",
        )


def _format_ipv6_only(packed: bytes, *, is_v6_only: bool) -> str:
    """Return an IPv6 socket's address, or an empty string if the socket also takes IPv4 connections."""
    address = IPv6Address(packed)
    is_dual_stack = address.ipv4_mapped is not None or (address.is_unspecified and not is_v6_only)
    return "" if is_dual_stack else f"[{address}]"


def _parse_ipv4(text: str) -> str:
    """Parse the last 32 bits of a hex address, in host byte order, as an IPv4 address."""
    return str(IPv4Address(int.from_bytes(bytes.fromhex(text[-8:]), "little")))


def list_tcp_sockets(pid: int, *, listeners_only: bool = False) -> list[TcpSocket]:
    """Return the TCP sockets in the process's network namespace, or an empty list if it has exited.

    Uses sock_diag, which lists listeners without scanning the connection hash table (milliseconds with
    262,144 buckets). Falls back to /proc, which is three times slower, if the namespace cannot be entered.
    """
    states = _STATE_BITS[_LISTEN]
    if not listeners_only:
        states |= _STATE_BITS[_ESTABLISHED]
    try:
        messages = _dump_tcp_sockets(states, get_netns_path(pid))
    except OSError:
        return _read_proc_sockets(pid)
    return [parse_diag_message(message) for message in messages]


def find_open_ports(pid: int, address: str, ports: Iterable[int]) -> frozenset[int] | None:
    """Return the ports on which a socket in the process's namespace would take a connection to `address`.

    The kernel looks each port up as it does for a packet. That takes microseconds however many sockets the
    host has, so it needs no thread. Returns None if the namespace cannot be entered.
    """
    packed, found = socket.inet_aton(address), []
    header = (_DIAG_LOOKUP.size, _SOCK_DIAG_BY_FAMILY, REQUEST, AF_INET, IPPROTO_TCP, _STATE_BITS[_LISTEN])
    try:
        with enter_netns(get_netns_path(pid)):
            netlink = socket.socket(
                socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, _NETLINK_SOCK_DIAG
            )
        with netlink:
            for port in ports:
                netlink.send(_DIAG_LOOKUP.pack(*header, port.to_bytes(2), packed, _ANY_COOKIE))
                kind, error = _LOOKUP_RESULT.unpack(netlink.recv(_LOOKUP_RESULT.size))
                if kind == _SOCK_DIAG_BY_FAMILY:
                    found.append(port)
                elif error != -errno.ENOENT:
                    return None
    except OSError:
        return None
    return frozenset(found)


def _dump_tcp_sockets(states: int, namespace: str | Path | None = None) -> list[bytes]:
    """Raises OSError if the namespace cannot be entered, or the kernel was built without inet_diag."""
    with closing(Netlink(_NETLINK_SOCK_DIAG, namespace=namespace)) as netlink:
        return [
            *netlink.dump(_SOCK_DIAG_BY_FAMILY, _DIAG_REQUEST.pack(AF_INET, IPPROTO_TCP, states)),
            *netlink.dump(_SOCK_DIAG_BY_FAMILY, _DIAG_REQUEST.pack(AF_INET6, IPPROTO_TCP, states)),
        ]


def parse_diag_message(message: bytes) -> TcpSocket:
    """Parse an `inet_diag_msg`."""
    family, state, local_port, local, remote = _DIAG_RESPONSE.unpack_from(message)
    # Dual-stack sockets report IPv4-mapped addresses.
    ipv4_slice = slice(0, 4) if family == AF_INET else slice(12, 16)
    ipv6_address = ""
    if family == AF_INET6 and f"{state:02X}" == _LISTEN:
        is_v6_only = parse_attributes(message, _DIAG_INODE.size).get(_DIAG_IPV6_ONLY) == b"\1"
        ipv6_address = _format_ipv6_only(local, is_v6_only=is_v6_only)
    return TcpSocket(
        address=str(IPv4Address(local[ipv4_slice])),
        port=local_port,
        remote=str(IPv4Address(remote[ipv4_slice])),
        state=f"{state:02X}",
        is_ipv6=family == AF_INET6,
        ipv6_address=ipv6_address,
    )


def _read_proc_sockets(pid: int) -> list[TcpSocket]:
    sockets: list[TcpSocket] = []
    for name in ("tcp", "tcp6"):
        try:
            sockets += parse_tcp_table(Path(f"/proc/{pid}/net/{name}").read_text())
        except FileNotFoundError, ProcessLookupError:
            continue
    return sockets


def _may_have_connections(pid: int) -> bool:
    """Consult the namespace's counter of established TCP connections, which includes IPv6."""
    try:
        with open(f"/proc/{pid}/net/snmp", "rb") as file:
            names, values = (line.split() for line in file if line.startswith(b"Tcp:"))
        return values[names.index(b"CurrEstab")] != b"0"
    except OSError, ValueError:
        return True


def read_connection_count(pid: int, namespace: int, addresses: Iterable[str]) -> int:
    """Count inbound connections in the process's namespace. Return 0 if the process has left `namespace`."""
    # These checks are much cheaper than listing all connections.
    if (
        not pid
        or read_netns_inode(get_netns_path(pid)) != namespace
        or not _may_have_connections(pid)
        or not list_tcp_sockets(pid, listeners_only=True)
    ):
        return 0
    return count_inbound_connections(filter(None, addresses), list_tcp_sockets(pid))
