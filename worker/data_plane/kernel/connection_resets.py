"""Resets TCP connections to a former primary, or a lost, reserve or stopping task. Blocks its thread.

Deleting the conntrack entry makes the client's next packet draw a reset. That is not enough for a client that
is idle or awaits a reply from a dead node, so it is also told directly:

- A socket in a local task or on the host is aborted with SOCK_DESTROY, which also sends a reset to its peer.
- Another client of a published port gets an ACK with a wrong sequence number. TCP requires it to answer with
  the right one, and this host resets a connection that it does not know.
"""

import errno
import logging
import socket
import struct
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import partial
from ipaddress import ip_address
from itertools import zip_longest
from pathlib import Path

from shoal_common.api.ids import Id
from shoal_common.kernel.netlink import Netlink, NetlinkRequest, parse_attributes
from shoal_common.kernel.netns import enter_netns, get_netns_path, read_netns_inode
from worker.data_plane.kernel.conntrack import (
    FlowTuple,
    delete_flows,
    dump_flows,
    has_conntrack_entries,
    parse_tuples,
)
from worker.data_plane.plan.desired import KernelPlan, SandboxRules
from worker.data_plane.plan.flows import (
    NOT_SERVED,
    TCP,
    Flow,
    FlowQuery,
    LostDestinations,
    ServedPort,
    find_demoted_port_flows,
)
from worker.data_plane.plan.published_ports import Port
from worker.data_plane.plan.roles import find_valid_destinations
from worker.data_plane.plan.shards import diff_maps
from worker.data_plane.plan.vip import VipTranslation

_NETLINK_SOCK_DIAG, _NETLINK_NETFILTER = 4, 12
_SOCK_DIAG_BY_FAMILY, _SOCK_DESTROY = 20, 21
_OPEN_STATES = 1 << 1 | 1 << 2 | 1 << 4 | 1 << 5
"""ESTABLISHED, SYN_SENT, FIN_WAIT1 and FIN_WAIT2: the states in which a socket waits for its peer."""
_DIAG_HEADER = struct.Struct("=BBBxI")
_DIAG_MESSAGE_SIZE, _DIAG_INFO = 72, 2
_TCP_INFO = struct.Struct("=24xI16xI4xI88xI")
"""Unacknowledged segments, milliseconds since data was last sent and received, and unsent bytes."""
_IDLE_MILLISECONDS = 100
"""Short enough that a client that keeps polling is idle between its requests."""
_SOCKET_ID = struct.Struct("!HH16s16s12x")
_IPV4_MAPPED_PREFIX = bytes(10) + b"\xff\xff"
_TCP_HEADER = struct.Struct("!HHIIBBHHH")
_ACK = 0x10
_RETRY_DELAY = 1.0
"""Seconds until the ACK is repeated, in case a packet was lost. Linux answers at most one every 0.5 s."""

log = logging.getLogger(__name__)


