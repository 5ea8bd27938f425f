"""RPC client for the contracts, over gRPC or the framed transport.

Methods are identified by their contract function: `client.unary(ControlAPI.execute, command)`. Remote errors
are re-raised with their original class. An unreachable peer raises `Unavailable`.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from typing import Any

import grpc
import msgspec

from shoal_common.aio.supervise import cancel_and_wait
from shoal_common.api.contracts import Caller, RaftPeer
from shoal_common.api.errors import NodeRemoved, NotSupported, ShoalError, Unavailable, error_from_wire
from shoal_common.rpc import tls
from shoal_common.rpc.bootstrap import get_bootstrap_address
from shoal_common.rpc.call_stats import CALL_STATS
from shoal_common.rpc.error_keys import CODE_KEY, DETAILS_KEY, ERROR_CODE_KEY, LEADER_KEY, RECOVERY_KEY
from shoal_common.rpc.framed_client import BidiCall, FramedClient
from shoal_common.rpc.framed_transport import FRAMED_METHODS, SESSION_METHOD, FramedStream
from shoal_common.rpc.identity import MANAGER_NAME, Identity
from shoal_common.rpc.methods import Method, describe_method
from shoal_common.rpc.session_dialer import SessionDialer
from shoal_common.rpc.transfers import LARGE_MESSAGE_BYTES

log = logging.getLogger(__name__)


INITIAL_CONNECT_TIMEOUT, MAX_CONNECT_TIMEOUT = 1.0, 4.0
"""Seconds to wait for a connection before trying another manager. Doubles after each timeout."""
KEEPALIVE_TIMEOUT = 3.0
"""Seconds without traffic after which a session's manager is considered unresponsive."""

UNTRUSTED_CERTIFICATE_MESSAGE = "certificate was not issued by this swarm or is out of date"
_RESET, _CLOSED = "connection reset by peer", "connection closed by peer"
_EXPIRED = "certificate has expired according to this host's clock (clock skew or a pending renewal)"
# gRPC reports these causes only as message text. The first match wins, so specific patterns come first.
_TRANSPORT_ERRORS = (
    ("certificate has expired", "certificate_expired", _EXPIRED),
    (
        "certificate is not yet valid",
        "certificate_not_yet_valid",
        "certificate is not yet valid according to this host's clock. Check the clocks on both hosts",
    ),
    ("CERTIFICATE_VERIFY_FAILED", "untrusted_certificate", UNTRUSTED_CERTIFICATE_MESSAGE),
    ("Connection refused", "connection_refused", "connection refused"),
    ("No route to host", "no_route", "no route to host"),
    ("Network is unreachable", "no_route", "network is unreachable"),
    ("Connection timed out", "timeout", "connection timed out"),
    ("Connection reset", "connection_closed", _RESET),
    ("Socket closed", "connection_closed", _CLOSED),
    ("keepalive", "unresponsive", "keepalive timed out"),
    ("ping timeout", "unresponsive", "keepalive timed out"),
    ("GOAWAY", "shutting_down", "server is shutting down"),
    ("Internal error from Core", "connection_closed", "connection lost"),
)

_encoder = msgspec.msgpack.Encoder()
_method_cache: dict[Callable[..., object], tuple[Method, Callable[[bytes], Any]]] = {}


class RpcError(Unavailable):
    """The peer is unreachable or the connection was lost. The call may have taken effect."""

    code = "manager_unreachable"


