"""Userspace TCP proxy for published ports.

With the kernel datapath, it proxies IPv6 clients to IPv4 overlays. With the userspace datapath (`balancer`),
it handles all TCP connections to published ports.

This is the only path on which a Shoal process handles the traffic and tasks do not see the client's address.
Connections are limited, so that clients cannot exhaust the process's file descriptors. Each port leaves a
fifth of what is available to it, so one service cannot use up the connections of the others.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from shoal_common.aio.accepting import accept
from shoal_common.kernel.netns import enter_netns
from worker.data_plane.plan.published_ports import PublishedPort
from worker.data_plane.userspace.pump import copy_bidirectional, reset_on_close

Client = tuple[str, int]
DEFAULT_MAX_CONNECTIONS = 640
"""Connections beyond the limit wait in the listen backlog."""
_CONNECTIONS_PER_FREE_SLOT = 4
_CONNECT_TIMEOUT = 10.0
_FAILOVER_TIMEOUT = 1.5
"""Connect timeout, in seconds, when another target remains to be tried."""
_ACCEPT_RETRY_DELAY = 0.1


class Target(NamedTuple):
    """An upstream address that a connection can be forwarded to."""

    address: str
    port: int
    source: str = ""
    """Local address to bind. If empty, the kernel chooses."""
    header: bytes = b""
    """Bytes to send before the client's data."""
    primary: str = ""
    """For a port that is limited to the primary, the ID of that task."""
    published_port: int = 0
    """The published port, if `port` is another node's relay port."""


Attempts = Sequence[Target] | AsyncIterator[Sequence[Target]]
"""The targets in the order to try them, or an iterator that yields them again whenever all have failed."""
type SelectTargets[Key] = Callable[[Key, socket.socket, Client], Awaitable[Attempts]]
"""Returns the targets for (listener, connection, client). Raises OSError."""


async def select_ipv4_loopback(port: int, _connection: socket.socket, _client: Client) -> tuple[Target, ...]:
    """Select the same port on 127.0.0.1."""
    return (Target("127.0.0.1", port),)


