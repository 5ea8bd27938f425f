"""Reserves published ports by binding sockets, so that other processes get EADDRINUSE and `ss` shows the
owner.

DNAT redirects traffic before it reaches these sockets. A packet that is not redirected has no backend, and
the node's table rejects it. A port that another process bound first is reported as a conflict and retried on
each recheck. The SSH server's ports count as bound even while it is stopped. Blocking; runs on the
worker thread.
"""

import errno
import os
import socket
import struct
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from shoal_common.api.reports import SSH_SERVER
from shoal_common.kernel.netns import enter_netns
from shoal_common.kernel.ports import SOCKET_TYPES, bind_port, is_local_address
from worker.data_plane.kernel.connections import BoundSocket, list_bound_sockets
from worker.data_plane.plan.published_ports import (
    DNS_PORT,
    NO_CONFLICTS,
    Port,
    PortConflicts,
    PublishedPort,
    SshListener,
    is_ssh_port,
    would_block_ssh,
)

_BACKLOG = 128


class PortReservations:
    """Holds the sockets that reserve published ports in one namespace."""

    def __init__(self, namespace: Path | None) -> None:
        self._namespace = namespace
        self._sockets: dict[Port, socket.socket | None] = {}
        """The value is None if another process listens on a specific host address, so that the port cannot be
        bound. See `PortConflicts.in_use_at`.
        """
        self._conflicts = NO_CONFLICTS
        self._ssh_listeners: frozenset[SshListener] = frozenset()
        self._pending_listen: list[tuple[Port, socket.socket]] = []
        self.ipv6_listeners: Mapping[int, int] = {}
        """The inodes of the IPv6 relay's sockets, by port."""
        self.loopback_listeners: dict[Port, socket.socket] = {}
        """Duplicated sockets on which the daemon accepts connections to 127.0.0.1. See
        `PublishedPort.is_relayed`.
        """
        self._ipv6_udp_sockets: dict[int, socket.socket] = {}
        """Reservations for UDP ports that are also published on IPv6. These sockets are never read."""

    def apply(
        self, ports: Iterable[PublishedPort], ssh_listeners: frozenset[SshListener], *, recheck: bool
    ) -> PortConflicts:
        """Reserve these ports and release all others. Return the conflicts with other processes."""
        ports = tuple(ports)
        if ssh_listeners != self._ssh_listeners:
            self._ssh_listeners, recheck = ssh_listeners, True
            for key in [key for key in self._sockets if would_block_ssh(key, ssh_listeners)]:
                self._release(key)
        conflicts = self._reserve(
            {port.key for port in ports if port.protocol in SOCKET_TYPES}, recheck=recheck
        )
        relayed = {port.key for port in ports if port.is_relayed}
        for key in self.loopback_listeners.keys() - relayed:
            del self.loopback_listeners[key]  # The relay closes the socket.
        for key in relayed - self.loopback_listeners.keys():
            sock = self._sockets.get(key)
            if sock is not None:
                self.loopback_listeners[key] = sock.dup()
        self._reserve_ipv6_udp(port.port for port in ports if port.protocol == "udp" and port.is_dual_stack)
        return conflicts

    def _reserve_ipv6_udp(self, numbers: Iterable[int]) -> None:
        """Reserve these UDP ports on IPv6, unless they are in use, and release all others."""
        desired = {number for number in numbers if number != DNS_PORT}
        for number in self._ipv6_udp_sockets.keys() - desired:
            self._ipv6_udp_sockets.pop(number).close()
        missing = desired - self._ipv6_udp_sockets.keys()
        if missing:
            with enter_netns(self._namespace):
                for number in missing:
                    with suppress(OSError):
                        # If the port is in use, `can_serve_ipv6` returns False.
                        self._ipv6_udp_sockets[number] = bind_port(socket.AF_INET6, "udp", "", number)

    def can_serve_ipv6(self, port: PublishedPort) -> bool:
        """Return True if no other process uses the port on IPv6, so that the kernel may DNAT it."""
        if port.port == DNS_PORT:
            return port.key not in self._conflicts.in_use
        return port.port in (self.ipv6_listeners if port.protocol == "tcp" else self._ipv6_udp_sockets)

    def _reserve(self, desired: set[Port], *, recheck: bool) -> PortConflicts:
        """Reserve these ports and release all others. Return the conflicts with other processes."""
        for port in self._sockets.keys() - desired:
            self._release(port)
        missing = desired - self._sockets.keys()
        # Only known conflicts are missing. Retry those only on a recheck.
        if (
            not recheck
            and not missing - self._conflicts.in_use.keys()
            and desired >= self._conflicts.in_use.keys()
        ):
            return self._conflicts
        in_use: dict[Port, str] = {}
        in_use_at = {
            (address, "tcp", number)
            for address, number in self._ssh_listeners
            if address and ":" not in address
        }
        with enter_netns(self._namespace):
            for port in sorted(port for port in desired if self._sockets.get(port) is None):
                self._reserve_port(port, in_use, in_use_at)
        self._conflicts = PortConflicts(in_use=in_use, in_use_at=frozenset(in_use_at))
        return self._conflicts

    def listen(self) -> None:
        """Start listening on the newly bound sockets.

        Call this only after the rules that reject untranslated packets are loaded. Otherwise the sockets
        would accept connections and never respond.
        """
        for port, pending in self._pending_listen:
            try:
                pending.listen(_BACKLOG)
            # Already released, or another process won the race. The next recheck reports the conflict.
            except OSError:
                pending.close()
                if self._sockets.get(port) is pending:
                    del self._sockets[port]
        self._pending_listen.clear()
        for port, sock in self._sockets.items():
            if sock is not None and port[0] == "tcp" and port not in self.loopback_listeners:
                _reset_queued_connections(sock)

    def _reserve_port(
        self, port: Port, in_use: dict[Port, str], in_use_at: set[tuple[str, str, int]]
    ) -> None:
        """Reserve one port, or record a conflict on all addresses or on specific ones.

        A port that another process uses on one address is still published on the others.
        """
        protocol, host_ip, number = port
        if is_ssh_port(port, self._ssh_listeners):
            in_use[port] = SSH_SERVER if is_local_address(host_ip) else ""
            return
        sock = None
        if number != DNS_PORT and not would_block_ssh(port, self._ssh_listeners):
            try:
                sock = bind_port(socket.AF_INET, protocol, host_ip, number)
            except OSError as error:
                # The port is published on another node's address.
                if error.errno == errno.EADDRNOTAVAIL:
                    self._sockets[port] = None
                    return
                if error.errno != errno.EADDRINUSE:
                    in_use[port] = error.strerror or str(error)
                    return

        # Either the port is in use, or Shoal never binds it.
        if sock is None:
            own = self.ipv6_listeners.get(number)
            sockets = [bound for bound in list_bound_sockets(protocol, number) if bound.inode != own]
            conflicting = [bound_socket for bound_socket in sockets if _covers_address(bound_socket, host_ip)]
            if conflicting:
                self._sockets.pop(port, None)
                in_use[port] = describe_socket_owners(conflicting)
                return
            in_use_at |= {
                (bound_socket.address, protocol, number)
                for bound_socket in sockets
                if ":" not in bound_socket.address
            }
        self._sockets[port] = sock
        if sock is not None and protocol == "tcp":
            self._pending_listen.append((port, sock))

    def list_ipv6_ports(self) -> frozenset[int]:
        """Return the ports on which the relay accepts the IPv6 connections that are not DNATed."""
        ports = frozenset(
            number for protocol, host_ip, number in self._sockets if protocol == "tcp" and not host_ip
        )
        return ports - {DNS_PORT, *(number for address, number in self._ssh_listeners if ":" in address)}

    def _release(self, port: Port) -> None:
        self.loopback_listeners.pop(port, None)
        sock = self._sockets.pop(port)
        if sock is not None:
            sock.close()

    def close(self) -> None:
        self._reserve_ipv6_udp(())
        for port in list(self._sockets):
            self._release(port)


