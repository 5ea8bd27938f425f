"""Node TLS identity: an ECDSA P-256 key, a certificate and the trusted roots. No I/O.

The certificate's CN is the node ID, its OU is `swarm-manager` or `swarm-worker`, and its O is the cluster ID.
The node ID and the OU are also DNS SANs, so a client can require any manager or a specific node, regardless
of address.
"""

import datetime
from functools import lru_cache

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from msgspec import Struct

from shoal_common.api.errors import InvalidArgument
from shoal_common.api.ids import Id
from shoal_common.api.states import Role

MANAGER_NAME = "swarm-manager"
WORKER_NAME = "swarm-worker"


class Identity(Struct, frozen=True, kw_only=True):
    """A node's private key, certificate and trusted roots, all PEM-encoded."""

    key: str
    certificate: str
    roots: str


class CertificateInfo(Struct, frozen=True, kw_only=True):
    node_id: Id
    role: Role
    cluster_id: Id
    not_before: float
    """Unix seconds."""
    not_after: float

    def renewal_window(self) -> tuple[float, float]:
        """Start and end of the renewal window in Unix seconds: 50% to 80% of the certificate's lifetime."""
        lifetime = self.not_after - self.not_before
        return self.not_before + lifetime * 0.5, self.not_before + lifetime * 0.8


def role_name(role: Role) -> str:
    return MANAGER_NAME if role is Role.MANAGER else WORKER_NAME


def generate_private_key() -> str:
    """Generate a P-256 private key in PKCS#8 PEM format."""
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()


def load_key(pem: str | bytes) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(pem.encode() if isinstance(pem, str) else pem, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise InvalidArgument(
            "unsupported key type: Shoal certificates require an ECDSA P-256 key", code="unsupported_key_type"
        )
    return key


def find_matching_key(certificate_pem: str, keys_pem: str) -> str:
    """Return the key in a PEM bundle that matches the certificate, or raise InvalidArgument."""
    public_key = x509.load_pem_x509_certificate(certificate_pem.encode()).public_key()
    footer = "-----END PRIVATE KEY-----\n"
    # `cryptography` parses only one key at a time.
    for block in keys_pem.split(footer)[:-1]:
        if load_key(block + footer).public_key() == public_key:
            return block + footer
    raise InvalidArgument("the private key does not match the certificate", code="certificate_key_mismatch")


def create_csr(key_pem: str) -> str:
    """Create a certificate signing request. The CA uses only its public key."""
    # Placeholder: a CSR requires a subject.
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "node")])
    csr = x509.CertificateSigningRequestBuilder().subject_name(name).sign(load_key(key_pem), hashes.SHA256())
    return csr.public_bytes(serialization.Encoding.PEM).decode()


class Issuer(Struct, frozen=True, kw_only=True):
    """Subject and public key of a CA, both DER-encoded."""

    subject: bytes
    public_key: bytes


def find_issuer(identity: Identity) -> Issuer | None:
    """Find the CA that issued the node's certificate in its chain or trusted roots, or return None."""
    certificate = x509.load_pem_x509_certificate(identity.certificate.encode())
    # During a CA rotation, the issuer may appear only in the chain.
    for candidate in x509.load_pem_x509_certificates((identity.certificate + identity.roots).encode()):
        try:
            certificate.verify_directly_issued_by(candidate)
        except ValueError, TypeError, InvalidSignature:
            continue
        return parse_issuer(candidate)
    return None


@lru_cache(maxsize=64)
def parse_issuer(root: str | x509.Certificate) -> Issuer:
    """Extract the subject and public key of a CA certificate, or of the first one in a PEM bundle.

    Cached because every node listing parses the same CA.
    """
    if isinstance(root, str):
        certificate = x509.load_pem_x509_certificate(root.encode())
    else:
        certificate = root
    key = certificate.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return Issuer(subject=certificate.subject.public_bytes(), public_key=key)


@lru_cache(maxsize=2048)
def parse_certificate(certificate_pem: str | bytes) -> CertificateInfo:
    """Parse a node certificate. Raises InvalidArgument for any other certificate.

    Cached because a node presents the same certificate on every RPC.
    """
    try:
        if isinstance(certificate_pem, str):
            raw = certificate_pem.encode()
        else:
            raw = certificate_pem
        certificate = x509.load_pem_x509_certificate(raw)
        subject = certificate.subject
        node_id = str(subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)
        unit = str(subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)[0].value)
        cluster_id = str(subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)[0].value)
        role = {MANAGER_NAME: Role.MANAGER, WORKER_NAME: Role.WORKER}[unit]
    except (ValueError, IndexError, KeyError) as error:
        raise InvalidArgument("not a swarm node certificate", code="not_a_node_certificate") from error
    return CertificateInfo(
        node_id=node_id,
        role=role,
        cluster_id=cluster_id,
        not_before=_to_unix_seconds(certificate.not_valid_before_utc),
        not_after=_to_unix_seconds(certificate.not_valid_after_utc),
    )


def _to_unix_seconds(value: datetime.datetime) -> float:
    return value.timestamp()
