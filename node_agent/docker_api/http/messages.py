"""API request and response types.

Handlers in `resources` need only this module and `routing`.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol
from urllib.parse import parse_qsl

import msgspec

from node_agent.docker_api.http.filters import Filters
from shoal_common.aio.byte_stream import ByteStream
from shoal_common.api.errors import InvalidArgument, InvalidValue, ShoalError, TooLarge
from shoal_common.api.ids import Id
from shoal_common.api.stacks.runs import RunRef
from shoal_common.http.protocol import Headers
from worker.engines.docker.client import EngineClient
from worker.engines.docker.responses import EngineResponse
from worker.engines.docker.versions import ApiVersion

Json = Mapping[str, Any]
"""An untyped JSON object."""
Renew = Callable[[RunRef, bool], Awaitable[object]]
"""Extends a run of `docker stack deploy` on the leader or, if the second argument is true, ends it."""

SHOAL_CLIENTS = ("shoal", "shoal-console")
"""The User-Agent headers of Shoal's own clients."""
MAX_BODY_BYTES = 4 * 1024 * 1024
"""Limit for bodies that a handler reads into memory. Bodies streamed to the engine are unlimited."""
MAX_BODY_VALUES = 1_000_000
"""Once decoded, a value of two bytes can take a hundred."""
MAX_SECRET_BODY_BYTES = 2 * 1024 * 1024
"""Limit for secret and config requests, which carry up to 1,000 KiB in base64."""
MAX_INTEGER = 1 << 63
"""Integers are signed 64-bit values, both on the wire and in the Raft log."""
# Limit the digits: longer numbers cannot fit in 64 bits, and `int` raises on very long input.
_INTEGER = re.compile(r"[+-]?[0-9]{1,40}")
MAX_PARAMETERS = 10_000
"""Bounds parsing time. No Docker client comes close."""
_FALSY = frozenset({"", "0", "no", "false", "none"})
"""Values that dockerd treats as false. All others are true."""


class Peer(NamedTuple):
    """A client's identity, as reported by the kernel or TLS."""

    uid: int = -1
    gid: int = -1
    pid: int = -1
    address: str = ""
    certificate: bytes = b""
    """TLS client certificate in DER format, if any."""


def parse_int64(text: str) -> int | None:
    """Parse a signed 64-bit integer as Go does, or return None if it is invalid."""
    if not _INTEGER.fullmatch(text):
        return None
    number = int(text)
    return number if -MAX_INTEGER <= number < MAX_INTEGER else None


# -- requests ------------------------------------------------------------------------------------------------
class Query:
    """Parsed query string."""

    __slots__ = ("_by_name", "pairs", "text")

    def __init__(self, text: str) -> None:
        self.text = text
        self.pairs: list[tuple[str, str]] = []
        if text:
            try:
                self.pairs = parse_qsl(text, keep_blank_values=True, max_num_fields=MAX_PARAMETERS)
            except ValueError:
                raise InvalidArgument(
                    f"too many query parameters: the limit is {MAX_PARAMETERS}",
                    code="limit_exceeded",
                    field="query",
                    limit=MAX_PARAMETERS,
                ) from None
        self._by_name = dict(reversed(self.pairs))  # the first occurrence wins, as in Go

    def __contains__(self, name: str) -> bool:
        return name in self._by_name

    def get(self, name: str, default: str = "") -> str:
        """Return a parameter's value; `default` only if it is absent, not if it is empty."""
        return self._by_name.get(name, default)

    def get_all(self, name: str) -> list[str]:
        """Return all values of a repeated parameter."""
        return [value for key, value in self.pairs if key == name]

    def get_bool(self, name: str, *, default: bool = False) -> bool:
        """Return a boolean parameter. As in Docker, any value not in `_FALSY` is true."""
        value = self._by_name.get(name)
        if value is None:
            return default
        return value.strip().lower() not in _FALSY

    def get_int(self, name: str, default: int | None = None) -> int:
        """Return an integer parameter.

        Raises InvalidArgument if it is malformed, or missing and without a default.
        """
        value = self._by_name.get(name, "")
        if not value and default is not None:
            return default
        number = parse_int64(value)
        if number is None:
            raise InvalidValue(f"invalid value {value!r} for {name}: expected a 64-bit integer", name, value)
        return number

    def get_filters(self, *allowed: str) -> Filters:
        """Parse the `filters` parameter, rejecting names not in `allowed`."""
        return Filters.parse(self.get("filters"), allowed=allowed)


class Body(Protocol):
    """A request body, which may not have fully arrived yet."""

    @property
    def cached(self) -> bytes | None:
        """The result of `read`, or None if it has not been called."""
        ...

    async def read(self, max_bytes: int) -> bytes:
        """Return the full body. Raises TooLarge if it exceeds `max_bytes`."""
        ...

    def stream(self) -> AsyncIterator[bytes]:
        """Yield the body as it arrives, without a size limit."""
        ...


