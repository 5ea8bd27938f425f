"""Notification receivers and delivery state.

Receivers are configured in the `NOTIFY_LABEL` cluster label, because labels are the only custom settings that
Docker clients preserve. Delivery state is stored in the cluster object, so that a new leader resumes without
sending duplicates.
"""

import enum
import re
from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit

import msgspec

from shoal_common.api.ids import Id
from shoal_common.api.values import Value
from shoal_common.text.decoding import decode_text
from shoal_common.text.receiver_entries import split_receiver_entry

NOTIFY_LABEL = "io.shoal.notify"
"""Cluster label: a space-separated list of receivers, each in the form `[EVENT,...=]ADDRESS`."""
SECRET_ADDRESS_PREFIX = "secret:"
"""Prefix of an address that refers to a secret by name."""


# -- receivers -----------------------------------------------------------------------------------------------
class NotificationEvent(enum.StrEnum):
    """Event categories that a receiver can subscribe to."""

    PROBLEMS = "problems"
    """Every problem that `shoal status` shows."""
    DEPLOYS = "deploys"
    """Service updates that completed, paused or failed."""
    NODES = "nodes"
    """Node problems only."""
    SOON = "soon"
    """Predicted problems."""


class ReceiverFormat(enum.StrEnum):
    """A receiver's payload format, selected by the URL scheme prefix, as in `slack+https://`."""

    JSON = "json"
    SLACK = "slack"
    DISCORD = "discord"
    NTFY = "ntfy"
    GOTIFY = "gotify"
    TEAMS = "teams"
    TELEGRAM = "telegram"
    ALERTMANAGER = "alertmanager"
    EMAIL = "email"


class Receiver(NamedTuple):
    """A configured notification receiver."""

    address: str
    events: frozenset[NotificationEvent] = frozenset((NotificationEvent.PROBLEMS,))
    has_explicit_events: bool = False
    """False if the receiver uses the default events, in which case it also gets predicted problems."""
    team: str = ""
    """The team whose problems are sent; empty for a cluster-wide receiver."""

    @property
    def key(self) -> str:
        """An ID derived from the address, events and team. Does not reveal credentials."""
        team_suffix = (f"team {self.team}",) if self.team else ()
        return sha256(" ".join((self.address, *sorted(self.events), *team_suffix)).encode()).hexdigest()[:12]

    @property
    def display_name(self) -> str:
        """The address with any credentials omitted."""
        if self.secret is None:
            return parse_receiver_address(self.address).display_name
        return f"secret {self.secret}"

    @property
    def secret(self) -> str | None:
        """Name of the secret that holds the address, or None for a literal address."""
        if not self.address.startswith(SECRET_ADDRESS_PREFIX):
            return None
        return self.address.removeprefix(SECRET_ADDRESS_PREFIX)


class ReceiverAddress(NamedTuple):
    """A parsed receiver address."""

    format: ReceiverFormat
    url: str
    """The URL without its format prefix."""
    display_name: str


class DeliveryTestResult(NamedTuple):
    """Result of sending a test notification."""

    receiver: str
    """The receiver's display name."""
    delivered: bool
    response: str


_SECRET_NAME = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9._-]*[a-zA-Z0-9])?")
_MAILBOX = re.compile(r"[^\s<>@,]+@[^\s<>@,]+")
_FORMAT_BY_HOST = {
    **dict.fromkeys(("hooks.slack.com", "hooks.slack-gov.com"), ReceiverFormat.SLACK),
    **{
        f"{client}{host}": ReceiverFormat.DISCORD
        for client in ("", "ptb.", "canary.")
        for host in ("discord.com", "discordapp.com")
    },
    "ntfy.sh": ReceiverFormat.NTFY,
    "api.telegram.org": ReceiverFormat.TELEGRAM,
}
"""Hosts that accept only one format. Discord's preview clients produce webhook URLs on their own subdomains.
"""
_UNPREFIXED_FORMATS = {ReceiverFormat.EMAIL, ReceiverFormat.TEAMS, ReceiverFormat.TELEGRAM}
"""Selected by the scheme or the host alone."""
_TEAMS_DOMAINS = (".logic.azure.com", ".api.powerplatform.com", ".webhook.office.com")


