"""Transport-independent authentication and authorization of manager RPCs."""

from collections.abc import Callable
from urllib.parse import unquote

from shoal_common.api.contracts import Caller
from shoal_common.api.errors import Forbidden, Unauthorized
from shoal_common.api.ids import Id
from shoal_common.api.states import Role
from shoal_common.rpc.identity import parse_certificate
from shoal_common.rpc.methods import Method

Authorize = Callable[[Caller], Role | None]
"""Returns the caller's role from the store, or None to use the role in its certificate. Raises an error for
an unknown caller.
"""


def identify_caller(certificate: str | bytes, *, cluster_id: Id, peer: str) -> Caller:
    """Return the caller identified by a certificate (PEM) that TLS has already verified.

    Raises Unauthorized if the certificate belongs to another cluster.
    """
    certificate_info = parse_certificate(certificate)
    if certificate_info.cluster_id != cluster_id:
        raise Unauthorized(
            f"the certificate belongs to a different cluster ({certificate_info.cluster_id})",
            code="wrong_cluster",
            cluster=certificate_info.cluster_id,
        )
    return Caller(node_id=certificate_info.node_id, role=certificate_info.role, peer=peer)


def parse_peer_address(peer: str) -> str:
    """Return the IP address in a gRPC peer string such as `ipv4:10.0.0.1:4242`, or "" for a Unix socket."""
    scheme, _, address = peer.partition(":")
    if scheme in ("ipv4", "ipv6"):
        # gRPC percent-encodes the brackets around an IPv6 address.
        return unquote(address).rpartition(":")[0].strip("[]")
    return "" if scheme == "unix" else peer


def check_rpc_permission(method: Method, caller: Caller, authorize: Authorize) -> None:
    """Raise an error unless both the certificate's role and the stored role may call the method."""
    # Check the store first, so that any call informs a removed node of its removal.
    role = authorize(caller) or caller.role
    if caller.role not in method.roles:
        raise Forbidden(
            f"role {caller.role} is not authorized to call {method.contract}.{method.name}",
            code="permission_denied",
            role=str(caller.role),
            method=f"{method.contract}.{method.name}",
        )
    if role not in method.roles:
        raise Forbidden(
            f"node {caller.node_id} was demoted after its certificate was issued",
            code="not_a_manager",
            node=caller.node_id,
        )
