"""Synchronous HTTP/1.1 client, used by the CLI, the host tools and the registry client.

Every CLI command imports this module, so it must not import asyncio, ssl or email (see docs/adr/0002).
`sync_request.py` adds URLs, TLS and proxies.

A truncated response is an error. Otherwise, a partial log or image would look complete.
"""

import io
import socket
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Self

from shoal_common.http.chunked import join_complete_chunks

MAX_LINE_BYTES = 65536
MAX_HEADERS = 200
_NO_RESPONSE = "connection closed without a response"
_TRUNCATED_RESPONSE = "connection closed before the response was complete"


def make_os_error(reason: str) -> Exception:
    """Return the default exception for a truncated or malformed response."""
    return ConnectionResetError(reason) if reason in (_NO_RESPONSE, _TRUNCATED_RESPONSE) else OSError(reason)


# -- responses -----------------------------------------------------------------------------------------------
class Body:
    """A response body, delimited by Content-Length, chunked encoding or connection close.

    The last form is used by `attach` and `exec`, where the daemon hijacks the connection after the headers.
    """

    def __init__(
        self,
        stream: io.BufferedReader,
        *,
        length: int | None,
        chunked: bool,
        make_error: Callable[[str], Exception] = make_os_error,
    ) -> None:
        self._make_error = make_error
        self._stream, self._chunked = stream, chunked
        self._remaining = length  # bytes left in the body or current chunk; None means read until EOF
        self.finished = length == 0 and not chunked
        # Each chunk header supplies its own length.
        if chunked:
            self._remaining = 0

    def read1(self) -> bytes:
        """Return the available data, blocking only if there is none. Return b"" at the end of the body."""
        if self.finished:
            return b""
        if self._chunked and self._remaining == 0:
            payload, size = join_complete_chunks(self._stream.peek())
            if payload:
                self._stream.read(size)
                return payload
            self._read_chunk_header()
            if self.finished:
                return b""
        data = self._stream.read1(65536 if self._remaining is None else min(self._remaining, 65536))
        self._advance(data)
        return data

    def read(self) -> bytes:
        """Return the rest of the body."""
        return b"".join(iter(self.read1, b""))

    def _advance(self, data: bytes) -> None:
        """Account for data that was read. Raises an error if the body is truncated."""
        if self._remaining is None:
            self.finished = not data
            return
        if not data:
            raise self._make_error(_TRUNCATED_RESPONSE)
        self._remaining -= len(data)
        if self._remaining == 0:
            if self._chunked:
                _read_line(self._stream, self._make_error, _TRUNCATED_RESPONSE)  # CRLF after the chunk
            else:
                self.finished = True

    def _read_chunk_header(self) -> None:
        """Read the next chunk size. A size of 0 ends the body."""
        size = _read_line(self._stream, self._make_error, _TRUNCATED_RESPONSE).partition(b";")[0].strip()
        if not size or size.strip(b"0123456789abcdefABCDEF"):
            raise self._make_error(f"malformed chunk size {size[:20]!r}")
        self._remaining = int(size, 16)
        if self._remaining == 0:
            while _read_line(self._stream, self._make_error, _TRUNCATED_RESPONSE).strip():
                pass  # trailers
            self.finished = True


class Response:
    """An HTTP response that owns its connection.

    Exiting the context manager closes the connection, which aborts a partially read stream.
    """

    def __init__(
        self,
        connection: Connection,
        *,
        status: int,
        reason: str,
        headers: Mapping[str, str],
        stream: io.BufferedReader,
        has_body: bool = True,
    ) -> None:
        """`has_body` is False for a response to HEAD, whose headers describe a body that is not sent."""
        self.status, self.reason, self.headers = status, reason, headers
        self.url = ""
        """The request URL, if `sync_request.request` sent the request."""
        self._connection = connection
        chunked = "chunked" in headers.get("transfer-encoding", "").lower()
        # 204 and 304 responses never have a body, regardless of their headers.
        has_body = has_body and status not in {204, 304}
        length = _parse_content_length(headers, connection.make_error) if has_body else 0
        self.body = Body(
            stream, length=length, chunked=chunked and has_body, make_error=connection.make_error
        )
        self._is_delimited = chunked or length is not None

    def read(self) -> bytes:
        return self.body.read()

    def read1(self) -> bytes:
        return self.body.read1()

    @property
    def reusable(self) -> bool:
        """True if the connection can be reused, which requires a delimited body that was read to the end."""
        return (
            self._is_delimited
            and self.body.finished
            and self.headers.get("connection", "").lower() != "close"
        )

    def send(self, data: bytes) -> None:
        """Write to a hijacked connection, for example to a process's stdin."""
        self._connection.send(data)

    def write_eof(self) -> None:
        """Half-close the connection to signal EOF on stdin. Output can still be read."""
        self._connection.write_eof()

    def shutdown(self) -> None:
        """Shut down the socket from another thread, so that a blocked reader gets EOF.

        `close` is unsafe here, because it would close the stream during a read.
        """
        self._connection.shutdown()

    def close(self) -> None:
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


