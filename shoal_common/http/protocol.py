"""Sans-I/O HTTP/1.1: parsing and encoding of message heads, and body framing.

`connection` and its callers do the I/O. To prevent request smuggling, parsing is strict wherever two parsers
could disagree about where a request ends (RFC 9112, sections 6 and 11.2).
"""

import re
from collections.abc import Iterable
from http import HTTPStatus
from typing import NamedTuple, Protocol

from shoal_common.http.chunked import join_complete_chunks

MAX_HEAD_BYTES = 1024 * 1024
"""Same limit as Go. Build requests carry their arguments and labels in the target, and credentials for many
registries in X-Registry-Config.
"""
MAX_CHUNK_LINE_BYTES = 64 * 1024
"""Applies to chunk-size and trailer lines."""
MAX_HEADER_FIELDS = 1000
_END_OF_HEAD = re.compile(rb"\n\r?\n")
"""Accepts bare LF, as other servers do, because handwritten requests often use it."""
_PERCENT_ESCAPE = re.compile(r"%(..?)?")
_UNRESERVED = re.compile(r"[A-Za-z0-9._~-]")
_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_FIELD = re.compile(rf"({_TOKEN.pattern}):([^\r]*)")
_VERSION = re.compile(r"HTTP/1\.([01])")

# Hop-by-hop headers are never forwarded (RFC 9110, section 7.6.1). Content-Length is included because each
# hop sets its own.
HOP_BY_HOP = frozenset(
    {
        "connection",
        "content-length",
        "expect",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)


class LocalProtocolError(ValueError):
    """An attempt to send invalid HTTP/1.1, which indicates a bug in Shoal."""


class RemoteProtocolError(ValueError):
    """The peer sent invalid HTTP/1.1."""

    def __init__(self, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.status = status
        """Status code of the error response to a client. Unused for errors in an engine's response."""


class IncompleteBody(RemoteProtocolError):
    """The connection closed before the end of the body."""

    def __init__(self) -> None:
        super().__init__("connection closed before the body was complete")


class Headers:
    """Ordered header fields with case-insensitive lookup."""

    __slots__ = ("_by_name", "fields")

    def __init__(self, fields: Iterable[tuple[str, str]] = ()) -> None:
        self.fields = tuple(fields)
        self._by_name: dict[str, str] = {}
        for name, value in self.fields:
            key = name.lower()
            previous = self._by_name.get(key)
            # Repeated fields are equivalent to one comma-separated field (RFC 9110, section 5.3).
            self._by_name[key] = value if previous is None else f"{previous}, {value}"

    def get(self, name: str, default: str = "") -> str:
        return self._by_name.get(name.lower(), default)

    def __contains__(self, name: str) -> bool:
        return name.lower() in self._by_name

    def get_tokens(self, name: str) -> list[str]:
        """Return a field's comma-separated tokens in lowercase."""
        value = self.get(name)
        # Fast path: each request triggers about a dozen lookups, mostly of absent fields.
        if not value:
            return []
        return [token.strip().lower() for token in value.split(",") if token.strip()]

    def get_end_to_end_fields(self, *, exclude: frozenset[str] = frozenset()) -> list[tuple[str, str]]:
        """Return the fields to forward to the next hop."""
        # `Connection` lists additional hop-by-hop fields.
        connection_options = self.get_tokens("connection")
        forwarded = []
        for name, value in self.fields:
            key = name.lower()
            if key not in HOP_BY_HOP and key not in exclude and key not in connection_options:
                forwarded.append((name, value))
        return forwarded


# -- heads ---------------------------------------------------------------------------------------------------
class RequestHead(NamedTuple):
    """Request line and headers."""

    method: str
    target: str
    minor: int
    headers: Headers

    @property
    def keep_alive(self) -> bool:
        connection = self.headers.get_tokens("connection")
        # Connections are persistent by default in HTTP/1.1, but not in HTTP/1.0.
        return "close" not in connection and (self.minor == 1 or "keep-alive" in connection)


class ResponseHead(NamedTuple):
    """Status line and headers."""

    status: int
    reason: str
    headers: Headers


def consume_head(buffer: bytearray, *, scanned: int = 0, max_bytes: int = MAX_HEAD_BYTES) -> str | None:
    """Remove a message head from the buffer and return it, or return None if it is incomplete.

    `scanned` is the number of bytes that a previous call already searched.
    """
    # Some clients send an extra CRLF after a body.
    while buffer.startswith(b"\r\n"):
        del buffer[:2]
    if not buffer:
        return None
    # The terminator may start within the bytes already scanned.
    end = _END_OF_HEAD.search(buffer, max(0, scanned - 3), max_bytes + 4)
    if end is None:
        if len(buffer) > max_bytes:
            raise RemoteProtocolError(f"request headers exceed the limit of {max_bytes} bytes", 431)
        return None
    head = buffer[: end.start()].removesuffix(b"\r").replace(b"\r\n", b"\n").decode("latin-1")
    del buffer[: end.end()]
    return head


def parse_request(head: str) -> RequestHead:
    """Parse a request line and its headers."""
    start_line, *lines = head.split("\n")
    parts = start_line.split(" ")
    if len(parts) != 3 or not _TOKEN.fullmatch(parts[0]):
        raise RemoteProtocolError(f"malformed request line {start_line[:80]!r}")
    version = _VERSION.fullmatch(parts[2])
    if version is None:
        raise RemoteProtocolError(f"unsupported protocol {parts[2][:20]!r}: use HTTP/1.1", 505)
    headers = Headers(_parse_fields(lines))
    # RFC 9112, section 3.2
    if version[1] == "1" and sum(name.lower() == "host" for name, _ in headers.fields) != 1:
        raise RemoteProtocolError("HTTP/1.1 requests must have exactly one Host header")
    return RequestHead(parts[0], _to_origin_form(parts[1]), int(version[1]), headers)


def _to_origin_form(target: str) -> str:
    """Normalize a request target for routing.

    Strips the scheme and host that proxies add, and decodes percent-encoded unreserved characters.
    """
    rest = target
    for scheme in ("http://", "https://"):
        if target.startswith(scheme):
            rest = "/" + target.removeprefix(scheme).partition("/")[2]
    path, separator, query = rest.partition("?")
    if not path.startswith("/"):
        raise RemoteProtocolError(f"malformed request target {target[:80]!r}")
    return _PERCENT_ESCAPE.sub(_decode_unreserved, path) + separator + query


def _decode_unreserved(match: re.Match[str]) -> str:
    """Decode a percent escape if it stands for an unreserved character; otherwise return it unchanged."""
    escape, digits = match[0], match[1]
    try:
        # Check isalnum() because int() also accepts signs and spaces.
        character = ""
        if len(escape) == 3 and digits.isalnum():
            character = chr(int(digits, 16))
    except ValueError:
        character = ""
    if not character:
        raise RemoteProtocolError(f"malformed request target: invalid URL escape {escape!r}")
    return character if _UNRESERVED.fullmatch(character) else escape


def parse_response(head: str) -> ResponseHead:
    """Parse a status line and its headers."""
    start_line, *lines = head.split("\n")
    version, _, rest = start_line.partition(" ")
    status, _, reason = rest.partition(" ")
    if _VERSION.fullmatch(version) is None or not status.isdecimal():
        raise RemoteProtocolError(f"malformed status line {start_line[:80]!r}")
    return ResponseHead(int(status), reason, Headers(_parse_fields(lines)))


def _parse_fields(lines: list[str]) -> Iterable[tuple[str, str]]:
    if len(lines) > MAX_HEADER_FIELDS:
        raise RemoteProtocolError(f"too many header fields (maximum {MAX_HEADER_FIELDS})", 431)
    for line in lines:
        field = _FIELD.fullmatch(line)
        # This also rejects obsolete line folding and whitespace before the colon.
        if field is None:
            raise RemoteProtocolError(f"malformed header line {line[:80]!r}")
        yield field[1], field[2].strip(" \t")


def encode_head(start_line: str, fields: Iterable[tuple[str, str]]) -> bytes:
    """Serialize a start line and header fields."""
    lines = [start_line]
    lines += [f"{name}: {value}" for name, value in fields]
    text = "\r\n".join(lines)
    # A line break in a value would allow header injection.
    if text.count("\n") != len(lines) - 1:
        raise LocalProtocolError("header field contains a line break")
    return (text + "\r\n\r\n").encode("latin-1", "replace")


def get_reason_phrase(status: int) -> str:
    """Return the standard reason phrase for a status code."""
    try:
        return HTTPStatus(status).phrase
    except ValueError:
        return "Unknown"


# -- bodies --------------------------------------------------------------------------------------------------
class Framing(Protocol):
    """Incremental body decoder. `consume` removes body bytes from the buffer and returns the payload."""

    @property
    def done(self) -> bool: ...
    def consume(self, buffer: bytearray, *, eof: bool) -> bytes: ...


class FixedLength:
    """A body delimited by Content-Length. A length of 0 also represents a message without a body."""

    __slots__ = ("remaining",)

    def __init__(self, remaining: int) -> None:
        self.remaining = remaining

    @property
    def done(self) -> bool:
        return self.remaining == 0

    def consume(self, buffer: bytearray, *, eof: bool) -> bytes:
        data = _consume_bytes(buffer, self.remaining)
        self.remaining -= len(data)
        if eof and self.remaining:
            raise IncompleteBody
        return data

    @property
    def max_remaining(self) -> int:
        """Upper bound on the body bytes still to be read."""
        return self.remaining

    def advance(self, count: int) -> None:
        """Account for body bytes that bypassed the buffer."""
        self.remaining -= count


class UntilEof:
    """A response body delimited by the connection closing."""

    __slots__ = ("done",)

    def __init__(self) -> None:
        self.done = False

    def consume(self, buffer: bytearray, *, eof: bool) -> bytes:
        data = bytes(buffer)
        buffer.clear()
        self.done = eof
        return data

    @property
    def max_remaining(self) -> int:
        return 1 << 62

    def advance(self, count: int) -> None:
        pass


class Chunked:
    """Chunked transfer coding (RFC 9112, section 7.1). Extensions and trailers are ignored."""

    __slots__ = ("_at_end_of_chunk", "_in_trailers", "_remaining", "done")

    def __init__(self) -> None:
        self.done = False
        self._remaining = 0
        self._at_end_of_chunk = False
        self._in_trailers = False

    def consume(self, buffer: bytearray, *, eof: bool) -> bytes:
        parts = []
        while not self.done:
            if self._remaining:
                part = _consume_bytes(buffer, self._remaining)
                if not part:
                    break
                self._remaining -= len(part)
                self._at_end_of_chunk = not self._remaining
                parts.append(part)
            elif not (self._at_end_of_chunk or self._in_trailers) and (
                payload := _consume_complete_chunks(buffer)
            ):
                parts.append(payload)
            elif not self._consume_line(buffer):
                break
        if eof and not self.done:
            raise IncompleteBody
        return b"".join(parts)

    def _consume_line(self, buffer: bytearray) -> bool:
        end = buffer.find(b"\r\n", 0, MAX_CHUNK_LINE_BYTES)
        if end < 0:
            if len(buffer) > MAX_CHUNK_LINE_BYTES:
                raise RemoteProtocolError("malformed chunk")
            return False
        line = _consume_bytes(buffer, end)
        del buffer[:2]
        if self._in_trailers:
            self.done = not line
        elif self._at_end_of_chunk:
            if line:
                raise RemoteProtocolError("malformed chunk")
            self._at_end_of_chunk = False
        else:
            size = line.partition(b";")[0].strip()
            # Longer sizes could overflow in another parser, which would then disagree on where the message
            # ends.
            if not re.fullmatch(rb"[0-9A-Fa-f]{1,15}", size):
                raise RemoteProtocolError("malformed chunk size")
            self._remaining = int(size, 16)
            self._in_trailers = self._remaining == 0
        return True


def _consume_complete_chunks(buffer: bytearray) -> bytes:
    """Remove all complete chunks from the buffer and return their payload."""
    payload, size = join_complete_chunks(buffer)
    del buffer[:size]
    return payload


def _consume_bytes(buffer: bytearray, size: int) -> bytes:
    """Remove and return up to `size` bytes from the front of the buffer."""
    if len(buffer) <= size:
        data = bytes(buffer)
        buffer.clear()
    else:
        data = bytes(memoryview(buffer)[:size])
        del buffer[:size]
    return data


def encode_chunk(data: bytes) -> bytes:
    """Encode data as one chunk. Empty data produces the terminating chunk."""
    return b"%x\r\n%b\r\n" % (len(data), data)


# -- framing selection ---------------------------------------------------------------------------------------
def get_request_framing(headers: Headers) -> Framing:
    declared = _parse_framing_headers(headers)
    # Unlike a response, a request without framing headers has no body.
    return FixedLength(0) if declared is None else declared


def get_response_framing(head: ResponseHead, *, method: str) -> Framing:
    """Return the body framing of a response. `method` is the request's method."""
    # These responses never have a body, even with a Content-Length.
    if method == "HEAD" or head.status < 200 or head.status in {204, 304}:
        return FixedLength(0)
    declared = _parse_framing_headers(head.headers)
    return UntilEof() if declared is None else declared


def _parse_framing_headers(headers: Headers) -> Framing | None:
    # Use a set because identical lengths may be repeated (RFC 9112, section 6.3).
    codings, lengths = headers.get_tokens("transfer-encoding"), set(headers.get_tokens("content-length"))
    if codings:
        if lengths:
            # Servers disagree on which header takes precedence, which enables request smuggling.
            raise RemoteProtocolError("conflicting Content-Length and Transfer-Encoding headers")
        if codings != ["chunked"]:
            raise RemoteProtocolError(f"unsupported transfer encoding {', '.join(codings)!r}", 501)
        return Chunked()
    if not lengths:
        return None
    length = lengths.pop()
    if lengths or not re.fullmatch(r"[0-9]{1,18}", length):
        raise RemoteProtocolError("invalid Content-Length")
    return FixedLength(int(length))
