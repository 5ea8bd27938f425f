"""Non-blocking bidirectional copy between two connected sockets.

Small transfers use recv and send. A direction that fills the read buffer switches to splice(2), so that bulk
data stays in the kernel.
"""

import asyncio
import os
import socket
import struct
from collections.abc import Callable

_CHUNK_SIZE = 64 * 1024
_MAX_SPLICE_SIZE = 1024 * 1024
_SPLICE_FLAGS = os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)


async def copy_bidirectional(first: socket.socket, second: socket.socket) -> None:
    """Copy in both directions until both reach EOF, propagating half-closes.

    Raises OSError if a connection fails. Does not close the sockets.
    """
    finished = asyncio.get_running_loop().create_future()
    pumps: list[_Pump] = []

    def on_done(error: OSError | None) -> None:
        if finished.done():
            return
        if error is not None:
            finished.set_exception(error)
        elif all(pump.at_eof for pump in pumps):
            finished.set_result(None)

    pumps += (_Pump(first, second, on_done), _Pump(second, first, on_done))
    try:
        await finished
    finally:
        for pump in pumps:
            pump.stop()


def reset_on_close(*sockets: socket.socket) -> None:
    """Make close() send a TCP RST, so that the peer does not mistake a failure for a clean shutdown."""
    for sock in sockets:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)


class _Pump:
    """Copies one direction. Reads more only after all buffered data has been written."""

    def __init__(
        self, source: socket.socket, target: socket.socket, on_done: Callable[[OSError | None], None]
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._source, self._target = source, target
        self._on_done = on_done
        self._buffer = memoryview(b"")
        self._pipe: tuple[int, int] | None = None
        self._pipe_bytes = 0
        self._is_blocked = False
        """True while waiting for the target to become writable."""
        self.at_eof = False
        self._loop.add_reader(source.fileno(), self._run_step, self._read)

    def stop(self) -> None:
        """Stop copying and close the pipe."""
        self._loop.remove_reader(self._source.fileno())
        if self._is_blocked:
            self._loop.remove_writer(self._target.fileno())
        if self._pipe is not None:
            for fd in self._pipe:
                os.close(fd)
            self._pipe = None

    def _run_step(self, step: Callable[[], None]) -> None:
        """Run an I/O callback, and report any connection error."""
        try:
            step()
        except BlockingIOError, InterruptedError:
            return
        except OSError as error:
            self._on_done(error)

    def _read(self) -> None:
        """Read the available data and write it to the target."""
        if self._pipe is None:
            content = self._source.recv(_CHUNK_SIZE)
            self._buffer = memoryview(content)
            if len(content) == _CHUNK_SIZE:
                # A full buffer indicates a bulk transfer, so switch to splice.
                self._pipe = _open_pipe()
        else:
            self._pipe_bytes = os.splice(
                self._source.fileno(), self._pipe[1], _MAX_SPLICE_SIZE, flags=_SPLICE_FLAGS
            )
        if self._buffer or self._pipe_bytes:
            self._flush()
            return
        self._loop.remove_reader(self._source.fileno())
        # EOF: half-close only, because the other direction may still have data.
        self._target.shutdown(socket.SHUT_WR)
        self.at_eof = True
        self._on_done(None)

    def _flush(self) -> None:
        """Write the buffered data. If the target blocks, pause reading to apply backpressure."""
        try:
            while self._buffer:
                self._buffer = self._buffer[self._target.send(self._buffer) :]
            while self._pipe_bytes and self._pipe is not None:
                self._pipe_bytes -= os.splice(
                    self._pipe[0], self._target.fileno(), self._pipe_bytes, flags=_SPLICE_FLAGS
                )
        except BlockingIOError:
            if not self._is_blocked:
                self._is_blocked = True
                self._loop.remove_reader(self._source.fileno())
                self._loop.add_writer(self._target.fileno(), self._run_step, self._flush)
            return
        if self._is_blocked:
            self._is_blocked = False
            self._loop.remove_writer(self._target.fileno())
            self._loop.add_reader(self._source.fileno(), self._run_step, self._read)


def _open_pipe() -> tuple[int, int] | None:
    """Open a pipe. Return None if file descriptors are exhausted, so that the caller keeps using recv."""
    try:
        return os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return None
