"""Selects the certificate for each hostname and checks its validity. No I/O.

ACME certificates are renewed automatically. User-provided certificates in secrets are not, so their expiry is
reported: by the command that configures them, and starting two weeks in advance.
"""

import enum
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from manager.queries.services.sites import get_allocated_site
from manager.secrets.secret_consumers import get_usable_secret_data
from manager.secrets.web_secrets import (
    CertificateValidity,
    parse_certificate_bundle,
    parse_certificate_validity,
)
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from manager.web.certificates.messages import format_date
from manager.web.routes import iter_claimed_routes
from shoal_common.api.changes import Change, Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Certificate, Secret, Service
from shoal_common.api.specs import SECOND
from shoal_common.text.suggestion import Suggestion

EXPIRY_WARNING_PERIOD = 14 * 24 * 3600 * SECOND
"""How long before expiry a user-provided certificate is reported."""


MAX_LISTED_HOSTS = 3
"""Maximum number of hostnames in a message."""


class HostCertificate(NamedTuple):
    """The certificate that serves one hostname."""

    host: str
    validity: CertificateValidity
    secret: str = ""
    """Name of the secret that holds it; empty for an ACME certificate."""


# -- selection -----------------------------------------------------------------------------------------------
def iter_host_certificates(snapshot: Snapshot, service: Service) -> Iterator[HostCertificate]:
    """Yield the certificate of each of the service's hostnames that has one."""
    web = service.extensions.web
    if web is not None and web.cert:
        validity = _get_secret_validity(snapshot, web.cert)
        if validity is not None:
            # Include requested hostnames, since a new service has no allocation yet.
            for host in dict.fromkeys(route.host for route in iter_claimed_routes(service)):
                yield HostCertificate(host, validity, web.cert)
        return
    site = get_allocated_site(service)
    if site is None or site.plain:
        return
    for host in dict.fromkeys(route.host for route in site.routes if route.has_target):
        certificate = find_best_certificate(snapshot, host)
        if certificate is not None:
            yield HostCertificate(
                host,
                CertificateValidity(
                    certificate.not_before, certificate.expires, frozenset((certificate.id,))
                ),
            )


def find_best_certificate(snapshot: Snapshot, host: str) -> Certificate | None:
    """Return the exact or wildcard ACME certificate for the host that expires last."""
    exact, wildcard = (
        snapshot.certificates.get(host),
        snapshot.certificates.get(f"*.{host.partition('.')[2]}"),
    )
    usable = [certificate for certificate in (exact, wildcard) if certificate is not None and certificate.pem]
    return max(usable, key=lambda certificate: certificate.expires, default=None)


def _get_secret_validity(snapshot: Snapshot, secret: str) -> CertificateValidity | None:
    """Return the validity of the certificate in a secret, or None if it is missing or malformed."""
    data = get_usable_secret_data(snapshot, secret, parse_certificate_bundle)
    if data is None:
        return None
    try:
        return parse_certificate_validity(parse_certificate_bundle(data))
    except ValueError:
        return None


# -- validity checks -----------------------------------------------------------------------------------------
class CertificateFault(enum.StrEnum):
    """Why browsers reject a user-provided certificate, or soon will."""

    EXPIRED = "ended"
    NAME_MISMATCH = "other-name"
    NOT_YET_VALID = "early"
    EXPIRING = "ends"


def find_certificate_fault(certificate: HostCertificate, at: int) -> tuple[CertificateFault, str] | None:
    """Return the fault of a user-provided certificate with a message, or None."""
    validity, subject = certificate.validity, f"the certificate in secret {certificate.secret}"
    if not certificate.secret:
        return None
    if validity.not_after <= at:
        return CertificateFault.EXPIRED, f"{subject} expired on {format_date(validity.not_after)}"
    if not validity.covers(certificate.host):
        names = ", ".join(sorted(validity.names)[:MAX_LISTED_HOSTS]) or "no hostnames"
        return CertificateFault.NAME_MISMATCH, f"{subject} does not match the hostname (it covers {names})"
    if validity.not_before > at:
        return (
            CertificateFault.NOT_YET_VALID,
            f"{subject} is not valid before {format_date(validity.not_before)}",
        )
    if validity.not_after - at < EXPIRY_WARNING_PERIOD:
        return (
            CertificateFault.EXPIRING,
            f"{subject} expires on {format_date(validity.not_after)} and cannot be renewed automatically",
        )
    return None


def warn_certificate_faults(
    before: Snapshot, after: Snapshot, changes: Iterable[Change], at: int
) -> Iterator[str]:
    """Yield warnings for faults in user-provided certificates that the changes introduce."""
    for service_id in sorted(_find_affected_services(after, changes)):
        existing = {message for _, message in _list_service_faults(before, service_id, at)}
        by_message: dict[str, list[HostCertificate]] = {}
        for certificate, message in _list_service_faults(after, service_id, at):
            if message not in existing:
                by_message.setdefault(message, []).append(certificate)
        for message, certificates in by_message.items():
            hosts = ", ".join(certificate.host for certificate in certificates[:MAX_LISTED_HOSTS])
            yield (
                f"{hosts}: {message}. Replace it with "
                f"`{Suggestion('secret update', certificates[0].secret, 'FILE')}`"
            )


def _find_affected_services(after: Snapshot, changes: Iterable[Change]) -> Iterator[Id]:
    """Yield the IDs of the services whose certificate the changes may affect."""
    for change in changes:
        match change:
            case Put(object=Service(id=service_id)):
                yield service_id
            case Put(object=Secret(spec=spec)):
                for service in after.find_services(ServiceKey.WEB_SECRET, spec.name):
                    if service.extensions.web is not None and service.extensions.web.cert == spec.name:
                        yield service.id
            case _:
                pass


def _list_service_faults(snapshot: Snapshot, service_id: Id, at: int) -> list[tuple[HostCertificate, str]]:
    """Return (certificate, message) for each of the service's faulty user-provided certificates."""
    service = snapshot.services.get(service_id)
    if service is None:
        return []
    faults = []
    for certificate in iter_host_certificates(snapshot, service):
        fault = find_certificate_fault(certificate, at)
        if fault is not None:
            faults.append((certificate, fault[1]))
    return faults
