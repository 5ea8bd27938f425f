"""Forwards queries for external names to the host's or the task's upstream DNS servers."""

import asyncio
import socket
import struct
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from random import Random
from typing import NamedTuple, cast

from shoal_common.aio.clock import Clock
from shoal_common.formats.resolv_conf import parse_resolv_conf
from shoal_common.kernel.netns import enter_netns, get_netns_path, read_netns_inode
from worker.data_plane.dns import wire
from worker.data_plane.dns.cache import DnsCache
from worker.data_plane.plan.vip import ENGINE_RESOLVER
from worker.data_plane.plan.zone import EngineResolver

DNS_PORT = 53
ATTEMPT_TIMEOUT = 2.0
DEMOTION_PERIOD = 30.0
_ATTEMPTS = 2
ENGINE_RESOLVER_TIMEOUT = 10.0
"""Longer than `ATTEMPT_TIMEOUT`, because the engine's resolver may try several servers in sequence."""


class HostNameservers:
    """The nameservers in the host's resolv.conf, reloaded when the file changes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._mtime = 0
        self._servers: tuple[str, ...] = ()

    def get(self) -> tuple[str, ...]:
        """Return the nameservers; empty while the file is missing."""
        try:
            mtime = self._path.stat().st_mtime_ns
            if mtime != self._mtime:
                self._servers = parse_resolv_conf(self._path.read_text(errors="replace")).nameservers
                self._mtime = mtime
        except OSError:
            self._servers, self._mtime = (), 0
        return self._servers


class _FailureState(NamedTuple):
    """Failure history of an unresponsive server."""

    failures: int
    """Consecutive queries without a response."""
    demoted_until: float
    """After repeated failures, the server is tried last until this time."""


_NO_FAILURES = _FailureState(0, 0.0)


class Forwarder:
    """Forwards queries to upstream servers in their configured order, as libc does.

    Order matters, because the first server may resolve names that the others do not. A server is therefore
    not demoted for error responses or a single lost packet. Each query uses a new socket and a random ID to
    resist spoofing.
    """

    def __init__(self, rng: Random, clock: Clock, *, port: int = DNS_PORT) -> None:
        self._rng = rng
        self._clock = clock
        self._port = port
        self._cache = DnsCache()
        self._failures: dict[tuple[str, bool], _FailureState] = {}
        """Keyed by (server, TCP), because some servers do not support TCP."""

    async def forward(self, packet: bytes, servers: Sequence[str], *, tcp: bool) -> bytes:
        """Return the first successful response, with the client's query ID.

        If there is none, return the first error response, or empty bytes if no server responded.
        """
        request = struct.pack("!H", self._rng.randrange(65536)) + packet[2:]
        first_failure = b""
        candidates = self._order_servers(servers, tcp=tcp)
        # Try every server once before retrying any.
        for server in candidates * _ATTEMPTS:
            if server not in candidates:  # already returned an error
                continue
            cached = self._cache.get(packet, server, tcp=tcp, now=self._clock.monotonic())
            if cached:
                return cached
            response = await self._query_server(request, server, tcp=tcp)
            if not response:
                continue
            response = packet[:2] + response[2:]
            if not wire.should_try_next_server(response):
                self._cache.put(packet, server, response, tcp=tcp, now=self._clock.monotonic())
                return response
            first_failure = first_failure or response
            candidates.remove(server)
        return first_failure

    def _order_servers(self, servers: Sequence[str], *, tcp: bool) -> list[str]:
        """Return the servers in order, deduplicated and with demoted ones last."""
        now = self._clock.monotonic()

        def is_demoted(server: str) -> bool:
            state = self._failures.get((server, tcp), _NO_FAILURES)
            return state.failures > 1 and state.demoted_until > now

        return sorted(dict.fromkeys(servers), key=is_demoted)

    async def _query_server(self, request: bytes, server: str, *, tcp: bool) -> bytes:
        """Query one server. Return empty bytes if there is no valid response."""
        exchange = self._query_tcp if tcp else self._query_udp
        try:
            async with asyncio.timeout(ATTEMPT_TIMEOUT):
                response = await exchange(request, server)
        except OSError, TimeoutError, asyncio.IncompleteReadError:
            previous = self._failures.get((server, tcp), _NO_FAILURES)
            demoted_until = self._clock.monotonic() + DEMOTION_PERIOD
            self._failures[server, tcp] = _FailureState(previous.failures + 1, demoted_until)
            return b""
        self._failures.pop((server, tcp), None)
        return response if _is_response_to(request, response) else b""

    async def _query_udp(self, request: bytes, server: str) -> bytes:
        loop = asyncio.get_running_loop()
        endpoint = await loop.create_datagram_endpoint(
            lambda: _UdpQueryProtocol(request), remote_addr=(server, self._port)
        )
        return await _wait_for_udp_response(*endpoint)

    async def _query_tcp(self, request: bytes, server: str) -> bytes:
        streams = await asyncio.open_connection(server, self._port)
        return await _exchange_tcp(*streams, request)


# -- engine resolver -----------------------------------------------------------------------------------------
async def query_engine_resolver(packet: bytes, resolver: EngineResolver, *, tcp: bool) -> bytes:
    """Query the engine's resolver inside a container. Return empty bytes if it does not respond.

    Responses are not cached, because they differ per container.
    """
    loop = asyncio.get_running_loop()
    kind = socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM
    try:
        async with asyncio.timeout(ENGINE_RESOLVER_TIMEOUT):
            with closing(_open_container_socket(resolver, kind)) as sock:
                await loop.sock_connect(sock, (ENGINE_RESOLVER, DNS_PORT))
                transport_socket = sock.dup()  # the transport closes the duplicate
            if tcp:
                streams = await asyncio.open_connection(sock=transport_socket)
                return await _exchange_tcp(*streams, packet)
            endpoint = await loop.create_datagram_endpoint(
                lambda: _UdpQueryProtocol(packet), sock=transport_socket
            )
            return await _wait_for_udp_response(*endpoint)
    except OSError, TimeoutError, asyncio.IncompleteReadError:
        return b""


def _open_container_socket(resolver: EngineResolver, kind: socket.SocketKind) -> socket.socket:
    """Open a socket in the container's namespace, bound to the source address that its rules allow.

    Raises OSError.
    """
    with enter_netns(get_netns_path(resolver.pid)):
        # The PID may have been reused.
        if read_netns_inode("/proc/thread-self/ns/net") != resolver.namespace:
            raise ProcessLookupError(f"process {resolver.pid} has exited")
        sock = socket.socket(socket.AF_INET, kind | socket.SOCK_NONBLOCK)
    sock.bind((ENGINE_RESOLVER, 0))
    return sock


# -- query transport -----------------------------------------------------------------------------------------
async def _wait_for_udp_response(transport: asyncio.DatagramTransport, protocol: _UdpQueryProtocol) -> bytes:
    try:
        return await protocol.response
    finally:
        transport.close()


async def _exchange_tcp(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, request: bytes) -> bytes:
    try:
        writer.write(struct.pack("!H", len(request)) + request)
        (length,) = struct.unpack("!H", await reader.readexactly(2))
        return await reader.readexactly(length)
    finally:
        writer.close()


class _UdpQueryProtocol(asyncio.DatagramProtocol):
    """Sends one UDP query and waits for its response. Other packets may be spoofed and are ignored."""

    def __init__(self, request: bytes) -> None:
        self._request = request
        self.response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast("asyncio.DatagramTransport", transport).sendto(self._request)

    def datagram_received(self, data: bytes, addr: tuple[str | int, int]) -> None:  # noqa: ARG002
        if not self.response.done() and _is_response_to(self._request, data):
            self.response.set_result(data)

    def error_received(self, exc: Exception) -> None:
        if not self.response.done():
            self.response.set_exception(exc)


def _is_response_to(request: bytes, response: bytes) -> bool:
    """Return True if `response` matches the request's ID and question."""
    if len(response) < 12 or response[:2] != request[:2] or not response[2] & 0x80:
        return False
    query = wire.parse_query(request)
    return query is None or response[12 : 12 + len(query.question)].lower() == query.question.lower()
