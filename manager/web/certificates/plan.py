"""Decides which names need a certificate, when they are due, and when to retry. No I/O.

All times are Unix nanoseconds on the leader's wall clock, because they must survive a leader change.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from msgspec.structs import replace

from manager.queries.services.sites import get_allocated_site
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from manager.web.certificates.acme import RenewalWindow
from manager.web.routes import get_console_hostname
from shoal_common.api.ingress.certificates import (
    AcmeFailure,
    AcmeFailureKind,
    AcmeSettings,
    IssuanceAttempt,
    hash_acme_settings,
    parse_acme_settings,
)
from shoal_common.api.objects import Certificate, Service
from shoal_common.api.specs import SECOND

DAY = 24 * 3600
BACKOFF_SCHEDULES: Mapping[AcmeFailureKind, tuple[float, ...]] = {
    AcmeFailureKind.RECORD: (1, 2, 5, 10, 20, 30),
    AcmeFailureKind.AWAY: (10, 30, 60, 300, 900),
    AcmeFailureKind.INTERNAL: (60, 300, 3600),
    AcmeFailureKind.REFUSED: (60, 240, 900, 3600, 4 * 3600, DAY),
    AcmeFailureKind.LIMIT: (3600, 3 * 3600, 12 * 3600, DAY),
}
"""Retry delays in seconds after consecutive failures, by failure kind. The last delay repeats.

A public CA allows five failed validations per name per hour; this schedule makes four in the first hour.
Longer failures need an operator, and Let's Encrypt pauses a name after a thousand of them.
"""
REJECTIONS_PER_HOUR = 5
MAX_EARLY_RETRIES = 100
"""After this many rejections, a change no longer ends a pause. Some names' addresses change all the time."""
MIN_RETRY_DELAY = 10.0
"""Lower bound, in seconds, for a delay requested by the CA."""
MAX_CONCURRENT_ORDERS = 50
"""Orders spend most of their time waiting for the CA's multi-perspective validation.

Let's Encrypt allows 300 orders per three hours and 250 requests per second.
"""
UNUSED_RETENTION = 24 * 3600 * SECOND
"""How long an unused certificate is kept after its last update, renewal time or retry time."""


class DueName(NamedTuple):
    name: str
    at: int


def get_acme_settings(snapshot: Snapshot) -> AcmeSettings | None:
    try:
        return parse_acme_settings(snapshot.settings)
    except ValueError:
        return None  # another version may have stored settings that this one rejects


# -- names ---------------------------------------------------------------------------------------------------
def find_managed_names(snapshot: Snapshot) -> dict[str, tuple[str, ...]]:
    """Map each hostname that needs an ACME certificate to the services that use it. The console's hostname
    maps to no services.
    """
    console = get_console_hostname(snapshot)
    services_by_host: dict[str, tuple[str, ...]] = {console: ()} if console else {}
    user_certified_hosts = set[str]()
    for service in snapshot.find_services(ServiceKey.WEB):
        hosts = _get_https_hosts(service)
        if service.extensions.web is not None and service.extensions.web.cert:
            user_certified_hosts |= hosts
        for host in hosts:
            services_by_host[host] = tuple(sorted((*services_by_host.get(host, ()), service.spec.name)))
    return {
        host: services
        for host, services in services_by_host.items()
        if host not in user_certified_hosts and not _is_covered_by_wildcard(snapshot, host, services_by_host)
    }


def _get_https_hosts(service: Service) -> set[str]:
    """Return the hostnames that the service serves over HTTPS."""
    site = get_allocated_site(service)
    if site is None or site.plain:
        return set()
    return {route.host for route in site.routes if route.has_target}


def _is_covered_by_wildcard(snapshot: Snapshot, host: str, names: Container[str]) -> bool:
    """Return True if a wildcard in use covers the host and its certificate is renewing normally."""
    wildcard = f"*.{host.partition('.')[2]}"
    if host == wildcard or wildcard not in names:
        return False
    certificate = snapshot.certificates.get(wildcard)
    return certificate is not None and bool(certificate.pem) and not _is_renewal_stuck(snapshot, certificate)


def _is_renewal_stuck(snapshot: Snapshot, certificate: Certificate) -> bool:
    """Return True if renewal keeps failing and is long overdue or follows a change of CA."""
    settings = get_acme_settings(snapshot)
    if settings is None:
        return False
    attempt = get_attempt(certificate, settings.server)
    if attempt is None or attempt.failure is None:
        return False
    return certificate.server != settings.server or attempt.failure.retry_at >= certificate.escalate_at


# -- scheduling ----------------------------------------------------------------------------------------------
def list_due_names(snapshot: Snapshot, names: Iterable[str]) -> list[DueName]:
    """Return when each hostname is next due for issuance or renewal, earliest first. New certificates precede
    renewals.
    """
    settings = get_acme_settings(snapshot)
    if settings is None or snapshot.cluster is None:
        return []
    settings_hash = hash_acme_settings(snapshot.cluster.spec.labels)
    entries = [
        DueName(name, _get_due_time(snapshot.certificates.get(name), settings.server, settings_hash))
        for name in names
    ]
    return sorted(entries, key=lambda entry: (entry.at, entry.name))


def _get_due_time(certificate: Certificate | None, server: str, settings_hash: str) -> int:
    if certificate is None:
        return 0
    attempt = get_attempt(certificate, server)
    if attempt is None:
        is_from_current_ca = certificate.pem and certificate.server == server
        return certificate.renew_at if is_from_current_ca else 0
    failure = attempt.failure
    if failure is None:
        return 0
    # A settings change may fix the failure, unless it is a rate limit.
    if failure.settings_hash != settings_hash and failure.kind is not AcmeFailureKind.LIMIT:
        return 0
    return failure.retry_at


