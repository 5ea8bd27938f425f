"""User-facing explanations and remediations for missing or overdue certificates. No I/O."""

import re
import ssl
from datetime import UTC, datetime
from math import ceil

from manager.store.snapshot import Snapshot
from manager.web.certificates.acme import EAB_REJECTED, EAB_REQUIRED, AcmeError, CaServerError, CaUnavailable
from manager.web.certificates.plan import DAY, FailureExplanation, get_acme_settings, get_attempt
from manager.web.certificates.preflight import STOP_REDIRECT_HINT, ValidationBlocked
from shoal_common.api.ingress.certificates import AcmeFailure, AcmeFailureKind
from shoal_common.api.objects import Certificate
from shoal_common.api.specs import SECOND
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Reader, Suggestion

SET_EMAIL_COMMAND = Suggestion("swarm update --acme-email YOU@EXAMPLE.COM")
HTTP_TOO_MANY_REQUESTS = 429
"""Also sent by proxies in front of a CA, without an ACME error type."""
RETRY_COMMAND = "shoal swarm update --acme-retry"
_CHECK_RECORDS_HINT = (
    "Check that all DNS records for the hostname, including AAAA records, point to cluster nodes, then retry"
)
_CHANGE_EMAIL_HINT = "Use a different email address"
_FAILED_LOOKUP = re.compile(
    r"could not resolve|no such host|NXDOMAIN|SERVFAIL|\blookup \S+( on \S+)?:", re.IGNORECASE
)
"""Some CAs report a failed DNS lookup as a connection error."""


_ACME_ERROR_MESSAGES = {
    "connection": (
        "the CA cannot connect to the host",
        "Allow inbound TCP port 80 from any address in all firewalls in front of the nodes, then retry",
        RETRY_COMMAND,
    ),
    "unauthorized": ("the CA received an invalid challenge response", _CHECK_RECORDS_HINT, RETRY_COMMAND),
    "incorrectResponse": (
        "the CA received an invalid challenge response",
        _CHECK_RECORDS_HINT,
        RETRY_COMMAND,
    ),
    "dns": (
        "the CA's DNS lookup failed",
        "Check the domain's name servers from an external network, then retry",
        RETRY_COMMAND,
    ),
    "caa": (
        "the domain's CAA records do not allow this CA",
        "Add the CA to the domain's CAA records, then retry",
        RETRY_COMMAND,
    ),
    "userActionRequired": (
        "the CA requires user action",
        "Follow the link from the CA, then retry",
        RETRY_COMMAND,
    ),
    "rejectedIdentifier": (
        "the CA does not issue certificates for this hostname",
        "Use a hostname in a public domain, a private CA, or --web-plain",
        "",
    ),
    EAB_REQUIRED: (
        "the CA requires external account binding (EAB)",
        (
            "Create an EAB key on the CA's website, store it in a secret as the lines kid=ID and hmac=KEY, "
            "then configure the swarm to use it"
        ),
        "shoal swarm update --acme-eab SECRET",
    ),
    EAB_REJECTED: (
        "the CA rejected the external account binding (EAB) key",
        (
            "Create a new EAB key on the CA's website, update the --acme-eab secret with the lines kid=ID "
            "and hmac=KEY, then retry"
        ),
        RETRY_COMMAND,
    ),
    "invalidContact": (
        "the CA rejected the email address",
        _CHANGE_EMAIL_HINT,
        Reader().format(SET_EMAIL_COMMAND),
    ),
    "unsupportedContact": (
        "the CA rejected the email address",
        _CHANGE_EMAIL_HINT,
        Reader().format(SET_EMAIL_COMMAND),
    ),
}
"""Maps ACME error types (RFC 8555, section 6.7) to (message, remediation, command)."""