# -- requests ------------------------------------------------------------------------------------------------
class Connection:
    """A persistent connection for sequential requests."""

    def __init__(
        self,
        sock: socket.socket,
        make_error: Callable[[str], Exception] = make_os_error,
        *,
        read_ahead: bool = True,
    ) -> None:
        """`make_error` creates the exception for a truncated or malformed response.

        Without `read_ahead`, everything after the response head stays in the socket.
        """
        self._sock, self.make_error = sock, make_error
        self._stream = sock.makefile("rb", -1 if read_ahead else 1)

    def request(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes | Iterator[bytes] | None
    ) -> Response:
        """Send a request and return the response, skipping interim responses such as 100 Continue.

        An iterator body is streamed, with chunked encoding unless `headers` has a Content-Length. The default
        Host is the one that Docker clients send to a Unix socket. Protocol upgrades are not supported.
        """
        fields = {"Host": "docker", **headers}
        is_chunked = isinstance(body, Iterator) and "Content-Length" not in fields
        if is_chunked:
            fields["Transfer-Encoding"] = "chunked"
        elif not isinstance(body, Iterator) and (body is not None or method in {"POST", "PUT"}):
            fields["Content-Length"] = str(len(body or b""))
        lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
        head = "\r\n".join([*lines, "", ""]).encode("latin-1")
        try:
            self._sock.sendall(head if isinstance(body, Iterator) else head + (body or b""))
        # A write timeout is not a rejection, so there is no response to read.
        except TimeoutError:
            raise
        except OSError:
            # A daemon that rejects the client certificate closes first. Reading surfaces the reason.
            self._read_status_line()
            raise
        if isinstance(body, Iterator):
            self._send_stream(body, is_chunked=is_chunked)
        version, status, reason = self._read_status_line()
        while status < 200:
            self._read_headers()
            version, status, reason = self._read_status_line()
        implied = {"connection": "close"} if version == "HTTP/1.0" else {}
        return Response(
            self,
            status=status,
            reason=reason,
            headers=implied | self._read_headers(),
            stream=self._stream,
            has_body=method != "HEAD",
        )

    def _send_stream(self, chunks: Iterator[bytes], *, is_chunked: bool) -> None:
        """Send a streamed request body.

        A daemon that rejects a large upload responds and closes early. The resulting write error is
        suppressed, because the pending response contains the reason.
        """
        closed: tuple[type[OSError], ...] = (BrokenPipeError, ConnectionResetError)
        if ssl := sys.modules.get("ssl"):  # importing it would slow down commands without TLS
            closed += (ssl.SSLEOFError,)
        with suppress(*closed):
            for data in chunks:
                # An empty chunk would terminate the body.
                if data:
                    self._sock.sendall(b"%x\r\n%b\r\n" % (len(data), data) if is_chunked else data)
            if is_chunked:
                self._sock.sendall(b"0\r\n\r\n")

    def send(self, data: bytes) -> None:
        self._sock.sendall(data)

    def receive(self) -> bytes:
        """Read raw bytes from the socket, bypassing HTTP parsing."""
        return self._sock.recv(65536)

    def write_eof(self) -> None:
        """Half-close the socket. Bypasses `SSLSocket.shutdown`, which would also stop decrypting input."""
        socket.socket.shutdown(self._sock, socket.SHUT_WR)

    def shutdown(self) -> None:
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._stream.close()
        self._sock.close()

    def _read_status_line(self) -> tuple[str, int, str]:
        """Read the status line and return (version, status code, reason)."""
        version, _, rest = _read_line(self._stream, self.make_error).decode("latin-1").strip().partition(" ")
        code, _, reason = rest.partition(" ")
        if not version.startswith("HTTP/1.") or not code.isdecimal():
            raise self.make_error(f"malformed HTTP response {version[:40]!r}")
        return version, int(code), reason

    def _read_headers(self) -> dict[str, str]:
        """Read up to MAX_HEADERS headers, with lowercase names."""
        headers: dict[str, str] = {}
        for _ in range(MAX_HEADERS + 1):
            line = _read_line(self._stream, self.make_error, _TRUNCATED_RESPONSE).strip()
            if not line:
                return headers
            name, _colon, value = line.decode("latin-1").partition(":")
            name, value = name.strip().lower(), value.strip()
            is_list = name in headers and name in {"link", "www-authenticate"}
            headers[name] = f"{headers[name]}, {value}" if is_list else value
        raise self.make_error("too many headers")


# -- parsing helpers -----------------------------------------------------------------------------------------
def _read_line(
    stream: io.BufferedReader, make_error: Callable[[str], Exception], eof_message: str = _NO_RESPONSE
) -> bytes:
    """Read one line. `eof_message` is the error to report if the connection is already closed."""
    line = stream.readline(MAX_LINE_BYTES)
    if not line.endswith(b"\n"):
        raise make_error(eof_message if not line else "response line is too long or incomplete")
    return line


def _parse_content_length(headers: Mapping[str, str], make_error: Callable[[str], Exception]) -> int | None:
    """Return the Content-Length, or None if the header is absent."""
    text = headers.get("content-length")
    if text is None:
        return None
    if not text.isdecimal():
        raise make_error(f"invalid Content-Length {text[:20]!r}")
    return int(text)
