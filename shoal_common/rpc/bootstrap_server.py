"""HTTPS server for the endpoints defined in `bootstrap`. Runs on managers.

Each connection carries one request, or is upgraded to the framed transport (`framed_transport`). Join
attempts and pending connections are limited per source address (`join_rate_limit`, `pending_connections`).
"""

import asyncio
import logging
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from email.utils import formatdate
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.api.contracts import IssuedCertificate, JoinedNode, NodeJoinRequest, WireGuardAssignment
from shoal_common.api.errors import Internal, InvalidArgument, ShoalError, TooLarge
from shoal_common.api.specs import SECOND
from shoal_common.http.bodies import CONTINUE_RESPONSE, check_content_length, read_body_chunk, read_full_body
from shoal_common.http.connection import AsyncConnection, PeerDisconnected
from shoal_common.http.protocol import (
    RemoteProtocolError,
    consume_head,
    encode_head,
    get_reason_phrase,
    get_request_framing,
    parse_request,
)
from shoal_common.http.tls import TlsCodec
from shoal_common.rpc.bootstrap import BOOTSTRAP_PORT_OFFSET, error_to_response
from shoal_common.rpc.expired_renewal import ExpiredRenewalRequest
from shoal_common.rpc.framed_server import FramedServer
from shoal_common.rpc.framed_transport import UPGRADE_PROTOCOL
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.join_rate_limit import JoinRateLimiter
from shoal_common.rpc.pending_connections import MAX_PENDING_PER_ADDRESS, REQUEST_TIMEOUT, PendingConnections
from shoal_common.rpc.tls import load_identity
from shoal_common.rpc.wireguard_rejoin import WireGuardRejoinRequest

log = logging.getLogger(__name__)


MAX_HEAD = 16 * 1024
MAX_BODY = 64 * 1024
_BACKLOG = 4096
"""Listen backlog, at the usual kernel maximum because all nodes may reconnect together. On overflow the port
looks firewalled, and sessions fall back to gRPC.
"""
_HANDSHAKE_READ_SIZE = 64 * 1024
_HANDSHAKE_THREADS = 2

_HTTP_STATUS = {
    "invalid": 400,
    "precondition": 400,
    "unauthorized": 401,
    "removed": 401,
    "fenced": 403,
    "forbidden": 403,
    "not_found": 404,
    "conflict": 409,
    "too_large": 413,
    "unavailable": 503,
    "no_leader": 503,
}


class _Request(NamedTuple):
    method: str
    path: str
    body: bytes
    source: str
    """Client IP address, or "" on the Unix socket."""
    upgrade: str = ""
    """Value of the `Upgrade` header."""


class _Response(NamedTuple):
    status: int
    body: bytes
    content_type: str = "application/json"
    headers: tuple[tuple[str, str], ...] = ()


_Handler = Callable[[_Request], Awaitable[_Response]]


def _create_listener(host: str, port: int) -> socket.socket:
    """Create a listening socket. As with the RPC port, `0.0.0.0` is dual-stack if the host supports it."""
    if host in ("0.0.0.0", "::") and socket.has_dualstack_ipv6():
        try:
            return socket.create_server(
                ("::", port), family=socket.AF_INET6, backlog=_BACKLOG, dualstack_ipv6=True
            )
        except OSError:
            # IPv6 may be disabled. Fall back to IPv4 unless IPv6 was requested explicitly.
            if host == "::":
                raise
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=_BACKLOG)


class WireGuardHandler(Protocol):
    """Backend of the `/wireguard` endpoints."""

    def describe(self) -> WireGuardAssignment: ...
    async def rejoin(self, request: WireGuardRejoinRequest) -> WireGuardAssignment: ...


