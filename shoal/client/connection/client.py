"""Engine API client: JSON requests and responses, and streams for logs and events.

All CLI access to the cluster goes through this client. Each request goes to a single daemon. A manager
forwards requests to the leader or to other nodes as needed.

Paths are unversioned, which selects the latest API version in both Shoal and Docker. Version negotiation
would cost an extra round trip per command.
"""

import codecs
import json
import re
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any, NoReturn, Protocol
lazy import ssl

from shoal.client.connection.endpoint import ENABLE_TLS_HINT, Endpoint, TlsConfig, check_token_transport
from shoal.client.connection.http import Connection, HttpError, Response, connect_unix
from shoal.client.errors import UNSUPPORTED_DAEMON, ApiError, CliError, DaemonUnavailable, SshFailed
from shoal_common.text.escape import escape_control_chars
from shoal_common.version import CLUSTER_UPGRADE_HINT, MIN_RELEASE, is_too_old
lazy from shoal.client.connection.ssh import dial, report_failure
lazy from shoal_common.http.trust import apply_docker_verify_flags

# API objects stay untyped so that unknown fields survive when the CLI prints them or sends them back.
Json = Any
Filters = Mapping[str, list[str]]
Query = Mapping[str, object]
Headers = Mapping[str, str]
Chunks = Iterator[bytes]
"""A request body of unknown length, such as a tar archive."""
_GRPC_ERROR_PREFIX = re.compile(r"^rpc error: code = \w+ desc = ")
"""Prefix that Docker clients expect on manager errors. Stripped before display."""
_SHOAL_SERVER = re.compile(r"Shoal/(\d+\.\d+\.\d+)")
_SYSTEM_ERROR_STREAM = 3
"""Stream ID of frames that carry a daemon error."""
_UNRESERVED_CHARS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~"


