"""ACME (RFC 8555) certificate settings, and issuance state that survives a leader change.

The settings are stored as cluster labels, which Docker clients preserve.
"""

import enum
import ipaddress
import re
from collections.abc import Mapping
from hashlib import sha256
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

from shoal_common.api.ingress.dns_providers import parse_provider_setting
from shoal_common.api.values import Value

ACME_EMAIL_LABEL = "io.shoal.acme-email"
ACME_SERVER_LABEL = "io.shoal.acme-server"
ACME_ROOT_LABEL = "io.shoal.acme-root"
ACME_DNS_LABEL = "io.shoal.acme-dns"
ACME_EAB_LABEL = "io.shoal.acme-eab"
WEB_ADDRESS_LABEL = "io.shoal.web-address"
ACME_RETRY_LABEL = "io.shoal.acme-retry"
"""Changing this label triggers an immediate retry."""
ACME_LABELS = (ACME_EMAIL_LABEL, ACME_SERVER_LABEL, ACME_ROOT_LABEL, ACME_DNS_LABEL, ACME_EAB_LABEL)

LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"

_EMAIL_PATTERN = re.compile(r"[^\s<>@,]+@[^\s<>@,]+")
_HOSTNAME_PATTERN = re.compile(
    r"(?=.{1,253}$)[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9])?(\.[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9])?)*",
    re.IGNORECASE,
)


class AcmeSettings(NamedTuple):
    """Cluster-wide ACME configuration."""

    email: str
    server: str = LETS_ENCRYPT
    """ACME directory URL."""
    root: str = ""
    """PEM root CA for verifying the ACME server. If empty, the system trust store is used."""
    dns_secret: str = ""
    """Name of the secret that holds the credentials of `dns_provider`, if any."""
    eab_secret: str = ""
    """Name of the secret that holds the external account binding (EAB) key, if any."""
    dns_provider: str = ""


def parse_acme_settings(labels: Mapping[str, str]) -> AcmeSettings | None:
    """Parse the settings from cluster labels, or return None if ACME is disabled. Raises ValueError."""
    email = labels.get(ACME_EMAIL_LABEL, "")
    if not email:
        # The email address enables ACME. Without it, the other settings would be silently ignored.
        if configured := [label.removeprefix("io.shoal.") for label in ACME_LABELS if labels.get(label)]:
            raise ValueError(
                f"--{configured[0]} requires an ACME account email address. Add --acme-email YOU@EXAMPLE.COM"
            )
        return None
    if not _EMAIL_PATTERN.fullmatch(email):
        raise ValueError(f"label {ACME_EMAIL_LABEL}: invalid email address {email[:80]!r}")
    server = labels.get(ACME_SERVER_LABEL, "") or LETS_ENCRYPT
    try:
        parts = urlsplit(server)
        # `port` raises ValueError if it is not a number up to 65535.
        is_valid = parts.scheme == "https" and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError(
            f"label {ACME_SERVER_LABEL}: invalid ACME directory URL {server[:80]!r}: expected an HTTPS URL "
            f"such as {LETS_ENCRYPT}"
        )
    provider, secret = parse_provider_setting(labels, ACME_DNS_LABEL)
    root = labels.get(ACME_ROOT_LABEL, "")
    if root and "-----BEGIN CERTIFICATE-----" not in root:
        raise ValueError(f"label {ACME_ROOT_LABEL}: no PEM certificate found")
    return AcmeSettings(email, server, root, secret, labels.get(ACME_EAB_LABEL, ""), provider)


def parse_web_addresses(labels: Mapping[str, str]) -> tuple[str, ...]:
    """Return the external IP addresses and hostnames configured for the nodes. Raises ValueError."""
    addresses = tuple(labels.get(WEB_ADDRESS_LABEL, "").replace(",", " ").split())
    for address in addresses:
        try:
            ipaddress.ip_address(address)
        except ValueError:
            # Digits and dots alone are a mistyped IP address, not a hostname.
            if not _HOSTNAME_PATTERN.fullmatch(address) or address.replace(".", "").isdecimal():
                raise ValueError(
                    f"label {WEB_ADDRESS_LABEL}: invalid value {address[:80]!r}: expected an IP address or "
                    "hostname"
                ) from None
    return addresses


def hash_acme_settings(labels: Mapping[str, str]) -> str:
    """Return a digest of all settings whose change could fix a failed attempt."""
    settings = [labels.get(name, "") for name in (*ACME_LABELS, WEB_ADDRESS_LABEL, ACME_RETRY_LABEL)]
    return sha256("\0".join(settings).encode()).hexdigest()[:16]


# -- Persisted state -----------------------------------------------------------------------------------------
class AcmeAccount(Value, frozen=True, kw_only=True):
    """The cluster's ACME account. Stored only in memory and the encrypted Raft log, and never displayed."""

    server: str
    email: str = ""
    url: str = ""
    key: bytes = b""
    """PKCS#8 PEM."""
    thumbprint: str = ""
    """JWK thumbprint (RFC 7638). Nodes receive only this field."""
    kid: str = ""
    """Key ID of the external account binding, if any."""

    # The default repr would leak private keys into logs.
    def __repr__(self) -> str:
        return f"AcmeAccount(server={self.server}, url={self.url})"


class AcmeOrder(Value, frozen=True, kw_only=True):
    """Pending ACME order, persisted so that a new leader resumes it instead of placing a duplicate."""

    url: str
    key: bytes = b""
    """Private key of the requested certificate, as PKCS#8 PEM."""

    def __repr__(self) -> str:
        return f"Order(url={self.url})"


class ChallengeRecord(Value, frozen=True, kw_only=True):
    """A TXT record for a DNS-01 challenge. Stored before it is created, until it is seen to be gone."""

    zone: str
    name: str
    text: str
    is_denied: bool = False
    """True if the creation failed, so that the record probably does not exist."""
    attempts: int = 0
    """Number of deletions so far."""
    retry_at: int = 0
    """In Unix nanoseconds."""
    error: str = ""
    """Why the last deletion failed."""


class AcmeFailureKind(enum.StrEnum):
    """Cause of an issuance failure. Each kind has its own retry schedule."""

    RECORD = "record"
    """The preflight check found that the hostname does not point to the nodes. The CA was not contacted."""
    AWAY = "away"
    """The CA is unreachable."""
    REFUSED = "refused"
    """The CA rejected the request. Too many rejections trigger its rate limit."""
    LIMIT = "limit"
    """A rate limit of the CA was reached."""
    INTERNAL = "internal"
    """Internal error in Shoal."""


class AcmeFailure(Value, frozen=True, kw_only=True):
    """Most recent issuance failure. Timestamps are in Unix nanoseconds."""

    kind: AcmeFailureKind = msgspec.field(name="Obstacle")
    reason: str
    remediation: str = msgspec.field(default="", name="Cure")
    command: str = ""
    """Suggested command to fix the problem."""
    count: int = 1
    """Number of consecutive failures of this kind."""
    since: int = 0
    retry_at: int = msgspec.field(default=0, name="Again")
    settings_hash: str = msgspec.field(default="", name="Settings")
    """Result of `hash_acme_settings` at the time of the failure. A change triggers an immediate retry."""


class IssuanceAttempt(Value, frozen=True, kw_only=True):
    """State of issuing a hostname's next certificate. Discarded if the cluster switches to another CA."""

    server: str
    order: AcmeOrder | None = None
    failure: AcmeFailure | None = None
    rejections: int = msgspec.field(default=0, name="Refusals")
    """Number of rejections by the CA since the last certificate was issued."""
