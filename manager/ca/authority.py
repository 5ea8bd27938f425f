"""Root CA creation and node certificate issuance.

Callers supply the time and serial numbers. Certificates are X.509 v3 (RFC 5280), ECDSA P-256 with SHA-256,
and are backdated by one hour to tolerate clock skew.
"""

import datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec import Struct

from shoal_common.api.errors import InvalidArgument
from shoal_common.api.ids import Id
from shoal_common.api.states import Role
from shoal_common.rpc import cert_validity
from shoal_common.rpc.identity import load_key, role_name

NOT_BEFORE_BACKDATE = datetime.timedelta(seconds=cert_validity.CERT_BACKDATE_SECONDS)
ROOT_LIFETIME = datetime.timedelta(days=365 * 20)


class CAKeyPair(Struct, frozen=True, kw_only=True):
    """A root CA certificate and its signing key, both PEM-encoded."""

    certificate: str
    key: str


# -- issuance ------------------------------------------------------------------------------------------------
def create_root_ca(key_pem: str, *, cluster_id: Id, now: float, serial: int) -> CAKeyPair:
    """Create a self-signed root CA for a new cluster. `now` is Unix time in seconds."""
    key = load_key(key_pem)
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    # Make the subject unique per key, so that roots in the same trust bundle are unambiguous.
    name = x509.Name(
        [
            x509.NameAttribute(NameOID.COMMON_NAME, "swarm-ca"),
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id),
            x509.NameAttribute(NameOID.SERIAL_NUMBER, key_id.digest.hex()[:16]),
        ]
    )
    current_time = datetime.datetime.fromtimestamp(now, datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(serial)
        .not_valid_before(current_time - NOT_BEFORE_BACKDATE)
        .not_valid_after(current_time + ROOT_LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
        .add_extension(build_key_usage(is_ca=True), critical=True)
        .add_extension(key_id, critical=False)
        .sign(key, hashes.SHA256())
    )
    return CAKeyPair(certificate=certificate_to_pem(certificate), key=key_pem)


def issue_node_certificate(
    root: CAKeyPair,
    csr_pem: str,
    *,
    node_id: Id,
    role: Role,
    cluster_id: Id,
    now: float,
    lifetime: float,
    serial: int,
) -> str:
    """Issue a PEM node certificate for the public key in a CSR.

    The CSR's subject is ignored: the arguments set the identity and role. `now` and `lifetime` are in
    seconds. Raises InvalidArgument if the CSR's signature is invalid.
    """
    try:
        csr = x509.load_pem_x509_csr(csr_pem.encode())
    except ValueError as error:
        raise InvalidArgument("cannot parse the certificate signing request", code="invalid_csr") from error
    # The signature proves possession of the private key.
    if not csr.is_signature_valid:
        raise InvalidArgument(
            "the certificate signing request has an invalid signature", code="invalid_csr_signature"
        )
    issuer = x509.load_pem_x509_certificate(root.certificate.encode())
    current_time = datetime.datetime.fromtimestamp(now, datetime.UTC)
    org_unit = role_name(role)
    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, org_unit),
            x509.NameAttribute(NameOID.COMMON_NAME, node_id),
        ]
    )
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer.subject)
        .public_key(csr.public_key())
        .serial_number(serial)
        .not_valid_before(current_time - NOT_BEFORE_BACKDATE)
        .not_valid_after(current_time + datetime.timedelta(seconds=lifetime))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(build_key_usage(is_ca=False), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
            critical=False,
        )
        .add_extension(
            # Peers verify the node ID and role, because addresses can change.
            x509.SubjectAlternativeName([x509.DNSName(node_id), x509.DNSName(org_unit)]),
            critical=False,
        )
        .add_extension(_build_authority_key_id(issuer), critical=False)
        .sign(parse_signing_key(root.key), hashes.SHA256())
    )
    return certificate_to_pem(certificate)


def cross_sign(root: CAKeyPair, new_root_pem: str, *, now: float, serial: int) -> str:
    """Cross-sign the new root with `root` and return the intermediate certificate as PEM.

    The intermediate lets nodes that trust only `root` verify certificates issued by the new root.
    """
    issuer, new_root = parse_root_certificate(root.certificate), parse_root_certificate(new_root_pem)
    current_time = datetime.datetime.fromtimestamp(now, datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(new_root.subject)
        .issuer_name(issuer.subject)
        .public_key(new_root.public_key())
        .serial_number(serial)
        .not_valid_before(current_time - NOT_BEFORE_BACKDATE)
        # A certificate must not outlive its issuer.
        .not_valid_after(min(issuer.not_valid_after_utc, new_root.not_valid_after_utc))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(build_key_usage(is_ca=True), critical=True)
        .add_extension(_get_subject_key_id(new_root), critical=False)
        .add_extension(_build_authority_key_id(issuer), critical=False)
        .sign(parse_signing_key(root.key), hashes.SHA256())
    )
    return certificate_to_pem(certificate)


