"""Server side of the framed transport. See `framed_transport` for the protocol."""

import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, NamedTuple

import msgspec

from shoal_common.api.contracts import Caller, RaftPeer
from shoal_common.api.errors import InvalidArgument, ShoalError, Unauthorized, Unavailable
from shoal_common.api.ids import Id
from shoal_common.http.connection import AsyncConnection
from shoal_common.http.protocol import RemoteProtocolError
from shoal_common.rpc.authorization import Authorize, check_rpc_permission, identify_caller
from shoal_common.rpc.bootstrap import ErrorResponse, error_to_response
from shoal_common.rpc.framed_transport import (
    DEFAULT_TCP_TIMEOUT,
    SESSION_METHOD,
    TRANSFER_METHODS,
    FramedStream,
    Reply,
)
from shoal_common.rpc.methods import Method, describe_method
from shoal_common.rpc.response_encoder import ResponseEncoder
from shoal_common.rpc.transfers import TRANSFERS

_SESSION_PATH = describe_method(SESSION_METHOD).path
_RAFT_PATH = describe_method(RaftPeer.exchange).path
_TRANSFER_PATHS = {describe_method(method).path for method in TRANSFER_METHODS}
_SESSION_TCP_TIMEOUT = 15
"""Seconds before the kernel drops a session's connection to a dead peer."""

_encoder = msgspec.msgpack.Encoder()


class _Route(NamedTuple):
    method: Method
    handler: Callable[..., Any]
    authorize: Authorize
    decode: Callable[[bytes], Any]
    encode: Callable[[object], bytes]


class FramedServer:
    """Serves contract methods over the framed transport, with the same authorization as `RpcServer`."""

    def __init__(self, *, cluster_id: Id) -> None:
        self._cluster_id = cluster_id
        self._routes: dict[str, _Route] = {}

    def register(
        self, method: Callable[..., object], handler: Callable[..., object], *, authorize: Authorize
    ) -> None:
        descriptor = describe_method(method, method.allowed_roles)  # type: ignore[attr-defined]
        decode = msgspec.msgpack.Decoder(descriptor.request).decode
        self._routes[descriptor.path] = _Route(descriptor, handler, authorize, decode, ResponseEncoder())

    def admit(
        self, path: str, certificate: bytes | None, peer: str
    ) -> Callable[[AsyncConnection], Awaitable[None]] | None:
        """Authorize an upgrade and return its connection handler, or None for an unknown path.

        Raises ShoalError if the caller is rejected.
        """
        route = self._routes.get(path)
        if route is None:
            return None
        if certificate is None:
            raise Unauthorized("client certificate required", code="certificate_required")
        caller = identify_caller(
            ssl.DER_cert_to_PEM_cert(certificate), cluster_id=self._cluster_id, peer=peer
        )
        check_rpc_permission(route.method, caller, route.authorize)
        # Heartbeats determine node liveness, so a session must survive a brief network outage.
        tcp_timeout = _SESSION_TCP_TIMEOUT if route.method.path == _SESSION_PATH else DEFAULT_TCP_TIMEOUT
        return lambda connection: _serve(FramedStream(connection, tcp_timeout=tcp_timeout), route, caller)


class _RequestIterator:
    """Request iterator for one bidirectional streaming call.

    Not a generator, because iteration must be able to resume after a reader is cancelled.
    """

    def __init__(self, stream: FramedStream, decode: Callable[[bytes], Any], first: bytes) -> None:
        self._stream, self._decode = stream, decode
        self._pending: bytes | None = first

    def __aiter__(self) -> _RequestIterator:
        return self

    async def __anext__(self) -> Any:
        """Raises Unavailable if the client disconnects before the end of the stream."""
        if self._pending is None:
            self._pending = await self._stream.read()
        if self._pending is None:
            raise Unavailable("client disconnected", code="caller_disconnected")
        # Keep the end-of-stream marker, because `_serve_bidi_call` iterates again.
        if not self._pending:
            raise StopAsyncIteration
        request, self._pending = self._decode(self._pending), None
        return request


async def _serve(stream: FramedStream, route: _Route, caller: Caller) -> None:
    if route.method.path in _TRANSFER_PATHS:
        TRANSFERS.streams.add(stream)
    try:
        if route.method.path == _RAFT_PATH:
            await route.handler(caller, _read_requests(stream, route.decode))
            return
        if route.method.request_streams or route.method.response_streams:
            while await _serve_bidi_call(stream, route, caller):
                pass
            return
        while (request := await stream.read()) is not None:
            await stream.write(_encoder.encode(await _serve_unary_call(route, caller, request)))
    except ConnectionError, RemoteProtocolError, ShoalError, msgspec.MsgspecError:
        pass  # close the connection; the client gets the error when it falls back to gRPC
    finally:
        stream.cancel()


async def _read_requests(stream: FramedStream, decode: Callable[[bytes], Any]) -> AsyncIterator[Any]:
    while (request := await stream.read()) is not None:
        yield decode(request)


async def _serve_bidi_call(stream: FramedStream, route: _Route, caller: Caller) -> bool:
    """Serve one bidirectional streaming call. Return False if the client has disconnected."""
    first = await stream.read()
    if first is None:
        return False
    requests = _RequestIterator(stream, route.decode, first)
    error_payload: ErrorResponse | None = None
    try:
        # Reauthorize: the node may have been removed since the stream was opened.
        check_rpc_permission(route.method, caller, route.authorize)
        if route.method.response_streams:
            async with aclosing(route.handler(caller, requests)) as responses:
                async for response in responses:
                    await stream.write(route.encode(response))
        else:
            await stream.write(_encoder.encode(await route.handler(caller, requests)))
    except ShoalError as error:
        error_payload = error_to_response(error)
    except msgspec.ValidationError as validation_error:
        error_payload = error_to_response(InvalidArgument(str(validation_error), code="malformed_request"))
    await stream.write(b"")
    await stream.write(_encoder.encode(Reply(error=error_payload)))
    # Drain unread requests so that they don't leak into the next call.
    async for _ in requests:
        pass
    return True


async def _serve_unary_call(route: _Route, caller: Caller, request: bytes) -> Reply:
    try:
        # Reauthorize: the node may have been removed since the stream was opened.
        check_rpc_permission(route.method, caller, route.authorize)
        response = await route.handler(caller, route.decode(request))
        return Reply(result=msgspec.Raw(_encoder.encode(response)))
    except ShoalError as error:
        return Reply(error=error_to_response(error))