class Client:
    """Engine API client for a single daemon.

    Requests reuse a keep-alive connection. Streams can last for hours, so each gets a dedicated one. Raises
    `ApiError` for a status of 400 or above and `DaemonUnavailable` if there is no response, both with
    user-facing messages.
    """

    def __init__(self, endpoint: Endpoint, *, timeout: float | None = None) -> None:
        """Create a client that connects lazily.

        `timeout` is the socket timeout in seconds for non-streaming requests.
        """
        self.endpoint = endpoint
        self.describe_selection: Callable[[str, str], Headers] = lambda _method, _target: {}
        """Returns the headers that let the daemon address its suggestions to this client."""
        self._timeout = timeout
        self._idle_connection: Connection | None = None

    def get(self, path: str, query: Query | None = None, *, headers: Headers | None = None) -> Json:
        return self._call("GET", build_target(path, query), headers=headers)

    def post(
        self, path: str, body: Json = None, query: Query | None = None, *, headers: Headers | None = None
    ) -> Json:
        return self._call("POST", build_target(path, query), body=body, headers=headers)

    def delete(self, path: str, query: Query | None = None) -> Json:
        return self._call("DELETE", build_target(path, query))

    def request(self, method: str, path: str, query: Query | None = None) -> Json:
        """Send a request with a caller-supplied HTTP method. See `per_name_command`."""
        return self._call(method, build_target(path, query))

    def list(self, path: str, filters: Filters | None = None, **query: object) -> list[Json]:
        """Fetch a list, passing `filters` in Docker's format."""
        # Go encodes a nil slice as null.
        return list(self.get(path, {**query, **encode_filters(filters)}) or [])

    def stream(
        self,
        path: str,
        query: Query | None = None,
        *,
        method: str = "GET",
        body: Json | Chunks = None,
        headers: Headers | None = None,
    ) -> Response:
        """Send a request and return a streaming response with no read timeout.

        The caller must close the response. An iterator `body` is uploaded incrementally, so archives can be
        any size.
        """
        return self._send_request(
            self._connect(timeout=None), method, build_target(path, query), body=body, headers=headers
        )

    def head(self, path: str, query: Query | None = None) -> Headers:
        """Send a HEAD request and return the response headers."""
        with self._send_request(
            self._connect(timeout=self._timeout, is_stream=False),
            "HEAD",
            build_target(path, query),
            body=None,
            headers=None,
        ) as response:
            return response.headers

    def hijack(self, path: str, body: Json = None, query: Query | None = None) -> Response:
        """Send a request and hijack the connection for a process's stdio.

        The result is bidirectional. The caller must close it.
        """
        return self.stream(path, query, method="POST", body=body)

    def hijack_socket(self, path: str, query: Query | None = None) -> socket.socket:
        """Like `hijack`, but return the socket, positioned after the response head."""
        sock = self.open_socket()
        connection = Connection(sock, read_ahead=False)
        self._send_request(connection, "POST", build_target(path, query), body=None, headers=None)
        return sock

    def connect(self) -> Connection:
        """Open a dedicated HTTP connection. The caller must close it."""
        return self._connect(timeout=None)

    def close(self) -> None:
        """Close the idle connection. The client remains usable."""
        if self._idle_connection is not None:
            self._idle_connection.close()
            self._idle_connection = None

    def _call(self, method: str, target: str, *, body: Json = None, headers: Headers | None = None) -> Json:
        """Send a request, reusing the idle connection if there is one.

        A stale connection may only be detected on use, so a failed GET is retried on a new one. Other methods
        are not retried: the daemon may already have applied the request, and a retry could create a service
        twice.
        """
        # The connection becomes idle again only after the response is fully read.
        idle, self._idle_connection = self._idle_connection, None
        if idle is not None and method == "GET":
            try:
                return self._round_trip(idle, method, target, body=body, headers=headers)
            except DaemonUnavailable:
                pass  # the connection may be stale; GET is safe to retry
            idle = None
        if idle is not None and idle.is_closed_by_peer():  # nothing has been sent yet
            idle.close()
            idle = None
        connection = idle or self._connect(timeout=self._timeout, is_stream=False)
        return self._round_trip(connection, method, target, body=body, headers=headers)

    def _round_trip(
        self, connection: Connection, method: str, target: str, *, body: Json, headers: Headers | None
    ) -> Json:
        """Send a request and decode the full response. Retain the connection if it is reusable."""
        response = self._send_request(connection, method, target, body=body, headers=headers)
        try:
            raw = response.read()
        except (OSError, HttpError) as error:
            connection.close()
            raise self.connection_error(error) from error
        if response.reusable:
            self._idle_connection = connection
        else:
            connection.close()
        return _decode_json(raw, response)

    def dial(self, *, timeout: float | None = None, is_stream: bool = True) -> socket.socket:
        """Open a socket to the daemon without TLS. Without `is_stream`, every response on it must end."""
        endpoint = self.endpoint
        check_token_transport(endpoint)
        if endpoint.address.startswith("ssh://"):
            sock = dial(endpoint, is_stream=is_stream)
            sock.settimeout(timeout)
            return sock
        try:
            if not endpoint.path:
                return socket.create_connection((endpoint.host, endpoint.port), timeout)
            return connect_unix(endpoint.path, timeout)
        except OSError as error:
            raise self.connection_error(error) from error

    def open_socket(self, *, timeout: float | None = None, is_stream: bool = True) -> socket.socket:
        """Open a socket to the daemon, using TLS if the endpoint is configured for it."""
        sock, tls = self.dial(timeout=timeout, is_stream=is_stream), self.endpoint.tls
        try:
            return sock if tls is None else _wrap_tls(sock, self.endpoint.host, tls)
        except OSError as error:
            sock.close()
            raise self.connection_error(error) from error

    def _connect(self, *, timeout: float | None, is_stream: bool = True) -> Connection:
        return Connection(self.open_socket(timeout=timeout, is_stream=is_stream))

    def _send_request(
        self, connection: Connection, method: str, target: str, *, body: Json, headers: Headers | None
    ) -> Response:
        """Send a request and return the response with its body unread.

        Raises CliError if the daemon is unreachable or returns an error status.
        """
        # Per-request headers override those from the user's config.
        request_headers = {
            "Host": self.endpoint.host_header,
            **dict(self.endpoint.headers),
            **self.describe_selection(method, target),
            **(headers or {}),
            "User-Agent": "shoal",
        }
        payload: bytes | Chunks | None = None
        if isinstance(body, Iterator):
            # Archives are the only chunked bodies.
            payload, request_headers["Content-Type"] = body, "application/x-tar"
        elif body is not None:
            payload, request_headers["Content-Type"] = json.dumps(body).encode(), "application/json"
        try:
            response = connection.request(method, target, request_headers, payload)
        except (OSError, HttpError) as error:
            connection.close()
            raise self.connection_error(error) from error
        # A write has already taken effect, so its result is reported. `shoal version` shows what to upgrade.
        if method in ("GET", "HEAD") and target != "/version":
            _refuse_old_daemon(response)
        if response.status >= 400:
            if (method, target) == ("HEAD", "/_ping"):
                # Only the response to a GET has the daemon's message.
                response.close()
                return self._send_request(
                    self._connect(timeout=self._timeout), "GET", target, body=None, headers=headers
                )
            _raise_api_error(response)
        return response

    def connection_error(self, error: Exception) -> CliError:
        """Translate a connection failure into a user-facing error.

        A permission error gets a separate message because the fix differs from that for a stopped daemon.
        """
        address, tls = self.endpoint.address, self.endpoint.tls
        if address.startswith("ssh://"):
            report_failure(self.endpoint)
            return SshFailed(
                address, f"the SSH connection or the daemon was interrupted ({_describe_error(error)})"
            )
        if isinstance(error, PermissionError):
            return CliError(
                f"permission denied while trying to connect to the Shoal daemon at {address}: "
                "run as root or as a member of the socket's group"
            )
        if isinstance(error, FileNotFoundError | ConnectionRefusedError):
            hint = "for team members, the manager's daemon.json must list this address in team-hosts"
            return DaemonUnavailable(address, hint if self.endpoint.token else "")
        # OpenSSL reports the daemon's TLS alert, such as TLSV13_ALERT_CERTIFICATE_REQUIRED.
        alert = getattr(error, "reason", None) or ""
        if tls is not None and "ALERT" in alert:
            if tls.cert:
                identity = f"client certificate {tls.cert}"
            else:
                identity = "the connection (no client certificate)"
            reason = alert.partition("ALERT_")[2].replace("_", " ").lower()
            return CliError(f"the daemon at {address} rejected {identity}: {reason}")
        if isinstance(error, TimeoutError):
            return DaemonUnavailable(address, "timed out")
        if self.endpoint.has_plaintext_token:
            reason = f"The daemon at {address} closed the connection, and may require TLS. {ENABLE_TLS_HINT}"
            return DaemonUnavailable(address, message=reason)
        return DaemonUnavailable(address, _describe_error(error))


