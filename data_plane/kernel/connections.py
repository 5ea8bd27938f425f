"""Counts the connections that others have open to a task, and finds who listens at a port.

Draining a task waits for these connections.
"""

import struct
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from pathlib import Path
from socket import AF_INET, AF_INET6, IPPROTO_TCP

from cluster.api.port_mismatch import Listeners
from cluster.api.values import Value
from cluster.kernel.netlink import Netlink
from cluster.kernel.netns import identity, of_pid

_ESTABLISHED, _LISTEN = "01", "0A"
_BIT = {_ESTABLISHED: 1 << 1, _LISTEN: 1 << 10}
_SOCKET_DIAGNOSIS, _BY_FAMILY = 4, 20
_QUESTION = struct.Struct("=BB2xI48x")
_ANSWER = struct.Struct("!BB2xH2x16s16s")
_MAPPED = "0000000000000000FFFF0000"
"""How an IPv4 address begins in the tables of IPv6."""
_LOOPBACK = ("127.", "0.0.0.1")
"""The second one is the end of `::1`."""


class Socket(Value, frozen=True, kw_only=True):
    """A TCP socket."""

    address: str
    port: int
    remote: str
    state: str
    is_ipv6: bool = False


def open_to(addresses: Iterable[str], sockets: Iterable[Socket]) -> int:
    """Return how many connections to these addresses others have opened.

    These are the established ones at a port on which the task listens.
    """
    own, sockets = set(addresses), list(sockets)
    ports = {listener.port for listener in sockets if listener.state == _LISTEN}
    count = 0
    for connection in sockets:
        if connection.state == _ESTABLISHED and connection.address in own and connection.port in ports:
            count += 1
    return count


def listening(sockets: Iterable[Socket]) -> Listeners:
    """Return the ports of the listening sockets, grouped by who can reach them."""
    listeners = {listener for listener in sockets if listener.state == _LISTEN}
    reachable = {listener for listener in listeners if not listener.address.startswith(_LOOPBACK)}
    return Listeners(
        ports=frozenset(listener.port for listener in reachable),
        ipv6=frozenset(listener.port for listener in reachable if listener.is_ipv6),
        loopback=frozenset(listener.port for listener in listeners - reachable),
    )


# -- who listens at a port -----------------------------------------------------------------------------------
class Bound(Value, frozen=True, kw_only=True):
    """A socket that waits for connections or datagrams."""

    address: str
    inode: int


def bound(table: str, *, v6: bool, tcp: bool, port: int) -> Iterator[Bound]:
    """Yield the sockets at this port from one of the kernel's tables."""
    for line in table.splitlines()[1:]:
        fields = line.split()
        address, number = fields[1].split(":")
        if int(number, 16) != port or (tcp and fields[3] != _LISTEN):
            continue
        yield Bound(address=_readable_address(address, v6=v6), inode=int(fields[9]))


def _readable_address(address: str, *, v6: bool) -> str:
    if v6 and not int(address, 16):
        return "::"
    if v6 and not address.startswith(_MAPPED):
        return address.lower()
    return _address(address)


def bound_to(protocol: str, port: int) -> list[Bound]:
    """Return the sockets of this thread's namespace that wait at this port.

    Those of IPv6 count, because most of them accept IPv4 too.
    """
    sockets: list[Bound] = []
    for name, v6 in ((protocol, False), (f"{protocol}6", True)):
        table = Path("/proc/thread-self/net") / name
        if table.exists():
            sockets += bound(table.read_text(), v6=v6, tcp=protocol == "tcp", port=port)
    return sockets


# -- the sockets of a process --------------------------------------------------------------------------------
def parse(table: str) -> Iterator[Socket]:
    """Read /proc/PID/net/tcp or tcp6. Of the latter, only IPv4 addresses in their mapped form matter here."""
    for line in table.splitlines()[1:]:
        _, local, remote, state, *_ = line.split()
        address, port = local.split(":")
        yield Socket(
            address=_address(address),
            port=int(port, 16),
            remote=_address(remote.split(":")[0]),
            state=state,
            is_ipv6=len(address) > 8,
        )


def _address(text: str) -> str:
    """Return the IPv4 address, which is the last 32-bit word, in the machine's byte order."""
    return str(IPv4Address(int.from_bytes(bytes.fromhex(text[-8:]), "little")))


def sockets_of(pid: int, *, listeners_only: bool = False) -> list[Socket]:
    """Return the TCP sockets in the process's namespace; none if it has ended.

    Netlink lists listeners without a walk through the table of connections, which takes milliseconds if that
    has 262,144 buckets. Where the namespace may not be entered, /proc is read, which takes three times as
    long.
    """
    states = _BIT[_LISTEN]
    if not listeners_only:
        states |= _BIT[_ESTABLISHED]
    try:
        kernel = Netlink(_SOCKET_DIAGNOSIS, namespace=of_pid(pid))
    except OSError:
        return _printed(pid)
    try:
        messages = [
            *kernel.dump(_BY_FAMILY, _QUESTION.pack(AF_INET, IPPROTO_TCP, states)),
            *kernel.dump(_BY_FAMILY, _QUESTION.pack(AF_INET6, IPPROTO_TCP, states)),
        ]
    except OSError:  # the kernel was built without it
        return _printed(pid)
    finally:
        kernel.close()
    return [told(message) for message in messages]


def told(message: bytes) -> Socket:
    """Read a socket from a netlink message (`inet_diag_msg`)."""
    family, state, local_port, local, remote = _ANSWER.unpack_from(message)
    # A socket for both families has an IPv4 address at the end of the IPv6 one.
    words = slice(0, 4) if family == AF_INET else slice(12, 16)
    return Socket(
        address=str(IPv4Address(local[words])),
        port=local_port,
        remote=str(IPv4Address(remote[words])),
        state=f"{state:02X}",
        is_ipv6=family == AF_INET6,
    )


def _printed(pid: int) -> list[Socket]:
    sockets: list[Socket] = []
    for name in ("tcp", "tcp6"):
        try:
            sockets += parse(Path(f"/proc/{pid}/net/{name}").read_text())
        except (FileNotFoundError, ProcessLookupError):
            continue
    return sockets


def open_in(pid: int, namespace: int, addresses: Iterable[str]) -> int:
    """Return `open_to` for the process's namespace; 0 if the process has left it."""
    # Without a listener there are no connections. Listing these is much cheaper than listing all connections.
    if not pid or identity(of_pid(pid)) != namespace or not sockets_of(pid, listeners_only=True):
        return 0
    return open_to(filter(None, addresses), sockets_of(pid))
