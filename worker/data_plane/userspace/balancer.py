"""Userspace load balancer: listens on the published ports and the node-to-node relay port, and proxies
traffic.

Holds all of the helper process's state.
"""

import asyncio
import errno
import select
import socket
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import suppress
from random import Random

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.reports import SSH_SERVER
from shoal_common.kernel.ports import bind_port, is_local_address
from worker.data_plane.kernel.connections import list_bound_sockets
from worker.data_plane.kernel.port_reservations import describe_socket_owners
from worker.data_plane.plan.gaps import GAP_SECONDS
from worker.data_plane.plan.lanes import parse_lane
from worker.data_plane.plan.published_ports import Port, would_block_ssh
from worker.data_plane.userspace import proxy_protocol
from worker.data_plane.userspace.datagrams import Datagram, UdpProxy
from worker.data_plane.userspace.plan import BalancerPlan, BalancerReport
from worker.data_plane.userspace.proxy_protocol import RelayHeader
from worker.data_plane.userspace.relay import Attempts, Client, Relay, Target
from worker.data_plane.userspace.targets import TargetSelector

BACKLOG = 4096
SWEEP_INTERVAL = 10.0
_HEADER_TIMEOUT = 5.0
_PENDING_CONNECT_TIMEOUT = 0.5
_BACKEND_WAIT_TIMEOUT = 0.5
"""Seconds that a forwarded connection waits for a local backend. The sending node may learn about a newly
ready task before this node does.
"""
_GAP_NOTICE_TIMEOUT = 1.0
"""Seconds that the daemon has to announce a gap after the tasks that it listed have refused a request."""
_RETRY_INTERVAL = 0.25
_ANY_V6 = "::"
_PROTOCOLS = ("tcp", "udp")


