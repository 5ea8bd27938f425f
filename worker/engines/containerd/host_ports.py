"""Host port publishing without docker-proxy.

Each port is recorded in a file, so that two containers never get the same one. It is also bound to a socket,
which reserves it and detects conflicts with other processes. IPv4 traffic is redirected by nftables and never
reaches these sockets. IPv6 connections are handed to a relay.
"""

import errno
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from shoal_common.api.specs import PortConfig
from shoal_common.kernel.ports import SOCKET_TYPES, bind_port
from worker.engines.containerd.ipam import create_exclusive
from worker.engines.containerd.network_plan import HostPort
from worker.interfaces import EngineError

_HOST_PUBLISH_MODE = "host"


# -- port allocation -----------------------------------------------------------------------------------------
class HostPortAllocator:
    """File-backed allocator for host ports."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def list_all(self) -> Sequence[HostPort]:
        """Read all allocated ports."""
        return [
            port
            for file in sorted(self._directory.glob("*-*"))
            if (port := _read_port_file(file)) is not None
        ]

    def list_published(self, container_id: str) -> tuple[PortConfig, ...]:
        """Return the container's ports without host IPs, as every engine reports them to managers."""
        return tuple(replace(port, host_ip="") for port in self.list_bindings(container_id))

    def list_bindings(self, container_id: str) -> tuple[PortConfig, ...]:
        """Return the container's ports, including the host IP that each is bound to."""
        return tuple(
            PortConfig(
                protocol=port.protocol,
                target_port=port.target,
                published_port=port.published,
                publish_mode=_HOST_PUBLISH_MODE,
                host_ip=port.host_ip,
            )
            for port in self.list_all()
            if port.container_id == container_id
        )

    def allocate(self, container_id: str, address: str, requested: Sequence[PortConfig]) -> None:
        """Allocate ports for a container, releasing any from an earlier start.

        Raises EngineError, and allocates nothing, if another container holds one of them.
        """
        self._directory.mkdir(parents=True, exist_ok=True)
        self.release(container_id)
        try:
            for port in requested:
                self._allocate_port(container_id, address, port)
        except EngineError:
            self.release(container_id)
            raise

    def _allocate_port(self, container_id: str, address: str, port: PortConfig) -> None:
        """Record one port. Raises EngineError with Docker's message if it is already allocated."""
        protocol = port.protocol or "tcp"
        published = port.published_port or _find_free_port(protocol)
        host_port = HostPort(
            container_id=container_id,
            protocol=protocol,
            published=published,
            address=address,
            target=port.target_port,
            # Normalize the wildcard address, because host IPs are compared as strings.
            host_ip="" if port.host_ip == "0.0.0.0" else port.host_ip,
        )
        if any(_ports_conflict(other, host_port) for other in self.list_all()):
            raise EngineError(
                f"Bind for {host_port.host_ip or '0.0.0.0'}:{published} failed: port is already allocated",
                code="port_conflict",
                port=published,
            )
        create_exclusive(self._port_file(host_port), msgspec.json.encode(host_port))

    def _port_file(self, port: HostPort) -> Path:
        """Return the path of a port's record. The name encodes the protocol, port and host IP."""
        return self._directory / "-".join(filter(None, (port.protocol, str(port.published), port.host_ip)))

    def release(self, container_id: str) -> bool:
        """Release the container's ports. Returns False if it had none."""
        container_ports = [port for port in self.list_all() if port.container_id == container_id]
        for port in container_ports:
            # Builds before 1.0 omitted the host IP from the file name.
            for file in (self._port_file(port), self._directory / f"{port.protocol}-{port.published}"):
                if _read_port_file(file) == port:
                    file.unlink()
        return bool(container_ports)


def _read_port_file(file: Path) -> HostPort | None:
    """Read a port record. Returns None if the file is missing or corrupt; a corrupt file is deleted."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=HostPort)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError:
        file.unlink()
        return None


def _ports_conflict(port: HostPort, other: HostPort) -> bool:
    """Return True if the two bindings overlap. An empty host IP matches every address."""
    same = (port.protocol, port.published) == (other.protocol, other.published)
    return same and (not port.host_ip or not other.host_ip or port.host_ip == other.host_ip)


def _find_free_port(protocol: str) -> int:
    """Get a free ephemeral port from the kernel."""
    with socket.socket(
        socket.AF_INET, socket.SOCK_DGRAM if protocol == "udp" else socket.SOCK_STREAM
    ) as sock:
        sock.bind(("", 0))
        port: int = sock.getsockname()[1]
    return port


# -- port reservation ----------------------------------------------------------------------------------------
_BACKLOG = 128
_Key = tuple[str, int, str]
"""Protocol, port and host IP."""


class PortSockets:
    """Sockets that reserve the allocated ports on the host."""

    def __init__(self) -> None:
        self.relay_ipv6: Callable[[Mapping[int, socket.socket]], None] | None = None
        """Callback that receives all listening IPv6 sockets, keyed by port, and is responsible for closing
        them.

        If unset, IPv6 is not served.
        """
        self._sockets: dict[_Key, socket.socket | None] = {}
        """The value is None if the address is not currently assigned to this host."""
        self._ipv6_sockets: dict[int, socket.socket] = {}
        self._pending_listen: list[socket.socket] = []
        """Sockets that are bound but not yet listening."""

    def sync(self, ports: Iterable[HostPort]) -> Mapping[HostPort, str]:
        """Bind and release sockets to match `ports`.

        Returns the ports that another process holds, each with the bind error.
        """
        desired = {
            (port.protocol, port.published, port.host_ip): port
            for port in ports
            if port.protocol in SOCKET_TYPES
        }
        for key in self._sockets.keys() - desired.keys():
            self._release(key)
        conflicts = {}
        for key in desired.keys() - self._sockets.keys():
            try:
                self._bind(key)
            except OSError as error:
                conflicts[desired[key]] = (error.strerror or str(error)).lower()
        return conflicts

    def listen(self) -> None:
        """Start listening. Call this after the rules are installed, or early connections would hang.

        Only a listening socket keeps other processes from binding the port.
        """
        for sock in self._pending_listen:
            with suppress(OSError):  # lost a race for the port, or already closed
                sock.listen(_BACKLOG)
        self._pending_listen.clear()
        if self.relay_ipv6 is not None:
            self.relay_ipv6(dict(self._ipv6_sockets))

    def _bind(self, key: _Key) -> None:
        """Bind a socket to a port. Raises OSError if another process holds it."""
        protocol, number, host_ip = key
        try:
            sock = self._sockets[key] = bind_port(socket.AF_INET, protocol, host_ip, number)
        except OSError as error:
            # If the address is not assigned to this host, no other process can bind it either.
            if error.errno != errno.EADDRNOTAVAIL:
                raise
            self._sockets[key] = None
            return
        if protocol == "tcp":
            self._pending_listen.append(sock)
            # A port bound to a specific IPv4 address has no IPv6 counterpart.
            if not host_ip and self.relay_ipv6 is not None:
                with suppress(OSError):  # IPv6 is disabled or the port is in use
                    self._ipv6_sockets[number] = bind_port(socket.AF_INET6, protocol, "", number)
                    self._pending_listen.append(self._ipv6_sockets[number])

    def _release(self, key: _Key) -> None:
        if (sock := self._sockets.pop(key)) is not None:
            sock.close()
        if key[0] == "tcp" and not key[2]:
            self._ipv6_sockets.pop(key[1], None)
