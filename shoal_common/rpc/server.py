"""gRPC server for the contracts.

Authenticates callers, enforces roles, and maps errors to gRPC statuses. Every call requires TLS 1.3, a
certificate from this cluster, and a role that the method allows. `authorize` also checks the node and its
role against the store, so `node rm` takes effect immediately.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import msgspec

from shoal_common.aio.log_throttle import LogThrottle, format_repeat_suffix
from shoal_common.api.contracts import Caller
from shoal_common.api.errors import InvalidArgument, NodeRemoved, ShoalError, Unauthorized, wire_class_name
from shoal_common.api.ids import Id
from shoal_common.api.truncate import truncate_message
from shoal_common.rpc import tls
from shoal_common.rpc.authorization import (
    Authorize,
    check_rpc_permission,
    identify_caller,
    parse_peer_address,
)
from shoal_common.rpc.error_keys import CODE_KEY, DETAILS_KEY, ERROR_CODE_KEY, LEADER_KEY, RECOVERY_KEY
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.methods import Method, describe_contract
from shoal_common.rpc.response_encoder import ResponseEncoder

log = logging.getLogger(__name__)

# A gRPC error has only a status and a message. The other error fields travel as trailing metadata.
MAX_DETAILS_BYTES = 1024
"""gRPC rejects responses with more than 16 KiB of metadata, and the message takes most of that."""

# Closest gRPC status. Shoal clients use the more precise CODE_KEY instead.
_GRPC_STATUS = {
    "invalid": grpc.StatusCode.INVALID_ARGUMENT,
    "precondition": grpc.StatusCode.FAILED_PRECONDITION,
    "unauthorized": grpc.StatusCode.UNAUTHENTICATED,
    "removed": grpc.StatusCode.UNAUTHENTICATED,
    "fenced": grpc.StatusCode.PERMISSION_DENIED,
    "forbidden": grpc.StatusCode.PERMISSION_DENIED,
    "not_found": grpc.StatusCode.NOT_FOUND,
    "conflict": grpc.StatusCode.ALREADY_EXISTS,
    "out_of_sequence": grpc.StatusCode.ABORTED,
    "too_large": grpc.StatusCode.RESOURCE_EXHAUSTED,
    "internal": grpc.StatusCode.INTERNAL,
    "unavailable": grpc.StatusCode.UNAVAILABLE,
    "no_leader": grpc.StatusCode.UNAVAILABLE,
    "not_supported": grpc.StatusCode.UNIMPLEMENTED,
}


class RpcServer:
    """Serves contract implementations on one address.

    `identity` is called on every handshake, so certificate renewal needs no restart.
    """

    def __init__(self, *, identity: Callable[[], Identity], cluster_id: Id, authorize: Authorize) -> None:
        self._identity = identity
        self._cluster_id = cluster_id
        self._authorize = authorize
        self._rejection_throttle = LogThrottle()
        self._server = grpc.aio.server(options=tls.server_options())

    def register(self, contract: type, implementation: object, *, authorize: Authorize | None = None) -> None:
        """Register a contract implementation. Must be called before `start`.

        `authorize` overrides the server's default authorization check.
        """
        methods = describe_contract(contract)
        check = authorize or self._authorize
        handlers = {
            method.name: self._create_handler(method, getattr(implementation, method.name), check)
            for method in methods
        }
        self._server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(methods[0].service, handlers),)
        )

    async def start(self, *addresses: str, local_address: str = "") -> int:
        """Listen on each host:port and return the last bound port. Raises OSError if binding fails.

        `local_address`, such as unix:PATH, is an additional best-effort listener.
        """
        port = 0
        for address in addresses:
            try:
                port = self._server.add_secure_port(address, self._create_credentials())
            except RuntimeError as error:
                raise OSError(
                    f"cannot listen on {address}: the address may be in use by another daemon. Choose a "
                    "different address with --listen-addr"
                ) from error
        # Lets the local node bypass the firewall.
        if local_address:
            try:
                self._server.add_secure_port(local_address, self._create_credentials())
            except RuntimeError as error:
                # Not fatal: local clients can use the main address.
                log.warning("cannot listen on %s: %s", local_address, error)
        await self._server.start()
        return port

    async def stop(self, grace: float) -> None:
        await self._server.stop(grace)

    def _create_credentials(self) -> object:
        """Create credentials for one listener. gRPC polls the callback for a renewed certificate."""
        presented = self._identity()

        def fetch_renewed_config() -> object | None:
            nonlocal presented
            current = self._identity()
            if current is presented:
                return None
            presented = current
            return tls.server_configuration(current)

        # True: require a client certificate.
        return grpc.dynamic_ssl_server_credentials(
            tls.server_configuration(presented), fetch_renewed_config, True
        )

    def _create_handler(self, method: Method, handler: Callable[..., Any], authorize: Authorize) -> object:
        decode = msgspec.msgpack.Decoder(method.request).decode
        encode = ResponseEncoder() if method.response_streams else msgspec.msgpack.Encoder().encode

        async def respond(request: Any, context: Any) -> Any:
            caller = await self._authorize_call(method, context, authorize)
            try:
                if method.request_streams:
                    argument = _decode_requests(request, decode)
                else:
                    argument = decode(request)
                return await handler(caller, argument)
            except msgspec.ValidationError as validation_error:
                await _abort_call(context, InvalidArgument(str(validation_error), code="malformed_request"))
            except ShoalError as error:
                await _abort_call(context, error)

        async def respond_stream(request: Any, context: Any) -> AsyncIterator[Any]:
            caller = await self._authorize_call(method, context, authorize)
            if method.request_streams:
                argument = _decode_requests(request, decode)
            else:
                argument = decode(request)
            try:
                async for response in handler(caller, argument):
                    yield response
            except msgspec.ValidationError as validation_error:
                await _abort_call(context, InvalidArgument(str(validation_error), code="malformed_request"))
            except ShoalError as error:
                await _abort_call(context, error)

        request_kind = "stream" if method.request_streams else "unary"
        response_kind = "stream" if method.response_streams else "unary"
        handler_factory = getattr(grpc, f"{request_kind}_{response_kind}_rpc_method_handler")
        return handler_factory(respond_stream if method.response_streams else respond, None, encode)

    async def _authorize_call(self, method: Method, context: Any, authorize: Authorize) -> Caller:
        try:
            caller = self._authenticate(context)
            check_rpc_permission(method, caller, authorize)
        except ShoalError as error:
            self._log_rejection(method, context.peer(), error)
            await _abort_call(context, error)
            # Unreachable: `_abort_call` always raises.
            raise
        return caller

    def _log_rejection(self, method: Method, peer: str, error: ShoalError) -> None:
        """Log a rejected call. Repeats are throttled, because a rejected node retries every second."""
        address = parse_peer_address(peer) or "this host"
        key = (method.path, address, str(error))
        count = self._rejection_throttle.record(key, asyncio.get_running_loop().time())
        if count:
            log.warning(
                "rejected %s.%s call from %s: %s%s",
                method.contract,
                method.name,
                address,
                truncate_message(str(error)),
                format_repeat_suffix(count),
            )

    def _authenticate(self, context: Any) -> Caller:
        auth_context = context.auth_context()
        # grpcio has no minimum TLS version setting.
        if auth_context.get("ssl_tls_version") != [b"TLSv1.3"]:
            raise Unauthorized("only TLS 1.3 is supported", code="unsupported_tls_version")
        pem = auth_context.get("x509_pem_cert")
        if not pem:
            raise Unauthorized("client certificate required", code="certificate_required")
        return identify_caller(pem[0], cluster_id=self._cluster_id, peer=context.peer())


async def _decode_requests(
    requests: AsyncIterator[bytes], decode: Callable[[bytes], Any]
) -> AsyncIterator[Any]:
    async for request in requests:
        yield decode(request)


async def _abort_call(context: Any, error: ShoalError) -> None:
    """Abort the call with the error's status, and with metadata that lets the client rebuild the error."""
    code = wire_class_name(error)
    metadata: list[tuple[str, str | bytes]] = [(CODE_KEY, code), (ERROR_CODE_KEY, error.code)]
    if error.details and len(details := msgspec.msgpack.encode(dict(error.details))) <= MAX_DETAILS_BYTES:
        metadata.append((DETAILS_KEY, details))
    leader = getattr(error, "leader_addr", "")
    if leader:
        metadata.append((LEADER_KEY, leader))
    if isinstance(error, NodeRemoved):
        metadata.append((RECOVERY_KEY, str(error.recovery)))
    # gRPC keeps its latest call with this error. The frames would keep a former leader's state in memory.
    error.__traceback__ = error.__context__ = error.__cause__ = None
    await context.abort(_GRPC_STATUS[code], truncate_message(str(error)), tuple(metadata))