class Balancer:
    """Proxies TCP and UDP traffic while `run` is active. `apply` sets the ports."""

    def __init__(self, clock: Clock, rng: Random, *, max_connections: int) -> None:
        self._clock = clock
        self._selector = TargetSelector(clock, rng)
        self._plans = WatchedValue(BalancerPlan())
        self._relay: Relay[Port] = Relay(
            None,
            self._select_targets,
            max_connections=max_connections,
            on_failure=self._selector.record_failure,
        )
        self._udp_proxy: UdpProxy[Port] = UdpProxy(self._parse_datagram, self._selector.select, clock)
        self._listeners: dict[Port, socket.socket] = {}

    async def run(self) -> None:
        """Run until canceled, then close all connections."""
        try:
            async with background(self._relay.run, self._sweep):
                await asyncio.get_running_loop().create_future()
        finally:
            self._set_listeners({})

    async def _sweep(self) -> None:
        while True:
            await self._clock.sleep(SWEEP_INTERVAL)
            self._udp_proxy.sweep()

    # -- Listeners -------------------------------------------------------------------------------------------
    def apply(self, plan: BalancerPlan) -> BalancerReport:
        """Update the listeners and backends to match the plan.

        Open connections are unaffected, except for those to a former primary or a lost task. Ports that were
        in use are retried on every call.
        """
        self._selector.set_plan(plan)
        self._plans.set(plan)
        self._relay.reset_stale(plan.published, plan.lost_ports)
        relay_ports, peer_listeners = _get_relay_ports(plan), _get_peer_listeners(plan)
        desired = {*relay_ports, *peer_listeners}
        for port in plan.published:
            desired.update(_iter_listener_keys(port.key))
        ssh_ports = {key for key in desired if would_block_ssh(key, plan.ssh_listeners)}
        desired -= ssh_ports
        listeners = {key: sock for key, sock in self._listeners.items() if key in desired}
        # Close stale listeners first, because their ports may be needed on other addresses.
        self._set_listeners(listeners)

        errors = {peer_listeners.get(key, key): SSH_SERVER for key in ssh_ports if is_local_address(key[1])}
        for key in sorted(desired - listeners.keys()):
            protocol, host_ip, number = key
            if (protocol, "", number) in errors:  # Skip IPv6 if the IPv4 bind failed.
                continue
            try:
                listeners[key] = _listen(key)
            except OSError as error:
                # The port is published on another node's address.
                is_remote_address = error.errno == errno.EADDRNOTAVAIL and key not in relay_ports
                if host_ip != _ANY_V6 and not is_remote_address:  # IPv6 is best effort.
                    errors[peer_listeners.get(key, key)] = _describe_bind_error(key, error)
        self._set_listeners(listeners)

        relay_errors = []
        for key in relay_ports:
            if key in errors:
                protocol, _, number = key
                relay_errors.append(f"{number}/{protocol}: {errors.pop(key)}")
        return BalancerReport(port_errors=tuple(sorted(errors.items())), relay_error="; ".join(relay_errors))

    async def wait_for_pending_connects(self) -> None:
        """Wait until connections routed by earlier plans are established, because their tasks may be
        stopping.

        Gives up after a short timeout, so that unresponsive targets do not block.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(_PENDING_CONNECT_TIMEOUT):
                await self._relay.wait_for_pending_connects()

    def _set_listeners(self, sockets: Mapping[Port, socket.socket]) -> None:
        self._listeners = dict(sockets)
        self._relay.serve({key: sock for key, sock in sockets.items() if key[0] == "tcp"})
        self._udp_proxy.serve({key: sock for key, sock in sockets.items() if key[0] == "udp"})

    # -- Target selection ------------------------------------------------------------------------------------
    async def _select_targets(self, key: Port, connection: socket.socket, client: Client) -> Attempts:
        # Only connections to the relay port start with a PROXY header.
        try:
            if key not in _get_relay_ports(self._selector.plan):
                address = connection.getsockname()[0]
                request, lane = self._build_client_request(key, client), parse_lane(address)
                # Another node keeps its containers away from a backend port only at the data path address.
                is_guarded = not request.from_peer or self._selector.plan.local_address in ("", address)
                if not is_guarded and self._selector.is_from_proxy(request):
                    return []
            else:
                async with asyncio.timeout(_HEADER_TIMEOUT):
                    request, lane = (
                        self._selector.validate_relayed(await _read_header(connection), client[0]),
                        0,
                    )
        except ValueError:
            return []
        targets = await self._wait_for_targets(request, lane)
        return (
            self._retry_in_gap(request, targets, connection)
            if self._selector.is_from_proxy(request)
            else targets
        )

    async def _retry_in_gap(
        self, request: RelayHeader, targets: list[Target], connection: socket.socket
    ) -> AsyncIterator[list[Target]]:
        """Keep trying on behalf of an ingress proxy, which can't retry a connection that was accepted."""
        deadline = self._clock.monotonic() + GAP_SECONDS
        yield targets
        if targets:
            with suppress(TimeoutError):
                async with self._clock.timeout(_GAP_NOTICE_TIMEOUT):
                    await self._plans.wait_until(lambda _: self._selector.is_in_gap(request.port))
        if not self._selector.is_in_gap(request.port):
            return
        while self._clock.monotonic() < deadline:
            await self._clock.sleep(_RETRY_INTERVAL)
            if _has_closed(connection):
                return
            yield self._selector.select(request)

    async def _wait_for_targets(self, request: RelayHeader, lane: int) -> list[Target]:
        if request.from_peer:
            with suppress(TimeoutError):
                async with self._clock.timeout(_BACKEND_WAIT_TIMEOUT):
                    await self._plans.wait_until(lambda _: bool(self._selector.select(request)))
        return self._selector.select(request, lane)

    def _parse_datagram(self, key: Port, content: bytes, client: Client) -> Datagram:
        if key not in _get_relay_ports(self._selector.plan):
            return Datagram(self._build_client_request(key, client), content)
        request = self._selector.validate_relayed(proxy_protocol.parse_header(content), client[0])
        return Datagram(
            request, content[proxy_protocol.FIXED_HEADER_SIZE + proxy_protocol.parse_body_length(content) :]
        )

    def _build_client_request(self, key: Port, client: Client) -> RelayHeader:
        """Return the request for a client connection. Raises ValueError if the client may not use the
        listener.
        """
        published_key = _get_peer_listeners(self._selector.plan).get(key)
        if published_key is not None:
            if client[0] not in self._selector.plan.kernel_peers:
                raise ValueError(f"{client[0]} is not a cluster node")
            return self._selector.build_request(published_key, *client)
        protocol, host_ip, number = key
        return self._selector.build_request(
            (protocol, "" if host_ip == _ANY_V6 else host_ip, number), *client
        )


