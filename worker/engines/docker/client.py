"""HTTP client for the Docker Engine API, over a Unix socket or TCP.

Connections to Docker's Unix socket are reused after a complete response, to save the setup cost on both
sides. Requests are never retried, because they may not be idempotent. The engine can be upgraded or replaced
at any time, so its version is fetched again after any failure or when response headers report a different
version.
"""

import asyncio
import socket
from collections.abc import AsyncGenerator, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

import msgspec

from shoal_common.api.errors import InvalidArgument, ShoalError
from shoal_common.http.client import encode_request, read_response_head
from shoal_common.http.connection import AsyncConnection, HangupMonitor
from shoal_common.http.protocol import RemoteProtocolError
from shoal_common.http.tls import TlsCodec
from worker.engines.docker.address import EngineAddress
from worker.engines.docker.responses import EngineDown, EngineResponse, StreamingResponse
from worker.engines.docker.versions import (
    DEFAULT_API_VERSION,
    LIBPOD_PREFIX,
    ApiVersion,
    EngineVersions,
    is_podman_response,
)
from worker.interfaces import EngineError

LIVENESS_TIMEOUT = 5.0
"""Seconds without a response before the engine is pinged. Also the timeout for that ping."""
_CONNECT_TIMEOUT = 5.0
_KEEPALIVE_OPTIONS = (
    (socket.TCP_KEEPIDLE, 15),
    (socket.TCP_KEEPINTVL, 5),
    (socket.TCP_KEEPCNT, 3),
    (socket.TCP_USER_TIMEOUT, 30_000),
)
"""TCP keepalive settings. Without them, an event stream from a dead host would block forever."""
MAX_IDLE_CONNECTIONS = 8
HeaderField = tuple[str, str]


