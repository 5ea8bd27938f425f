"""Asynchronous client for the daemon API over a Unix socket, TLS or SSH.

The CLI's client is synchronous, which does not scale to a server with hundreds of streams, so only its dialer
is reused. Up to four idle connections are pooled, because each new SSH connection requires a login.
"""

import asyncio
import json
import re
import socket
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from shoal.client.connection.client import Client, create_tls_context
from shoal.client.connection.endpoint import Endpoint
from shoal.client.errors import CliError
from shoal_common.http.bodies import read_body_chunk, read_full_body
from shoal_common.http.client import encode_request, read_response_head
from shoal_common.http.connection import AsyncConnection, PeerDisconnected
from shoal_common.http.protocol import IncompleteBody, RemoteProtocolError, ResponseHead, get_response_framing
from shoal_common.http.tls import TlsCodec

MAX_RESPONSE_BYTES = 256 * 1024 * 1024
"""Size limit for a fully buffered response."""
POOL_SIZE = 4
"""Maximum number of idle connections."""
_RPC_PREFIX = re.compile(r"rpc error: code = \w+ desc = ")
"""Only Docker's clients need it."""


class DaemonError(Exception):
    """An error response from the daemon."""

    def __init__(self, status: int, message: str, code: str = "") -> None:
        self.status, self.message, self.code = status, _RPC_PREFIX.sub("", message), code
        super().__init__(self.message)


class StreamingResponse:
    """An HTTP response whose body is read incrementally.

    After a 101 upgrade, `connection` is a bidirectional byte stream.
    """

    def __init__(
        self,
        connection: AsyncConnection,
        head: ResponseHead,
        *,
        method: str,
        release: Callable[[AsyncConnection], None],
    ) -> None:
        """`release` is called with the connection if it can be reused."""
        self.connection, self.head = connection, head
        self._framing, self._release = get_response_framing(head, method=method), release

    async def iter_chunks(self) -> AsyncGenerator[bytes]:
        """Yield body chunks as they arrive. Raises OSError if the body is truncated."""
        try:
            while chunk := await read_body_chunk(self.connection, self._framing):
                yield chunk
        except IncompleteBody as error:
            raise self.connection.make_closed_error() from error

    async def read_all(self) -> bytes:
        read_chunk = partial(read_body_chunk, self.connection, self._framing)
        try:
            return await read_full_body(read_chunk, max_bytes=MAX_RESPONSE_BYTES, description="response body")
        except IncompleteBody as error:
            raise self.connection.make_closed_error() from error

    def close(self) -> None:
        """Return the connection to the pool if it is reusable, or else abort it."""
        # An upgraded connection cannot carry further HTTP requests.
        must_close = self.head.status == 101 or "close" in self.head.headers.get_tokens("connection")
        if self._framing.done and not must_close:
            self._release(self.connection)
        else:
            self.connection.abort()