# -- failures ------------------------------------------------------------------------------------------------
def explain_failure(error: Exception) -> FailureExplanation:
    match error:
        case ValidationBlocked():
            return FailureExplanation(AcmeFailureKind.RECORD, error.reason, error.remediation, error.command)
        case AcmeError(kind="rateLimited", retry_after=0) if _requires_manual_unpause(error.detail):
            remediation = "Open the link to unpause issuance, then retry"
            return FailureExplanation(
                AcmeFailureKind.REFUSED,
                f"the CA has paused issuance: {error.detail}",
                remediation,
                RETRY_COMMAND,
                retry_after=DAY,
            )
        case AcmeError() if error.kind == "rateLimited" or error.status == HTTP_TOO_MANY_REQUESTS:
            return FailureExplanation(
                AcmeFailureKind.LIMIT,
                f"CA rate limit exceeded: {error.detail}",
                retry_after=error.retry_after,
            )
        case AcmeError(kind="unauthorized") if re.search(r"(?::|returned) 52[56]\b", error.detail):
            return FailureExplanation(
                AcmeFailureKind.REFUSED,
                f"a proxy in front of the cluster redirected the CA to HTTPS: {error.detail}",
                f"{STOP_REDIRECT_HINT}, then retry",
                RETRY_COMMAND,
            )
        case AcmeError():
            is_lookup = error.kind == "connection" and _FAILED_LOOKUP.search(error.detail)
            summary, remediation, command = _ACME_ERROR_MESSAGES.get(
                "dns" if is_lookup else error.kind, ("the CA rejected the request", "", "")
            )
            return FailureExplanation(
                AcmeFailureKind.REFUSED, f"{summary}: {error.detail}", remediation, command
            )
        case CaUnavailable(__cause__=ssl.SSLCertVerificationError()):
            return FailureExplanation(
                AcmeFailureKind.AWAY,
                f"cannot connect to the CA: {error}",
                "Specify the CA's root certificate",
                "shoal swarm update --acme-root FILE",
            )
        case CaServerError():
            return FailureExplanation(
                AcmeFailureKind.AWAY,
                f"the CA returned a server error: {error}",
                retry_after=error.retry_after,
            )
        case CaUnavailable():
            return FailureExplanation(
                AcmeFailureKind.AWAY,
                f"the CA is unavailable: {error}",
                "Check that --acme-server is correct and reachable from all managers",
            )
        case _:
            return FailureExplanation(
                AcmeFailureKind.INTERNAL,
                f"internal error: {escape_control_chars(repr(error))[:200]}",
                "See the leader's log for details",
            )


def _requires_manual_unpause(detail: str) -> bool:
    """Return True if the rate limit must be lifted on the CA's website. Other limits give a retry time."""
    return "https://" in detail and "retry after" not in detail.lower()


# -- status --------------------------------------------------------------------------------------------------
def describe_issuance_status(snapshot: Snapshot, name: str, at: int) -> str:
    """Return what a name's issuance or renewal is waiting for, or "" if nothing is pending."""
    settings, certificate = (
        get_acme_settings(snapshot),
        snapshot.certificates.get(name) or Certificate(id=name),
    )
    is_valid = certificate.expires > at
    if settings is None:
        if is_valid:
            return ""
        return f"the swarm has no ACME account. Create one with `{Reader().format(SET_EMAIL_COMMAND)}`"
    attempt = get_attempt(certificate, settings.server)
    if attempt is not None and attempt.failure is not None:
        failure = attempt.failure
        remediation = ": ".join(filter(None, (failure.remediation, failure.command)))
        reason = f"{failure.reason} (retrying {format_retry_time(failure, at)})"
        return f"{reason}. {remediation}" if remediation else reason
    if is_valid:
        return ""
    if attempt is None or attempt.order is None:
        return "requesting a certificate"
    return "waiting for the CA to validate the hostname"


def format_retry_time(failure: AcmeFailure, at: int) -> str:
    """Format the time until the next attempt, e.g. `in 5m`."""
    remaining = ceil((failure.retry_at - at) / SECOND)
    if remaining <= 0:
        return "now"
    if remaining <= 90:
        return f"in {remaining}s"
    if remaining <= 5400:
        return f"in {ceil(remaining / 60)}m"
    return f"in {ceil(remaining / 3600)}h"


def format_date(timestamp: int) -> str:
    return datetime.fromtimestamp(timestamp / SECOND, UTC).strftime("%Y-%m-%d")


def load_command(stored: str) -> Suggestion | str:
    """Return the value of a failure's `command` field, which is stored as text."""
    words = stored.split()
    return Suggestion(" ".join(words[1:3]), *words[3:]) if words[:1] == ["shoal"] else stored