# -- common queries ------------------------------------------------------------------------------------------
class ApiReader(Protocol):
    """Read-only API access, backed by a client or by prefetched responses."""

    def get(self, path: str, query: Query | None = None, *, headers: Headers | None = None) -> Json: ...


def get_or_none(
    client: ApiReader, path: str, query: Query | None = None, *, not_found_statuses: Sequence[int] = (404,)
) -> Json:
    """Fetch the object at `path`, or return None if the response status is in `not_found_statuses`.

    Workers return 503 for swarm endpoints, so callers for which the object is optional also include 503.
    """
    try:
        return client.get(path, query)
    except ApiError as error:
        if error.status in not_found_statuses:
            return None
        raise


def fetch_swarm_info(client: Client) -> Json:
    """Fetch the `Swarm` section of `/info`, which is also available on workers.

    Fields include NodeID, LocalNodeState, ControlAvailable and Cluster.
    """
    return (client.get("/info") or {}).get("Swarm") or {}


def check_manager_usable(client: Client, swarm: Json) -> None:
    """Raise the daemon's error if its manager is locked or its data is corrupt.

    `swarm` is the result of `fetch_swarm_info`, in which such a manager otherwise looks like a worker.
    """
    if swarm.get("LocalNodeState") in ("error", "locked"):
        client.get("/swarm")


# -- streaming responses -------------------------------------------------------------------------------------
class StreamingResponse(Protocol):
    """A streaming response body. Implemented by `Response`, the console and test fakes."""

    def read1(self) -> bytes:
        """Return the available bytes, or empty bytes at EOF."""
        ...


