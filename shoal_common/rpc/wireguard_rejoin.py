"""Signed requests for rejoining the WireGuard mesh. No I/O.

All other RPCs go through the mesh, so a node with stale peer addresses or keys contacts a manager's bootstrap
port from outside it. The node signs the request with its certificate's key. The certificate may have expired,
because renewal requires the mesh.
"""

import msgspec
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec import Struct

from shoal_common.api.ids import Id
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.rpc.expired_renewal import verify_node_signature
from shoal_common.rpc.identity import CertificateInfo, Identity, load_key

# Domain separation: signatures made for other purposes are not valid here.
_SIGNATURE_CONTEXT = b"shoal: back into the tunnel\n"


class WireGuardRejoinRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Body of `POST /wireguard`."""

    certificate: str
    """Node certificate (PEM)."""
    status: bytes = msgspec.field(name="end")
    """The node's `WireGuardStatus`, JSON-encoded."""
    signature: bytes
    is_probe: bool = False
    """If True, the status is stored only if the node is fenced, because it may have a session."""


def sign_rejoin_request(
    identity: Identity, status: WireGuardStatus, *, is_probe: bool = False
) -> WireGuardRejoinRequest:
    report = msgspec.json.encode(status)
    signature = load_key(identity.key).sign(_SIGNATURE_CONTEXT + report, ec.ECDSA(hashes.SHA256()))
    return WireGuardRejoinRequest(
        certificate=identity.certificate, status=report, signature=signature, is_probe=is_probe
    )


def verify_rejoin_request(
    request: WireGuardRejoinRequest, *, cluster_id: Id
) -> tuple[CertificateInfo, WireGuardStatus]:
    """Verify the signature, and return the parsed certificate and the node's status.

    Raises Unauthorized, or MsgspecError if the status is malformed.
    """
    info = verify_node_signature(
        request.certificate, request.signature, _SIGNATURE_CONTEXT + request.status, cluster_id=cluster_id
    )
    return info, msgspec.json.decode(request.status, type=WireGuardStatus)
