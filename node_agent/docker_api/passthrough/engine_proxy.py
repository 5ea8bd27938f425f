"""Reverse proxy to the engine. Requests are unchanged except for the translations in `engine_compat`.

Bodies are streamed in both directions with backpressure. Hijacked connections are spliced (see `hijack`).
When the client disconnects, the engine connection is closed immediately, so that the engine sees the
disconnect. Containers that the local engine does not have are looked up on other nodes.
"""

import contextlib
import re
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple, Protocol

import msgspec

from node_agent.docker_api.http.exchange import HIJACK_PATH_SUFFIXES, Exchange, cancel_on_disconnect
from node_agent.docker_api.http.hijack import is_hijack_response, splice
from node_agent.docker_api.http.messages import (
    ApiRequest,
    ApiResponse,
    EnginePassthrough,
    Json,
    Query,
    error_body,
    json_response,
    no_content,
    to_api_response,
)
from node_agent.docker_api.http.scoped_task import scoped_task
from node_agent.docker_api.passthrough.body_schema import validate_container_body
from node_agent.docker_api.passthrough.engine_compat import (
    apply_compat_rules,
    find_compat_rules,
    should_parse_body,
)
from node_agent.docker_api.passthrough.engine_request import EngineRequest
from node_agent.docker_api.passthrough.secret_masks import (
    check_process_listing,
    is_inspection,
    mask_inspection,
)
from shoal_common.aio.supervise import run_shielded
from shoal_common.api.errors import ShoalError
from shoal_common.api.services.start_on_attach import KILL_ON_DISCONNECT
from shoal_common.http.connection import AsyncConnection, PeerDisconnected
from shoal_common.http.protocol import FixedLength, Headers, RemoteProtocolError, encode_head
from shoal_common.http.relay import SPLICE_THRESHOLD
from worker.engines.docker.client import EngineClient
from worker.engines.docker.responses import EngineResponse, StreamingResponse
from worker.engines.docker.versions import ApiVersion, check_version
from worker.tasks.start_gate import StartGate
from worker.volumes.freeze_tracker import FreezeTracker

MAX_ERROR_BYTES = 8 * 1024
"""Longer engine errors are truncated, because they echo the client's request."""
STREAMING_PATH_SUFFIXES = (*HIJACK_PATH_SUFFIXES, "/archive", "/export", "/get", "/logs")
"""Suffixes of the paths that may hijack the connection or stream files, images or logs."""
_EXEC_START_PATH = re.compile("/exec/[^/]+/start")
_RELEASE_PATH = re.compile("/containers/([^/]+)/release")
_WAIT_PATH = re.compile("/containers/([^/]+)/wait")
OVERRIDDEN_HEADERS = frozenset({"server", "api-version", "docker-experimental", "ostype"})
"""Headers that Shoal sets on every response. The engine's values are dropped."""


class RemoteResolver(Protocol):
    """Locates containers on other nodes. See `remote_containers.RemoteContainers`."""

    def can_resolve(self, request: ApiRequest) -> bool:
        """Return True if the request is eligible for forwarding to another node."""
        ...

    async def resolve(
        self, method: str, path: str, passthrough: EnginePassthrough
    ) -> EnginePassthrough | ApiResponse | None:
        """Return a passthrough to another node, a final response, or None if no node has the object."""
        ...


