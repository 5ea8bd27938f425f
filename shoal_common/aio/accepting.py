"""Cancellation-safe socket accept.

A canceled `loop.sock_accept` can leak a connection that it has already accepted.
"""

import asyncio
import socket
from contextlib import suppress
from typing import Any


async def accept(listener: socket.socket) -> tuple[socket.socket, Any]:
    """Accept a connection and return it with the peer address. Raises OSError.

    On cancellation, the connection stays in the listen backlog.
    """
    while True:
        try:
            connection, address = listener.accept()
        except BlockingIOError:
            await wait_readable(listener)
        else:
            connection.setblocking(False)
            return connection, address


async def wait_readable(*sockets: socket.socket) -> None:
    """Wait until any of the sockets is readable."""
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    for sock in sockets:
        loop.add_reader(sock, ready.set)
    try:
        await ready.wait()
    finally:
        for sock in sockets:
            with suppress(ValueError):  # Its owner has removed the reader and closed it.
                loop.remove_reader(sock)
