"""Single requests with the synchronous HTTP client, over Unix sockets, TCP, TLS and proxies."""

import re
import socket
import ssl
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from urllib.parse import urlsplit

from shoal_common.api.errors import InvalidArgument
from shoal_common.http.proxies import select_proxy
from shoal_common.http.sync_client import Connection, Response
from shoal_common.http.urls import DEFAULT_PORTS, ParsedUrl, parse_url

_VALID_TARGET = re.compile(r"[!-~]+")
_CONTROL_CHARACTER = re.compile(r"[\0\r\n]")


def request(
    method: str,
    url: str,
    headers: Mapping[str, str] = {},
    body: bytes | Iterator[bytes] | None = None,
    *,
    timeout: float,
    context: ssl.SSLContext | None = None,
    unix_socket: str | None = None,
    environ: Mapping[str, str] = {},
) -> Response:
    """Send a request on a new connection and return the response, which the caller must close.

    Redirects are not followed. `timeout` applies to each socket operation, and `environ` supplies the proxy
    settings. Raises OSError, or ValueError for an invalid URL or header.
    """
    server, parts = _parse_url(url), urlsplit(url)
    # Not server.target, which is re-encoded: the signature of a presigned URL covers its exact bytes.
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    fields = {"Host": server.authority, "Accept-Encoding": "identity", "Connection": "close", **headers}
    if not _VALID_TARGET.fullmatch(server.authority + target):
        raise ValueError("the URL contains a space, a control character or a non-ASCII character")
    if any(map(_CONTROL_CHARACTER.search, fields.values())):
        raise ValueError("a request header contains a control character")

    proxy_url = select_proxy(server.scheme, server.authority, environ)
    peer = _parse_url(proxy_url) if proxy_url else server
    proxy_headers = {"Proxy-Authorization": peer.credentials} if proxy_url and peer.credentials else {}
    with ExitStack() as on_failure:
        if unix_socket is not None:
            sock = on_failure.enter_context(socket.socket(socket.AF_UNIX))
            sock.settimeout(timeout)
            sock.connect(unix_socket)
        else:
            sock = on_failure.enter_context(socket.create_connection((peer.host, peer.port), timeout))
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if proxy_url and server.scheme == "https":
            _open_tunnel(sock, server, proxy_headers)
            peer = server
        elif proxy_url:
            target = f"http://{server.authority}{target}"
            fields |= proxy_headers
        if peer.scheme == "https":
            sock = (context or ssl.create_default_context()).wrap_socket(sock, server_hostname=peer.host)
        connection = Connection(sock)
        on_failure.callback(connection.close)
        response = connection.request(method, target, fields, body)
        on_failure.pop_all()
    response.url = url
    return response


def _parse_url(url: str) -> ParsedUrl:
    try:
        return parse_url(url, schemes=DEFAULT_PORTS)
    except InvalidArgument as error:
        raise ValueError(str(error)) from error


def _open_tunnel(sock: socket.socket, server: ParsedUrl, headers: Mapping[str, str]) -> None:
    """Request a CONNECT tunnel to `server` from the proxy that `sock` is connected to."""
    address = f"[{server.host}]:{server.port}" if ":" in server.host else f"{server.host}:{server.port}"
    connection = Connection(sock.dup())  # closing the duplicate leaves the tunnel open
    try:
        response = connection.request("CONNECT", address, {"Host": address, **headers}, None)
    finally:
        connection.close()
    if response.status >= 300:
        raise OSError(f"the proxy rejected the connection: {response.status} {response.reason}")
