"""Unix socket on which HAProxy forwards web console connections to the daemon.

The socket is inside HAProxy's chroot. Only HAProxy's user may connect, because the console trusts the client
information that HAProxy forwards.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from shoal_common.aio.byte_stream import ByteStream
from shoal_common.http.connection import AsyncConnection, HangupMonitor

BACKLOG = 128
log = logging.getLogger(__name__)

ConsoleForwarder = Callable[[ByteStream], Awaitable[None]]
"""Forwards one connection to a manager, and returns when the connection closes."""


async def reject_connection(connection: ByteStream) -> None:
    """Default forwarder, for a data plane that cannot reach a manager."""
    connection.close()


class ConsoleSocket:
    """Listener that is open while this node serves the console's hostname."""

    def __init__(self, path: Path, forward: ConsoleForwarder) -> None:
        self._path = path
        self._forward = forward
        self._server: asyncio.Server | None = None
        self._accepted: asyncio.Queue[AsyncConnection] = asyncio.Queue()
        self._hangup_monitor: HangupMonitor | None = None

    async def open(self, owner: tuple[int, int] | None) -> None:
        """Start listening, if necessary. `owner` is HAProxy's (uid, gid). Raises OSError."""
        if self._server is not None and self._path.exists():
            return
        self.close()
        self._path.unlink(missing_ok=True)  # stale socket from a previous run
        sock = socket.socket(socket.AF_UNIX)
        previous_umask = os.umask(0o177)
        try:
            sock.bind(str(self._path))
            if owner is not None:
                os.chown(self._path, *owner)
        except OSError:
            sock.close()
            raise
        finally:
            os.umask(previous_umask)
        if self._hangup_monitor is None:
            # Created lazily because it needs a running event loop.
            self._hangup_monitor = HangupMonitor()
        # The server only queues connections. `run` handles them, so that no handler outlives it.
        protocol_factory = partial(
            AsyncConnection, self._hangup_monitor, on_connect=self._accepted.put_nowait
        )
        # Avoid create_unix_server: it unlinks the socket on close.
        self._server = await asyncio.get_running_loop().create_server(
            protocol_factory, sock=sock, backlog=BACKLOG
        )

    def close(self) -> None:
        """Stop listening. Established connections stay open."""
        if self._server is not None:
            self._server.close()
            self._server = None

    async def run(self) -> None:
        """Handle accepted connections until cancelled."""
        try:
            async with asyncio.TaskGroup() as task_group:
                while True:
                    task_group.create_task(self._serve(await self._accepted.get()))
        finally:
            if self._hangup_monitor is not None:
                self._hangup_monitor.close()
                self._hangup_monitor = None

    async def _serve(self, connection: AsyncConnection) -> None:
        try:
            await self._forward(connection)
        except ConnectionError:
            pass  # either side disconnected
        except Exception:  # a bug in one handler must not stop other connections or the data plane
            log.exception("failed to forward a console connection")
        finally:
            connection.close()
