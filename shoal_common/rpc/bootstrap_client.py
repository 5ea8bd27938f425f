"""Client for the managers' bootstrap API, used to join a cluster and to renew expired certificates.

Each request uses a new connection.
"""

import asyncio
import os
import socket
import ssl
from contextlib import suppress
from email.utils import parsedate_to_datetime
from functools import partial

import msgspec
from msgspec import Struct

from shoal_common.api.contracts import IssuedCertificate, JoinedNode, NodeJoinRequest, WireGuardAssignment
from shoal_common.api.errors import Forbidden, ShoalError, TooLarge, Unavailable
from shoal_common.api.ids import Id
from shoal_common.http.client import HttpResponse, send_request
from shoal_common.http.connection import AsyncConnection
from shoal_common.http.dial import connect, resolve_host
from shoal_common.http.protocol import RemoteProtocolError
from shoal_common.rpc.bootstrap import ErrorResponse, error_from_response, get_bootstrap_address
from shoal_common.rpc.expired_renewal import ExpiredRenewalRequest, is_issued_by_roots
from shoal_common.rpc.identity import MANAGER_NAME, parse_certificate
from shoal_common.rpc.tokens import JoinToken, find_token_root
from shoal_common.rpc.wireguard_rejoin import WireGuardRejoinRequest
from shoal_common.text.firewall_advice import format_firewall_commands

MAX_RESPONSE_BYTES = 256 * 1024
_VALIDITY_ERROR_CODES = (9, 10)
"""X509_V_ERR_CERT_NOT_YET_VALID, X509_V_ERR_CERT_HAS_EXPIRED."""
_NO_MANAGER_MESSAGE = "the remote server is not a Shoal manager"


class ClockSkewError(Unavailable):
    """Clock skew: the manager's certificate is expired or not yet valid by the local clock."""

    code = "clock_skew"


async def fetch_roots(address: str, token: JoinToken, *, timeout: float) -> str:
    """Fetch the root CA (PEM) that matches the join token's digest from the manager at `address`.

    The manager's other roots cannot be verified and are discarded. Raises Forbidden if no root matches.
    """
    # The connection is unverified. The token's digest authenticates the root.
    response = await _call(address, "GET /ca", _make_unverified_context(), timeout=timeout)
    root = None
    if response.status == 200:
        root = find_token_root(token, response.body.decode(errors="replace"))
    if root is None:
        raise Forbidden(
            "remote CA does not match fingerprint: the join token is for a different cluster than "
            f"{address}. Run `shoal swarm join-token worker` on a manager of the intended cluster",
            code="ca_fingerprint_mismatch",
            address=address,
        )
    return root


async def ping(address: str, *, timeout: float) -> None:
    """Raise Unavailable if the manager does not respond. The connection is unverified."""
    await _call(address, "GET /ca", _make_unverified_context(), timeout=timeout)


async def fetch_manager_time(address: str, *, timeout: float) -> float | None:
    """Return a manager's Unix time in seconds, or None if it does not respond.

    The connection is unverified, so the result is only a hint.
    """
    try:
        response = await _call(address, "GET /ca", _make_unverified_context(), timeout=timeout)
        return parsedate_to_datetime(response.headers.get("date")).timestamp()
    except ShoalError, ValueError:
        return None


async def probe_certificate_trust(address: str, certificate: str, *, timeout: float) -> bool | None:
    """Return whether a manager trusts the CA that issued a node's certificate (PEM).

    Returns None if the manager does not respond or belongs to another cluster. The result is only a hint,
    needed because a manager drops connections with an unknown CA without giving a reason.
    """
    try:
        response = await _call(address, "GET /ca", _make_unverified_context(), timeout=timeout)
        if is_issued_by_roots(certificate, response.body.decode()):
            return True
        is_same_cluster = (
            await fetch_cluster_id(address, timeout=timeout) == parse_certificate(certificate).cluster_id
        )
        return False if is_same_cluster else None
    except ShoalError, ValueError:
        return None


async def fetch_cluster_id(address: str, *, timeout: float) -> Id:
    """Return the cluster ID in the certificate of the manager at `address`, or "" on failure.

    The certificate is unverified, so the result is only a hint.
    """
    host, port = get_bootstrap_address(address)
    try:
        async with asyncio.timeout(timeout):
            _, writer = await asyncio.open_connection(host, port, ssl=_make_unverified_context())
            certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            writer.close()
        return parse_certificate(ssl.DER_cert_to_PEM_cert(certificate)).cluster_id
    except OSError, ShoalError, ValueError:  # OSError includes TimeoutError
        return ""


async def request_join(address: str, roots: str, request: NodeJoinRequest, *, timeout: float) -> JoinedNode:
    """Send the join token's secret to a manager verified against `roots`, and return the new identity."""
    return await _call_json(address, "POST /join", request, JoinedNode, roots=roots, timeout=timeout)


async def renew_expired_certificate(
    address: str, roots: str, request: ExpiredRenewalRequest, *, timeout: float
) -> IssuedCertificate:
    """Request a replacement for an expired certificate.

    Raises NodeRemoved if the node is no longer in the cluster.
    """
    return await _call_json(address, "POST /renew", request, IssuedCertificate, roots=roots, timeout=timeout)


