"""Health checks for the TLS certificates of HTTP ingress hostnames. No I/O."""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import NamedTuple
from urllib.parse import urlsplit

from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.store.snapshot import Snapshot
from manager.web.certificates.messages import SET_EMAIL_COMMAND, format_date, format_retry_time, load_command
from manager.web.certificates.plan import find_managed_names, get_acme_settings, get_attempt
from manager.web.certificates.selection import (
    EXPIRY_WARNING_PERIOD,
    CertificateFault,
    find_certificate_fault,
    iter_host_certificates,
)
from manager.web.routes import get_console_hostname
from shoal_common.api.ids import Id
from shoal_common.api.ingress.certificates import AcmeFailure, AcmeFailureKind, AcmeSettings
from shoal_common.api.objects import Certificate, Service
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Reader, Suggestion


class CertificateState(NamedTuple):
    """Title suffix that describes a certificate's state, in singular and plural form."""

    singular: str
    plural: str


MISSING = CertificateState("has no certificate", "have no certificates")
EXPIRED = CertificateState("has an expired certificate", "have expired certificates")
EXPIRING = CertificateState("needs a new certificate", "need new certificates")
_STATE_BY_FAULT = {
    CertificateFault.EXPIRED: EXPIRED,
    CertificateFault.EXPIRING: EXPIRING,
    CertificateFault.NAME_MISMATCH: CertificateState(
        "has a certificate that does not match the hostname",
        "have a certificate that does not match the hostnames",
    ),
    CertificateFault.NOT_YET_VALID: CertificateState(
        "has a certificate that is not yet valid", "have a certificate that is not yet valid"
    ),
}


def check_certificates(snapshot: Snapshot, now: int) -> Iterator[Problem]:
    yield from _check_acme_certificates(snapshot, now)
    yield from _check_challenge_records(snapshot)


# -- ACME certificates ---------------------------------------------------------------------------------------
def _check_acme_certificates(snapshot: Snapshot, now: int) -> Iterator[Problem]:
    """Yield problems for hostnames that lack a valid certificate or whose renewal keeps failing.

    A CA outage is reported as a single problem for all affected hostnames.
    """
    settings = get_acme_settings(snapshot)
    names = find_managed_names(snapshot)
    groups: dict[tuple[str, CertificateState], list[tuple[str, Certificate, AcmeFailure]]] = {}
    for name in sorted(names):
        certificate = snapshot.certificates.get(name)
        failure = None
        if certificate is not None:
            failure = _find_failure(certificate, settings, now)
        if certificate is None or failure is None:
            continue
        state = _get_state(certificate, settings, now)
        # CA outages and rate limits affect every hostname. Other failures, such as a missing DNS record, are
        # per hostname.
        is_ca_wide = failure.kind in (AcmeFailureKind.AWAY, AcmeFailureKind.LIMIT)
        if is_ca_wide:
            type_key = f"certificates {failure.kind}"
        else:
            type_key = f"certificate {name}"
        if state is EXPIRED:
            # Use a separate key so that expiry triggers a new alert.
            type_key += " ended"
        groups.setdefault((type_key, state), []).append((name, certificate, failure))

    if not groups:
        return
    service_ids = {service.spec.name: service.id for service in snapshot.services.values()}
    console_host = get_console_hostname(snapshot)
    for (type_key, state), entries in groups.items():
        hosts = [host for host, _, _ in entries]
        service_names = chain(*(names[host] for host in hosts))
        _, certificate, failure = entries[0]
        context = _describe_fallback(certificate, state)
        if console_host in hosts and not certificate.pem:
            context = f"the console at {console_host} is unavailable"
        if failure.retry_at:
            context += f"; retrying {format_retry_time(failure, now)}"
        yield Problem(
            type_key=type_key,
            # The console hostname is not owned by a service.
            kind=Kind.CLUSTER if hosts == [console_host] else Kind.SERVICE,
            ids=tuple(dict.fromkeys(service_ids[service_name] for service_name in service_names)),
            title=_format_title(hosts, state),
            reason=failure.reason,
            context=context,
            remediation=Remediation(
                code="fix_certificate_issuance",
                text=failure.remediation,
                command=load_command(failure.command),
                details={"obstacle": str(failure.kind)},
            )
            if failure.remediation
            else None,
            details={"hostnames": hosts, "obstacle": str(failure.kind), "expired": state is EXPIRED},
        )