class ConnectionResets:
    """Compares successive plans, and resets the connections that they invalidate.

    The first plan is checked in full, because the primary may have changed while the daemon was stopped.
    """

    def __init__(self, namespace: Path | None) -> None:
        self._namespace = namespace
        self._sandboxes: Mapping[Id, SandboxRules] = {}
        self._ports: Mapping[Port, ServedPort] = {}

    def apply(self, plan: KernelPlan, namespaces: Mapping[Id, tuple[int, int]]) -> None:
        """Call after the rules are programmed, so that clients reconnect to another task."""
        has_ipv6 = plan.forwards_ipv6
        self._check_vips(plan, namespaces)
        self._check_ports(plan, namespaces, has_ipv6=has_ipv6)
        self._reset_lost(plan.lost, namespaces, has_ipv6=has_ipv6)

    def _reset_lost(
        self, lost: LostDestinations, namespaces: Mapping[Id, tuple[int, int]], *, has_ipv6: bool
    ) -> None:
        for task_id, addresses in lost.addresses.items():
            if path := _find_namespace(namespaces, task_id):
                with _log_failure():
                    _reset_connections_to(path, addresses)
        if not lost.ports:
            return
        with _log_failure(), closing(Netlink(_NETLINK_NETFILTER, namespace=self._namespace)) as netlink:
            for port in {port for _, port in lost.ports}:
                flows = _dump(netlink, FlowQuery(protocol=TCP, port=port), has_ipv6=has_ipv6)
                stale = [flow for flow in flows if (flow.reply_source, flow.port) in lost.ports]
                self._reset_port_connections(netlink, stale, servers=())

    def _check_vips(self, plan: KernelPlan, namespaces: Mapping[Id, tuple[int, int]]) -> None:
        sandboxes, self._sandboxes = self._sandboxes, plan.sandboxes
        # Tasks on the same networks share their rules.
        changes: dict[tuple[int, int], dict[str, frozenset[str]]] = {}
        for task_id, rules in plan.sandboxes.items():
            before = sandboxes.get(task_id)
            key = id(before), id(rules)
            if key not in changes:
                changes[key] = {} if before is rules else _find_changed_vips(before, rules)
            if changes[key] and (path := _find_namespace(namespaces, task_id)):
                with _log_failure():
                    _reset_vip_connections(path, partial(_is_demoted, changes[key]), has_ipv6=rules.has_ipv6)

    def _check_ports(
        self, plan: KernelPlan, namespaces: Mapping[Id, tuple[int, int]], *, has_ipv6: bool
    ) -> None:
        previous, self._ports = self._ports, plan.served_ports
        for key, port in diff_maps(previous, plan.served_ports)[0].items():
            former = previous.get(key, NOT_SERVED).primaries
            valid = find_valid_destinations(former, port.primaries)
            if key[0] != TCP or valid is None:
                continue
            demoted = set(former or ()).difference(port.primaries or ())
            servers = list(filter(None, (_find_namespace(namespaces, task_id) for task_id in demoted)))
            with _log_failure(), closing(Netlink(_NETLINK_NETFILTER, namespace=self._namespace)) as netlink:
                flows = _dump(netlink, FlowQuery(protocol=TCP, port=key[2]), has_ipv6=has_ipv6)
                stale = find_demoted_port_flows(flows, key, plan.served_ports, valid)
                self._reset_port_connections(netlink, stale, servers)

    def _reset_port_connections(self, netlink: Netlink, flows: list[Flow], servers: Iterable[str]) -> None:
        """Reset flows to a published port. `servers` are the namespaces of the demoted local tasks."""
        tuples = [parse_tuples(flow) for flow in flows]
        for path in servers:
            _abort_connections(path, {reply for _, reply in tuples})
        _abort_connections(self._namespace, {original for original, _ in tuples})
        delete_flows(netlink, flows)
        # The node that forwarded a flow resets its client.
        clients = [
            original for flow, (original, _) in zip(flows, tuples, strict=True) if not flow.is_forwarded
        ]
        if clients:
            self._provoke_acks(clients)
            retry = threading.Timer(_RETRY_DELAY, self._provoke_acks, (clients,))
            retry.daemon = True
            retry.start()

    def _provoke_acks(self, connections: Iterable[FlowTuple]) -> None:
        with _log_failure(), enter_netns(self._namespace):
            for connection in connections:
                with suppress(OSError):  # The client may be unreachable.
                    _provoke_ack(connection)


@contextmanager
def _log_failure() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        log.warning("data plane: cannot reset the connections to a replaced or lost task: %s", error)


def _find_namespace(namespaces: Mapping[Id, tuple[int, int]], task_id: Id) -> str:
    """Return the path of a local task's network namespace, or "" if the task is not running here."""
    pid, inode = namespaces.get(task_id, (0, 0))
    return get_netns_path(pid) if pid and read_netns_inode(get_netns_path(pid)) == inode else ""


def _find_changed_vips(before: SandboxRules | None, after: SandboxRules) -> dict[str, frozenset[str]]:
    """Return the valid destinations of each primary VIP whose connections must be checked."""
    vips = {}
    empty: Mapping[str, VipTranslation] = {}
    for old, new in zip_longest(before.translations if before else (), after.translations, fillvalue=empty):
        for vip, translation in diff_maps(old, new)[0].items():
            previous = old[vip].backends.primaries if vip in old else None
            valid = find_valid_destinations(previous, translation.backends.primaries)
            if valid is not None:
                vips[vip] = valid
    return vips


def _dump(netlink: Netlink, query: FlowQuery, *, has_ipv6: bool) -> Iterator[Flow]:
    """Yield the flows that are translated and still open."""
    for family in (socket.AF_INET, socket.AF_INET6) if has_ipv6 else (socket.AF_INET,):
        for flow in dump_flows(netlink, query, family):
            if flow.reply_source != flow.destination and not flow.is_closed:
                yield flow


def _is_demoted(vips: Mapping[str, frozenset[str]], flow: Flow) -> bool:
    """Return True if the flow is to one of these VIPs, and does not lead to a valid destination."""
    return flow.destination in vips and flow.reply_source not in vips[flow.destination]


def _reset_connections_to(namespace: str, addresses: Collection[str]) -> None:
    """Reset a task's connections with these addresses: through a VIP, direct, and accepted from them."""
    packed = {ip_address(address).packed for address in addresses}
    has_ipv6 = any(len(address) > 4 for address in packed)
    _reset_vip_connections(namespace, lambda flow: flow.reply_source in addresses, has_ipv6=has_ipv6)
    _abort_sockets(namespace, lambda connection: connection.destination in packed)