def get_attempt(certificate: Certificate, server: str) -> IssuanceAttempt | None:
    """Return the certificate's last issuance attempt with this CA, or None."""
    if certificate.attempt is not None and certificate.attempt.server == server:
        return certificate.attempt
    return None


def find_unused_certificates(snapshot: Snapshot, names: Container[str], at: int) -> Iterator[Certificate]:
    """Yield the certificates that have been unused for longer than the retention period.

    Retention lets a redeployed stack reuse its certificates, and preserves the backoff state.
    """
    for certificate in snapshot.certificates.values():
        if certificate.id in names:
            continue
        failure = None if certificate.attempt is None else certificate.attempt.failure
        retry_at = 0 if failure is None else failure.retry_at
        if max(certificate.renew_at, certificate.updated_at, retry_at) + UNUSED_RETENTION < at:
            yield certificate


# -- attempt results -----------------------------------------------------------------------------------------
class FailureExplanation(NamedTuple):
    """User-facing description of a failed issuance attempt."""

    kind: AcmeFailureKind
    reason: str
    remediation: str = ""
    command: str = ""
    retry_after: float = 0.0
    """Delay in seconds requested by the CA."""


def with_failure(
    certificate: Certificate, server: str, explanation: FailureExplanation, *, at: int, settings_hash: str
) -> Certificate:
    """Return the certificate with a failed attempt and its retry time recorded."""
    attempt = get_attempt(certificate, server) or IssuanceAttempt(server=server)
    previous, is_rejection = attempt.failure, explanation.kind is AcmeFailureKind.REFUSED
    count = 1
    if previous is not None and previous.kind is explanation.kind:
        count = previous.count + 1
    # Like the CA, count rejections cumulatively, even across other kinds of failure.
    rejections = attempt.rejections + is_rejection
    if explanation.retry_after:
        delay = max(explanation.retry_after, MIN_RETRY_DELAY)
    else:
        delays = BACKOFF_SCHEDULES[explanation.kind]
        delay = delays[min(rejections if is_rejection else count, len(delays)) - 1]
    failure = AcmeFailure(
        kind=explanation.kind,
        reason=explanation.reason,
        remediation=explanation.remediation,
        command=explanation.command,
        count=count,
        since=at if previous is None else previous.since,
        retry_at=at + int(delay * SECOND),
        settings_hash=settings_hash,
    )
    # A rejected order is final. After other failures, the order is resumed.
    order = None if is_rejection else attempt.order
    return replace(certificate, attempt=replace(attempt, failure=failure, order=order, rejections=rejections))


def get_pause(snapshot: Snapshot, name: str, at: int) -> IssuanceAttempt | None:
    """Return the name's attempt if it is waiting after a rejection, and a change could end that wait."""
    settings, certificate = get_acme_settings(snapshot), snapshot.certificates.get(name)
    attempt = None if settings is None or certificate is None else get_attempt(certificate, settings.server)
    if attempt is None or attempt.failure is None or attempt.rejections >= MAX_EARLY_RETRIES:
        return None
    is_paused = attempt.failure.kind is AcmeFailureKind.REFUSED and attempt.failure.retry_at > at
    return attempt if is_paused else None


def with_early_retry(certificate: Certificate, at: int) -> Certificate:
    """Return a paused certificate with the earliest retry time that the CA's limit allows.

    An hour passes after every fifth rejection, so no hour has more than five.
    """
    attempt = certificate.attempt
    assert attempt is not None
    assert attempt.failure is not None
    if attempt.rejections % REJECTIONS_PER_HOUR == 0:
        at = max(at, certificate.updated_at + 3600 * SECOND)
    failure = replace(attempt.failure, retry_at=min(at, attempt.failure.retry_at))
    return replace(certificate, attempt=replace(attempt, failure=failure))


def with_issued_chain(certificate: Certificate, server: str, chain: str, key: bytes) -> Certificate:
    """Return the certificate with the newly issued chain. Raises ValueError if it does not match the key."""
    leaf = x509.load_pem_x509_certificate(chain.encode())
    if leaf.public_key() != serialization.load_pem_private_key(key, None).public_key():
        raise ValueError("the issued certificate does not match the private key")
    not_before = int(leaf.not_valid_before_utc.timestamp()) * SECOND
    not_after = int(leaf.not_valid_after_utc.timestamp()) * SECOND
    return replace(
        certificate,
        server=server,
        pem=chain.strip().encode() + b"\n" + key,
        not_before=not_before,
        expires=not_after,
        # Renew after two thirds of the lifetime, as Let's Encrypt recommends.
        renew_at=not_after - (not_after - not_before) // 3,
        attempt=None,
    )


def reschedule_renewal(certificate: Certificate, window: RenewalWindow, jitter: float) -> Certificate | None:
    """Return the certificate with its renewal time moved into the CA's window, or None if unchanged.

    `jitter` (0..1) selects the point in the window, to spread the load on the CA.
    """
    # An empty or reversed window is invalid (RFC 9773, section 4.2).
    if window.end <= window.start:
        return None
    # A window that ends before this certificate's validity starts belongs to its predecessor.
    if window.start <= certificate.renew_at <= window.end or window.end <= certificate.not_before:
        return None
    return replace(certificate, renew_at=window.start + int((window.end - window.start) * jitter))