def _check_challenge_records(snapshot: Snapshot) -> Iterator[Problem]:
    by_zone: dict[str, dict[str, str]] = {}
    for _, certificate in sorted(snapshot.certificates.items()):
        for record in certificate.challenge_records:
            if record.error:
                by_zone.setdefault(record.zone, {})[record.name] = record.error
    for zone, errors in by_zone.items():
        yield Problem(
            type_key=f"dns-challenge {zone}",
            kind=Kind.CLUSTER,
            ids=(),
            title=f"Shoal cannot delete its TXT records at {format_name_list([*errors])}",
            reason=next(iter(errors.values())),
            context="retrying",
            remediation=Remediation(
                code="check_dns_provider",
                text="Check the provider's status and the credentials, or delete the records at the provider",
            ),
            details={"zone": zone, "records": [*errors]},
        )


def _format_title(hosts: Sequence[str], state: CertificateState) -> str:
    return f"{format_name_list(hosts)} {state.singular if len(hosts) == 1 else state.plural}"


def _get_state(certificate: Certificate, settings: AcmeSettings | None, now: int) -> CertificateState:
    if certificate.pem and certificate.expires <= now:
        return EXPIRED
    if not certificate.pem or (settings is not None and certificate.server != settings.server):
        return MISSING
    return EXPIRING


def _find_failure(certificate: Certificate, settings: AcmeSettings | None, now: int) -> AcmeFailure | None:
    """Return the issuance failure to report, or None if there is none or it is not yet urgent.

    A certificate from a previously configured CA counts as missing, because browsers may not trust it.
    """
    if settings is None:
        if not certificate.pem or certificate.expires - now > EXPIRY_WARNING_PERIOD:
            return None
        return AcmeFailure(
            kind=AcmeFailureKind.AWAY,
            reason="no ACME account is configured",
            remediation="Set up an ACME account",
            command=Reader().format(SET_EMAIL_COMMAND),
        )
    attempt = get_attempt(certificate, settings.server)
    in_grace_period = certificate.server == settings.server and certificate.escalate_at > now
    return None if attempt is None or in_grace_period else attempt.failure


def _describe_fallback(certificate: Certificate, state: CertificateState) -> str:
    if not certificate.pem:
        return "serving over plain HTTP, except routes that have a login"
    if state is MISSING:
        return (
            f"using a certificate from {urlsplit(certificate.server).hostname} until "
            f"{format_date(certificate.expires)}"
        )
    verb = "expired" if state is EXPIRED else "expires"
    return f"the current certificate {verb} on {format_date(certificate.expires)}"


# -- user-provided certificates ------------------------------------------------------------------------------
def check_custom_certificates(snapshot: Snapshot, services: Sequence[Service], now: int) -> Iterator[Problem]:
    """Yield problems for user-provided certificates that are invalid or about to expire.

    These certificates are not renewed automatically.
    """
    groups: dict[tuple[CertificateFault, str, str], dict[str, Id]] = {}
    for service in services:
        for certificate in iter_host_certificates(snapshot, service):
            fault = find_certificate_fault(certificate, now)
            if fault is not None:
                kind, reason = fault
                groups.setdefault((kind, certificate.secret, reason), {})[certificate.host] = service.id
    for (kind, secret, reason), hosts in groups.items():
        yield Problem(
            type_key=f"own-certificate-{kind} {secret}",
            kind=Kind.SERVICE,
            ids=tuple(dict.fromkeys(hosts.values())),
            title=_format_title([*hosts], _STATE_BY_FAULT[kind]),
            reason=reason,
            remediation=Remediation(
                code="update_secret",
                text="Update the secret with a new certificate",
                command=Suggestion("secret update", secret, "FILE"),
                details={"secret": secret},
            ),
            details={"hostnames": [*hosts], "secret": secret},
        )