class EngineClient:
    """Client for one engine, used for tasks, networks and proxied API requests."""

    def __init__(self, address: EngineAddress, *, liveness_timeout: float | None = LIVENESS_TIMEOUT) -> None:
        """With `liveness_timeout=None`, requests wait indefinitely and the caller must monitor the engine."""
        self.address = address
        self._liveness_timeout = liveness_timeout
        self._is_unresponsive = False
        """Set when a liveness check times out, so that later requests fail faster. Any response clears it."""
        self._hangups: HangupMonitor | None = None
        self._idle_connections: list[AsyncConnection] = []
        self._versions: EngineVersions | None = None
        """Cached versions, or None if they must be fetched again."""
        self._version_response: Mapping[str, Any] = {}
        """The `GET /version` body that `_versions` was parsed from."""
        self._server_header = ""
        """The `Server` header of that response."""
        self.last_versions: EngineVersions | None = None
        """The last known versions, for display while the engine is down."""

    def close(self) -> None:
        """Close the idle connections and the hangup watcher."""
        while self._idle_connections:
            self._idle_connections.pop().abort()
        if self._hangups is not None:
            self._hangups.close()
            self._hangups = None

    # -- requests --------------------------------------------------------------------------------------------
    async def request(
        self,
        method: str,
        path: str,
        *,
        query: str = "",
        json: object = None,
        client_version: ApiVersion = DEFAULT_API_VERSION,
    ) -> EngineResponse:
        """Send a request and return the buffered response, regardless of status. Raises EngineDown."""
        async with self.open_request(
            method, path, query=query, json=json, client_version=client_version
        ) as response:
            return await response.read_all()

    async def request_checked(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] = {},
        json: object = None,
        timeout: float | None = None,
    ) -> EngineResponse:
        """Send a request and return the buffered response. Raises EngineApiError on an error status.

        Raises EngineDown if the engine is unreachable or `timeout` seconds elapse.
        """
        try:
            async with asyncio.timeout(timeout):
                return self._raise_for_status(
                    await self.request(method, path, query=urlencode(query), json=json)
                )
        except TimeoutError as error:
            raise self.mark_down(f"request timed out after {timeout:g} s") from error

    @asynccontextmanager
    async def stream(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] = {},
        json: object = None,
        headers: Iterable[HeaderField] = (),
        client_version: ApiVersion = DEFAULT_API_VERSION,
    ) -> AsyncGenerator[StreamingResponse]:
        """Send a request and yield the streaming response.

        Exiting the block early closes the connection. Raises EngineApiError or EngineDown.
        """
        async with self.open_request(
            method, path, query=urlencode(query), json=json, headers=headers, client_version=client_version
        ) as response:
            if response.head.status >= 400:
                self._raise_for_status(await response.read_all())
            yield response

    async def ping(self) -> None:
        """Return when the engine responds, with any status. Raises EngineDown.

        Uses a new connection, because an older dockerd serves the existing ones while it shuts down.
        """
        connection = await self.connect()
        try:
            connection.write(encode_request("GET", "/_ping", [("Host", "docker")]))
            await self.read_response(connection, method="GET")
        finally:
            connection.abort()

    @asynccontextmanager
    async def open_request(
        self,
        method: str,
        path: str,
        *,
        query: str = "",
        json: object = None,
        headers: Iterable[HeaderField] = (),
        client_version: ApiVersion = DEFAULT_API_VERSION,
    ) -> AsyncGenerator[StreamingResponse]:
        """Send a request and yield the streaming response, regardless of status. Raises EngineDown.

        `client_version` is the API version of the client that will receive the response. The request uses the
        closest version that the engine supports.
        """
        version = (await self.get_versions()).clamp_version(client_version)
        target = path if path.startswith(LIBPOD_PREFIX) else f"/v{version}{path}"
        if query:
            target = f"{target}?{query}"
        body = b"" if json is None else msgspec.json.encode(json)
        if body:
            headers = [("Content-Type", "application/json"), *headers]
        async with self._send_request(method, target, headers=headers, body=body) as response:
            yield response

    @asynccontextmanager
    async def _send_request(
        self, method: str, target: str, *, headers: Iterable[HeaderField] = (), body: bytes = b""
    ) -> AsyncGenerator[StreamingResponse]:
        """Send a request without version negotiation and yield the response."""
        connection, response = await self.acquire_connection(), None
        try:
            connection.write(encode_request(method, target, [("Host", "docker"), *headers], body))
            response = await self.read_response(connection, method=method)
            yield response
        finally:
            self.release_connection(connection, response)

    def _raise_for_status(self, reply: EngineResponse) -> EngineResponse:
        """Raise the matching exception for an error response; otherwise return the response."""
        if reply.is_shutting_down:
            raise self.mark_down(reply.message)
        if not reply.ok:
            raise reply.error
        return reply

    # -- connections -----------------------------------------------------------------------------------------
    @property
    def reuses_connections(self) -> bool:
        """Whether connections are pooled. TCP connections are not, because they can die silently."""
        return bool(self.address.path)

    async def acquire_connection(self) -> AsyncConnection:
        """Return an idle connection, or open a new one. Raises EngineDown."""
        while self._idle_connections:
            # The engine may have closed the connection while it was idle.
            if (connection := self._idle_connections.pop()).is_idle:
                return connection
            connection.abort()
        return await self.connect()

    def release_connection(self, connection: AsyncConnection, response: StreamingResponse | None) -> None:
        """Return the connection to the pool if its response was fully read; otherwise close it."""
        if (
            response is not None
            and response.is_reusable
            and self.reuses_connections
            and len(self._idle_connections) < MAX_IDLE_CONNECTIONS
        ):
            self._idle_connections.append(connection)
        else:
            # Unread data would be parsed as the next response.
            connection.abort()

    async def connect(self) -> AsyncConnection:
        """Open a new connection. Raises EngineDown."""
        if self._hangups is None:
            self._hangups = HangupMonitor()
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT):
                return await self._dial(self._hangups)
        except TimeoutError as timeout_error:
            raise self.mark_down(f"connection timed out after {_CONNECT_TIMEOUT:g} s") from timeout_error
        except OSError as error:
            raise self.mark_down(f"{error.strerror or error}. Is the engine running?") from error

    async def is_local(self) -> bool:
        """Return True if the engine runs on this host. Raises EngineDown."""
        connection = await self.connect()
        try:
            # A TCP connection is local if both endpoints have the same address.
            return connection.is_unix or connection.sock.getsockname()[0] == connection.sock.getpeername()[0]
        finally:
            connection.abort()

    async def _dial(self, hangup_monitor: HangupMonitor) -> AsyncConnection:
        """Connect to the engine, with TLS if configured. TCP connections use keepalive."""
        loop, address = asyncio.get_running_loop(), self.address
        if address.path:
            _, connection = await loop.create_unix_connection(
                lambda: AsyncConnection(hangup_monitor), address.socket
            )
            return connection

        def make_protocol() -> AsyncConnection:
            if address.tls is None:
                return AsyncConnection(hangup_monitor)
            return AsyncConnection(
                hangup_monitor, tls=TlsCodec(address.tls, server_side=False, server_hostname=address.host)
            )

        _, connection = await loop.create_connection(make_protocol, address.host, address.port)
        connection.allow_half_close = False  # engines never half-close
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE_OPTIONS:
            connection.sock.setsockopt(socket.IPPROTO_TCP, option, value)
        return connection

    async def read_response(self, connection: AsyncConnection, *, method: str) -> StreamingResponse:
        """Wait for the response headers of a request that was already sent. Raises EngineDown."""
        try:
            head = await read_response_head(connection, partial(self._read_more, connection))
        except RemoteProtocolError as error:
            raise self.mark_down(f"invalid HTTP/1.1 response: {error}") from error
        if head is None:
            raise self.mark_down(self._describe_close(connection))
        self._is_unresponsive = False
        if self._versions is not None:
            expected = {"api-version": str(self._versions.max_api_version), "server": self._server_header}
            # Some responses, such as the one to an attach request, omit these headers.
            if any(head.headers.get(name) not in {"", value} for name, value in expected.items()):
                self.invalidate_versions()  # the engine was replaced
        return StreamingResponse(connection, head, method=method, make_error=self.mark_down)

    def _describe_close(self, connection: AsyncConnection) -> str:
        """Describe why the engine closed the connection without responding."""
        if connection.tls_failure is not None:
            return f"TLS: {connection.tls_failure[1]}"
        hint = (
            ". Check that the engine trusts cert.pem in DOCKER_CERT_PATH"
            if self.address.tls is not None
            else ""
        )
        return f"connection closed without a response{hint}"

    async def _read_more(self, connection: AsyncConnection) -> bool:
        """Wait for more response data.

        There is no deadline as long as the engine responds to pings. A hung engine accepts requests but never
        responds.
        """
        initial_size = len(connection.buffer)
        while len(connection.buffer) == initial_size:
            timeout = (
                self._liveness_timeout / 5
                if self._is_unresponsive and self._liveness_timeout
                else self._liveness_timeout
            )
            try:
                return await connection.fill(timeout=timeout)
            except TimeoutError:
                await self._check_liveness(timeout)
        return True  # data arrived during the liveness check

    async def _check_liveness(self, timeout: float | None) -> None:
        """Ping the engine, and raise EngineDown if it does not respond in time."""
        # The original connection is still waiting for its response.
        connection = await self.connect()
        try:
            connection.write(encode_request("GET", "/_ping", [("Host", "docker")]))
            await connection.fill(timeout=timeout)
            self._is_unresponsive = False
        except TimeoutError:
            self._is_unresponsive = True
            raise self.mark_down(f"ping timed out after {timeout:g} s") from None
        finally:
            connection.abort()

    def mark_down(self, cause: str) -> ShoalError:
        """Invalidate the cached versions and return an EngineDown error.

        The engine may come back as a different version.
        """
        self.invalidate_versions()
        return EngineDown(self.address.text, cause)

    # -- versions --------------------------------------------------------------------------------------------
    async def get_versions(self) -> EngineVersions:
        """Return the engine's versions, fetching them unless they are cached. Raises EngineDown."""
        if self._versions is None:
            # Only the ping response includes the builder version.
            async with self._send_request("GET", "/_ping") as response:
                ping_headers = (await response.read_all()).headers
            async with self._send_request("GET", "/version") as response:
                reply = await response.read_all()
            self._versions = self.last_versions = self._parse_versions(
                reply, builder=ping_headers.get("builder-version")
            )
            self._version_response, self._server_header = reply.json(), reply.headers.get("server")
        return self._versions

    async def get_version_response(self) -> Mapping[str, Any]:
        """Return the `GET /version` body cached by `get_versions`. Raises EngineDown.

        dockerd spawns two subprocesses for each such request.
        """
        await self.get_versions()
        return self._version_response

    def _parse_versions(self, reply: EngineResponse, *, builder: str) -> EngineVersions:
        """Parse a `GET /version` response. Raises EngineDown if the server is not an engine."""
        if not reply.ok:
            hint = ". Set DOCKER_TLS_VERIFY=1 and DOCKER_CERT_PATH" if "HTTPS" in reply.message else ""
            raise self.mark_down(f"version request failed: {reply.message}{hint}")
        try:
            body = reply.json()
            newest = ApiVersion.parse(body["ApiVersion"])
            oldest = ApiVersion.parse(body.get("MinAPIVersion") or body["ApiVersion"])
        except (EngineError, InvalidArgument, KeyError, TypeError) as error:
            raise self.mark_down("the server does not implement the Docker Engine API") from error
        return EngineVersions(
            max_api_version=newest,
            min_api_version=oldest,
            release=body.get("Version", ""),
            arch=body.get("Arch", ""),
            builder=builder,
            is_podman=is_podman_response(body),
        )

    def invalidate_versions(self) -> None:
        """Discard the cached versions, because the engine may have been upgraded."""
        self._versions = None


def quote_path_segment(name: str) -> str:
    """Percent-encode `name` as a single URL path segment."""
    return quote(name, safe="")