class EngineProxy:
    """Forwards API requests to the local engine or to another node's engine."""

    def __init__(
        self,
        client: EngineClient,
        remote: RemoteResolver | None = None,
        freeze_tracker: FreezeTracker | None = None,
        start_gate: StartGate | None = None,
    ) -> None:
        """`remote` locates containers on other nodes. `freeze_tracker` tracks frozen local containers."""
        self._client, self._remote, self._freeze_tracker = client, remote, freeze_tracker
        self._start_gate = start_gate or StartGate()

    async def forward(self, exchange: Exchange, request: ApiRequest, passthrough: EnginePassthrough) -> None:
        """Proxy the request to the engine and relay its response."""
        check_version(request.version)
        release = _RELEASE_PATH.fullmatch(request.path) if request.method == "POST" else None
        if release and passthrough.engine is None and self._start_gate.is_holding(release[1]):
            if failure := await self._start_gate.release(release[1]):
                error = ShoalError(failure, code="container_start_failed")
                _respond(exchange, json_response(error_body(error), status=500))
            else:
                _respond(exchange, no_content())
            return
        if passthrough.engine is None and self._remote is not None and self._remote.can_resolve(request):
            # Buffer the body, which must be replayed if the container is on another node.
            if request.method == "POST":
                await request.read()
            # An archive is too large to buffer, so locate the container first.
            elif request.method == "PUT":
                resolved = await self._resolve_if_remote(request, passthrough, self._remote)
                if isinstance(resolved, ApiResponse):
                    _respond(exchange, resolved)
                    return
                passthrough = passthrough if resolved is None else resolved
        request.engine = client = self._client if passthrough.engine is None else passthrough.engine
        async with cancel_on_disconnect(exchange.connection):
            if (
                passthrough.engine is None
                and self._freeze_tracker is not None
                and self._freeze_tracker.is_active
            ):
                await self._wait_before_exec_start(request, self._freeze_tracker)
            prepared = await self._translate_request(request, passthrough, client)
        if isinstance(prepared, EngineResponse):
            if passthrough.transform_response is None:
                response = to_api_response(prepared)
            else:
                response = await passthrough.transform_response(prepared)
            _respond(exchange, response)
            return
        try:
            redirect = await self._relay(exchange, prepared, passthrough, client)
        finally:
            if passthrough.engine is None and request.query.get_bool(KILL_ON_DISCONNECT):
                await run_shielded(self._kill_awaited_container(prepared.request))
        if redirect is not None:
            await self.forward(exchange, request, redirect)

    async def _kill_awaited_container(self, request: EngineRequest) -> None:
        """The engine ignores this if the container has exited, or is on another node."""
        if request.method == "POST" and (wait := _WAIT_PATH.fullmatch(request.path)):
            with contextlib.suppress(ShoalError):
                await self._client.request("POST", f"/containers/{wait[1]}/kill")

    async def _wait_before_exec_start(self, request: ApiRequest, freeze_tracker: FreezeTracker) -> None:
        """Delay an exec start while its container is frozen, because the engine would reject it."""
        if not _EXEC_START_PATH.fullmatch(request.path):
            return
        reply = await self._client.request("GET", f"{request.path.removesuffix('/start')}/json")
        if reply.ok:
            await freeze_tracker.wait_thawed(reply.json().get("ContainerID") or "")

    async def _resolve_if_remote(
        self, request: ApiRequest, passthrough: EnginePassthrough, remote: RemoteResolver
    ) -> EnginePassthrough | ApiResponse | None:
        """Resolve the container on other nodes. Returns None if it is local or unknown."""
        container, _, _ = request.path.rpartition("/")
        inspected = await self._client.request("GET", f"{container}/json")
        if inspected.status != 404:
            return None
        return await remote.resolve(request.method, request.path, passthrough)

    async def _translate_request(
        self, request: ApiRequest, passthrough: EnginePassthrough, client: EngineClient
    ) -> _OutgoingRequest | EngineResponse:
        """Adapt the request to the engine's version. Returns the reply instead if it was emulated."""
        versions = await client.get_versions()
        translated = EngineRequest(
            method=request.method,
            path=request.path if passthrough.path is None else passthrough.path,
            query=request.query if passthrough.query is None else Query(passthrough.query),
        )
        if passthrough.engine is None:
            await check_process_listing(translated, client)
        body = request.body.cached if passthrough.body is None else passthrough.body
        # The client's version, clamped to the range that the engine supports.
        version = versions.clamp_version(request.version)
        rules = find_compat_rules(
            method=translated.method, path=translated.path, client=request.version, engine=versions
        )
        # Fast path: no rule applies, so the body is forwarded unparsed.
        if not rules:
            return _OutgoingRequest(translated, version, body)

        if should_parse_body(translated.method, translated.path):
            body = await request.read() if body is None else body
            translated = replace(translated, body=_parse_json_body(body))
        original_body = translated.body
        translated, emulations = apply_compat_rules(translated, rules, versions)
        for emulation in emulations:
            result = await emulation.run(translated, client)
            if isinstance(result, EngineResponse):
                return result
            translated = result or translated
        if translated.body is not original_body:
            body = msgspec.json.encode(translated.body)
        return _OutgoingRequest(translated, version, body)

    async def _relay(
        self,
        exchange: Exchange,
        outgoing: _OutgoingRequest,
        passthrough: EnginePassthrough,
        client: EngineClient,
    ) -> EnginePassthrough | None:
        """Send the request and relay the response.

        If the container turns out to be on another node, returns a passthrough to that node instead.
        """
        request, response = outgoing.request, None
        # Podman's service may exit between requests, so its connections are not reused.
        should_close = not client.reuses_connections or _should_close_upstream(exchange, request.path)
        # Connecting to another node can take seconds.
        async with cancel_on_disconnect(exchange.connection):
            engine = await client.acquire_connection()
        try:
            async with (
                cancel_on_disconnect(exchange.connection),
                await _send_request(exchange, engine, outgoing, should_close=should_close),
            ):
                response = await client.read_response(engine, method=exchange.head.method)
                is_hijacked = is_hijack_response(request.path, response.head)
                # Try other nodes only after a 404 from the local engine.
                if response.head.status == 404 and passthrough.engine is None and self._remote is not None:
                    resolved = await self._remote.resolve(exchange.head.method, request.path, passthrough)
                    if isinstance(resolved, ApiResponse):
                        _respond(exchange, resolved)
                        return None
                    if resolved is not None:
                        return resolved
                transform, may_have_secrets = passthrough.transform_response, is_inspection(request)
                if transform or may_have_secrets or _may_be_long_error(response, exchange.head.method):
                    reply = await response.read_all()
                    reply = mask_inspection(reply) if may_have_secrets else reply
                    _respond(exchange, await transform(reply) if transform else to_api_response(reply))
                elif not is_hijacked:
                    if request.follow_up is not None and response.head.status < 300:
                        await request.follow_up(client)
                    forward_raw = should_close and response.is_opaque_stream
                    await _stream_response(exchange, response, request.media_type, forward_raw=forward_raw)
            # Outside the block, because `splice` handles disconnects itself.
            if is_hijacked:
                async with scoped_task(_noop() if request.follow_up is None else request.follow_up(client)):
                    await _splice_hijacked(exchange, response, request.media_type)
            return None
        finally:
            # The connection is reusable only if the request and response were fully transferred.
            client.release_connection(engine, response if exchange.body.done and not should_close else None)