@dataclass(slots=True, kw_only=True, eq=False)
class ApiRequest:
    """A parsed request, as passed to a handler."""

    method: str
    path: str
    """Without the version prefix, and still percent-encoded."""
    query: Query
    headers: Headers
    version: ApiVersion
    """API version from the request path. Comparable with tuples: `request.version >= (1, 44)`."""
    peer: Peer
    body: Body
    params: Mapping[str, str] = field(default_factory=dict)
    """Decoded path parameters of the matched route."""
    engine: EngineClient | None = None
    """The engine that the request was forwarded to, which may be another node's."""
    join_run: Callable[[Callable[[], Id], Renew], RunRef] | None = None
    """Set for a request of `docker stack deploy` that changes a service. See `stack_runs`."""

    async def read(self, *, max_bytes: int = MAX_BODY_BYTES) -> bytes:
        """Return the raw body."""
        return await self.body.read(max_bytes)

    async def json[T](
        self, into: type[T], *, max_bytes: int = MAX_BODY_BYTES, max_values: int = MAX_BODY_VALUES
    ) -> T:
        """Decode the JSON body into a type such as `dict[str, Any]` or a `msgspec.Struct`.

        Validation errors include the JSON path.
        """
        content_type = self.headers.get("content-type").partition(";")[0].strip().lower()
        if content_type not in {"", "application/json"}:
            raise InvalidArgument(
                f"unsupported Content-Type header ({content_type}): must be 'application/json'",
                code="unsupported_content_type",
                content_type=content_type,
            )
        raw = await self.body.read(max_bytes)
        if not raw.strip():
            raise InvalidArgument("invalid JSON: got EOF while reading request body", code="missing_body")
        if _has_more_values(raw, max_values):
            raise TooLarge(f"request body contains more than {max_values} values", values=max_values)
        try:
            return msgspec.json.decode(raw, type=into)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvalidArgument(f"invalid JSON: {error}", code="invalid_json") from error
        except RecursionError as error:
            raise InvalidArgument(
                "invalid JSON: maximum nesting depth exceeded", code="nesting_too_deep"
            ) from error


def _has_more_values(document: bytes, limit: int) -> bool:
    """Count the values of a JSON document without decoding it. An empty array or object counts twice."""
    if len(document) <= limit:
        return False
    # Without escaped quotes, every second part between quotes is a string.
    text, count, is_in_string = document.replace(b"\\\\", b"").replace(b'\\"', b""), 0, False
    for start in range(0, len(text), 1 << 16):
        parts = text[start : start + (1 << 16)].split(b'"')
        count += sum(map(b"".join(parts[is_in_string::2]).count, b",[{"))
        if count > limit:
            return True
        is_in_string ^= len(parts) % 2 == 0
    return False


# -- responses -----------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True, kw_only=True)
class ApiResponse:
    """A fully buffered response."""

    status: int = 200
    body: bytes = b""
    content_type: str = "application/json"
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamingResponse:
    """A response that streams `chunks`.

    The head is sent immediately. If the client disconnects, the generator is closed with `aclose`.
    """

    chunks: AsyncGenerator[bytes]
    status: int = 200
    content_type: str = "application/json"
    headers: Mapping[str, str] = field(default_factory=dict)
    encode_error: Callable[[ShoalError], bytes] | None = None
    """Encodes a Forbidden error as the last chunk. Without it, the error aborts the connection."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HijackedResponse:
    """A response that hijacks the connection for a bidirectional stream (exec, attach).

    `handle_stream` owns the connection until it returns, and is cancelled if the client disconnects.
    """

    handle_stream: Callable[[ByteStream], Awaitable[None]]
    content_type: str = "application/vnd.docker.raw-stream"


@dataclass(frozen=True, slots=True, kw_only=True)
class EnginePassthrough:
    """A handler result that proxies the request to the engine.

    `path`, `query` and `body` override those of the original request unless they are None.
    """

    path: str | None = None
    query: str | None = None
    body: bytes | None = None
    transform_response: Callable[[EngineResponse], Awaitable[ApiResponse]] | None = None
    """Converts the engine's buffered response into the client's. Not for streams, which may be unbounded."""
    engine: EngineClient | None = None
    """Another node's engine, or None for the local one."""


Response = ApiResponse | StreamingResponse | HijackedResponse | EnginePassthrough
Handler = Callable[[ApiRequest], Awaitable[Response]]
"""A request handler. The server maps the `shoal_common.api.errors` exceptions it raises to HTTP statuses."""


# -- response helpers ----------------------------------------------------------------------------------------
def json_response(
    value: object, *, status: int = 200, headers: Mapping[str, str] | None = None
) -> ApiResponse:
    """Return a JSON response, newline-terminated like Docker's."""
    return ApiResponse(status=status, body=msgspec.json.encode(value) + b"\n", headers=headers or {})


def error_body(error: ShoalError) -> Json:
    """Return the body of an error response: Docker's `message`, plus the code and details."""
    return {"message": str(error), "code": error.code, "details": dict(error.details)}


def to_api_response(reply: EngineResponse) -> ApiResponse:
    """Convert an engine response, keeping its status, body and content type."""
    return ApiResponse(
        status=reply.status,
        body=reply.body,
        content_type=reply.headers.get("content-type", "application/json"),
    )


def parse_engine_list(reply: EngineResponse, key: str = "") -> Sequence[Json]:
    """Return the JSON array in an engine response, optionally nested under `key`. Empty on error."""
    if not reply.ok:
        return ()
    content = reply.json()
    rows: Sequence[Json] | None = content.get(key) if key else content
    return rows or ()  # Go encodes a nil slice as null


def no_content() -> ApiResponse:
    """Return 204 No Content, Docker's response to most mutating requests."""
    return ApiResponse(status=204)