class BootstrapServer:
    """Serves the bootstrap endpoints and framed transport upgrades."""

    def __init__(
        self,
        *,
        identity: Callable[[], Identity],
        join: Callable[[NodeJoinRequest], Awaitable[JoinedNode]],
        renew: Callable[[ExpiredRenewalRequest], Awaitable[IssuedCertificate]],
        clock: Clock,
        request_timeout: float = REQUEST_TIMEOUT,
        max_pending_per_address: int = MAX_PENDING_PER_ADDRESS,
        framed_server: FramedServer | None = None,
        wireguard: WireGuardHandler | None = None,
    ) -> None:
        """`request_timeout` is the time allowed to receive a complete request, in seconds."""
        self._identity = identity
        self._request_timeout = request_timeout
        self._max_pending_per_address = max_pending_per_address
        self._join_node = join
        self._renew = renew
        self._clock = clock
        self._framed_server = framed_server
        self._rate_limiter = JoinRateLimiter()
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._loaded_identity: Identity | None = None
        self._handshake_executor = ThreadPoolExecutor(_HANDSHAKE_THREADS, thread_name_prefix="handshake")
        self._listeners: list[socket.socket] = []
        self._wireguard = wireguard
        self._routes: Mapping[str, Mapping[str, _Handler]] = {
            "/ca": {"GET": self._handle_ca},
            "/join": {"POST": self._handle_join},
            "/renew": {"POST": self._handle_renew},
        }
        if wireguard is not None:
            self._routes = {
                **self._routes,
                "/wireguard": {
                    "GET": partial(self._handle_wireguard_mesh, wireguard),
                    "POST": partial(self._handle_wireguard_rejoin, wireguard),
                },
            }

    async def start(self, host: str, port: int) -> int:
        """Bind the listener for `run` and return its port. Raises OSError if the port is in use."""
        self.reload()
        try:
            listener = _create_listener(host, port)
        except OSError as error:
            hint = (
                f"This is the join port (the --listen-addr port plus {BOOTSTRAP_PORT_OFFSET}). Stop the "
                "process that is using it, or choose a different --listen-addr"
            )
            raise OSError(
                f"cannot listen on {host}:{port}: {os.strerror(error.errno or 0)}. {hint}"
            ) from error
        self._listeners.append(listener)
        return int(listener.getsockname()[1])

    def listen_locally(self, path: Path) -> None:
        """Also bind a Unix socket, for the local node's session. On failure, that session uses gRPC."""
        try:
            path.unlink(missing_ok=True)
            self._listeners.append(socket.create_server(str(path), family=socket.AF_UNIX))
        except OSError as error:
            log.warning("cannot listen on %s: %s", path, error)

    async def run(self) -> None:
        """Serve requests until cancelled."""
        assert self._listeners, "start() must be called first"
        async with asyncio.TaskGroup() as task_group:
            for listener in self._listeners:
                listener.setblocking(False)
                pending = PendingConnections(
                    partial(self._handle_connection, task_group),
                    request_timeout=self._request_timeout,
                    max_per_address=self._max_pending_per_address,
                )
                task_group.create_task(pending.run(listener))

    async def stop(self) -> None:
        for listener in self._listeners:
            listener.close()
        self._handshake_executor.shutdown(wait=False, cancel_futures=True)

    def reload(self) -> None:
        """Reload the TLS identity and trusted roots. Called after each certificate renewal."""
        current = self._identity()
        # Existing connections keep their original context.
        if current is not self._loaded_identity:
            self._context = _create_tls_context(current)
            self._loaded_identity = current

    # -- connection handling ---------------------------------------------------------------------------------
    async def _handle_connection(self, task_group: asyncio.TaskGroup, sock: socket.socket) -> None:
        """Read one request and spawn its handler in `task_group`, outside the request timeout."""
        try:
            tls, buffered = await self._tls_handshake(sock)
        except BaseException:
            # No connection object owns the socket yet.
            sock.close()
            raise
        _, connection = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: AsyncConnection(tls=tls), sock
        )
        # Request data may have arrived with the last handshake message.
        connection.buffer += buffered
        request = None
        try:
            request = await self._receive_request(connection)
        except OSError:  # client disconnected
            pass
        except Exception:  # must not crash the manager
            log.exception("failed to handle a connection on the join port")
        finally:
            # Also covers cancellation by the request timeout.
            if request is None:
                connection.abort()
        if request is None:
            return
        if request.upgrade == UPGRADE_PROTOCOL:
            task_group.create_task(self._serve_upgrade(connection, request, tls.peer_certificate))
        else:
            task_group.create_task(self._respond(connection, request))

    async def _tls_handshake(self, sock: socket.socket) -> tuple[TlsCodec, bytes]:
        """Perform the TLS handshake, and return the codec and any application data already received.

        The cryptography runs in a thread pool. Otherwise a thousand reconnecting nodes would block the event
        loop for seconds.
        """
        loop = asyncio.get_running_loop()
        tls = TlsCodec(self._context)
        buffered = b""
        while not tls.handshake_done:
            # `PendingConnections` enforces the timeout.
            received = await loop.sock_recv(sock, _HANDSHAKE_READ_SIZE)
            if not received:
                raise ConnectionResetError("client disconnected during the TLS handshake")
            try:
                buffered = await loop.run_in_executor(self._handshake_executor, tls.decrypt, received)
            finally:
                # On failure, this sends the TLS alert.
                await loop.sock_sendall(sock, tls.take_output())
        return tls, buffered

    async def _receive_request(self, connection: AsyncConnection) -> _Request | None:
        """Read a request. If it is malformed or too large, send an error response and return None."""
        try:
            return await _read_request(connection)
        except TooLarge as error:
            self._write_response(connection, _error_response(error))
            await connection.linger()
        except RemoteProtocolError as protocol_error:
            self._write_response(
                connection,
                _error_response(
                    InvalidArgument(str(protocol_error), code="malformed_request"),
                    status=protocol_error.status,
                ),
            )
            await connection.linger()
        return None

    async def _respond(self, connection: AsyncConnection, request: _Request) -> None:
        try:
            response = await self._dispatch(request)
            with suppress(PeerDisconnected):
                self._write_response(connection, response, omit_body=request.method == "HEAD")
            connection.close()
        except BaseException:
            connection.abort()
            raise

    async def _serve_upgrade(
        self, connection: AsyncConnection, request: _Request, certificate: bytes | None
    ) -> None:
        """Upgrade the connection to the framed transport and serve it until the client disconnects."""
        try:
            serve_stream = None
            if self._framed_server is not None:
                serve_stream = self._framed_server.admit(request.path, certificate, request.source)
        except ShoalError as error:
            self._write_response(connection, _error_response(error))
            connection.close()
            return
        # Unsupported method: respond as for any unknown path, so that the client falls back to gRPC.
        if serve_stream is None:
            await self._respond(connection, request)
            return
        try:
            headers = [("Connection", "Upgrade"), ("Upgrade", UPGRADE_PROTOCOL)]
            connection.write(encode_head(f"HTTP/1.1 101 {get_reason_phrase(101)}", headers))
            await serve_stream(connection)
        except PeerDisconnected:
            pass
        except Exception:  # must not crash the manager
            log.exception("framed transport connection for %s failed", request.path)
        finally:
            connection.abort()

    async def _dispatch(self, request: _Request) -> _Response:
        methods = self._routes.get(request.path)
        if methods is None:
            return _Response(404, b"404: Not Found", "text/plain; charset=utf-8")
        handler = methods.get("GET" if request.method == "HEAD" else request.method)
        if handler is None:
            allowed = (("Allow", ", ".join(methods)),)
            return _Response(405, b"405: Method Not Allowed", "text/plain; charset=utf-8", allowed)
        try:
            return await handler(request)
        except ShoalError as error:
            return _error_response(error)
        except Exception:  # must not crash the manager
            log.exception("%s %s failed", request.method, request.path)
            return _error_response(Internal("internal error. See the shoald log for details"))

    def _write_response(
        self, connection: AsyncConnection, response: _Response, *, omit_body: bool = False
    ) -> None:
        headers = [
            ("Content-Type", response.content_type),
            ("Content-Length", str(len(response.body))),
            ("Date", formatdate(self._clock.wall() / SECOND, usegmt=True)),  # for clock skew detection
            ("Connection", "close"),
            *response.headers,
        ]
        head = encode_head(f"HTTP/1.1 {response.status} {get_reason_phrase(response.status)}", headers)
        connection.write(head if omit_body else head + response.body)

    # -- endpoints -------------------------------------------------------------------------------------------
    async def _handle_ca(self, _: _Request) -> _Response:
        return _Response(200, self._identity().roots.encode(), "application/x-pem-file; charset=utf-8")

    async def _handle_join(self, request: _Request) -> _Response:
        # Count before validating the token, so that concurrent attempts are limited too.
        self._rate_limiter.record_attempt(request.source, now=self._clock.monotonic())
        joined = await self._join_node(_decode_body(request, NodeJoinRequest))
        return _Response(200, msgspec.json.encode(replace(joined, observed_addr=request.source)))

    async def _handle_renew(self, request: _Request) -> _Response:
        renewal = _decode_body(request, ExpiredRenewalRequest)
        # Only rate-limit attempts with a join token secret. A signature cannot be guessed.
        if renewal.secret:
            self._rate_limiter.record_attempt(request.source, now=self._clock.monotonic())
        return _Response(200, msgspec.json.encode(await self._renew(renewal)))

    async def _handle_wireguard_mesh(self, wireguard: WireGuardHandler, _: _Request) -> _Response:
        return _Response(200, msgspec.json.encode(wireguard.describe()))

    async def _handle_wireguard_rejoin(self, wireguard: WireGuardHandler, request: _Request) -> _Response:
        return _Response(
            200, msgspec.json.encode(await wireguard.rejoin(_decode_body(request, WireGuardRejoinRequest)))
        )