# -- connection reuse and errors -----------------------------------------------------------------------------
def _should_close_upstream(exchange: Exchange, path: str) -> bool:
    """Return True if the engine connection must not be reused after this request.

    That is the case if it may be hijacked, if the request body is large or of unknown length, or if the
    response is forwarded unparsed and therefore ends at EOF.
    """
    framing = exchange.body.framing
    has_short_body = isinstance(framing, FixedLength) and framing.remaining < SPLICE_THRESHOLD
    return bool(exchange.upgrade_protocol) or not has_short_body or path.endswith(STREAMING_PATH_SUFFIXES)


def _may_be_long_error(response: StreamingResponse, method: str) -> bool:
    """Return True for an error of unknown or excessive length. The engine may echo the whole request."""
    if response.head.status < 400 or method == "HEAD":
        return False
    length = response.head.headers.get("content-length")
    return not length.isdecimal() or int(length) > MAX_ERROR_BYTES


def _respond(exchange: Exchange, response: ApiResponse) -> None:
    """Send a buffered response, truncating oversized errors."""
    status, body = response.status, response.body
    if status >= 400 and len(body) > MAX_ERROR_BYTES:
        reply = EngineResponse(status=status, headers=Headers(), body=body)
        exchange.send_error(status, ShoalError(reply.message, code=reply.code or "engine_error"))
        return
    exchange.respond(status, body, content_type=response.content_type, fields=response.headers.items())


# -- requests ------------------------------------------------------------------------------------------------
class _OutgoingRequest(NamedTuple):
    """A request for the engine. If `body` is None, the client's body is streamed unchanged."""

    request: EngineRequest
    version: ApiVersion
    body: bytes | None

    @property
    def target(self) -> str:
        """Request target, with the negotiated API version prefix."""
        path, query = self.request.path, self.request.query.text
        if query:
            return f"/v{self.version}{path}?{query}"
        return f"/v{self.version}{path}"


def _parse_json_body(body: bytes) -> Json | None:
    """Decode a JSON object. Returns None if it is malformed, so that the engine reports its own error.

    Raises InvalidArgument if a field has the wrong type.
    """
    try:
        fields: Json = msgspec.json.decode(body, type=dict[str, Any])
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    validate_container_body(fields)
    return fields