class RpcClient:
    """RPC connection to one peer.

    `server_name` must match the peer's certificate. The default accepts any manager, and a node ID accepts
    only that node. `framed_methods` prefer the framed transport; all other methods always use gRPC.
    """

    def __init__(
        self,
        address: str,
        identity: Identity,
        *,
        server_name: str = MANAGER_NAME,
        framed_methods: Collection[Callable[..., object]] = FRAMED_METHODS,
    ) -> None:
        self.address = address
        self._framed_methods = framed_methods
        self._logged_fallbacks: set[Callable[..., object]] = set()
        self._connect_timeout = INITIAL_CONNECT_TIMEOUT
        self._framed_client = FramedClient(address, identity, server_name=server_name)
        self._session_dialer = SessionDialer(address, identity, server_name=server_name)
        self._channel = grpc.aio.secure_channel(
            address, tls.channel_credentials(identity), options=tls.channel_options(address, server_name)
        )

    async def close(self) -> None:
        self._framed_client.close()
        self._session_dialer.close()
        await self._channel.close()

    async def wait_connected(self, *, timeout: float) -> None:
        """Wait for the gRPC channel to connect. Raises RpcError after `timeout` seconds."""
        try:
            async with asyncio.timeout(timeout):
                await self._channel.channel_ready()
        except TimeoutError as error:
            raise self._timeout_error(timeout) from error

    async def _dial(self) -> None:
        """Wait until the channel connects or fails. The RPC that follows reports a failure.

        A timeout does not cancel the attempt, so a later call may find the channel ready. Otherwise no
        handshake would finish when a thousand nodes connect to one manager.
        """
        state = self._channel.get_state(try_to_connect=True)
        try:
            async with asyncio.timeout(self._connect_timeout):
                while state in (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING):
                    await self._channel.wait_for_state_change(state)
                    state = self._channel.get_state(try_to_connect=True)
        except TimeoutError as error:
            raise self._record_connect_timeout() from error
        if state is grpc.ChannelConnectivity.SHUTDOWN:
            raise self._connection_error(ConnectionResetError("this node has closed the connection"))
        self._connect_timeout = INITIAL_CONNECT_TIMEOUT

    def _track_grpc(self, method: Callable[..., object], descriptor: Method) -> AbstractContextManager[None]:
        """Count a gRPC call, and log the method's first fallback from the framed transport."""
        # An unreachable manager fails on both transports, which is not a fallback.
        if self._channel.get_state() is not grpc.ChannelConnectivity.READY:
            return nullcontext()
        if self.address.startswith("unix:"):
            return CALL_STATS.track(descriptor, "grpc_unix")
        if method in self._framed_methods and method not in self._logged_fallbacks:
            self._logged_fallbacks.add(method)
            log.warning(
                "falling back to gRPC for %s.%s: cannot open the framed transport to manager %s. If this "
                "persists, check that port %d/tcp is reachable and that the manager is up to date",
                descriptor.contract,
                descriptor.name,
                self.address,
                get_bootstrap_address(self.address)[1],
            )
        return CALL_STATS.track(descriptor, "grpc")

    def _record_connect_timeout(self) -> RpcError:
        """Double the connect timeout for the next call, and return the error for this one."""
        waited, self._connect_timeout = (
            self._connect_timeout,
            min(2 * self._connect_timeout, MAX_CONNECT_TIMEOUT),
        )
        return self._timeout_error(waited)

    def _connection_error(self, cause: object) -> RpcError:
        match cause:
            case ConnectionResetError():
                reason = "connection_closed"
            case ConnectionAbortedError():
                reason = "unresponsive"
            case TimeoutError():
                reason = "timeout"
            case _:
                reason = "unknown"
        return RpcError(f"manager {self.address} cannot be reached: {cause}", reason=reason)

    def _timeout_error(self, seconds: float) -> RpcError:
        return RpcError(f"request to manager {self.address} timed out after {seconds:g} s", reason="timeout")

    async def __aenter__(self) -> RpcClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def unary[Request, Response](
        self,
        method: Callable[[Any, Caller, Request], Awaitable[Response]],
        request: Request,
        *,
        timeout: float,
    ) -> Response:
        """Make a unary call. `timeout` is in seconds."""
        descriptor, decode = _lookup_method(method)
        encoded = _encoder.encode(request)
        is_bulk = len(encoded) >= LARGE_MESSAGE_BYTES
        if (
            method in self._framed_methods
            and (stream := await self._framed_client.acquire(method, is_bulk=is_bulk)) is not None
        ):
            try:
                with CALL_STATS.track(descriptor, "framed"):
                    async with asyncio.timeout(timeout):
                        reply = await self._framed_client.unary(method, stream, encoded)
                        return decode(reply)  # type: ignore[no-any-return]
            except OSError as error:  # includes TimeoutError
                raise self._connection_error(error) from error
        await self._dial()
        call = self._channel.unary_unary(descriptor.path, None, decode)
        try:
            with self._track_grpc(method, descriptor):
                response: Response = await call(encoded, timeout=timeout)
        except grpc.aio.AioRpcError as grpc_error:
            raise translate_grpc_error(grpc_error, self.address) from grpc_error
        return response

    async def client_stream[Request, Response](
        self,
        method: Callable[[Any, Caller, AsyncIterator[Request]], Awaitable[Response]],
        requests: AsyncIterator[Request],
        *,
        is_bulk: bool = False,
    ) -> Response:
        """Make a client-streaming call and return its response. `is_bulk` announces a large transfer."""
        descriptor, decode = _lookup_method(method)
        if method in self._framed_methods and (
            stream := await self._framed_client.open(method, is_bulk=is_bulk)
        ):
            with CALL_STATS.track(descriptor, "framed"):
                if descriptor.contract != RaftPeer.__name__:
                    return decode(await self._upload(stream, requests))  # type: ignore[no-any-return]
                async with _send_in_background(stream, _encode_requests(requests)):
                    await stream.read()  # returns only when the stream closes
            raise self._connection_error(ConnectionResetError(_CLOSED))
        await self._dial()
        call = self._channel.stream_unary(descriptor.path, _encoder.encode, decode)()
        try:
            with self._track_grpc(method, descriptor):
                async with _send_in_background(call, requests):
                    response: Response = await call
        except grpc.aio.AioRpcError as grpc_error:
            raise translate_grpc_error(grpc_error, self.address) from grpc_error
        return response

    async def _upload(self, stream: FramedStream, requests: AsyncIterator[Any]) -> bytes:
        call = BidiCall(stream, FramedStream.cancel)
        try:
            async with _send_in_background(call, _encode_requests(requests)):
                return b"".join([body async for body in call.read_responses()])
        except OSError as error:
            raise self._connection_error(error) from error

    async def exchange[Request, Response](
        self,
        method: Callable[[Any, Caller, AsyncIterator[Request]], AsyncIterator[Response]],
        requests: AsyncIterator[Request],
        *,
        keepalive_timeout: Callable[[], float] = lambda: KEEPALIVE_TIMEOUT,
    ) -> AsyncIterator[Response]:
        """Make a bidirectional streaming call, and yield responses until the peer closes its stream.

        `keepalive_timeout` returns the current timeout in seconds. It applies only to sessions.
        """
        descriptor, decode = _lookup_method(method)
        if (framed_call := await self._start_framed_call(method, keepalive_timeout)) is not None:
            try:
                with CALL_STATS.track(descriptor, "framed"):
                    async with _send_in_background(framed_call, _encode_requests(requests)):
                        async for body in framed_call.read_responses():
                            yield decode(body)
            except OSError as error:
                raise self._connection_error(error) from error
            except msgspec.MsgspecError as decode_error:
                raise self._connection_error(f"cannot decode response: {decode_error}") from decode_error
            return
        await self._dial()
        call = self._channel.stream_stream(descriptor.path, _encoder.encode, decode)()
        try:
            with self._track_grpc(method, descriptor):
                async with _send_in_background(call, requests):
                    async for response in call:
                        yield response
        except grpc.aio.AioRpcError as grpc_error:
            raise translate_grpc_error(grpc_error, self.address) from grpc_error

    async def _start_framed_call(
        self, method: Callable[..., object], keepalive_timeout: Callable[[], float]
    ) -> BidiCall | None:
        """Start a call on the framed transport, or return None to fall back to gRPC."""
        if method not in self._framed_methods:
            return None
        if method is not SESSION_METHOD:
            stream = await self._framed_client.acquire(method)
            return None if stream is None else self._framed_client.start_call(method, stream)
        try:
            stream = await self._session_dialer.acquire(timeout=self._connect_timeout)
        except TimeoutError as timeout_error:
            raise self._record_connect_timeout() from timeout_error
        except OSError as error:
            raise self._connection_error(ConnectionResetError(_RESET)) from error
        if stream is None:
            return None
        self._connect_timeout = INITIAL_CONNECT_TIMEOUT
        return self._session_dialer.start_call(stream, keepalive_timeout)


