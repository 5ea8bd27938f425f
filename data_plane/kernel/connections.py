"""Socket inspection: counts a task's inbound connections and finds the listeners on a port.

Connection draining waits for the count to reach zero.
"""

import struct
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from ipaddress import IPv4Address
from pathlib import Path
from socket import AF_INET, AF_INET6, IPPROTO_TCP

from cluster.api.port_mismatch import Listeners
from cluster.api.values import Value
from cluster.kernel.netlink import Netlink
from cluster.kernel.netns import get_netns_path, read_netns_inode

_ESTABLISHED, _LISTEN = "01", "0A"
_STATE_BITS = {_ESTABLISHED: 1 << 1, _LISTEN: 1 << 10}
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY = 4, 20
_DIAG_REQUEST = struct.Struct("=BB2xI48x")
_DIAG_RESPONSE = struct.Struct("!BB2xH2x16s16s")
_DIAG_INODE = struct.Struct("=68xI")
_IPV4_MAPPED_PREFIX = "0000000000000000FFFF0000"
"""Prefix of an IPv4-mapped address in /proc/net/tcp6."""
_LOOPBACK_PREFIXES = ("127.", "0.0.0.1")
"""`0.0.0.1` is the last 32 bits of `::1`."""


class TcpSocket(Value, frozen=True, kw_only=True):
    """A TCP socket's endpoints and state."""

    address: str
    port: int
    remote: str
    state: str
    is_ipv6: bool = False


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


def summarize_listeners(sockets: Iterable[TcpSocket]) -> Listeners:
    """Group the listening ports by reachability: external, IPv6 and loopback."""
    listeners = {listener for listener in sockets if listener.state == _LISTEN}
    reachable = {listener for listener in listeners if not listener.address.startswith(_LOOPBACK_PREFIXES)}
    return Listeners(
        ports=frozenset(listener.port for listener in reachable),
        ipv6=frozenset(listener.port for listener in reachable if listener.is_ipv6),
        loopback=frozenset(listener.port for listener in listeners - reachable),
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
        yield TcpSocket(
            address=_parse_ipv4(address),
            port=int(port, 16),
            remote=_parse_ipv4(remote.split(":")[0]),
            state=state,
            is_ipv6=len(address) > 8,
        )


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
    return TcpSocket(
        address=str(IPv4Address(local[ipv4_slice])),
        port=local_port,
        remote=str(IPv4Address(remote[ipv4_slice])),
        state=f"{state:02X}",
        is_ipv6=family == AF_INET6,
    )


def _read_proc_sockets(pid: int) -> list[TcpSocket]:
    sockets: list[TcpSocket] = []
    for name in ("tcp", "tcp6"):
        try:
            sockets += parse_tcp_table(Path(f"/proc/{pid}/net/{name}").read_text())
        except (FileNotFoundError, ProcessLookupError):
            continue
    return sockets


def read_connection_count(pid: int, namespace: int, addresses: Iterable[str]) -> int:
    """Count inbound connections in the process's namespace. Return 0 if the process has left `namespace`."""
    # Check for listeners first, which is much cheaper than listing all connections.
    if (
        not pid
        or read_netns_inode(get_netns_path(pid)) != namespace
        or not list_tcp_sockets(pid, listeners_only=True)
    ):
        return 0
    return count_inbound_connections(filter(None, addresses), list_tcp_sockets(pid))
