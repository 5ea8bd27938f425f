"""Renewal of expired node certificates. No I/O.

TLS rejects an expired certificate, so the node authenticates in the body of `POST /renew` on the bootstrap
port. It sends the old certificate and a CSR signed with the old key. Replaying the request is harmless,
because the new certificate is useless without the new key. See docs/design/membership.md for the
authorization rules.
"""

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec import Struct

from shoal_common.api.errors import Unauthorized
from shoal_common.api.ids import Id
from shoal_common.rpc.identity import CertificateInfo, Identity, load_key, parse_certificate

# Domain separation: signatures made for other purposes are not valid here.
_SIGNATURE_CONTEXT = b"shoal: the next certificate for an expired one\n"


class ExpiredRenewalRequest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    certificate: str
    """Expired certificate (PEM)."""
    csr: str
    """CSR for a new key (PEM)."""
    signature: bytes
    """Signature over the CSR, made with the expired certificate's key."""
    secret: str = ""
    """Join token secret. Required if the cluster's CA has since changed."""


def sign_renewal_request(identity: Identity, csr: str) -> ExpiredRenewalRequest:
    signature = load_key(identity.key).sign(_SIGNATURE_CONTEXT + csr.encode(), ec.ECDSA(hashes.SHA256()))
    return ExpiredRenewalRequest(certificate=identity.certificate, csr=csr, signature=signature)


def verify_renewal_request(request: ExpiredRenewalRequest, *, cluster_id: Id) -> CertificateInfo:
    """Verify the request's signature and return the parsed certificate, or raise Unauthorized.

    Does not check the validity period or the issuer.
    """
    return verify_node_signature(
        request.certificate,
        request.signature,
        _SIGNATURE_CONTEXT + request.csr.encode(),
        cluster_id=cluster_id,
    )


def verify_node_signature(
    certificate: str, signature: bytes, message: bytes, *, cluster_id: Id
) -> CertificateInfo:
    """Verify that the PEM certificate's key signed `message`, and return the parsed certificate.

    Raises Unauthorized on failure.
    """
    info = parse_certificate(certificate)
    key = x509.load_pem_x509_certificate(certificate.encode()).public_key()
    if info.cluster_id != cluster_id:
        raise Unauthorized("the certificate belongs to a different cluster", code="wrong_cluster")
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise Unauthorized("unsupported key type for a node certificate", code="unsupported_key_type")
    try:
        key.verify(signature, message, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature as error:
        raise Unauthorized(
            "the request signature does not match the certificate", code="invalid_signature"
        ) from error
    return info


def is_issued_by_roots(certificate_pem: str, roots: str) -> bool:
    """Return True if the certificate chains to one of the PEM roots, directly or through an intermediate."""
    certificate, *chain = x509.load_pem_x509_certificates(certificate_pem.encode())
    trusted = x509.load_pem_x509_certificates(roots.encode()) if roots else []
    # During a CA rotation, the chain includes the new root cross-signed by the old one.
    trusted += [ca for ca in chain if _is_ca(ca) and any(_is_directly_issued(ca, root) for root in trusted)]
    return any(_is_directly_issued(certificate, issuer) for issuer in trusted)


def _is_ca(certificate: x509.Certificate) -> bool:
    """Check the CA basic constraint. Without this check, any node could issue certificates."""
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False


def _is_directly_issued(certificate: x509.Certificate, root: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(root)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True
