"""User CA: issues client certificates for team members and server certificates for managers.

Its key is separate from the node CA's, so user and node certificates are never interchangeable.
"""

import datetime
import ipaddress
from collections.abc import Iterable

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec import Struct

from manager.ca.authority import (
    NOT_BEFORE_BACKDATE,
    CAKeyPair,
    build_key_usage,
    certificate_to_pem,
    create_root_ca,
    parse_signing_key,
)
from shoal_common.api.access.teams import Teams
from shoal_common.api.ids import Id
from shoal_common.rpc.identity import Identity, generate_private_key, load_key

_SERVER_COMMON_NAME = "shoal-managers"


class UserCertificateInfo(Struct, frozen=True, kw_only=True):
    """Identity and validity period of a user's client certificate."""

    id: str
    """Matches `UserCertificate.id`."""
    user: str
    issued_at: int
    """Unix time in nanoseconds."""
    expires_at: int
    """Unix time in nanoseconds."""


def get_user_ca(teams: Teams) -> CAKeyPair:
    return CAKeyPair(certificate=teams.certificate, key=teams.key)


def create_user_ca(*, cluster_id: Id, now: float, serial: int) -> CAKeyPair:
    return create_root_ca(generate_private_key(), cluster_id=f"teams of {cluster_id}", now=now, serial=serial)


def compute_issue_time(teams: Teams, user: str, now: float) -> float:
    """Return the issue time for a new certificate, in seconds, after the user's last revocation.

    X.509 times have one-second resolution, so a certificate issued in the same second as the revocation would
    count as revoked.
    """
    revoked_at = teams.revoked.get(user)
    return now if revoked_at is None else max(now, revoked_at // 1_000_000_000 + 1)


def issue_user_certificate(
    authority: CAKeyPair, user: str, *, now: float, lifetime: float, serial: int
) -> Identity:
    """Generate a key and a client certificate for a user. Times are in seconds."""
    return _issue(
        authority, user, (), ExtendedKeyUsageOID.CLIENT_AUTH, now=now, lifetime=lifetime, serial=serial
    )


def issue_server_certificate(
    authority: CAKeyPair, names: Iterable[str], *, now: float, lifetime: float, serial: int
) -> Identity:
    """Generate a key and a server certificate for a manager's user-facing hostnames and IP addresses."""
    return _issue(
        authority,
        _SERVER_COMMON_NAME,
        names,
        ExtendedKeyUsageOID.SERVER_AUTH,
        now=now,
        lifetime=lifetime,
        serial=serial,
    )


def _issue(
    authority: CAKeyPair,
    common_name: str,
    alt_names: Iterable[str],
    usage: x509.ObjectIdentifier,
    *,
    now: float,
    lifetime: float,
    serial: int,
) -> Identity:
    key, issuer = generate_private_key(), x509.load_pem_x509_certificate(authority.certificate.encode())
    current_time = datetime.datetime.fromtimestamp(now, datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)]))
        .issuer_name(issuer.subject)
        .public_key(load_key(key).public_key())
        .serial_number(serial)
        .not_valid_before(current_time - NOT_BEFORE_BACKDATE)
        .not_valid_after(min(current_time + datetime.timedelta(seconds=lifetime), issuer.not_valid_after_utc))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(build_key_usage(is_ca=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key()),  # type: ignore[arg-type]
            critical=False,
        )
    )
    general_names = [_parse_alt_name(alt_name) for alt_name in dict.fromkeys(alt_names) if alt_name]
    if general_names:
        builder = builder.add_extension(x509.SubjectAlternativeName(general_names), critical=False)
    certificate = certificate_to_pem(builder.sign(parse_signing_key(authority.key), hashes.SHA256()))
    return Identity(key=key, certificate=certificate, roots=authority.certificate)


def _parse_alt_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


def format_certificate_id(serial: int) -> str:
    """Format a serial number as the certificate ID shown in listings."""
    return f"{serial:x}"


def verify_user_certificate(authority_pem: str, certificate: bytes) -> UserCertificateInfo | None:
    """Return the identity in a DER certificate, or None unless it is a user certificate from this CA.

    The TLS handshake only proves that the listener trusts the issuer, which may be a previous cluster's CA.
    The caller must check the validity period.
    """
    client_certificate = x509.load_der_x509_certificate(certificate)
    authority = x509.load_pem_x509_certificate(authority_pem.encode())
    try:
        client_certificate.verify_directly_issued_by(authority)
        usages = client_certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound:
        return None
    common_names = client_certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    # Manager server certificates come from the same CA and must not authenticate as users.
    if ExtendedKeyUsageOID.CLIENT_AUTH not in usages or len(common_names) != 1:
        return None
    # Undo the backdating: revocation checks need the actual issue time.
    issued_at, expires_at = (
        client_certificate.not_valid_before_utc + NOT_BEFORE_BACKDATE,
        client_certificate.not_valid_after_utc,
    )
    return UserCertificateInfo(
        id=format_certificate_id(client_certificate.serial_number),
        user=str(common_names[0].value),
        issued_at=int(issued_at.timestamp()) * 1_000_000_000,
        expires_at=int(expires_at.timestamp()) * 1_000_000_000,
    )