def _reset_queued_connections(sock: socket.socket) -> None:
    """Reset connections that were queued while the reject rules were flushed, so that clients retry."""
    with suppress(OSError):  # The accept queue is empty.
        while True:
            client, _ = sock.accept()
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.close()


# -- Port ownership ------------------------------------------------------------------------------------------
def find_port_owners(protocol: str, number: int, host_ip: str) -> list[str]:
    """Return the processes that listen on this port and address in the current thread's namespace.

    An empty `host_ip` means the wildcard address.
    """
    return _find_socket_owners(
        bound_socket
        for bound_socket in list_bound_sockets(protocol, number)
        if _covers_address(bound_socket, host_ip)
    )


def _covers_address(bound_socket: BoundSocket, host_ip: str) -> bool:
    """Return True if the socket is bound to `host_ip` or to a wildcard address."""
    return bound_socket.address in ("0.0.0.0", "::", host_ip)


def describe_socket_owners(sockets: list[BoundSocket]) -> str:
    """Look up the sockets' owning processes in /proc and format them for a message."""
    return ", ".join(_find_socket_owners(sockets)) or "another process"


def _find_socket_owners(sockets: Iterable[BoundSocket]) -> list[str]:
    return sorted({_find_socket_owner(bound_socket.inode) for bound_socket in sockets} - {""})


def _find_socket_owner(inode: int) -> str:
    """Return the name and PID of the process that owns the socket, or "" if it is not visible."""
    link_target = f"socket:[{inode}]"
    descriptor = _find_descriptor(link_target)
    if descriptor is not None and not _is_link_to(descriptor, link_target):
        _find_descriptor.cache_clear()  # The socket was handed to another process.
        descriptor = _find_descriptor(link_target)
    if descriptor is not None:
        process = descriptor.parents[1]
        with suppress(OSError):
            return f"{(process / 'comm').read_text(errors='replace').strip()} (process {process.name})"
    return ""


@lru_cache(maxsize=4096)
def _find_descriptor(link_target: str) -> Path | None:
    """Scan the file descriptors of every process. Cached, because no task can start during a recheck."""
    for fd_dir in Path("/proc").glob("[0-9]*/fd"):
        with suppress(OSError):  # The process exited or closed the descriptor.
            for entry in fd_dir.iterdir():
                if _is_link_to(entry, link_target):
                    return entry
    return None


def _is_link_to(descriptor: Path, link_target: str) -> bool:
    try:
        return os.readlink(descriptor) == link_target
    except OSError:
        return False