@asynccontextmanager
async def _send_in_background(call: Any, requests: AsyncIterator[Any]) -> AsyncIterator[None]:
    """Send the requests from a background task, and cancel the call when the block exits.

    gRPC's built-in sender would block forever on the next request after the peer closes the call.
    """
    send_task = asyncio.ensure_future(_send_requests(call, requests))
    try:
        yield
    finally:
        call.cancel()
        await cancel_and_wait(send_task)
        # The sender suppresses transport errors, so this only raises errors from the request iterator.
        if not send_task.cancelled():
            send_task.result()


async def _send_requests(call: Any, requests: AsyncIterator[Any]) -> None:
    try:
        async for request in requests:
            await call.write(request)
        await call.done_writing()
    except grpc.aio.AioRpcError, asyncio.InvalidStateError, ConnectionError:
        pass  # the call is over; the response reader reports the cause
    finally:
        if isinstance(requests, AsyncGenerator):
            await requests.aclose()  # don't wait for garbage collection


async def _encode_requests(requests: AsyncIterator[Any]) -> AsyncGenerator[bytes]:
    try:
        async for request in requests:
            yield _encoder.encode(request)
    finally:
        if isinstance(requests, AsyncGenerator):
            await requests.aclose()


def _lookup_method(method: Callable[..., object]) -> tuple[Method, Callable[[bytes], Any]]:
    # Cached because resolving type hints is far slower than encoding a request.
    cached = _method_cache.get(method)
    if cached is None:
        descriptor = describe_method(method)
        cached = _method_cache[method] = (descriptor, msgspec.msgpack.Decoder(descriptor.response).decode)
    return cached


