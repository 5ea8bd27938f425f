"""UDP proxy for published ports.

A flow is one client talking to one listener. It stays with its task while the task is available, and expires
after a minute of inactivity.
"""

import asyncio
import socket
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple

from shoal_common.aio.clock import Clock
from worker.data_plane.userspace.proxy_protocol import RelayHeader
from worker.data_plane.userspace.relay import Client, Target

MAX_FLOWS = 1024
"""Beyond this limit, the least recently used flow is evicted."""
FLOW_IDLE_TIMEOUT = 60.0
_READ_BATCH_SIZE = 64
"""Datagrams read per event loop callback, for fairness."""
_MAX_DATAGRAM_SIZE = 65535
_IP_PKTINFO = 8
_PKTINFO = struct.Struct("=i4s4s")


class Datagram(NamedTuple):
    """A datagram's payload, and the request that identifies its flow."""

    request: RelayHeader
    content: bytes


type DatagramParser[Key] = Callable[[Key, bytes, Client], Datagram]
"""Parses (listener, data, sender) into a `Datagram`. Raises ValueError if the datagram is not allowed."""


class UdpProxy[Key]:
    """Forwards datagrams from bound sockets. Owns the sockets, and closes those that are removed."""

    def __init__(
        self,
        parse: DatagramParser[Key],
        select_targets: Callable[[RelayHeader], list[Target]],
        clock: Clock,
        *,
        max_flows: int = MAX_FLOWS,
    ) -> None:
        self._parse = parse
        self._select_targets = select_targets
        self._clock = clock
        self._max_flows = max_flows
        self._sockets: dict[Key, socket.socket] = {}
        self._flows: dict[tuple[Key, Client, bytes], _Flow] = {}
        """Keyed by (listener, client, local address), least recently used first."""

    def serve(self, sockets: Mapping[Key, socket.socket]) -> None:
        """Replace the set of listening sockets.

        A flow whose target was removed gets a new target on its next datagram.
        """
        loop = asyncio.get_running_loop()
        closed = {key for key, listener in self._sockets.items() if sockets.get(key) is not listener}
        for key in closed:
            loop.remove_reader(self._sockets[key].fileno())
            self._sockets.pop(key).close()
        self._close_flows(lambda _, flow_key: flow_key[0] in closed)
        for key, listener in sockets.items():
            if key not in self._sockets:
                # Report the destination address of each datagram.
                listener.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
                loop.add_reader(listener.fileno(), self._on_readable, key, listener)
                self._sockets[key] = listener
        self._close_flows(lambda flow, _: flow.target not in self._select_targets(flow.request))

    def sweep(self) -> None:
        """Close idle flows."""
        cutoff = self._clock.monotonic() - FLOW_IDLE_TIMEOUT
        self._close_flows(lambda flow, _: flow.last_active < cutoff)

    def close(self) -> None:
        self.serve({})

    def _close_flows(self, matches: Callable[[_Flow, tuple[Key, Client, bytes]], bool]) -> None:
        for flow_key in [flow_key for flow_key, flow in self._flows.items() if matches(flow, flow_key)]:
            self._flows.pop(flow_key).close()

    def _on_readable(self, key: Key, listener: socket.socket) -> None:
        """Forward a batch of queued datagrams."""
        for _ in range(_READ_BATCH_SIZE):
            try:
                content, ancillary, _, address = listener.recvmsg(
                    _MAX_DATAGRAM_SIZE, socket.CMSG_SPACE(_PKTINFO.size)
                )
            except OSError:  # The queue is empty.
                return
            client = (address[0], address[1])
            local_address = bytes(4)
            for _, kind, value in ancillary:
                if kind == _IP_PKTINFO:
                    local_address = _PKTINFO.unpack(value)[1]
            with suppress(ValueError, OSError):  # Drop disallowed and unroutable datagrams.
                self._forward(key, listener, client, local_address, self._parse(key, content, client))

    def _forward(
        self, key: Key, listener: socket.socket, client: Client, local_address: bytes, datagram: Datagram
    ) -> None:
        """Forward one datagram on its client's flow, creating the flow if needed. Drop it if there is no
        target.
        """
        flow_key = (key, client, local_address)
        # Pop and reinsert to maintain LRU order.
        flow = self._flows.pop(flow_key, None)
        if flow is not None and flow.request != datagram.request:
            flow.close()
            flow = None
        if flow is None:
            targets = self._select_targets(datagram.request)
            if not targets:
                return
            if len(self._flows) >= self._max_flows:
                self._flows.pop(next(iter(self._flows))).close()
            flow = _Flow(
                datagram.request,
                targets[0],
                lambda reply: _send_reply(listener, reply, client, local_address),
            )
        self._flows[flow_key] = flow
        flow.last_active = self._clock.monotonic()
        flow.send(datagram.content)


def _send_reply(listener: socket.socket, reply: bytes, client: Client, local_address: bytes) -> None:
    """Reply from the address that the client sent to. The client would discard any other source."""
    source = [(socket.IPPROTO_IP, _IP_PKTINFO, _PKTINFO.pack(0, local_address, bytes(4)))]
    listener.sendmsg([reply], source, 0, client)


def _connect(target: Target) -> socket.socket:
    """Return a UDP socket connected to the target. Raises OSError."""
    upstream = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        if target.source:
            with suppress(OSError):  # If the address is no longer local, let the route choose the source.
                upstream.bind((target.source, 0))
        upstream.connect((target.address, target.port))
    except OSError:
        upstream.close()
        raise
    return upstream


class _Flow:
    """One client's UDP flow. A dedicated upstream socket associates replies with the client."""

    def __init__(self, request: RelayHeader, target: Target, on_reply: Callable[[bytes], None]) -> None:
        self.request = request
        self.target = target
        self.last_active = 0.0
        self._on_reply = on_reply
        self._socket = _connect(target)
        asyncio.get_running_loop().add_reader(self._socket.fileno(), self._on_readable)

    def send(self, content: bytes) -> None:
        try:
            self._socket.send(self.target.header + content)
        except OSError:  # Drop the datagram if the port is unreachable or the buffer is full.
            return

    def _on_readable(self) -> None:
        try:
            for _ in range(_READ_BATCH_SIZE):
                self._on_reply(self._socket.recv(_MAX_DATAGRAM_SIZE))
        except OSError:
            return

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._socket.fileno())
        self._socket.close()