def receivers_from_labels(labels: Mapping[str, str]) -> tuple[Receiver, ...]:
    """Parse the receivers from the cluster labels.

    Raises ValueError if one is invalid. The message omits any part of the address that could be a credential.
    """
    return parse_receivers(labels.get(NOTIFY_LABEL, "").split())


def parse_receivers(entries: Iterable[str], team: str = "") -> tuple[Receiver, ...]:
    """Parse `[EVENT,...=]ADDRESS` entries into receivers. Raises ValueError."""
    receivers = {}
    for entry in entries:
        receiver = _parse_receiver(entry)._replace(team=team)
        # Validate literal addresses only. An address in a secret is validated when it is used.
        if receiver.secret is None:
            parse_receiver_address(receiver.address)
        elif not _SECRET_NAME.fullmatch(receiver.secret):
            raise ValueError(f"invalid secret name {receiver.secret[:80]!r}")
        receivers[receiver.address] = receiver
    return tuple(receivers.values())


def _parse_receiver(entry: str) -> Receiver:
    """Parse `[EVENT,...=]ADDRESS`. The address may itself contain `=`."""
    prefix, rest = split_receiver_entry(entry)
    if not prefix:
        return Receiver(entry)
    events = prefix.removesuffix("=")
    try:
        return Receiver(rest, frozenset(map(NotificationEvent, events.split(","))), has_explicit_events=True)
    except ValueError:
        raise ValueError(
            f"invalid event list {events[:80]!r}: valid events are {', '.join(NotificationEvent)}"
        ) from None


def configured_receivers(labels: Mapping[str, str]) -> tuple[Receiver, ...]:
    """Return the cluster's receivers, or none if the label is invalid.

    A build before 1.0 may have accepted an invalid label.
    """
    try:
        return receivers_from_labels(labels)
    except ValueError:
        return ()


def is_public_service_receiver(receiver: Receiver) -> bool:
    """Return True if the address is a public service such as Slack, and cannot be an internal host."""
    try:
        parts = urlsplit(receiver.address)
        return parts.scheme == "https" and parts.hostname in _FORMAT_BY_HOST and parts.port is None
    except ValueError:
        return False


def parse_receiver_address(text: str) -> ReceiverAddress:
    """Parse a receiver address. Raises ValueError, with a message that omits credentials."""
    try:
        parts = urlsplit(text)
        scheme, host, port = parts.scheme, parts.hostname, parts.port
    except ValueError:
        raise ValueError("invalid receiver URL: check the host and port") from None
    if not host:
        raise ValueError(
            "receiver URL has no host: expected https://HOST/PATH, or secret:NAME to read the URL from a "
            "secret"
        )
    host_port = f"{host}:{port}" if port is not None else host
    if scheme in ("smtp", "smtps"):
        return _parse_smtp_address(text, f"{scheme}://{host_port}", host_port)
    prefix, plus, transport = scheme.rpartition("+")
    if transport not in ("http", "https") or (
        plus and prefix not in set(ReceiverFormat) - _UNPREFIXED_FORMATS
    ):
        supported = ", ".join(
            f"{receiver_format}+https"
            for receiver_format in ReceiverFormat
            if receiver_format not in (ReceiverFormat.JSON, *_UNPREFIXED_FORMATS)
        )
        raise ValueError(
            f"unsupported URL scheme in {scheme}://{host_port}: expected https, {supported}, smtp or smtps"
        )
    receiver_format = (
        ReceiverFormat(prefix) if prefix else _FORMAT_BY_HOST.get(host.rstrip("."), ReceiverFormat.JSON)
    )
    if not prefix and host.rstrip(".").endswith(_TEAMS_DOMAINS):
        receiver_format = ReceiverFormat.TEAMS
    if receiver_format is ReceiverFormat.DISCORD and not prefix and parts.path.rstrip("/").endswith("/slack"):
        receiver_format = (
            ReceiverFormat.SLACK
        )  # Discord's Slack-compatible endpoint accepts only Slack's format
    display_name = (
        host_port if receiver_format is ReceiverFormat.JSON else f"{receiver_format} at {host_port}"
    )
    url = text[len(prefix) + len(plus) :]  # slice by length, since the prefix may be uppercase
    return ReceiverAddress(receiver_format, url, display_name)


