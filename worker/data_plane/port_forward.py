"""Connections to a task's own TCP ports, for `shoal port-forward`.

The daemon connects from the container's network namespace, so the image needs no helper program, and an
application that listens only on localhost is reachable. It connects only to addresses of that namespace, and
never from the host's, where a port could belong to any process.
"""

import asyncio
import errno
import socket
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress

from shoal_common.aio.clock import Clock
from shoal_common.api.errors import FailedPrecondition, NotSupported, Unavailable
from shoal_common.api.ids import Id
from shoal_common.http.connection import AsyncConnection
from shoal_common.kernel.netns import CURRENT_NETNS, enter_netns, get_netns_path, read_netns_inode
from worker.interfaces import ContainerState, Engine

CONNECT_TIMEOUT = 3.0
"""Seconds. Shorter than the time for which the manager waits for this node."""
_LOOPBACK_ADDRESSES = ("127.0.0.1", "::1")


class TaskPortDialer:
    """Implements `worker.engine_proxy.OpenPort`."""

    def __init__(self, engine: Engine, find_container: Callable[[Id], str | None], clock: Clock) -> None:
        self._engine, self._find_container, self._clock = engine, find_container, clock

    @asynccontextmanager
    async def open(self, task_id: Id, port: int) -> AsyncIterator[AsyncConnection]:
        container_id = self._find_container(task_id)
        container = await self._engine.inspect(container_id) if container_id else None
        if container is None or not container.running:
            raise Unavailable("the task's container is not running", code="task_not_running", task=task_id)
        with self._open_sockets(container) as sockets:
            connected = await self._connect_first(sockets, port)
            _, connection = await asyncio.get_running_loop().create_connection(
                AsyncConnection, sock=connected.dup()
            )
        try:
            yield connection
        finally:
            # An application that is blocked on writing would never read the pending data.
            if connection.eof:
                connection.close()
            else:
                connection.abort()

    @contextmanager
    def _open_sockets(self, container: ContainerState) -> Iterator[list[socket.socket]]:
        """Yield a socket in the container's namespace for each of its addresses, bound to that address."""
        with ExitStack() as stack:
            process, sockets = self._engine.find_process(container), None
            host_namespaces = _read_host_namespaces()
            if process is not None:
                with suppress(PermissionError, FileNotFoundError), enter_netns(get_netns_path(process.pid)):
                    if read_netns_inode(CURRENT_NETNS) in host_namespaces:
                        raise FailedPrecondition(
                            "the task uses the host's network, where a port can belong to any process. "
                            "Connect to the node directly, or use `ssh -L`",
                            code="host_network",
                        )
                    addresses = (*_LOOPBACK_ADDRESSES, *filter(None, container.addresses.values()))
                    sockets = list(_bind_sockets(addresses, stack))
            # The second lookup detects a PID that was reused in the meantime.
            if sockets is None or self._engine.find_process(container) != process:
                raise NotSupported(
                    "cannot enter the container's network namespace: the container has exited, or shoald "
                    "is not running as root in the engine's PID namespace",
                    code="namespace_unavailable",
                )
            yield sockets

    async def _connect_first(self, sockets: Iterable[socket.socket], port: int) -> socket.socket:
        """Connect each socket to `port` on its own address, and return the first that succeeds."""
        reason = "connection refused. Check that the application listens on this port"
        try:
            async with self._clock.timeout(CONNECT_TIMEOUT):
                for sock in sockets:
                    address, local_port = sock.getsockname()[:2]
                    if local_port == port:
                        continue  # the port was free, and the socket would connect to itself
                    try:
                        await asyncio.get_running_loop().sock_connect(sock, (address, port))
                    except OSError as error:
                        if error.errno != errno.ECONNREFUSED:
                            reason = str(error)
                    else:
                        return sock
        except TimeoutError:
            reason = "connection timed out. The application is not accepting connections"
        raise Unavailable(f"port {port}: {reason}", code="port_unreachable", port=port)


def _read_host_namespaces() -> set[int]:
    namespaces = {read_netns_inode(CURRENT_NETNS)}
    with suppress(PermissionError):
        namespaces.add(read_netns_inode(get_netns_path(1)))
    return namespaces


def _bind_sockets(addresses: Iterable[str], stack: ExitStack) -> Iterator[socket.socket]:
    """Yield a socket for each address that the current namespace has. Binding proves that it is local."""
    for address in addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            sock = stack.enter_context(socket.socket(family, socket.SOCK_STREAM))
            sock.bind((address, 0))
        except OSError as error:
            if error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                raise Unavailable(f"cannot open a socket: {error}", code="port_unreachable") from error
        else:
            sock.setblocking(False)
            yield sock
