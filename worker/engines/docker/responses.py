"""Buffered and streaming engine responses, and the errors that a request can raise."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec

from shoal_common.api.errors import ShoalError, Unavailable
from shoal_common.http.bodies import read_body_chunk, read_full_body
from shoal_common.http.connection import AsyncConnection
from shoal_common.http.protocol import (
    Chunked,
    Framing,
    Headers,
    RemoteProtocolError,
    ResponseHead,
    UntilEof,
    get_response_framing,
)
from shoal_common.http.relay import relay_body
from shoal_common.text.registries import summarize_html
from worker.interfaces import EngineError, EngineUnavailable

MAX_RESPONSE_SIZE = 64 * 1024 * 1024
"""Maximum size in bytes of a buffered response body."""
_SHUTDOWN_MESSAGES = (
    "transport is closing",
    "server is shutting down",
    "shutdown in progress",
    "containerd is not running",
    "use of closed network connection",
)
"""Error messages from an engine that is shutting down.

The task is not at fault, so these are treated as the engine being unavailable.
"""


_PODMAN_STATUS_BY_CAUSE = {
    "that name is already in use": 409,
    "network is being used": 409,
    "network not found": 404,
}
"""Docker's status codes for errors that Podman reports as 500."""


# -- errors --------------------------------------------------------------------------------------------------
class EngineDown(EngineUnavailable, Unavailable):
    """The engine is not responding. Tasks wait for it, and API clients receive a 503."""

    def __init__(self, address: str, cause: str) -> None:
        super().__init__(f"the engine at {address} is not responding: {cause}")
        self.address, self.cause = address, cause


class EngineApiError(EngineError):
    """An error response from the engine, with its HTTP status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(summarize_html(message))
        self.status = status


# -- responses -----------------------------------------------------------------------------------------------
@dataclass(frozen=True, slots=True, kw_only=True)
class EngineResponse:
    """A fully buffered response."""

    status: int
    headers: Headers
    body: bytes

    def json(self) -> Any:
        """Decode the body, or return None if it is empty.

        Raises EngineError if it is not JSON, which can happen behind a proxy.
        """
        try:
            if not self.body.strip():
                return None
            return msgspec.json.decode(self.body)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise EngineError(
                f"invalid JSON response from the engine: {self.body[:80]!r}", code="invalid_engine_response"
            ) from error

    @property
    def ok(self) -> bool:
        return self.status < 400

    @property
    def message(self) -> str:
        """The engine's error message."""
        try:
            return str(self.json()["message"]).strip()
        except EngineError, KeyError, TypeError:
            # A proxy in front of the engine may respond with plain text.
            return self.body.decode("utf-8", "replace").strip()

    @property
    def code(self) -> str:
        """The error code, or "" if absent. Docker and Podman do not send one."""
        try:
            return str(self.json()["code"])
        except EngineError, KeyError, TypeError:
            return ""

    @property
    def error(self) -> EngineApiError:
        """This error response as an exception."""
        try:
            cause = self.json()["cause"]
        except EngineError, KeyError, TypeError:
            cause = None
        return EngineApiError(_PODMAN_STATUS_BY_CAUSE.get(cause, self.status), self.message)

    @property
    def is_shutting_down(self) -> bool:
        """Whether the request failed because the engine is shutting down."""
        return self.status >= 500 and any(marker in self.message for marker in _SHUTDOWN_MESSAGES)


class StreamingResponse:
    """A response whose body is read incrementally."""

    def __init__(
        self,
        connection: AsyncConnection,
        head: ResponseHead,
        *,
        method: str,
        make_error: Callable[[str], ShoalError],
    ) -> None:
        """`make_error` builds the exception to raise if the response is truncated."""
        self.connection, self.head = connection, head
        self._framing: Framing = get_response_framing(head, method=method)
        self._make_error = make_error
        self._line_buffer = bytearray()
        """Data that `read_line` has read but not yet returned."""

    async def read_chunk(self) -> bytes:
        """Return the next chunk of the body, or empty bytes at EOF. Raises EngineDown."""
        try:
            return await read_body_chunk(self.connection, self._framing)
        except RemoteProtocolError as error:
            raise self._truncation_error(error) from error

    def read_buffered(self) -> bytes:
        """Return the body data that arrived with the headers, without blocking. Raises EngineDown."""
        try:
            return self._framing.consume(self.connection.buffer, eof=False)
        except RemoteProtocolError as error:
            raise self._truncation_error(error) from error

    def _truncation_error(self, cause: RemoteProtocolError) -> ShoalError:
        return self._make_error(f"truncated response: {cause}")

    @property
    def is_reusable(self) -> bool:
        """Whether the response is complete and its connection can be reused.

        Docker never closes idle connections, but Podman's service exits when idle.
        """
        headers = self.head.headers
        # After a 101, the connection is hijacked by exec or attach.
        is_complete = self.head.status >= 200 and self._framing.done and not self.connection.eof
        return (
            is_complete
            and headers.get("server").startswith("Docker/")
            and "close" not in headers.get_tokens("connection")
        )

    @property
    def is_opaque_stream(self) -> bool:
        """Whether the body is chunked non-JSON data, such as files, images or logs, which is forwarded
        unparsed.
        """
        return isinstance(self._framing, Chunked) and "json" not in self.head.headers.get("content-type")

    async def forward_to(self, sink: AsyncConnection) -> None:
        """Forward the raw body, including chunk framing, until the engine closes the connection.

        Raises PeerDisconnected if the sink's peer disconnects.
        """
        await relay_body(self.connection, sink, UntilEof())

    async def read_line(self) -> bytes:
        """Return the next line of a progress or event stream with its newline, or empty bytes at EOF.

        Raises EngineDown.
        """
        while (end := self._line_buffer.find(b"\n")) < 0 and (data := await self.read_chunk()):
            self._line_buffer += data
        size = end + 1 if end >= 0 else len(self._line_buffer)
        line = bytes(self._line_buffer[:size])
        del self._line_buffer[:size]
        return line

    async def read_all(self, *, max_size: int = MAX_RESPONSE_SIZE) -> EngineResponse:
        """Read and return the complete response. Raises TooLarge."""
        body = await read_full_body(self.read_chunk, max_bytes=max_size, description="engine response")
        return EngineResponse(status=self.head.status, headers=self.head.headers, body=body)
