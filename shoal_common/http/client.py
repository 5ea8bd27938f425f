"""Minimal asyncio HTTP/1.1 client for a single request and response.

Used by the engine client, by joining nodes and for requests to an external CA.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from shoal_common.http.bodies import read_body_chunk, read_full_body
from shoal_common.http.connection import AsyncConnection, PeerDisconnected
from shoal_common.http.protocol import (
    Headers,
    IncompleteBody,
    ResponseHead,
    consume_head,
    encode_head,
    get_response_framing,
    parse_response,
)


class HttpResponse(NamedTuple):
    """A fully buffered response."""

    status: int
    headers: Headers
    body: bytes


def encode_request(method: str, target: str, headers: Iterable[tuple[str, str]], body: bytes = b"") -> bytes:
    # Some servers reject a POST without Content-Length, even if it has no body.
    length = [("Content-Length", str(len(body)))] if body or method not in {"GET", "HEAD"} else []
    return encode_head(f"{method} {target} HTTP/1.1", [*headers, *length]) + body


async def read_response_head(
    connection: AsyncConnection, fill: Callable[[], Awaitable[bool]]
) -> ResponseHead | None:
    """Return the head of the final response, or None if the connection closes first.

    `fill` waits for more data, like `connection.fill`. Raises RemoteProtocolError.
    """
    while True:
        while (text := consume_head(connection.buffer)) is None:
            if not await fill():
                return None
        head = parse_response(text)
        # Skip interim responses such as 100 Continue. 101 is the final response to an upgrade.
        if head.status >= 200 or head.status == 101:
            return head


async def send_request(
    connection: AsyncConnection,
    method: str,
    target: str,
    *,
    headers: Iterable[tuple[str, str]],
    body: bytes = b"",
    max_bytes: int,
    truncate: bool = False,
) -> HttpResponse:
    """Send a request and return the buffered response.

    With `truncate`, an oversized or incomplete body is cut short instead of causing an error.

    Raises OSError if the connection closes early, TooLarge if the body exceeds `max_bytes`, or
    RemoteProtocolError.
    """
    with suppress(PeerDisconnected):  # reported below if there is no response
        connection.write(encode_request(method, target, headers, body))
    head = await read_response_head(connection, connection.fill)
    if head is None:
        raise connection.make_closed_error()
    framing = get_response_framing(head, method=method)
    read_chunk = partial(read_body_chunk, connection, framing)
    if truncate:
        return HttpResponse(head.status, head.headers, await _read_truncated(read_chunk, max_bytes))
    try:
        content = await read_full_body(read_chunk, max_bytes=max_bytes, description="response body")
    except IncompleteBody as error:
        raise connection.make_closed_error() from error
    return HttpResponse(head.status, head.headers, content)


async def _read_truncated(read_chunk: Callable[[], Awaitable[bytes]], max_bytes: int) -> bytes:
    content = b""
    with suppress(IncompleteBody):
        while len(content) < max_bytes and (chunk := await read_chunk()):
            content += chunk
    return content[:max_bytes]
