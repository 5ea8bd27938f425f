"""The daemon's HTTP server: parses requests, dispatches them and writes the responses.

Shoal handles the requests in its routing table and proxies the rest to the engine. This is the only place
where errors are mapped to HTTP statuses.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import aclosing, closing, suppress
from functools import partial
from typing import Protocol, assert_never

import msgspec

from node_agent.docker_api.http.audit_context import AUDIT_ACTOR
from node_agent.docker_api.http.exchange import Exchange, cancel_on_disconnect
from node_agent.docker_api.http.fairness import FairQueue
from node_agent.docker_api.http.hijack import build_hijack_head
from node_agent.docker_api.http.listeners import BACKLOG, ApiListener, format_peer_name, identify_peer
from node_agent.docker_api.http.messages import (
    ApiRequest,
    ApiResponse,
    EnginePassthrough,
    Handler,
    HijackedResponse,
    Peer,
    Query,
    Response,
    StreamingResponse,
)
from node_agent.docker_api.http.origin_guard import OriginGuard
from node_agent.docker_api.http.routing import Route, Router
from node_agent.docker_api.http.stack_runs import StackRunTracker
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.log_throttle import LogThrottle, format_repeat_suffix
from shoal_common.api.errors import (
    Conflict,
    Expired,
    Forbidden,
    Internal,
    InvalidArgument,
    NotFound,
    NotSupported,
    OutOfSequence,
    ShoalError,
    TooLarge,
    TooManyRequests,
    Unauthorized,
    Unavailable,
)
from shoal_common.http.connection import READ_BUFFER_LIMIT, AsyncConnection, HangupMonitor, PeerDisconnected
from shoal_common.http.protocol import Headers, RemoteProtocolError, RequestHead, consume_head, parse_request
from shoal_common.http.tls import TlsCodec
from shoal_common.text.bearer import is_team_token, parse_bearer_token
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import SELECTION_HEADER, Reader, addressing
from worker.engines.docker.versions import MAX_API_VERSION, check_version, split_version

log = logging.getLogger("shoal.api")

TLS_HANDSHAKE_TIMEOUT = 10.0
"""In seconds."""
MAX_UNAUTHENTICATED_CONNECTIONS = 500
"""Limit on connections that have not presented a certificate yet. Beyond it, the oldest is closed."""
HEAD_TIMEOUT = 60.0
"""Seconds allowed for a request head, counted from its first byte."""
_MAX_SELECTION_LENGTH = 1000
SWARM_PATHS = frozenset({"swarm", "nodes", "services", "tasks", "secrets", "configs", "shoal"})
"""First path segments that are never proxied, because the engine would report that it is not in a swarm."""

ERROR_STATUSES: tuple[tuple[type[ShoalError], int], ...] = (
    (OutOfSequence, 500),  # as in Docker: clients match on the message "update out of sequence"
    (InvalidArgument, 400),
    (Unauthorized, 401),
    (Forbidden, 403),
    (NotFound, 404),
    (Conflict, 409),
    (Expired, 410),
    (TooLarge, 413),
    (TooManyRequests, 429),
    (NotSupported, 501),
    (Unavailable, 503),
    (ShoalError, 500),
)
"""HTTP status for each error type. The first match wins, so subclasses precede their base classes."""


class Upstream(Protocol):
    """Fallback for requests that are proxied, such as `engine_proxy.EngineProxy`."""

    async def forward(self, exchange: Exchange, request: ApiRequest, passthrough: EnginePassthrough) -> None:
        """Write the response to `exchange`, or raise a ShoalError."""
        ...


class ApiServer:
    """Serves the API on bound sockets until cancelled."""

    def __init__(
        self,
        routes: Iterable[Route],
        upstream: Upstream,
        *,
        product: str = "Shoal",
        reserved_paths: frozenset[str] | None = SWARM_PATHS,
        origin_guard: OriginGuard | None = None,
        idle_timeout: float | None = None,
    ) -> None:
        """`reserved_paths` lists the first path segments that are never proxied. None reserves all paths.

        `idle_timeout`, in seconds, closes idle connections. Set it for publicly reachable sockets.
        """
        self.router, self._upstream = Router(routes), upstream
        self.fallback: Handler | None = None
        """Serves the reserved paths that no route matches."""
        self._reserved_paths, self._origin_guard, self._idle_timeout = (
            reserved_paths,
            origin_guard,
            idle_timeout,
        )
        self.token_gateway: Upstream | None = None
        """If set, it serves the requests that carry a team token."""
        self._fair_queue, self._tls_log_limiter = FairQueue(), LogThrottle()
        # Sent with every response, as in Docker. Clients negotiate the API version from `/_ping`.
        self._common_headers = (
            ("Api-Version", str(MAX_API_VERSION)),
            ("Docker-Experimental", "false"),
            ("Ostype", "linux"),
            ("Server", f"{product} (linux)"),
        )

    async def run(self, sockets: Sequence[ApiListener]) -> None:
        """Serve until cancelled, then close all connections."""
        loop, hangup_monitor = asyncio.get_running_loop(), HangupMonitor()
        open_connections = dict[AsyncConnection, None]()  # ordered set, oldest first
        servers: list[asyncio.Server] = []
        stopping = asyncio.Event()
        try:
            async with asyncio.TaskGroup() as task_group:

                def on_connect(connection: AsyncConnection) -> None:
                    if stopping.is_set():  # accepted just before the listeners were closed
                        connection.abort()
                        return
                    self._enforce_connection_limit(open_connections)
                    open_connections[connection] = None
                    task = task_group.create_task(self.serve_connection(connection))
                    task.add_done_callback(lambda _: open_connections.pop(connection, None))
                    if connection.is_handshake_pending:
                        loop.call_later(TLS_HANDSHAKE_TIMEOUT, _abort_pending_handshake, connection)

                try:
                    for listener in sockets:
                        factory = partial(_make_connection, hangup_monitor, on_connect, listener)
                        # Also used for Unix sockets: create_unix_server unlinks the socket
                        # on close, which would break systemd socket activation.
                        servers.append(await loop.create_server(factory, sock=listener.sock, backlog=BACKLOG))
                    # Block until cancelled.
                    await loop.create_future()
                finally:
                    stopping.set()
                    for server in servers:
                        server.close()
        finally:
            for connection in open_connections:
                connection.abort()
            hangup_monitor.close()

    def _enforce_connection_limit(self, open_connections: Collection[AsyncConnection]) -> None:
        """Close the oldest unauthenticated connection if the limit is reached."""
        if len(open_connections) < MAX_UNAUTHENTICATED_CONNECTIONS:
            return
        # An idle timeout implies a public socket, on which all connections count as unauthenticated.
        unauthenticated = [
            connection
            for connection in open_connections
            if connection.is_handshake_pending or self._idle_timeout is not None
        ]
        if len(unauthenticated) >= MAX_UNAUTHENTICATED_CONNECTIONS:
            unauthenticated[0].abort()

    async def serve_connection(self, connection: AsyncConnection) -> None:
        """Handle requests on one connection until it closes."""
        async with asyncio.TaskGroup() as group:
            with closing(StackRunTracker(group, SystemClock())) as runs:
                await self._serve_requests(connection, runs)

    async def _serve_requests(self, connection: AsyncConnection, runs: StackRunTracker) -> None:
        try:
            peer = identify_peer(connection)
            while (head := await self._read_head(connection)) is not None:
                exchange = Exchange(
                    connection, head, common_headers=self._common_headers, fair_queue=self._fair_queue
                )
                if not peer.certificate and (
                    certificate := connection.peer_certificate
                ):  # the TLS handshake is complete
                    peer = peer._replace(certificate=certificate)
                await self._handle_request(exchange, peer, runs)
                runs.end_request()
                if log.isEnabledFor(logging.DEBUG):
                    log.debug("%s %s", head.method, _redact_target(head.target))
                if not await exchange.drain_request():
                    break
                await connection.drain()  # apply backpressure to clients that do not read
                # The client is pipelining requests. Yield, so that it does not starve others.
                if connection.buffer:
                    await asyncio.sleep(0)
        except RemoteProtocolError as error:
            with contextlib.suppress(ConnectionError):
                await self._reject_malformed_head(connection, error)
        except ConnectionError, TimeoutError:
            # The client disconnected or timed out.
            pass
        except Exception:  # an error on one connection must not affect the others
            log.exception("unhandled error on an API connection")
        finally:
            connection.close()
            if connection.tls_failure:
                self._log_tls_failure(connection.tls_failure)

    async def _reject_malformed_head(self, connection: AsyncConnection, error: RemoteProtocolError) -> None:
        """Send an error for an unparsable request head, using a placeholder request."""
        head = RequestHead("GET", "/", 0, Headers())
        exchange = Exchange(
            connection, head, common_headers=self._common_headers, fair_queue=self._fair_queue
        )
        exchange.is_well_formed = False
        exchange.send_error(error.status, InvalidArgument(str(error), code="malformed_request"))
        # The client may still be sending. Closing immediately could make it lose the response.
        await connection.linger()

    def _log_tls_failure(self, failure: tuple[str, str]) -> None:
        """Log a failed TLS handshake, rate-limiting repeats."""
        count = self._tls_log_limiter.record(failure, asyncio.get_running_loop().time())
        if count:
            log.warning("rejected an API connection from %s: %s%s", *failure, format_repeat_suffix(count))

    async def _read_head(self, connection: AsyncConnection) -> RequestHead | None:
        """Return the next request head, or None at EOF. `HEAD_TIMEOUT` applies from the first byte."""
        if not connection.buffer and not await self._wait_for_request(connection):
            return None
        # Fast path: most heads arrive in one read and need no timer.
        head = await self._consume_head(connection, scanned=0)
        if head is None:
            async with asyncio.timeout(HEAD_TIMEOUT):
                while head is None:
                    # Scan only the new data for the end of the head.
                    scanned = len(connection.buffer)
                    if not await connection.fill():
                        return None
                    head = await self._consume_head(connection, scanned=scanned)
        return parse_request(head)

    async def _wait_for_request(self, connection: AsyncConnection) -> bool:
        """Wait for the first bytes of the next request. Returns False at EOF."""
        if self._idle_timeout is None:
            return await connection.fill()
        async with asyncio.timeout(self._idle_timeout):
            return await connection.fill()

    async def _consume_head(self, connection: AsyncConnection, *, scanned: int) -> str | None:
        """Return the head if it is complete. The fair queue slot also covers parsing it."""
        await self._fair_queue.wait(len(connection.buffer), connection)
        return consume_head(connection.buffer, scanned=scanned)

    async def _handle_request(self, exchange: Exchange, peer: Peer, runs: StackRunTracker) -> None:
        """Handle one request, converting exceptions to error responses."""
        try:
            await self._check_and_dispatch(exchange, peer, runs)
        except PeerDisconnected:
            exchange.connection.abort()
            raise
        except ShoalError as error:
            status = next(status for error_type, status in ERROR_STATUSES if isinstance(error, error_type))
            _send_error_or_abort(exchange, status, error)
        except RemoteProtocolError as protocol_error:
            exchange.is_well_formed = False
            _send_error_or_abort(
                exchange,
                protocol_error.status,
                InvalidArgument(str(protocol_error), code="malformed_request"),
            )
        except Exception:  # a handler bug must not crash the daemon or leave the client waiting
            log.exception("%s %s failed", exchange.head.method, _redact_target(exchange.head.target))
            _send_error_or_abort(exchange, 500, Internal("internal error. See the shoald log for details"))

    async def _check_and_dispatch(self, exchange: Exchange, peer: Peer, runs: StackRunTracker) -> None:
        """Check the request's origin, build the `ApiRequest` and dispatch it."""
        head = exchange.head
        if self._origin_guard is not None:
            self._origin_guard.check_request(
                head.headers,
                is_unix=exchange.connection.is_unix,
                is_plain_tcp=exchange.connection.is_plain_tcp,
            )
        path, _, query = head.target.partition("?")
        version, path = split_version(path)
        request = ApiRequest(
            method=head.method,
            path=path,
            query=Query(query.partition("#")[0]),
            headers=head.headers,
            version=version,
            peer=peer,
            body=exchange.body,
        )
        await runs.begin_request(request)
        AUDIT_ACTOR.set(format_peer_name(peer))
        with addressing(_parse_reader(head.headers.get(SELECTION_HEADER) or "")):
            if self.token_gateway is not None and is_team_token(
                parse_bearer_token(head.headers.get("authorization"))
            ):
                await self.token_gateway.forward(exchange, request, EnginePassthrough())
            else:
                await self.dispatch(exchange, request)

    def has_route(self, request: ApiRequest) -> bool:
        return self.router.find(request.method, request.path) is not None

    async def dispatch(self, exchange: Exchange, request: ApiRequest) -> None:
        """Route a request and send the response. Handler errors propagate.

        An upstream checks the API version itself. The team gateway authenticates first, because after a
        rejected `/_ping` newer Docker clients continue with an unsupported version.
        """
        path = request.path
        match = self.router.find(request.method, path)
        if match is not None:
            check_version(request.version)
            request.params = match.params
            response = await match.handler(request)
        # The engine would report that it is not in a swarm.
        elif self._reserved_paths is None or path.split("/", 2)[1] in self._reserved_paths:
            if self.fallback is None:
                raise NotFound("page not found", code="unknown_route")
            check_version(request.version)
            response = await self.fallback(request)
        else:
            response = EnginePassthrough()
        await self._send_response(exchange, request, response)

    async def _send_response(self, exchange: Exchange, request: ApiRequest, response: Response) -> None:
        match response:
            # Large responses go through the fair queue.
            case ApiResponse(status=status, body=body, content_type=content_type, headers=headers) if (
                len(body) > READ_BUFFER_LIMIT
            ):
                exchange.start(status, [("Content-Type", content_type), *headers.items()], length=len(body))
                await exchange.send_large_body(body)
            case ApiResponse(status=status, body=body, content_type=content_type, headers=headers):
                exchange.respond(status, body, content_type=content_type, fields=headers.items())
                await exchange.connection.drain()
            case StreamingResponse(chunks=chunks, status=status, content_type=content_type, headers=headers):
                exchange.start(status, [("Content-Type", content_type), *headers.items()])
                exchange.encode_error = response.encode_error
                async with aclosing(chunks), cancel_on_disconnect(exchange.connection):
                    async for data in chunks:
                        await exchange.send(data)
                exchange.finish()
            case HijackedResponse():
                await _serve_hijacked(exchange, response)
            case EnginePassthrough():
                await self._upstream.forward(exchange, request, response)
            case _:
                assert_never(response)