def iter_frames(response: StreamingResponse) -> Iterator[tuple[int, bytes]]:
    """Demultiplex a log stream into (stream ID, payload) frames. 1 is stdout and 2 is stderr.

    Docker uses this format for processes without a TTY. Each frame has an 8-byte header: the stream ID, three
    zero bytes and the payload length. Raises CliError on stream 3, which carries daemon errors.
    """
    for batch in iter_frame_batches(response):
        yield from batch


def iter_output(response: StreamingResponse) -> Iterator[tuple[int, bytes]]:
    """Like `iter_frames`, but join the consecutive frames of a stream that arrive together."""
    for batch in iter_frame_batches(response):
        for stream, frames in groupby(batch, itemgetter(0)):
            yield stream, b"".join(payload for _, payload in frames)


def iter_frame_batches(response: StreamingResponse) -> Iterator[list[tuple[int, bytes]]]:
    """Yield the frames from each read as a batch. Batched writes are several times faster."""
    pending = b""
    while chunk := response.read1():
        pending += chunk
        size, offset = len(pending), 0
        batch: list[tuple[int, bytes]] = []
        while offset + 8 <= size:
            start = offset + 8
            end = start + int.from_bytes(pending[offset + 4 : start], "big")
            if end > size:
                break  # incomplete frame
            stream = pending[offset]
            if stream == _SYSTEM_ERROR_STREAM:
                # Flush the output that preceded the error.
                yield batch
                message = pending[start:end].decode("utf-8", "replace").strip()
                raise CliError(f"error from daemon in stream: {escape_control_chars(message)}")
            batch.append((stream, pending[start:end]))
            offset = end
        pending = pending[offset:]
        if batch:
            yield batch


def iter_json_stream(response: StreamingResponse) -> Iterator[Json]:
    """Yield each value of a JSON stream as soon as it is complete.

    Some endpoints separate values with newlines and others concatenate them, so the decoder determines the
    boundaries.
    """
    # Decode incrementally, because a chunk can end inside a multi-byte character.
    decoder, utf8_decoder = json.JSONDecoder(), codecs.getincrementaldecoder("utf-8")("replace")
    pending = ""
    while chunk := response.read1():
        pending += utf8_decoder.decode(chunk)
        start = _skip_whitespace(pending, 0)
        while start < len(pending):
            try:
                value, end = decoder.raw_decode(pending, start)
            except ValueError:
                break  # incomplete value
            yield value
            start = _skip_whitespace(pending, end)
        pending = pending[start:]


def _skip_whitespace(text: str, start: int) -> int:
    """Return the index of the next non-whitespace character.

    Avoids `lstrip`, which would copy the rest of the buffer once per event.
    """
    while text[start : start + 1].isspace():
        start += 1
    return start


# -- request encoding ----------------------------------------------------------------------------------------
def encode_filters(filters: Filters | None) -> dict[str, str]:
    """Return the `filters` query parameter, or an empty dict if there are no filters.

    The API expects a nested map: {"name": {"web": true}}.
    """
    if not filters:
        return {}
    return {"filters": json.dumps({key: dict.fromkeys(values, True) for key, values in filters.items()})}


def build_target(path: str, query: Query | None) -> str:
    """Return the percent-encoded request path and query string.

    Rejects empty path segments: `/services/` would list all services, and a DELETE could hit the wrong route.
    """
    if path.endswith("/") or "//" in path:
        kind = path.strip("/").split("/")[0].removesuffix("s")
        raise CliError(f"invalid {kind} name or ID: value is empty")
    parameters = []
    for key, value in (query or {}).items():
        # A list becomes a repeated parameter: `t=app:1&t=app:2`.
        items = value if isinstance(value, list) else [value]
        for item in items:
            parameters.append(f"{percent_encode(key)}={percent_encode(_format_query_value(item))}")
    # Undo the double encoding of slashes from `escape_path_segment`.
    target = percent_encode(path, safe="/:@").replace("%252F", "%2F")
    return f"{target}?{'&'.join(parameters)}" if parameters else target


def escape_path_segment(name: str) -> str:
    """Escape the slashes in a name, such as a volume identified by its path."""
    return name.replace("/", "%2F")