# -- user-supplied certificates and keys ---------------------------------------------------------------------
def parse_root_certificate(pem: str) -> x509.Certificate:
    """Parse a PEM certificate. Raises InvalidArgument if it is not usable as a root CA."""
    try:
        certificates = x509.load_pem_x509_certificates(pem.encode())
    except ValueError as error:
        raise InvalidArgument(
            "invalid CA certificate: expected PEM format",
            code="invalid_ca_certificate",
            reason="not_pem",
        ) from error
    if len(certificates) != 1:
        raise InvalidArgument(
            f"invalid CA certificate: expected one certificate, found {len(certificates)}",
            code="invalid_ca_certificate",
            reason="multiple_certificates",
            count=len(certificates),
        )
    root = certificates[0]
    if not isinstance(root.public_key(), ec.EllipticCurvePublicKey | rsa.RSAPublicKey):
        raise InvalidArgument(
            "invalid CA certificate: the key type must be RSA or ECDSA",
            code="invalid_ca_certificate",
            reason="unsupported_key_type",
        )
    try:
        root.verify_directly_issued_by(root)
    except (ValueError, TypeError, InvalidSignature) as error:
        raise InvalidArgument(
            "invalid CA certificate: a root certificate must be self-signed",
            code="invalid_ca_certificate",
            reason="not_self_signed",
        ) from error
    try:
        constraints = root.extensions.get_extension_for_class(x509.BasicConstraints).value
    except x509.ExtensionNotFound as extension_error:
        raise InvalidArgument(
            "invalid CA certificate: the basicConstraints extension is missing",
            code="invalid_ca_certificate",
            reason="missing_basic_constraints",
        ) from extension_error
    # Root rotation needs one intermediate level for the cross-signed certificate.
    if not constraints.ca or constraints.path_length == 0:
        raise InvalidArgument(
            "invalid CA certificate: basicConstraints must specify CA:TRUE and allow an intermediate CA "
            "(pathlen at least 1, or unset)",
            code="invalid_ca_certificate",
            reason="invalid_basic_constraints",
        )
    return root


def import_root_ca(certificate_pem: str, key_pem: str, *, now: float) -> CAKeyPair:
    """Validate and import a user-supplied root CA.

    `key_pem` may be empty if an external CA holds the key. Raises InvalidArgument.
    """
    certificate = parse_root_certificate(certificate_pem)
    current_time = datetime.datetime.fromtimestamp(now, datetime.UTC)
    if not certificate.not_valid_before_utc <= current_time < certificate.not_valid_after_utc:
        raise InvalidArgument(
            "invalid CA certificate: expired or not yet valid",
            code="invalid_ca_certificate",
            reason="outside_validity_period",
        )
    # Certificates signed with a mismatched key would fail verification on every node.
    if key_pem and parse_signing_key(key_pem).public_key() != certificate.public_key():
        raise InvalidArgument(
            "certificate key mismatch: the CA key does not match the CA certificate",
            code="certificate_key_mismatch",
        )
    return CAKeyPair(certificate=certificate_to_pem(certificate), key=key_pem)


def parse_signing_key(pem: str) -> ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey:
    """Parse a CA private key, or raise InvalidArgument. Unlike node keys, CA keys may be RSA."""
    try:
        key = serialization.load_pem_private_key(pem.encode(), None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise InvalidArgument(
            "invalid CA key: expected an unencrypted PEM private key",
            code="invalid_ca_key",
            reason="not_pem",
        ) from error
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise InvalidArgument(
            "invalid CA key: the key type must be RSA or ECDSA",
            code="invalid_ca_key",
            reason="unsupported_key_type",
        )
    return key


# -- X.509 helpers -------------------------------------------------------------------------------------------
def _get_subject_key_id(certificate: x509.Certificate) -> x509.SubjectKeyIdentifier:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        # A user-supplied root may lack the extension.
        return x509.SubjectKeyIdentifier.from_public_key(certificate.public_key())


def _build_authority_key_id(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(_get_subject_key_id(issuer))


def build_key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )


def certificate_to_pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()
