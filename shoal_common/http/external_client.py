"""Async HTTP client for servers outside the cluster. Honors the proxy environment variables.

Redirects are not followed, because the body and any key in the URL are meant only for the original server.
"""

import ssl
from collections.abc import Iterable, Mapping

from shoal_common.api.errors import InvalidArgument
from shoal_common.http.client import HttpResponse, encode_request, read_response_head, send_request
from shoal_common.http.connection import AsyncConnection
from shoal_common.http.dial import connect, resolve_host
from shoal_common.http.proxies import select_proxy
from shoal_common.http.tls import TlsCodec
from shoal_common.http.urls import DEFAULT_PORTS, ParsedUrl, parse_url

MAX_RESPONSE_BYTES = 64 * 1024


async def post(
    url: str,
    body: bytes,
    headers: Iterable[tuple[str, str]],
    *,
    environ: Mapping[str, str],
    context: ssl.SSLContext,
) -> HttpResponse:
    """Send a POST request and return the response, with its body truncated to MAX_RESPONSE_BYTES.

    The status alone determines success, so a long response must not turn a delivery into a failure.
    """
    return await request("POST", url, body, headers, environ=environ, context=context, truncate=True)


async def request(
    method: str,
    url: str,
    body: bytes,
    extra_headers: Iterable[tuple[str, str]],
    *,
    environ: Mapping[str, str],
    context: ssl.SSLContext,
    truncate: bool = False,
) -> HttpResponse:
    """Send a request and return the response, whatever its status. The caller must apply a timeout.

    Raises OSError, RemoteProtocolError, InvalidArgument or TooLarge.
    """
    server = parse_url(url, schemes=DEFAULT_PORTS)
    headers = [
        ("Host", server.authority),
        ("User-Agent", "Shoal"),
        # This client does not decompress responses.
        ("Accept-Encoding", "identity"),
        ("Connection", "close"),
        *extra_headers,
    ]
    if server.credentials:
        headers.append(("Authorization", server.credentials))
    target = server.target
    proxy_url = select_proxy(server.scheme, f"{_bracket_ipv6(server.host)}:{server.port}", environ)
    if not proxy_url:
        tls_context = context if server.scheme == "https" else None
        addresses = await resolve_host(server.host, server.port)
        connection = await connect(addresses, tls_context, server_hostname=server.host.rstrip("."))
    else:
        proxy = parse_url(proxy_url, schemes=("http",))
        proxy_headers = [("Proxy-Authorization", proxy.credentials)] if proxy.credentials else []
        connection = await connect(
            await resolve_host(proxy.host, proxy.port), None, server_hostname=proxy.host
        )
        if server.scheme == "https":
            try:
                await _open_tunnel(connection, server, proxy_headers, context)
            except BaseException:
                connection.abort()
                raise
        else:
            # For plain HTTP, the proxy forwards the request itself and needs an absolute-form target.
            target = f"http://{server.authority}{server.target}"
            headers += proxy_headers
    try:
        return await send_request(
            connection,
            method,
            target,
            headers=headers,
            body=body,
            max_bytes=MAX_RESPONSE_BYTES,
            truncate=truncate,
        )
    finally:
        connection.abort()


async def _open_tunnel(
    connection: AsyncConnection,
    server: ParsedUrl,
    proxy_headers: Iterable[tuple[str, str]],
    context: ssl.SSLContext,
) -> None:
    """Open a CONNECT tunnel through the proxy and perform the TLS handshake with the server."""
    authority = f"{_bracket_ipv6(server.host)}:{server.port}"
    connection.write(encode_request("CONNECT", authority, [("Host", authority), *proxy_headers]))
    head = await read_response_head(connection, connection.fill)
    if head is None:
        raise connection.make_closed_error()
    if not 200 <= head.status < 300:
        raise InvalidArgument(
            f"the proxy rejected the connection: {head.status} {head.reason}".rstrip(),
            code="proxy_rejected",
            status=head.status,
        )
    connection.start_tls(TlsCodec(context, server_side=False, server_hostname=server.host.rstrip(".")))
    await connection.wait_for_handshake()


def _bracket_ipv6(host: str) -> str:
    return f"[{host}]" if ":" in host else host