class Relay[Key]:
    """Proxies TCP connections while `run` is active.

    `serve` sets the listening sockets. The relay owns them, and closes those that are removed.
    """

    def __init__(
        self,
        namespace: Path | None,
        select_targets: SelectTargets[Key],
        *,
        max_connections: int = DEFAULT_MAX_CONNECTIONS,
        on_failure: Callable[[Target], None] = lambda _: None,
    ) -> None:
        """`on_failure` is called with each target that could not be connected to."""
        self._namespace = namespace
        self._select_targets = select_targets
        self._on_failure = on_failure
        self._listeners: dict[Key, socket.socket] = {}
        self._accept_tasks: dict[Key, asyncio.Task[None]] = {}
        self._task_group: asyncio.TaskGroup | None = None
        self._free_slots = max_connections
        self._connections = Counter[Key]()
        self._slot_freed = asyncio.Event()
        self._pending_connects: set[asyncio.Future[None]] = set()
        """One future per accepted connection that is still connecting to a target."""
        self._targets: dict[asyncio.Task[None], Target] = {}
        """The target that each connection has reached or is trying."""

    async def run(self) -> None:
        """Run until canceled, then close all connections."""
        try:
            async with asyncio.TaskGroup() as self._task_group:
                self._start_accept_loops()
                await asyncio.get_running_loop().create_future()
        finally:
            self._task_group = None
            self._accept_tasks.clear()

    def serve(self, sockets: Mapping[Key, socket.socket]) -> None:
        """Replace the set of listening sockets. Open connections are unaffected."""
        for key, listener in list(self._listeners.items()):
            if sockets.get(key) is not listener:
                if key in self._accept_tasks:
                    self._accept_tasks.pop(key).cancel()
                    # uvloop keeps a socket open while it has a reader.
                    asyncio.get_running_loop().remove_reader(listener)
                del self._listeners[key]
                listener.close()
        self._listeners.update(sockets)
        self._start_accept_loops()

    def reset_stale(self, ports: Iterable[PublishedPort], lost: Collection[tuple[str, int]]) -> None:
        """Reset the connections to former primaries and lost tasks.

        `ports` are all published ports. For `lost`, see `LostTask.ports`.
        """
        primaries = {task_id for port in ports for task_id in port.primaries or ()}
        for connection, target in self._targets.items():
            is_demoted = target.primary and target.primary not in primaries
            if is_demoted or (lost and (target.address, target.published_port or target.port) in lost):
                connection.cancel()

    async def wait_for_pending_connects(self) -> None:
        """Wait until every current connection, queued or accepted, has reached a target or failed."""
        if self._task_group is not None:
            self._drain_backlogs(self._task_group)
        if self._pending_connects:
            await asyncio.wait(tuple(self._pending_connects))

    def _has_room(self, key: Key) -> bool:
        """An idle listener holds no slot, so each one can exceed the limit by one connection."""
        return self._connections[key] < _CONNECTIONS_PER_FREE_SLOT * self._free_slots

    def _drain_backlogs(self, group: asyncio.TaskGroup) -> None:
        for key, listener in self._listeners.items():
            with suppress(OSError):  # BlockingIOError means that the backlog is empty.
                while self._has_room(key):
                    client, source = listener.accept()
                    self._spawn_connection(group, key, client, source[:2])

    def _start_accept_loops(self) -> None:
        """Start an accept loop for each new listener, if the relay is running."""
        if self._task_group is None:
            return
        for key, listener in self._listeners.items():
            if key not in self._accept_tasks:
                self._accept_tasks[key] = self._task_group.create_task(
                    self._accept_loop(self._task_group, listener, key), name=f"relay of {key}"
                )

    async def _accept_loop(self, group: asyncio.TaskGroup, listener: socket.socket, key: Key) -> None:
        """Accept connections on one listener, up to the connection limit. Retry after errors."""
        while True:
            while not self._has_room(key):
                self._slot_freed.clear()
                await self._slot_freed.wait()
            try:
                client, source = await accept(listener)
            except OSError:  # The client aborted, or file descriptors are exhausted.
                await asyncio.sleep(_ACCEPT_RETRY_DELAY)
            else:
                self._spawn_connection(group, key, client, source[:2])

    def _spawn_connection(
        self, group: asyncio.TaskGroup, key: Key, client: socket.socket, source: Client
    ) -> None:
        self._connections[key] += 1
        self._free_slots -= 1
        connected = asyncio.get_running_loop().create_future()
        self._pending_connects.add(connected)
        task = group.create_task(
            self._proxy_connection(key, client, source, connected), name=f"relay to {key}"
        )
        task.add_done_callback(lambda _: self._finish_connection(key, task, client, connected))

    def _finish_connection(
        self, key: Key, task: asyncio.Task[None], client: socket.socket, connected: asyncio.Future[None]
    ) -> None:
        """Release a connection's resources. Also runs if its task was canceled before it started."""
        self._targets.pop(task, None)
        client.close()
        self._resolve_pending(connected)
        self._connections[key] -= 1
        self._free_slots += 1
        self._slot_freed.set()

    def _resolve_pending(self, connected: asyncio.Future[None]) -> None:
        if connected in self._pending_connects:
            self._pending_connects.remove(connected)
            connected.set_result(None)

    async def _proxy_connection(
        self, key: Key, client: socket.socket, source: Client, connected: asyncio.Future[None]
    ) -> None:
        """Proxy one connection. Socket errors affect only this connection."""
        with client, suppress(OSError):
            client.setblocking(False)
            upstream = await self._attempt(await self._select_targets(key, client, source))
            self._resolve_pending(connected)
            if upstream is None:
                reset_on_close(client)  # Signal the failure to the client with an RST.
                return
            with upstream:
                await _copy_streams(client, upstream)

    async def _attempt(self, attempts: Attempts) -> socket.socket | None:
        if isinstance(attempts, Sequence):
            return await self._connect(attempts)
        async for targets in attempts:
            if upstream := await self._connect(targets):
                return upstream
        return None

    async def _connect(self, targets: Sequence[Target]) -> socket.socket | None:
        """Connect to the first reachable target. Return None if all fail."""
        for attempt, target in enumerate(targets, start=1):
            if connection := asyncio.current_task():
                self._targets[connection] = target
            with enter_netns(self._namespace):
                upstream = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            try:
                async with asyncio.timeout(
                    _CONNECT_TIMEOUT if attempt == len(targets) else _FAILOVER_TIMEOUT
                ):
                    await _connect_target(upstream, target)
            except OSError:  # Includes TimeoutError.
                upstream.close()
                self._on_failure(target)
            except BaseException:
                upstream.close()
                raise
            else:
                return upstream
        return None


async def _connect_target(upstream: socket.socket, target: Target) -> None:
    """Connect to a target and send its header. Raises OSError."""
    loop = asyncio.get_running_loop()
    if target.source:
        with suppress(OSError):  # If the address is no longer local, let the route choose the source.
            upstream.bind((target.source, 0))
    await loop.sock_connect(upstream, (target.address, target.port))
    if target.header:
        await loop.sock_sendall(upstream, target.header)


async def _copy_streams(client: socket.socket, upstream: socket.socket) -> None:
    """Copy in both directions until both reach EOF. Raises OSError if a connection fails."""
    for sock in (client, upstream):
        # The sender has already batched its writes, so Nagle's algorithm would only add latency.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # Detect dead peers.
    try:
        await copy_bidirectional(client, upstream)
    except BaseException:
        reset_on_close(client, upstream)
        raise