# -- helpers -------------------------------------------------------------------------------------------------
def _redact_target(target: str) -> str:
    """Redact invitation tokens from a request target, for logging."""
    prefix, separator, _ = target.partition("/invitations/")
    return f"{prefix}{separator}..." if separator else target


async def _serve_hijacked(exchange: Exchange, response: HijackedResponse) -> None:
    """Hijack the connection and run the stream handler until it returns or the client disconnects."""
    status, fields = build_hijack_head(exchange.upgrade_protocol, response.content_type)
    connection = exchange.hijack(status, fields)
    async with cancel_on_disconnect(connection):
        await response.handle_stream(connection)
        await connection.drain()


def _send_error_or_abort(exchange: Exchange, status: int, error: ShoalError) -> None:
    # Clients reconnect after an aborted response, which is right unless they have lost access.
    if exchange.started and not (exchange.encode_error and isinstance(error, Forbidden)):
        exchange.connection.abort()
        raise PeerDisconnected
    exchange.send_error(status, error)


def _abort_pending_handshake(connection: AsyncConnection) -> None:
    """Abort a connection that has not completed its TLS handshake in time."""
    if connection.is_handshake_pending:
        connection.abort()


def _make_connection(
    hangup_monitor: HangupMonitor, on_connect: Callable[[AsyncConnection], None], listener: ApiListener
) -> AsyncConnection:
    if listener.tls is None:
        return AsyncConnection(hangup_monitor, on_connect=on_connect)
    if listener.refresh_tls is not None:
        listener.refresh_tls()
    return AsyncConnection(hangup_monitor, on_connect=on_connect, tls=TlsCodec(listener.tls))


def _parse_reader(header: str) -> Reader:
    """An invalid selection is ignored. A valid one appears only in the response to its own request."""
    if 0 < len(header) <= _MAX_SELECTION_LENGTH and header.isascii():
        with suppress(msgspec.DecodeError):
            return Reader(*map(escape_control_chars, msgspec.json.decode(header, type=tuple[str, str])))
    return Reader()
