"""Relays IPv6 clients of published TCP ports to 127.0.0.1, where the kernel datapath balances them."""

import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from shoal_common.api.values import Value
from shoal_common.kernel.netns import enter_netns
from shoal_common.kernel.ports import bind_port
from worker.data_plane.userspace.relay import (
    DEFAULT_MAX_CONNECTIONS,
    Client,
    Relay,
    Target,
    select_ipv4_loopback,
)

RELAY_PROTOCOL = 1001
"""Differs from every version of the load balancer, whose control socket the relay's process uses."""
Listeners = Mapping[int, int]
"""The inode of the socket of each port that the relay could bind."""
_BACKLOG = 1024


class RelayPlan(Value, frozen=True, kw_only=True, tag="relay"):
    """The relay's configuration. None keeps the previous value."""

    ports: frozenset[int] | None = None
    public: frozenset[int] | None = None
    """The ports that accept clients from other hosts. IPv6 must not bypass an IPv4 allowlist."""


class Ipv6Relay:
    def __init__(self, namespace: Path | None, *, max_connections: int = DEFAULT_MAX_CONNECTIONS) -> None:
        self._namespace = namespace
        self._relay: Relay[int] = Relay(namespace, self._select_targets, max_connections=max_connections)
        self._sockets: dict[int, socket.socket] = {}
        self._public = frozenset[int]()

    async def run(self) -> None:
        await self._relay.run()

    def apply(self, plan: RelayPlan) -> Listeners:
        if plan.public is not None:
            self._public = plan.public
        if plan.ports is not None:
            self._sockets = {port: sock for port, sock in self._sockets.items() if port in plan.ports}
            for port in plan.ports - self._sockets.keys():
                with suppress(OSError):  # IPv6 is disabled, or the port is in use. The next plan retries.
                    self._sockets[port] = self._listen(port)
            self._relay.serve(self._sockets)
        return {port: os.fstat(sock.fileno()).st_ino for port, sock in self._sockets.items()}

    def _listen(self, port: int) -> socket.socket:
        with enter_netns(self._namespace):
            sock = bind_port(socket.AF_INET6, "tcp", "", port)
        try:
            sock.listen(_BACKLOG)
        except OSError:
            sock.close()
            raise
        return sock

    async def _select_targets(
        self, port: int, connection: socket.socket, client: Client
    ) -> tuple[Target, ...]:
        # A local client's source address equals the destination address.
        if port in self._public or client[0] == connection.getsockname()[0]:
            return await select_ipv4_loopback(port, connection, client)
        return ()