def percent_encode(text: str, *, safe: str = "") -> str:
    """Percent-encode everything except letters, digits, -._~ and the characters in `safe`.

    Avoids importing `urllib.parse`, which takes as long as a request.
    """
    safe_bytes = (_UNRESERVED_CHARS + safe).encode()
    raw = text.encode("utf-8", "surrogateescape")
    return "".join(chr(byte) if byte in safe_bytes else f"%{byte:02X}" for byte in raw)


# -- response decoding ---------------------------------------------------------------------------------------
def _decode_json(raw: bytes, response: Response) -> Json:
    """Decode a JSON response body. Return None if it is empty."""
    if not raw.strip():
        return None
    try:
        return json.loads(raw, parse_float=_parse_float)
    except ValueError as error:
        raise CliError(
            f"invalid JSON response from the daemon (HTTP {response.status}): {raw[:80]!r}"
        ) from error


def _parse_float(text: str) -> float:
    """Parse a JSON float, converting integral values to int.

    Go prints 0.0 as 0, and `inspect` output must match the Docker CLI.
    """
    number = float(text)
    return int(number) if number.is_integer() else number


def _refuse_old_daemon(response: Response) -> None:
    """Raise CliError if the response is from a release that this client doesn't work with."""
    match = _SHOAL_SERVER.match(response.headers.get("server", ""))
    if match and is_too_old(match[1]):
        response.close()
        raise CliError(
            f"the daemon runs Shoal {match[1]}, but this client needs {MIN_RELEASE} or later. "
            f"{CLUSTER_UPGRADE_HINT}"
        )


def _raise_api_error(response: Response) -> NoReturn:
    """Raise an ApiError for an error response."""
    try:
        text = response.read().decode("utf-8", "replace").strip()
    except OSError, HttpError:
        text = ""
    response.close()
    raise build_api_error(response.status, response.reason, text)


def build_api_error(status: int, reason: str, text: str) -> ApiError:
    """Convert the status line and body of an error response."""
    try:
        body = json.loads(text)
        message = body["message"]
    except ValueError, KeyError, TypeError:
        body, message = {}, text or f"HTTP {status} {reason}"
    error = ApiError(status, _GRPC_ERROR_PREFIX.sub("", message), body.get("code", ""), body.get("details"))
    # Docker and the previous release return this for unknown routes. The bare message would confuse users of
    # a newer command.
    if error.status == 404 and error.has_code("unknown_route"):
        return ApiError(error.status, f"unsupported request: {UNSUPPORTED_DAEMON}", error.error_code)
    return error


# -- TLS -----------------------------------------------------------------------------------------------------
def _wrap_tls(sock: socket.socket, host: str, tls: TlsConfig) -> socket.socket:
    """Wrap the socket in TLS. With verification enabled, the daemon's certificate must match `host`."""
    try:
        context = create_tls_context(tls)
    except CliError:
        sock.close()
        raise
    return context.wrap_socket(sock, server_hostname=host)


def create_tls_context(tls: TlsConfig) -> ssl.SSLContext:
    """Build an SSL context with the trusted CA and the client certificate.

    Raises CliError if a file is missing or invalid.
    """
    # Start with an empty trust store: system CAs are not trusted for daemons.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    apply_docker_verify_flags(context)
    try:
        if tls.verify:
            context.load_verify_locations(tls.ca)
        else:
            # --tls without --tlsverify encrypts the connection but does not authenticate the daemon.
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if tls.cert:
            context.load_cert_chain(tls.cert, tls.key)
    except (OSError, ssl.SSLError) as error:
        raise CliError(f"cannot load TLS files {tls.ca}, {tls.cert}, {tls.key}: {error}") from error
    return context


# -- string conversion ---------------------------------------------------------------------------------------
def _format_query_value(value: object) -> str:
    """Format a query value. Booleans become 1 and 0, as in Docker clients."""
    if isinstance(value, bool):
        return "1" if value else "0"
    return str(value)


def _describe_error(error: Exception) -> str:
    if isinstance(error, HttpError):
        return error.reason
    return str(error) or type(error).__name__
