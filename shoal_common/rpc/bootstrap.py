"""Bootstrap API for nodes without a valid client certificate: HTTPS (TLS 1.3) on the listen port + 5569.

    GET /ca            fetch the cluster's root CAs
    POST /join         join the cluster
    POST /renew        renew an expired certificate
    GET /wireguard     fetch the WireGuard mesh subnet, if any
    POST /wireguard    fetch current peers to reconnect to the mesh

A joining node fetches the root CA without verification and checks it against the digest in its join token.
Only then does it send the token's secret, over a connection verified with that root. This module contains the
definitions shared by `bootstrap_server` and `bootstrap_client`.
"""

from pathlib import Path

from msgspec import Struct, field

from shoal_common.api.errors import (
    Details,
    NodeRemoved,
    ShoalError,
    Unavailable,
    error_from_wire,
    wire_class_name,
)
from shoal_common.api.truncate import truncate_message

BOOTSTRAP_PORT_OFFSET = 5569


class ErrorResponse(Struct, frozen=True):
    """Wire format of a bootstrap API error."""

    message: str
    error_class: str = field(default="internal", name="code")
    leader_addr: str = ""
    """The leader's address to retry at, if known."""
    recovery: int = 0
    """See `NodeRemoved`."""
    code: str = field(default="", name="error_code")
    details: Details | None = None


def error_to_response(error: ShoalError) -> ErrorResponse:
    extra_fields = {
        name: getattr(error, name) for name in ("leader_addr", "recovery") if hasattr(error, name)
    }
    return ErrorResponse(
        message=truncate_message(str(error)),
        error_class=wire_class_name(error),
        code=error.code,
        details=dict(error.details),
        **extra_fields,
    )


def error_from_response(response: ErrorResponse) -> ShoalError:
    """Reconstruct the exception that the server raised."""
    error = error_from_wire(response.error_class, response.message, response.code, response.details)
    if isinstance(error, Unavailable):
        error.leader_addr = response.leader_addr
    if isinstance(error, NodeRemoved):
        error.recovery = response.recovery
    return error


def get_bootstrap_address(address: str) -> tuple[str, int]:
    """Return the (host, port) of a manager's bootstrap server, given its RPC address (`host:port`)."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port) + BOOTSTRAP_PORT_OFFSET


def get_bootstrap_socket(address: str) -> Path:
    """Return the Unix socket of the local bootstrap server, given the RPC address (`unix:PATH`)."""
    return Path(address.removeprefix("unix:")).with_name("session.sock")
