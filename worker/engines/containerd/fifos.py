"""Non-blocking FIFO I/O for asyncio."""

import asyncio
import os
from collections.abc import Callable

_READ_SIZE = 64 << 10


async def read(fd: int) -> bytes:
    """Return the next available data, or empty bytes once all writers have closed the FIFO."""
    loop = asyncio.get_running_loop()
    while True:
        try:
            return os.read(fd, _READ_SIZE)
        except BlockingIOError:
            await _wait_ready(fd, loop.add_reader, loop.remove_reader)


async def write(fd: int, data: bytes) -> None:
    """Write all of `data`, waiting whenever the FIFO is full."""
    loop = asyncio.get_running_loop()
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:
            await _wait_ready(fd, loop.add_writer, loop.remove_writer)


async def _wait_ready(fd: int, register: Callable[..., None], unregister: Callable[[int], bool]) -> None:
    """Wait until the descriptor is readable or writable, depending on `register`."""
    ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    register(fd, lambda: None if ready.done() else ready.set_result(None))
    try:
        await ready
    finally:
        unregister(fd)