def translate_grpc_error(grpc_error: grpc.aio.AioRpcError, address: str) -> ShoalError:
    """Convert a gRPC error to the error raised by the peer, or to a transport error."""
    metadata = dict(grpc_error.trailing_metadata() or ())
    code = metadata.get(CODE_KEY)
    # Only application errors carry this key.
    if isinstance(code, str):
        details = msgspec.msgpack.decode(metadata[DETAILS_KEY]) if DETAILS_KEY in metadata else None
        error = error_from_wire(code, grpc_error.details() or "", metadata.get(ERROR_CODE_KEY, ""), details)
        leader = metadata.get(LEADER_KEY)
        if isinstance(leader, str) and isinstance(error, Unavailable):
            error.leader_addr = leader
        if isinstance(error, NodeRemoved):
            error.recovery = int(metadata.get(RECOVERY_KEY, 0))
        return error
    if grpc_error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return NotSupported(
            f"manager {address} runs an older version that does not support this request. Upgrade it and "
            "try again",
            code="node_too_old",
            node=address,
        )
    text = grpc_error.details() or grpc_error.code().name.lower()
    reason, message = next(
        ((reason, message) for pattern, reason, message in _TRANSPORT_ERRORS if pattern in text),
        ("unknown", text),
    )
    return RpcError(f"manager {address} cannot be reached: {message}", reason=reason)


def unreachable_reason(error: object) -> str:
    """Return the `reason` detail of a `manager_unreachable` error, or an empty string for anything else."""
    if not isinstance(error, ShoalError) or error.code != RpcError.code:
        return ""
    return str(error.details.get("reason", ""))