def _reset_vip_connections(namespace: str, is_stale: Callable[[Flow], bool], *, has_ipv6: bool) -> None:
    """Reset a task's stale connections to VIPs."""
    with closing(Netlink(_NETLINK_NETFILTER, namespace=namespace)) as netlink:
        if not has_conntrack_entries(netlink):
            return
        flows = list(filter(is_stale, _dump(netlink, FlowQuery(protocol=TCP), has_ipv6=has_ipv6)))
        # Abort first: the reset needs the translation to reach the server.
        _abort_connections(namespace, {parse_tuples(flow)[0] for flow in flows})
        delete_flows(netlink, flows)


def _abort_connections(namespace: Path | str | None, connections: Collection[FlowTuple]) -> None:
    """Abort the sockets whose local and remote ends are the source and destination of a connection."""
    if connections:
        _abort_sockets(namespace, lambda connection: connection in connections)


def reset_connections(pid: int, sockets: Collection[FlowTuple]) -> None:
    """Reset these connections of a process, which is their source."""
    with _log_failure():
        _abort_connections(get_netns_path(pid), sockets)


def reset_idle_connections(pid: int, ports: Collection[int]) -> None:
    """Reset the idle connections from other hosts to these ports of a process."""
    with _log_failure():
        _abort_sockets(
            get_netns_path(pid),
            lambda each: each.source_port in ports and each.source != each.destination,
            only_idle=True,
        )


def _is_idle(message: bytes) -> bool:
    """Return True if the socket's own side spoke last, a while ago, and all of that has arrived."""
    info = parse_attributes(message, _DIAG_MESSAGE_SIZE).get(_DIAG_INFO, b"")
    if len(info) < _TCP_INFO.size:
        return False
    unacknowledged, sent, received, unsent = _TCP_INFO.unpack_from(info)
    return not unacknowledged and not unsent and received >= sent >= _IDLE_MILLISECONDS


def _abort_sockets(
    namespace: Path | str | None, is_stale: Callable[[FlowTuple], bool], *, only_idle: bool = False
) -> None:
    """Abort the open sockets that match. The local end is the source."""
    with closing(Netlink(_NETLINK_SOCK_DIAG, namespace=namespace)) as netlink:
        for family in (socket.AF_INET, socket.AF_INET6):
            header = _DIAG_HEADER.pack(
                family, socket.IPPROTO_TCP, only_idle << (_DIAG_INFO - 1), _OPEN_STATES
            )
            # The task may have closed the socket, and the kernel may lack IPv6 or CONFIG_INET_DIAG_DESTROY.
            ignored = (errno.ENOENT, errno.ESTALE, errno.EOPNOTSUPP)
            try:
                messages = netlink.dump(_SOCK_DIAG_BY_FAMILY, header + bytes(_SOCKET_ID.size))
            except OSError as error:
                if error.errno in ignored:
                    continue
                raise
            # Use the listed IDs, which include a cookie. By address alone, the kernel would fall back to the
            # listening socket.
            socket_ids = (
                message[4 : 4 + _SOCKET_ID.size] for message in messages if not only_idle or _is_idle(message)
            )
            netlink.execute(
                *(
                    NetlinkRequest(
                        _SOCK_DESTROY,
                        0,
                        header + socket_id,
                        description="abort socket",
                        ignored_errnos=ignored,
                    )
                    for socket_id in socket_ids
                    if is_stale(_parse_socket_id(socket_id, family))
                )
            )


def _parse_socket_id(socket_id: bytes, family: int) -> FlowTuple:
    local_port, remote_port, local, remote = _SOCKET_ID.unpack(socket_id)
    if family == socket.AF_INET:
        local, remote = local[:4], remote[:4]
    elif remote.startswith(_IPV4_MAPPED_PREFIX):
        local, remote = local[12:], remote[12:]
    return FlowTuple(local, local_port, remote, remote_port)


def _provoke_ack(connection: FlowTuple) -> None:
    """Send the connection's client an out-of-window ACK from the address that it connected to."""
    client, client_port, server, server_port = connection
    family = socket.AF_INET if len(client) == 4 else socket.AF_INET6

    def pack(checksum: int) -> bytes:
        return _TCP_HEADER.pack(server_port, client_port, 0, 0, 5 << 4, _ACK, 1024, checksum, 0)

    # The pseudo-headers of both families have the same sum.
    data = server + client + struct.pack("!HH", socket.IPPROTO_TCP, _TCP_HEADER.size) + pack(0)
    checksum = -sum(word for (word,) in struct.iter_unpack("!H", data)) % 0xFFFF
    with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_TCP) as raw:
        raw.bind((socket.inet_ntop(family, server), 0))
        raw.sendto(pack(checksum), (socket.inet_ntop(family, client), 0))
