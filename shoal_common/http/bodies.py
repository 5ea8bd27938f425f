"""Reading of HTTP message bodies, either streamed or buffered up to a size limit."""

from collections.abc import Awaitable, Callable

from shoal_common.api.errors import TooLarge
from shoal_common.http.connection import AsyncConnection
from shoal_common.http.protocol import FixedLength, Framing

CONTINUE_RESPONSE = b"HTTP/1.1 100 Continue\r\n\r\n"
"""Interim response to a request with `Expect: 100-continue`."""


async def read_body_chunk(connection: AsyncConnection, framing: Framing) -> bytes:
    """Return the next chunk of the body, or b"" at its end.

    Raises RemoteProtocolError if the connection closes early.
    """
    while not framing.done:
        if data := framing.consume(connection.buffer, eof=connection.eof):
            return data
        if not framing.done:
            await connection.fill()
    return b""


async def read_full_body(
    read_chunk: Callable[[], Awaitable[bytes]], *, max_bytes: int, description: str
) -> bytes:
    """Call `read_chunk` until the body ends, and return the concatenated chunks.

    Raises TooLarge, with `description` in the message, if the body exceeds `max_bytes`.
    """
    parts, size = [], 0
    while data := await read_chunk():
        size += len(data)
        if size > max_bytes:
            raise _make_too_large_error(description, max_bytes)
        parts.append(data)
    return b"".join(parts)


def check_content_length(framing: Framing, *, max_bytes: int, description: str) -> None:
    """Raise TooLarge if the declared Content-Length exceeds `max_bytes`, without reading the body."""
    if isinstance(framing, FixedLength) and framing.remaining > max_bytes:
        raise _make_too_large_error(description, max_bytes)


def _make_too_large_error(description: str, max_bytes: int) -> TooLarge:
    return TooLarge(f"{description} exceeds the limit of {max_bytes} bytes", limit=max_bytes)
