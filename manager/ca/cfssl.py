"""HTTPS client for an external CA's signing endpoint.

Follows only method-preserving redirects (307, 308), and only to HTTPS URLs. Other redirects turn the POST
into a GET, which cannot carry a signing request.
"""

import ssl
from urllib.parse import urljoin

from shoal_common.api.errors import InvalidArgument
from shoal_common.http.client import HttpResponse, send_request
from shoal_common.http.dial import connect, resolve_host
from shoal_common.http.urls import ParsedUrl, parse_url, strip_url_credentials

MAX_RESPONSE_BYTES = 256 * 1024
_MAX_REDIRECTS = 10
_METHOD_PRESERVING_REDIRECTS, _METHOD_CHANGING_REDIRECTS = {307, 308}, {301, 302, 303}


async def post_sign_request(url: str, body: bytes, ssl_context: ssl.SSLContext) -> bytes:
    """POST `body` and return the response body regardless of status, because it carries the error details.

    Raises OSError, RemoteProtocolError, InvalidArgument or TooLarge.
    """
    target = parse_url(url)
    for _ in range(_MAX_REDIRECTS):
        response = await _post_once(target, body, ssl_context)
        if response.status not in _METHOD_PRESERVING_REDIRECTS | _METHOD_CHANGING_REDIRECTS:
            return response.body
        url = urljoin(url, response.headers.get("location"))
        if response.status in _METHOD_CHANGING_REDIRECTS:
            raise InvalidArgument(
                f"unexpected redirect to {strip_url_credentials(url)} (status {response.status}). Specify "
                "the URL of the signing endpoint",
                code="unexpected_redirect",
                status=response.status,
            )
        previous_target, target = target, parse_url(url)
        # Never forward credentials to a different host or port.
        if (previous_target.host, previous_target.port) == (
            target.host,
            target.port,
        ) and not target.credentials:
            target = target._replace(credentials=previous_target.credentials)
    raise InvalidArgument(
        f"too many redirects (more than {_MAX_REDIRECTS})", code="too_many_redirects", limit=_MAX_REDIRECTS
    )


async def _post_once(target: ParsedUrl, body: bytes, ssl_context: ssl.SSLContext) -> HttpResponse:
    headers = [
        ("Host", target.authority),
        ("User-Agent", "Shoal"),
        ("Accept", "*/*"),
        ("Accept-Encoding", "identity"),
        ("Content-Type", "application/json"),
        ("Connection", "close"),
    ]
    if target.credentials:
        headers.append(("Authorization", target.credentials))
    addresses = await resolve_host(target.host, target.port)
    connection = await connect(addresses, ssl_context, server_hostname=target.host.rstrip("."))
    try:
        return await send_request(
            connection, "POST", target.target, headers=headers, body=body, max_bytes=MAX_RESPONSE_BYTES
        )
    finally:
        connection.abort()
