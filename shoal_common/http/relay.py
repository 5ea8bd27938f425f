"""Relaying of HTTP bodies and hijacked streams between two connections.

Small chunks are copied in user space. Bulk transfers switch to zero-copy splice(2) through a pipe, unless
either side uses TLS.
"""

import asyncio
import fcntl
import os
import select
import socket
from contextlib import ExitStack, suppress

from shoal_common.http.connection import AsyncConnection, PeerDisconnected
from shoal_common.http.protocol import FixedLength, UntilEof

SPLICE_THRESHOLD = 16 * 1024
"""A chunk of at least this size triggers splice(2), which takes ten system calls to set up."""
_PIPE_SIZE = 1 << 20
"""The largest pipe size allowed without privileges. Data accumulates only while the sink is slow."""
_SO_SNDBUFFORCE = 32
"""Like SO_SNDBUF, but not capped by `net.core.wmem_max`. Requires CAP_NET_ADMIN."""
_SPLICE_FLAGS = os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK


async def relay_body(source: AsyncConnection, sink: AsyncConnection, framing: FixedLength | UntilEof) -> None:
    """Copy a body from `source` to `sink`, with backpressure.

    Raises PeerDisconnected if the sink disconnects, or IncompleteBody if the source closes early.
    """
    can_splice = source.is_unencrypted and sink.is_unencrypted
    while not framing.done:
        chunk = framing.consume(source.buffer, eof=source.eof)
        if not chunk:
            if not framing.done:
                await source.fill()
            continue
        if len(chunk) < SPLICE_THRESHOLD or not can_splice or source.eof or framing.done:
            await sink.send(chunk)
            continue
        # Bulk transfer: flush the buffered data, then splice the rest.
        source.pause_reading()
        await sink.send(chunk)
        await sink.flush()
        with suppress(DescriptorsExhausted):
            await _Splice(framing).run(source, sink)


class DescriptorsExhausted(Exception):
    """The process has reached its open file limit."""


class _Splice:
    """One-way splice(2) loop that drains the pipe completely before each read.

    With a slow sink, it often alternates between waiting for the source and the sink. A dedicated epoll
    instance makes that cheaper than the event loop would. The socket descriptors are duplicated because the
    transports may close theirs at any time.
    """

    def __init__(self, framing: FixedLength | UntilEof) -> None:
        self._framing = framing
        self._buffered = 0
        """Bytes in the pipe."""
        self._waiting_for_sink = False
        self._done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def run(self, source: AsyncConnection, sink: AsyncConnection) -> None:
        """Splice until the body ends or the source closes or fails, which its connection then detects.

        Raises PeerDisconnected or DescriptorsExhausted.
        """
        loop = asyncio.get_running_loop()
        with ExitStack() as cleanup:
            try:
                self._epoll = cleanup.enter_context(select.epoll())
                self._pipe_read, self._pipe_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
                cleanup.callback(os.close, self._pipe_read)
                cleanup.callback(os.close, self._pipe_write)
                self._source = os.dup(source.sock.fileno())
                cleanup.callback(os.close, self._source)
                self._sink = os.dup(sink.sock.fileno())
                cleanup.callback(os.close, self._sink)
            except OSError as error:
                raise DescriptorsExhausted from error
            with suppress(OSError):  # a smaller pipe also works
                fcntl.fcntl(self._pipe_write, fcntl.F_SETPIPE_SZ, _PIPE_SIZE)
            # Unlike TCP, a Unix socket does not grow its buffer, so the sink would block every 200 KiB.
            if sink.is_unix:
                with suppress(OSError):
                    sink.sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _PIPE_SIZE)
            self._epoll.register(self._source, select.EPOLLIN)
            loop.add_reader(self._epoll.fileno(), self._on_ready)
            cleanup.callback(loop.remove_reader, self._epoll.fileno())
            await self._done

    def _on_ready(self) -> None:
        """Handle readiness of the sink if the pipe has data, or of the source otherwise."""
        if self._done.done():
            return
        try:
            if not self._buffered and not self._fill_pipe():
                self._done.set_result(None)
                return
            while self._buffered:
                self._buffered -= os.splice(self._pipe_read, self._sink, self._buffered, flags=_SPLICE_FLAGS)
        except BlockingIOError:
            # Either side can block. If the pipe has data, it was the sink.
            self._set_waiting_for_sink(self._buffered > 0)
        except OSError as error:
            self._done.set_exception(PeerDisconnected(*error.args))
        else:
            self._set_waiting_for_sink(False)
            if self._framing.done:
                self._done.set_result(None)

    def _fill_pipe(self) -> bool:
        """Splice from the source into the pipe. Return False on EOF or error. Raises BlockingIOError."""
        try:
            self._buffered = os.splice(
                self._source,
                self._pipe_write,
                min(self._framing.max_remaining, _PIPE_SIZE),
                flags=_SPLICE_FLAGS,
            )
        except BlockingIOError:
            raise
        except OSError:
            return False
        self._framing.advance(self._buffered)
        return self._buffered > 0

    def _set_waiting_for_sink(self, waiting: bool) -> None:
        if waiting is self._waiting_for_sink:
            return
        self._waiting_for_sink = waiting
        if waiting:
            self._epoll.unregister(self._source)
            self._epoll.register(self._sink, select.EPOLLOUT)
        else:
            self._epoll.unregister(self._sink)
            self._epoll.register(self._source, select.EPOLLIN)
