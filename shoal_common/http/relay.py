"""Relaying of HTTP bodies and hijacked streams between two connections.

Small chunks are copied in user space. Bulk transfers switch to zero-copy splice(2) through a pipe, unless
either side uses TLS.

Waking up costs more than moving the bytes, and Docker writes at most 32 KiB or one log line at a time. A
bulk transfer therefore pauses for a fraction of a millisecond after each read, so that writes accumulate.
"""

import asyncio
import fcntl
import os
import select
import socket
import time
from contextlib import ExitStack, suppress

from shoal_common.http.connection import AsyncConnection, PeerDisconnected
from shoal_common.http.protocol import FixedLength, UntilEof

SPLICE_THRESHOLD = 16 * 1024
"""This many bytes trigger splice(2), which takes a dozen system calls to set up."""
TARGET_READ_SIZE = 128 * 1024
"""The amount that should accumulate during a pause. The writer of a Unix socket blocks at 208 KiB."""
MIN_PAUSE_NS, MAX_PAUSE_NS = 10_000, 400_000
_PIPE_SIZE = 1 << 20
"""The largest pipe size allowed without privileges. Data accumulates only while the sink is slow."""
_SO_SNDBUFFORCE = 32
"""Like SO_SNDBUF, but not capped by `net.core.wmem_max`. Requires CAP_NET_ADMIN."""
_SPLICE_FLAGS = os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK


async def relay_body(
    source: AsyncConnection,
    sink: AsyncConnection,
    framing: FixedLength | UntilEof,
    *,
    is_interactive: bool = False,
) -> None:
    """Copy a body from `source` to `sink`, with backpressure.

    With `is_interactive`, the source may be waiting for a reply, so small writes never start a pause.
    Raises PeerDisconnected if the sink disconnects, or IncompleteBody if the source closes early.
    """
    can_splice = source.is_unencrypted and sink.is_unencrypted
    copied = 0
    while not framing.done:
        chunk = framing.consume(source.buffer, eof=source.eof)
        if not chunk:
            if not framing.done:
                await source.fill()
            continue
        copied = len(chunk) if is_interactive else copied + len(chunk)
        if copied < SPLICE_THRESHOLD or not can_splice or source.eof or framing.done:
            await sink.send(chunk)
            continue
        # Bulk transfer: flush the buffered data, then splice the rest.
        source.pause_reading()
        await sink.send(chunk)
        await sink.flush()
        copied = 0
        with suppress(DescriptorsExhausted):
            await _Splice(framing, is_interactive=is_interactive).run(source, sink)


def adjust_pause(pause_ns: int, read_size: int) -> int:
    """Return the next pause, given how much accumulated during the last one.

    A fixed pause would limit the throughput. It grows slowly, because the writer may have been preempted.
    """
    factor = min(1.25, TARGET_READ_SIZE / read_size)
    return max(MIN_PAUSE_NS, min(MAX_PAUSE_NS, int(pause_ns * factor)))


class DescriptorsExhausted(Exception):
    """The process has reached its open file limit."""


class _Splice:
    """One-way splice(2) loop that drains the pipe completely before each read.

    It waits for the source, the sink or the end of a pause. A dedicated epoll instance makes switching
    between them cheaper than the event loop would, whose timers also round to milliseconds. The socket
    descriptors are duplicated because the transports may close theirs at any time.
    """

    def __init__(self, framing: FixedLength | UntilEof, *, is_interactive: bool) -> None:
        self._framing = framing
        self._min_read_for_pause = SPLICE_THRESHOLD if is_interactive else 0
        self._pause_ns = MAX_PAUSE_NS // 4
        self._read_size = 0
        self._buffered = 0
        """Bytes in the pipe."""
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
                self._timer = os.timerfd_create(time.CLOCK_MONOTONIC, flags=os.TFD_CLOEXEC)
                cleanup.callback(os.close, self._timer)
            except OSError as error:
                raise DescriptorsExhausted from error
            try:
                fcntl.fcntl(self._pipe_write, fcntl.F_SETPIPE_SZ, _PIPE_SIZE)
            except OSError:
                # A smaller pipe also works, but with pauses its size would limit the throughput.
                self._min_read_for_pause = _PIPE_SIZE
            # Unlike TCP, a Unix socket does not grow its buffer, so the sink would block every 200 KiB.
            if sink.is_unix:
                with suppress(OSError):
                    sink.sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, _PIPE_SIZE)
            self._awaited = self._source
            self._epoll.register(self._source, select.EPOLLIN)
            loop.add_reader(self._epoll.fileno(), self._on_ready)
            cleanup.callback(loop.remove_reader, self._epoll.fileno())
            await self._done

    def _on_ready(self) -> None:
        """Handle readiness of the sink if the pipe has data, or else of the source or the timer."""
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
            self._wait_for(self._sink if self._buffered else self._source)
        except OSError as error:
            self._done.set_exception(PeerDisconnected(*error.args))
        else:
            if self._framing.done:
                self._done.set_result(None)
            elif self._read_size < self._min_read_for_pause:
                self._wait_for(self._source)
            else:
                os.timerfd_settime_ns(self._timer, initial=self._pause_ns)  # also clears the last expiration
                self._wait_for(self._timer)

    def _fill_pipe(self) -> bool:
        """Splice from the source into the pipe. Return False on EOF or error. Raises BlockingIOError."""
        try:
            self._buffered = self._read_size = os.splice(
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
        if self._buffered and self._awaited == self._timer:
            self._pause_ns = adjust_pause(self._pause_ns, self._buffered)
        return self._buffered > 0

    def _wait_for(self, descriptor: int) -> None:
        if descriptor != self._awaited:
            self._epoll.unregister(self._awaited)
            self._epoll.register(descriptor, select.EPOLLOUT if descriptor == self._sink else select.EPOLLIN)
            self._awaited = descriptor