async def _read_request(connection: AsyncConnection) -> _Request | None:
    """Read a complete request, or return None on EOF before the end of the headers.

    Raises TooLarge or RemoteProtocolError.
    """
    while (text := consume_head(connection.buffer, max_bytes=MAX_HEAD)) is None:
        if not await connection.fill():
            return None
    head = parse_request(text)
    framing = get_request_framing(head.headers)
    check_content_length(framing, max_bytes=MAX_BODY, description="request body")
    if "100-continue" in head.headers.get_tokens("expect") and not framing.done and not connection.buffer:
        connection.write(CONTINUE_RESPONSE)
    body = await read_full_body(
        partial(read_body_chunk, connection, framing), max_bytes=MAX_BODY, description="request body"
    )
    # A dual-stack listener reports IPv4-mapped addresses.
    source = "" if connection.is_unix else str(connection.sock.getpeername()[0]).removeprefix("::ffff:")
    return _Request(
        head.method, head.target.partition("?")[0], body, source, head.headers.get("upgrade") or ""
    )


def _create_tls_context(identity: Identity) -> ssl.SSLContext:
    """Create the server's TLS context.

    Client certificates are optional because joining nodes have none, but are verified if presented.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_OPTIONAL
    context.load_verify_locations(cadata=identity.roots)
    load_identity(context, identity)
    return context


def _decode_body[RequestT: Struct](request: _Request, request_type: type[RequestT]) -> RequestT:
    try:
        return msgspec.json.decode(request.body, type=request_type)
    except msgspec.MsgspecError:
        raise InvalidArgument("malformed request body", code="malformed_request") from None


def _error_response(error: ShoalError, *, status: int = 0) -> _Response:
    payload = error_to_response(error)
    return _Response(status or _HTTP_STATUS.get(payload.error_class, 500), msgspec.json.encode(payload))