# -- PROXY headers -------------------------------------------------------------------------------------------
async def _read_header(connection: socket.socket) -> RelayHeader:
    """Read a PROXY protocol header. Raises ValueError or OSError."""
    fixed = await _recv_exactly(connection, proxy_protocol.FIXED_HEADER_SIZE)
    return proxy_protocol.parse_header(
        fixed + await _recv_exactly(connection, proxy_protocol.parse_body_length(fixed))
    )


async def _recv_exactly(connection: socket.socket, count: int) -> bytes:
    """Read exactly `count` bytes. Raises ValueError on a premature EOF."""
    content = b""
    while len(content) < count:
        received = await asyncio.get_running_loop().sock_recv(connection, count - len(content))
        if not received:
            raise ValueError("connection closed before the header was complete")
        content += received
    return content


# -- Ports and sockets ---------------------------------------------------------------------------------------
def _get_relay_ports(plan: BalancerPlan) -> tuple[Port, ...]:
    """Return the listeners for traffic relayed by other userspace nodes.

    They bind only the data path address, so that a service can publish the same port on another address.
    """
    if not plan.userspace_peers:
        return ()
    return tuple((protocol, plan.local_address, plan.port) for protocol in _PROTOCOLS)


def _get_peer_listeners(plan: BalancerPlan) -> dict[Port, Port]:
    """Map extra listeners on the data path address to ports that are published on another address.

    Nodes with the kernel datapath forward to the data path address. Only those nodes may use these listeners.
    """
    if not plan.local_address or not plan.kernel_peers:
        return {}
    return {
        (port.protocol, plan.local_address, port.port): port.key
        for port in plan.published
        if port.host_ip not in ("", plan.local_address) and port.protocol in _PROTOCOLS
    }


def _iter_listener_keys(port: Port) -> Iterable[Port]:
    """Yield the listeners that a published port needs: IPv4, plus IPv6 for wildcard TCP ports."""
    protocol, host_ip, number = port
    if protocol in _PROTOCOLS:
        yield port
    if protocol == "tcp" and not host_ip:
        yield protocol, _ANY_V6, number


def _has_closed(connection: socket.socket) -> bool:
    """Return True if the peer has closed or reset the connection, even if its data is still unread."""
    poller = select.poll()
    poller.register(connection, select.POLLRDHUP)
    return bool(poller.poll(0))


def _listen(key: Port) -> socket.socket:
    """Open a listening socket. Raises OSError."""
    protocol, host_ip, number = key
    if host_ip == _ANY_V6:
        sock = bind_port(socket.AF_INET6, protocol, "", number)
    else:
        sock = bind_port(socket.AF_INET, protocol, host_ip, number)
    try:
        if protocol == "tcp":
            sock.listen(BACKLOG)
    except OSError:
        sock.close()
        raise
    return sock


def _describe_bind_error(key: Port, error: OSError) -> str:
    protocol, host_ip, number = key
    if error.errno != errno.EADDRINUSE:
        return error.strerror or str(error)
    sockets = list_bound_sockets(protocol, number)
    if host_ip:
        sockets = [
            bound_socket for bound_socket in sockets if bound_socket.address in ("0.0.0.0", "::", host_ip)
        ]
    return describe_socket_owners(sockets)
