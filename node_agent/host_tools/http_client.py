"""Synchronous Engine API client for the host tools, which also run on hosts without shoald."""

import json
import ssl
from collections.abc import Mapping
from typing import Any

from shoal_common.http.sync_request import request
from worker.engines.docker.states import is_shoal_daemon

DEFAULT_TIMEOUT = 3.0
"""In seconds. A healthy local engine responds within milliseconds."""
REQUEST_ERRORS = (OSError, ValueError, KeyError)
"""Errors raised by `call_api` if the server is unreachable or is not an engine."""


def call_api(
    address: str,
    target: str,
    *,
    method: str = "GET",
    json_body: object = None,
    timeout: float = DEFAULT_TIMEOUT,
    tls: ssl.SSLContext | None = None,
) -> Any:
    """Send a request and return the decoded JSON response.

    Raises one of REQUEST_ERRORS. An error status becomes an OSError with the server's message.
    """
    scheme, _, location = address.rpartition("://")
    if scheme == "tcp":
        origin, unix_socket = f"{'http' if tls is None else 'https'}://{location}", None
    else:
        origin, unix_socket = "http://localhost", location
    body = None if json_body is None else json.dumps(json_body).encode()
    headers = {} if body is None else {"Content-Type": "application/json"}
    with request(
        method, origin + target, headers, body, timeout=timeout, context=tls, unix_socket=unix_socket
    ) as response:
        content = response.read()
    if response.status >= 300:
        raise OSError(_parse_error_message(content))
    # Many Docker responses have no body.
    return json.loads(content or b"null")


def is_shoal(socket_path: str) -> bool:
    """Return True if a Shoal daemon responds on this Unix socket."""
    try:
        return is_shoal_daemon(call_api(f"unix://{socket_path}", "/version"))
    except REQUEST_ERRORS:
        return False


def container_name(container: Mapping[str, Any]) -> str:
    """Return the name of a container list entry, or its short ID if it has none, as during removal."""
    return str((container["Names"] or [container["Id"][:12]])[0]).lstrip("/")


def _parse_error_message(body: bytes) -> str:
    """Extract the message from an error response body."""
    text = body.decode(errors="replace").strip()
    try:
        return str(json.loads(text)["message"])
    except ValueError, KeyError, TypeError:
        return text