async def _send_request(
    exchange: Exchange, engine: AsyncConnection, outgoing: _OutgoingRequest, *, should_close: bool
) -> AbstractAsyncContextManager[None]:
    """Send the request, and return a context manager that streams the rest of its body."""
    body = outgoing.body
    if body is not None:
        await exchange.body.discard(1 << 62)  # the original body was already read
    head = _encode_request_head(exchange, outgoing.target, body, should_close=should_close)
    # Send the head and a small body in one packet.
    with contextlib.suppress(PeerDisconnected):  # reported when the response is read
        engine.write(head + (body or exchange.body.consume_buffered() or b""))
    if exchange.body.done:
        return nullcontext()
    return scoped_task(_send_body(exchange.body.make_forwarder(), engine))


def _encode_request_head(exchange: Exchange, target: str, body: bytes | None, *, should_close: bool) -> bytes:
    """Encode the request head with the client's end-to-end headers and new framing.

    Hop-by-hop headers are not forwarded (RFC 9110, section 7.6.1).
    """
    head = exchange.head
    fields = head.headers.get_end_to_end_fields()
    framing = exchange.body.framing
    if body is not None:
        fields.append(("Content-Length", str(len(body))))
    elif not isinstance(framing, FixedLength):
        fields.append(("Transfer-Encoding", "chunked"))
    # A bodiless request, such as a GET, gets no Content-Length.
    elif "content-length" in head.headers or framing.remaining:
        fields.append(("Content-Length", str(framing.remaining)))
    if exchange.upgrade_protocol:
        fields += [("Connection", "Upgrade"), ("Upgrade", exchange.upgrade_protocol)]
    elif should_close:
        fields.append(("Connection", "close"))  # EOF delimits the response
    return encode_head(f"{head.method} {target} HTTP/1.1", fields)


async def _send_body(
    forward_body: Callable[[AsyncConnection], Awaitable[None]], engine: AsyncConnection
) -> None:
    """Stream the client's request body to the engine."""
    try:
        await forward_body(engine)
    except PeerDisconnected:
        return  # the engine stopped reading, and its response has the reason
    except RemoteProtocolError:
        engine.abort()  # so that the engine does not accept a truncated body
        raise


# -- responses -----------------------------------------------------------------------------------------------
async def _stream_response(
    exchange: Exchange, response: StreamingResponse, media_type: str, *, forward_raw: bool
) -> None:
    """Stream the engine's response to the client. With `forward_raw`, its chunks are not parsed."""
    head = response.head
    fields = _build_response_headers(response, media_type, without=OVERRIDDEN_HEADERS)
    content_length = head.headers.get("content-length")
    length = int(content_length) if content_length.isdecimal() else None
    if forward_raw and exchange.head.minor > 0:
        exchange.start(head.status, fields, reason=head.reason, length=length, is_prechunked=True)
        await response.forward_to(exchange.connection)
        return
    exchange.start(
        head.status, fields, reason=head.reason, length=length, initial_data=response.read_buffered()
    )
    try:
        while data := await response.read_chunk():
            await exchange.send(data)
    except ShoalError as error:
        raise PeerDisconnected from error  # a truncated response must not appear complete
    exchange.finish()


async def _splice_hijacked(exchange: Exchange, response: StreamingResponse, media_type: str) -> None:
    """Relay the engine's hijack response, then splice the two connections."""
    head = response.head
    fields = _build_response_headers(response, media_type)
    if head.status == 101:
        fields += [
            ("Connection", "Upgrade"),
            ("Upgrade", head.headers.get("upgrade", exchange.upgrade_protocol)),
        ]
    await splice(exchange.hijack(head.status, fields, reason=head.reason), response.connection)


def _build_response_headers(
    response: StreamingResponse, media_type: str, *, without: frozenset[str] = frozenset()
) -> list[tuple[str, str]]:
    """Return the engine's end-to-end response headers.

    `media_type` overrides Content-Type, which older engines omit for some streams.
    """
    headers = response.head.headers
    if not media_type or response.head.status >= 300:
        return headers.get_end_to_end_fields(exclude=without)
    return [("Content-Type", media_type), *headers.get_end_to_end_fields(exclude=without | {"content-type"})]


async def _noop() -> None:
    return
