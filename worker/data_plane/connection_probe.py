"""Tries a connection as a task would, for `service why --to`.

The daemon resolves the name with the container's hosts file and DNS servers, and connects from its network
namespace, so the image needs no tools. The same rules apply as to the task's own packets.
"""

import asyncio
import os
import socket
import stat
import struct
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from itertools import count

from shoal_common.aio.clock import Clock
from shoal_common.api.errors import NotSupported, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import is_ip_address
from shoal_common.api.network.connections import ConnectionAttempt, Outcome
from shoal_common.api.network.port_mismatch import Listeners
from shoal_common.formats.resolv_conf import parse_resolv_conf
from shoal_common.kernel.netns import enter_netns, get_netns_path
from worker.data_plane.dns import wire
from worker.data_plane.dns.cache import list_answer_addresses
from worker.data_plane.plane import DataPlane
from worker.interfaces import Engine

TIMEOUT = 3.0
"""Seconds for the lookup, and again for each connection."""
_MAX_ADDRESSES = 3
_MAX_FILE_SIZE = 64 * 1024
_RECURSION_DESIRED = 0x0100


class ConnectionProbe:
    def __init__(
        self, engine: Engine, plane: DataPlane, find_container: Callable[[Id], str | None], clock: Clock
    ) -> None:
        self._engine, self._plane, self._find_container, self._clock = engine, plane, find_container, clock
        self._query_ids = count()

    async def list_blocked(self, task_id: Id) -> Sequence[str]:
        return await self._plane.list_blocked(task_id)

    async def get_listeners(self, task_id: Id) -> Listeners | None:
        return await self._plane.get_listeners(task_id, await self._find_pid(task_id))

    async def connect(self, task_id: Id, host: str, port: int) -> ConnectionAttempt:
        """Return the first success, or else the first failure. Raises ShoalError if it can't be tried."""
        pid = await self._find_pid(task_id)
        try:
            async with self._clock.timeout(TIMEOUT):
                addresses = await self._resolve(pid, host)
        except OSError:  # This includes the timeout.
            return ConnectionAttempt(outcome=Outcome.NO_DNS_ANSWER)
        if not addresses:
            is_listed = self._plane.may_resolve(task_id, host)
            return ConnectionAttempt(outcome=Outcome.UNKNOWN_NAME if is_listed else Outcome.BLOCKED)
        failures = []
        for address in addresses[:_MAX_ADDRESSES]:
            outcome = await self._connect(pid, address, port)
            if outcome is Outcome.REFUSED and not await self._plane.may_connect(task_id, address, port):
                outcome = Outcome.BLOCKED
            attempt = ConnectionAttempt(outcome=outcome, address=address)
            if outcome is Outcome.CONNECTED:
                return attempt
            failures.append(attempt)
        return failures[0]

    async def _find_pid(self, task_id: Id) -> int:
        container_id = self._find_container(task_id)
        container = await self._engine.inspect(container_id) if container_id else None
        if container is None or not container.running:
            raise Unavailable("the task's container is not running", code="task_not_running", task=task_id)
        if (process := self._engine.find_process(container)) is None:
            raise _build_namespace_error()
        return process.pid

    async def _resolve(self, pid: int, host: str) -> Sequence[str]:
        """Return IPv4 addresses first, or none for an unknown name. Raises OSError if no server answers."""
        if is_ip_address(host):
            return (host,)
        entries = (line.partition("#")[0].lower().split() for line in _read_etc(pid, "hosts").splitlines())
        if listed := [entry[0] for entry in entries if host in entry[1:] and is_ip_address(entry[0])]:
            return listed
        config = parse_resolv_conf(_read_etc(pid, "resolv.conf"))
        servers = config.nameservers or ("127.0.0.1",)
        for name in filter(
            None, map(wire.encode_name, (host, *(f"{host}.{each}" for each in config.search)))
        ):
            for kind in (wire.A, wire.AAAA):
                if addresses := await self._query_any(pid, servers, name, kind):
                    return addresses
        return ()

    async def _query_any(self, pid: int, servers: Sequence[str], name: bytes, kind: int) -> Sequence[str]:
        header = struct.pack("!6H", next(self._query_ids) % 65536, _RECURSION_DESIRED, 1, 0, 0, 0)
        loop = asyncio.get_running_loop()
        for server in servers:
            with suppress(OSError), _open_socket(pid, server, socket.SOCK_DGRAM) as sock:
                async with self._clock.timeout(TIMEOUT / len(servers)):
                    await loop.sock_connect(sock, (server, 53))
                    await loop.sock_sendall(sock, header + name + struct.pack("!2H", kind, wire.IN))
                    response = await loop.sock_recv(sock, 4096)
                if len(response) >= len(header) and not wire.should_try_next_server(response):
                    return list_answer_addresses(response)
        raise TimeoutError

    async def _connect(self, pid: int, address: str, port: int) -> Outcome:
        try:
            with _open_socket(pid, address, socket.SOCK_STREAM) as sock:
                async with self._clock.timeout(TIMEOUT):
                    await asyncio.get_running_loop().sock_connect(sock, (address, port))
        except ConnectionRefusedError:
            return Outcome.REFUSED
        except TimeoutError:
            return Outcome.TIMED_OUT
        except OSError:
            return Outcome.NO_ROUTE
        return Outcome.CONNECTED


def _open_socket(pid: int, address: str, kind: socket.SocketKind) -> socket.socket:
    try:
        with enter_netns(get_netns_path(pid)):
            sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    except PermissionError, FileNotFoundError:
        raise _build_namespace_error() from None
    sock.setblocking(False)
    return sock


def _build_namespace_error() -> NotSupported:
    return NotSupported(
        "cannot enter the container's network namespace: the container has exited, or shoald is not running "
        "as root in the engine's PID namespace",
        code="namespace_unavailable",
    )


def _read_etc(pid: int, name: str) -> str:
    """Read a container's file, or return "". A link could lead to the host's files, and a pipe could hang."""
    with suppress(OSError), ExitStack() as stack:
        directory = os.open(f"/proc/{pid}/root/etc", os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
        stack.callback(os.close, directory)
        if stat.S_ISREG(os.stat(name, dir_fd=directory, follow_symlinks=False).st_mode):
            file = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=directory)
            stack.callback(os.close, file)
            return os.read(file, _MAX_FILE_SIZE).decode(errors="replace")
    return ""