def _parse_smtp_address(text: str, server: str, host_port: str) -> ReceiverAddress:
    """Parse an SMTP URL, whose query string lists the recipients."""
    to = parse_recipients(text)
    if not to:
        raise ValueError(f"{server}: no recipient specified. Add ?to=YOU@EXAMPLE.COM")
    sender = parse_smtp_query(text).get("from")
    if sender is not None and not _MAILBOX.fullmatch(sender[0]):
        raise ValueError(f"{server}: invalid email address in from=")
    return ReceiverAddress(ReceiverFormat.EMAIL, text, f"{', '.join(to)} via {host_port}")


# -- SMTP and secret addresses -------------------------------------------------------------------------------
def parse_smtp_query(url: str) -> dict[str, list[str]]:
    """Parse the query string of an SMTP URL, preserving plus signs as in `me+swarm@example.com`."""
    # parse_qs would decode `+` as a space.
    return parse_qs(urlsplit(url).query.replace("+", "%2B"))


def parse_secret_address(secret: str, data: bytes | None) -> ReceiverAddress:
    """Parse the address stored in a secret. Raises ValueError if it is invalid or missing."""
    if data is None:
        raise ValueError(f"secret {secret} does not exist. Create it with the receiver URL as its content")
    try:
        return parse_receiver_address(decode_text(data).strip())
    except ValueError as error:
        raise ValueError(f"secret {secret}: {error}") from None


def parse_recipients(url: str) -> list[str]:
    """Return the valid recipients of an SMTP URL."""
    entries = [entry.strip() for text in parse_smtp_query(url).get("to", []) for entry in text.split(",")]
    return [entry for entry in entries if _MAILBOX.fullmatch(entry)]


# -- delivery state ------------------------------------------------------------------------------------------
class Alert(Value, frozen=True, kw_only=True):
    """A problem from `shoal status`, or a completed service update."""

    type_key: str = msgspec.field(name="Problem")
    """See `Problem.type_key`."""
    kind: str = ""
    ids: tuple[Id, ...] = ()
    since: int = 0
    """Unix time in ns."""
    title: str = ""
    reason: str = ""
    meanwhile: str = ""
    remediation: str = msgspec.field(default="", name="Cure")
    command: str = ""
    origin: str = ""
    """The revision that the alert is about, with its commit and user."""


class Notification(Value, frozen=True, kw_only=True):
    """A batch of alerts that is delivered as one message."""

    id: Id
    at: int = 0
    firing: tuple[Alert, ...] = msgspec.field(default=(), name="Begun")
    resolved: tuple[Alert, ...] = msgspec.field(default=(), name="Ended")
    updates: tuple[Alert, ...] = msgspec.field(default=(), name="Done")
    """Service updates."""
    pending_receivers: tuple[str, ...] = msgspec.field(default=(), name="Left")
    """Keys of the receivers that have not accepted the notification yet."""


class DeliveryFailure(Value, frozen=True, kw_only=True):
    """Delivery failure state of one receiver."""

    key: str
    reason: str = ""
    """Cleared when a later notification is delivered."""
    since: int = 0
    lost: int = 0
    """Number of permanently rejected notifications, the latest at `lost_at`."""
    lost_reason: str = ""
    lost_at: int = 0


class NotificationState(Value, frozen=True, kw_only=True):
    """Notification state that must survive a leader change."""

    receivers: tuple[str, ...] = ()
    """Keys of the receivers that have been sent the active problems."""
    notified: tuple[Alert, ...] = msgspec.field(default=(), name="Told")
    """Alerts that were sent and still need a resolved notification."""
    queue: tuple[Notification, ...] = msgspec.field(default=(), name="Waiting")
    """Undelivered notifications, oldest first."""
    updates: tuple[str, ...] = ()
    """Recently completed updates, as SERVICE:TIME."""
    failures: tuple[DeliveryFailure, ...] = msgspec.field(default=(), name="Refusals")
