"""Event loop for processes that use gRPC: uvloop with a workaround for lost wakeups.

The grpc.aio poller thread queues each event and writes one byte to a socket pair. The reader handles all
queued events but consumes only one byte per loop iteration. The socket pair fills at about 280 bytes, for
example after a 0.3 s pause with a thousand nodes. The thread then blocks and delivers only one event per
iteration, so connections respond to pings but otherwise stall for a minute. This loop drains all pending
bytes on each wakeup.
"""

import asyncio
import functools
import socket
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import uvloop


class RpcLoop(uvloop.Loop):
    """Event loop that wraps the reader callback of gRPC's wakeup socket.

    If `patched_readers` stays 0, gRPC's internals have changed.
    """

    def __init__(self) -> None:
        super().__init__()
        self.patched_readers = 0

    def add_reader[*Arguments](
        self, fd: Any, callback: Callable[[*Arguments], Any], *args: *Arguments
    ) -> None:
        if isinstance(fd, socket.socket) and _is_grpc_poller(callback):
            self.patched_readers += 1
            super().add_reader(fd, functools.partial(_drain_wakeups, fd, callback), *args)
        else:
            super().add_reader(fd, callback, *args)


def run[Result](main: Coroutine[Any, Any, Result]) -> Result:
    with asyncio.Runner(loop_factory=RpcLoop) as runner:
        return runner.run(main)


def _is_grpc_poller(callback: Callable[..., Any]) -> bool:
    handler = callback.func if isinstance(callback, functools.partial) else callback
    # The gRPC completion queue method that reads the socket pair.
    return getattr(handler, "__name__", "") == "_handle_events"


def _drain_wakeups(sock: socket.socket, callback: Callable[..., Any], *args: Any) -> None:
    with suppress(BlockingIOError):
        if (pending := len(sock.recv(4096, socket.MSG_PEEK))) > 1:
            # Leave one byte for gRPC's reader.
            sock.recv(pending - 1)
    callback(*args)
