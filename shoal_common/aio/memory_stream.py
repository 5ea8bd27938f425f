"""In-memory `ByteStream` pair with a bounded buffer in each direction."""

import asyncio
from collections.abc import Callable

from shoal_common.aio.watched_value import WatchedValue


class _Pipe:
    """One direction of a stream pair, with its unread data."""

    def __init__(self) -> None:
        self.chunks: list[bytes] = []
        """Kept apart, so that a reader that keeps up gets each one without a copy."""
        self.size = 0
        self.at_eof = False
        self.on_reader_close: Callable[[], None] | None = None
        """Writer's callback, called when the reading end closes."""
        self.is_reader_closed = False
        self.changes = WatchedValue(0)

    def notify(self) -> None:
        self.changes.set(self.changes.value + 1)

    async def wait(self) -> None:
        await self.changes.wait_change(self.changes.revision)


class MemoryStream:
    """One end of an in-memory stream pair."""

    def __init__(self, inbound: _Pipe, outbound: _Pipe, buffer_size: int) -> None:
        self._inbound, self._outbound, self._buffer_size = inbound, outbound, buffer_size

    async def read(self) -> bytes:
        pipe = self._inbound
        while not (pipe.size or pipe.at_eof):
            await pipe.wait()
        data = b"".join(pipe.chunks)
        pipe.chunks, pipe.size = [], 0
        pipe.notify()
        return data

    async def send(self, data: bytes) -> None:
        pipe = self._outbound
        pipe.chunks.append(bytes(data))
        pipe.size += len(data)
        pipe.notify()
        while pipe.size > self._buffer_size and not pipe.is_reader_closed:
            await pipe.wait()
        if pipe.is_reader_closed:
            raise ConnectionError("stream closed by peer")

    def write_eof(self) -> None:
        self._outbound.at_eof = True
        self._outbound.notify()

    def on_peer_close(self, callback: Callable[[], None] | None) -> None:
        self._outbound.on_reader_close = callback
        if callback is not None and self._outbound.is_reader_closed:
            callback()

    def close(self) -> None:
        pipe = self._inbound
        if not pipe.is_reader_closed:
            pipe.is_reader_closed = True
            pipe.notify()
            self.write_eof()
            if pipe.on_reader_close is not None:
                asyncio.get_running_loop().call_soon(pipe.on_reader_close)


def memory_stream_pair(buffer_size: int = 1 << 16) -> tuple[MemoryStream, MemoryStream]:
    forward, reverse = _Pipe(), _Pipe()
    return MemoryStream(reverse, forward, buffer_size), MemoryStream(forward, reverse, buffer_size)
