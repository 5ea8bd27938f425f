"""Control socket server of a helper process. Handles the daemon's messages one at a time."""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec

from shoal_common.aio.helper_process import BUILD_VARIABLE, HelperHello, read_frame, write_frame

ControlHandler = Callable[[bytes], Awaitable[bytes | None]]


class ControlSocket:
    """Unix socket on which a helper process accepts connections from the daemon.

    `handler` returns the response to a message, or None to stop the process. It raises ValueError for an
    invalid message.
    """

    def __init__(self, path: Path, *, protocol: int, handler: ControlHandler) -> None:
        self._path = path
        self._protocol = protocol
        self._handler = handler
        self._lock = asyncio.Lock()
        self._stopped = asyncio.Event()

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Listen for the duration of the block, which should await `wait_stopped`.

        Raises OSError if another process is already listening on the path.
        """
        server = await self._start()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._stopped.set)
        try:
            yield
        finally:
            server.close()

    async def wait_stopped(self) -> None:
        """Wait for a stop message or SIGTERM."""
        await self._stopped.wait()

    async def _start(self) -> asyncio.Server:
        if self._path.exists():
            # A killed process leaves a stale socket, which is safe to remove if nothing listens on it.
            if await _is_listening(self._path):
                raise FileExistsError(17, "another instance is already running", str(self._path))
            self._path.unlink()
        listener = socket.socket(socket.AF_UNIX)
        old_umask = os.umask(0o177)  # owner-only access, because the socket carries keys
        try:
            listener.bind(str(self._path))
        finally:
            os.umask(old_umask)
        # Avoid start_unix_server, which unlinks the socket on close. The process must
        # unlink it last, because that allows a replacement to start.
        return await asyncio.start_server(self._serve, sock=listener)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            build = os.environ.get(BUILD_VARIABLE, "")
            hello = HelperHello(protocol=self._protocol, pid=os.getpid(), build=build)
            write_frame(writer, msgspec.msgpack.encode(hello))
            while True:
                request = await read_frame(reader)
                # The old and new daemon can both be connected during a restart.
                async with self._lock:
                    response = await self._handler(request)
                if response is None:
                    self._stopped.set()
                    return
                write_frame(writer, response)
                await writer.drain()
        except EOFError, ConnectionError, ValueError, msgspec.DecodeError:
            return
        finally:
            writer.close()


async def _is_listening(path: Path) -> bool:
    try:
        _, writer = await asyncio.open_unix_connection(str(path))
    except OSError:
        return False
    writer.close()
    return True