class DaemonClient:
    """API client for one daemon endpoint, with a connection pool."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self._client = Client(endpoint)
        self._tls = None if endpoint.tls is None else create_tls_context(endpoint.tls)
        self._idle_connections: list[AsyncConnection] = []
        self._is_closed = False

    def close(self) -> None:
        """Close idle connections now, and active ones when their responses finish."""
        self._is_closed = True
        while self._idle_connections:
            self._idle_connections.pop().abort()

    async def open(
        self, method: str, target: str, *, headers: Iterable[tuple[str, str]] = (), body: bytes = b""
    ) -> StreamingResponse:
        """Send a request and return the response once its headers arrive, regardless of status.

        The caller must close the response. Raises CliError if the daemon is unreachable. Only GET requests
        use pooled connections, because they are safe to retry if the connection is stale.
        """
        defaults = (("Host", self.endpoint.host_header), ("User-Agent", "shoal-console"))
        request = encode_request(method, target, (*defaults, *self.endpoint.headers, *headers), body)
        if method == "GET" and self._idle_connections:
            with suppress(CliError):  # stale pooled connection
                return await self._exchange(self._idle_connections.pop(), method, request)
        return await self._exchange(await self._connect(), method, request)

    async def _exchange(self, connection: AsyncConnection, method: str, request: bytes) -> StreamingResponse:
        try:
            with suppress(PeerDisconnected):  # the daemon may have responded before closing the connection
                connection.write(request)
            head = await read_response_head(connection, connection.fill)
            if head is None:
                raise connection.make_closed_error()
            return StreamingResponse(connection, head, method=method, release=self._release)
        except (OSError, RemoteProtocolError) as error:
            connection.abort()
            raise self._client.connection_error(error) from error
        except BaseException:
            # Abort on cancellation as well, or the next request would read this request's response.
            connection.abort()
            raise

    def _release(self, connection: AsyncConnection) -> None:
        # Leftover bytes would be parsed as the next response.
        if self._is_closed or connection.eof or connection.buffer or len(self._idle_connections) >= POOL_SIZE:
            connection.abort()
        else:
            self._idle_connections.append(connection)

    async def stream(
        self, method: str, target: str, *, headers: Iterable[tuple[str, str]] = (), body: Any = None
    ) -> StreamingResponse:
        """Like `open`, but sends `body` as JSON and raises DaemonError for an error status."""
        if body is None:
            response = await self.open(method, target, headers=headers)
        else:
            json_headers = (("Content-Type", "application/json"), *headers)
            response = await self.open(method, target, headers=json_headers, body=json.dumps(body).encode())
        head = response.head
        if head.status < 400:
            return response
        try:
            error_body = await response.read_all()
        finally:
            response.close()
        message = parse_error_message(error_body) or f"HTTP {head.status} {head.reason}"
        raise DaemonError(head.status, message, _parse_error_code(error_body))

    async def request_json(self, method: str, target: str, body: Any = None) -> Any:
        """Send a request and return the decoded JSON response, or None if the body is empty.

        Raises DaemonError or CliError.
        """
        response = await self.stream(method, target, body=body)
        try:
            raw = await response.read_all()
        finally:
            response.close()
        return json.loads(raw) if raw.strip() else None

    async def explain_interruption(self) -> DaemonError:
        """Return the cause of a broken stream. The daemon closes streams when a user's access is revoked."""
        try:
            await self.request_json("GET", "/shoal/whoami")
        except DaemonError as error:
            if error.status in (401, 403):
                return error
        except CliError, OSError:
            pass
        return DaemonError(502, "The connection to the daemon was interrupted.")

    async def _connect(self) -> AsyncConnection:
        """Connect using the CLI's blocking dialer in a worker thread."""
        dial_future = asyncio.get_running_loop().run_in_executor(None, partial(self._client.dial, timeout=10))
        try:
            # Unlike a direct await, `asyncio.wait` does not propagate cancellation to the future.
            await asyncio.wait([dial_future])
        except asyncio.CancelledError:
            # The thread cannot be interrupted, so close its socket when it finishes.
            dial_future.add_done_callback(_close_dialed_socket)
            raise
        sock = dial_future.result()
        sock.setblocking(False)
        codec = None
        if self._tls is not None:
            codec = TlsCodec(self._tls, server_side=False, server_hostname=self.endpoint.host)
        _, connection = await asyncio.get_running_loop().create_connection(
            lambda: AsyncConnection(tls=codec), sock=sock
        )
        try:
            await connection.wait_for_handshake()
        except OSError as error:
            connection.abort()
            raise self._client.connection_error(error) from error
        except BaseException:
            connection.abort()
            raise
        return connection


def _close_dialed_socket(dial_future: asyncio.Future[socket.socket]) -> None:
    if dial_future.exception() is None:
        dial_future.result().close()


def _parse_error_code(body: bytes) -> str:
    try:
        return str(json.loads(body)["code"])
    except ValueError, KeyError, TypeError:
        return ""


def parse_error_message(body: bytes) -> str:
    """Extract the message from an error response body."""
    try:
        return str(json.loads(body)["message"])
    except ValueError, KeyError, TypeError:
        return body.decode("utf-8", "replace").strip()