async def fetch_wireguard_mesh(address: str, roots: str, *, timeout: float) -> WireGuardAssignment:
    """Return the subnet and port of the WireGuard mesh. The subnet is empty if WireGuard is disabled."""
    response = await _call(address, "GET /wireguard", _make_verified_context(roots), timeout=timeout)
    if response.status != 200:
        return WireGuardAssignment(subnet="")
    return msgspec.json.decode(response.body, type=WireGuardAssignment)


async def fetch_wireguard_peers(
    address: str, roots: str, request: WireGuardRejoinRequest, *, timeout: float
) -> WireGuardAssignment:
    """Fetch the current peers for a node that has lost its connection to the mesh."""
    return await _call_json(
        address, "POST /wireguard", request, WireGuardAssignment, roots=roots, timeout=timeout
    )


def _make_verified_context(roots: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(cadata=roots)
    return context


async def _call_json[ResponseT: Struct](
    address: str, route: str, request: Struct, response_type: type[ResponseT], *, roots: str, timeout: float
) -> ResponseT:
    response = await _call(
        address, route, _make_verified_context(roots), body=msgspec.json.encode(request), timeout=timeout
    )
    try:
        if response.status == 200:
            return msgspec.json.decode(response.body, type=response_type)
        error_response = msgspec.json.decode(response.body, type=ErrorResponse)
    except msgspec.MsgspecError as error:
        raise Unavailable(
            f"unexpected response from manager {address} (HTTP {response.status})",
            code="unexpected_response",
            address=address,
            status=response.status,
        ) from error
    raise error_from_response(error_response)


def _make_unverified_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    # Callers either check the response against a join token or use it only as a hint.
    context.verify_mode = ssl.CERT_NONE
    return context


async def _call(
    address: str, route: str, context: ssl.SSLContext, *, body: bytes = b"", timeout: float
) -> HttpResponse:
    """Send a request to the bootstrap server and return the response. Raises Unavailable."""
    host, port = get_bootstrap_address(address)
    attempt = partial(_send_once, address, route, context, body)
    try:
        async with asyncio.timeout(timeout):
            # When many nodes join concurrently, some connections are closed before the request is read. A
            # request without a body is safe to retry.
            if not body:
                with suppress(OSError):
                    return await attempt()
            return await attempt()
    except (RemoteProtocolError, TooLarge) as error:
        raise _make_unreachable_error(address, _NO_MANAGER_MESSAGE, "wrong_protocol") from error
    except OSError as os_error:  # includes TimeoutError
        raise Unavailable(
            f"join request to manager {address} ({host} port {port}/tcp) timed out after {timeout:g} s; "
            f"{_format_connectivity_hint(address)}",
            code="manager_unreachable",
            address=address,
            reason="timeout",
        ) from os_error


async def _send_once(address: str, route: str, context: ssl.SSLContext, body: bytes) -> HttpResponse:
    host, port = get_bootstrap_address(address)
    method, path = route.split()
    fields = [("Host", f"[{host}]:{port}" if ":" in host else f"{host}:{port}"), ("Connection", "close")]
    if body:
        fields.append(("Content-Type", "application/json"))
    connection = await _connect_to_manager(address, context)
    try:
        return await send_request(
            connection, method, path, headers=fields, body=body, max_bytes=MAX_RESPONSE_BYTES
        )
    finally:
        connection.abort()


async def _connect_to_manager(address: str, context: ssl.SSLContext) -> AsyncConnection:
    """Connect to the bootstrap server and require a manager certificate. Raises Unavailable."""
    try:
        # Every manager's certificate has MANAGER_NAME, and no worker's does.
        return await connect(
            await resolve_host(*get_bootstrap_address(address)), context, server_hostname=MANAGER_NAME
        )
    except OSError as error:
        # Report clock skew separately, because it needs a different fix than a blocked port.
        if getattr(error, "verify_code", 0) in _VALIDITY_ERROR_CODES:
            raise ClockSkewError(
                f"the certificate of manager {address} has expired or is not yet valid. Check the clocks on "
                "both hosts"
            ) from error
        reason = "wrong_protocol" if isinstance(error, ssl.SSLError) else "connection_failed"
        raise _make_unreachable_error(address, _describe_error(error, address), reason) from error


def _make_unreachable_error(address: str, detail: str, reason: str) -> Unavailable:
    host, port = get_bootstrap_address(address)
    return Unavailable(
        f"cannot reach the join port of manager {address} ({host} port {port}/tcp): {detail}",
        code="manager_unreachable",
        address=address,
        reason=reason,
    )


def _describe_error(error: OSError, address: str) -> str:
    """Return the error text with a troubleshooting hint."""
    if isinstance(error, ssl.SSLError):
        return _NO_MANAGER_MESSAGE
    if error.errno and not isinstance(error, socket.gaierror):
        detail = os.strerror(error.errno)
    else:
        detail = error.strerror or str(error)
    return f"{detail}; {_format_connectivity_hint(address)}"


def _format_connectivity_hint(address: str) -> str:
    _, port = get_bootstrap_address(address)
    return (
        "check that the address is correct and the port is not blocked by a firewall (to open it, run "
        f"{format_firewall_commands([port])} on the manager)"
    )
