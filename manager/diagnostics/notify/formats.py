"""Notification payloads for each receiver format."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any, NamedTuple, assert_never
from urllib.parse import parse_qsl, unquote, urlsplit, urlunsplit
lazy from email.message import EmailMessage
lazy from email.policy import SMTP

import msgspec

from manager.diagnostics.checks.cluster.forecasts import FORECAST_PREFIX
from manager.diagnostics.notify.mail import Mail
from shoal_common.api.operations.notifications import (
    Alert,
    Notification,
    ReceiverAddress,
    ReceiverFormat,
    parse_recipients,
    parse_smtp_query,
)
from shoal_common.api.specs import SECOND
from shoal_common.text.escape import truncate_preserving_urls
from shoal_common.text.timestamps import format_rfc3339_seconds

LATE_THRESHOLD = 120 * SECOND
"""A message delivered more than this long after its creation includes its original timestamp."""
MAX_CONTENT_LENGTH = 2000
"""Discord's message size limit, in characters."""
MAX_LISTED_ALERTS = 20
"""Maximum number of alerts of each kind (new, resolved, deployed) in a text message."""
_ALERT_TTL = 365 * 24 * 3600 * SECOND
"""Lifetime of a firing alert. Without an end time, Alertmanager resolves alerts that are not resent."""


class WebhookRequest(NamedTuple):
    url: str
    body: bytes


def format_title(message: Notification) -> str:
    """Return a one-line summary: the title of a single alert, or the alert counts."""
    all_alerts = (*message.firing, *message.resolved, *message.updates)
    if len(all_alerts) == 1:
        title = all_alerts[0].title
        # A resolved alert keeps the title of the original problem.
        return f"Resolved: {title}" if message.resolved else title
    forecasts = sum(alert.type_key.startswith(FORECAST_PREFIX) for alert in message.firing)
    counts = (
        (len(message.firing) - forecasts, "new problem", "new problems"),
        (forecasts, "forecast", "forecasts"),
        (len(message.resolved), "problem resolved", "problems resolved"),
        (len(message.updates), "update completed", "updates completed"),
    )
    parts = []
    for count, singular, plural in counts:
        if count:
            parts.append(f"{count} {singular if count == 1 else plural}")
    return ", ".join(parts)


def format_lines(
    message: Notification, at: int, *, limit: int = MAX_LISTED_ALERTS, quote: Callable[[str], str] = str
) -> Iterator[str]:
    """Yield the lines of the message as plain text.

    `at` is the send time in Unix nanoseconds. Alerts beyond `limit` are counted in a final line. `quote`
    protects an origin from the receiver's markup.
    """
    if at - message.at > LATE_THRESHOLD:
        yield f"Delayed notification from {format_rfc3339_seconds(message.at)}:"
    for alert in message.firing[:limit]:
        yield alert.title
        origin = alert.origin and quote(alert.origin)
        for text in filter(None, (origin, alert.reason, alert.meanwhile, _format_remediation(alert))):
            yield f"  {text}"
    for alert in message.resolved[:limit]:
        yield f"Resolved: {alert.title}" + (f" ({alert.meanwhile})" if alert.meanwhile else "")
    for alert in message.updates[:limit]:
        yield alert.title
        if alert.origin:
            yield f"  {quote(alert.origin)}"
    omitted = sum(max(0, len(part) - limit) for part in (message.firing, message.resolved, message.updates))
    if omitted:
        yield f"and {omitted} more. Run `shoal status` for details"


def _quote_as_code(text: str) -> str:
    """Slack and Discord apply no markup inside a code span, which only a backquote can end."""
    return "`" + text.replace("`", "'") + "`"


def _format_remediation(alert: Alert) -> str:
    return ": ".join(filter(None, (alert.remediation, alert.command)))


# -- Webhooks and chat ---------------------------------------------------------------------------------------
def build_webhook_request(address: ReceiverAddress, message: Notification, at: int) -> WebhookRequest:
    """Build the HTTP POST request in the receiver's format."""
    text = "\n".join(format_lines(message, at))
    match address.format:
        case ReceiverFormat.JSON | ReceiverFormat.EMAIL:
            return _json_request(address.url, message_to_json(message, text))
        case ReceiverFormat.SLACK:
            text = "\n".join(format_lines(message, at, quote=_quote_as_code))
            escaped = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
            return _json_request(address.url, {"text": escaped})
        # Disable mentions, because error text could contain @everyone.
        case ReceiverFormat.DISCORD:
            content = _format_within_limit(message, at, quote=_quote_as_code)
            return _json_request(address.url, {"content": content, "allowed_mentions": {"parse": []}})
        case ReceiverFormat.NTFY:
            # Publish as JSON, with the topic in the body, because ntfy's header-based API is limited to
            # ASCII.
            base_path, _, topic = urlsplit(address.url).path.rstrip("/").rpartition("/")
            payload = {
                "topic": topic,
                "title": format_title(message),
                "message": _format_within_limit(message, at),
            }
            tags = ["warning" if message.firing else "white_check_mark"]
            return _json_request(
                _with_path(address.url, f"{base_path}/"),
                {**payload, "tags": tags, "priority": 4 if message.firing else 3},
            )
        case ReceiverFormat.GOTIFY:
            payload = {"title": format_title(message), "message": text}
            return _json_request(
                _ensure_path_suffix(address.url, "/message"),
                {**payload, "priority": 8 if message.firing else 4},
            )
        case ReceiverFormat.TEAMS:
            # The same hosts run other workflows, which read the generic fields.
            card = _build_teams_card(_format_within_limit(message, at))
            return _json_request(address.url, {**message_to_json(message, text), **card})
        case ReceiverFormat.TELEGRAM:
            return _json_request(
                _ensure_path_suffix(address.url, "/sendMessage"),
                {**dict(parse_qsl(urlsplit(address.url).query)), "text": _format_within_limit(message, at)},
            )
        case ReceiverFormat.ALERTMANAGER:
            return _json_request(
                _ensure_path_suffix(address.url, "/api/v2/alerts"), to_alertmanager_alerts(message)
            )
        case _:
            assert_never(address.format)


def _build_teams_card(text: str) -> dict[str, Any]:
    """Teams accepts any JSON, but posts only cards. Unlike a TextBlock, a TextRun applies no Markdown."""
    body = [
        {"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]}
        for line in text.splitlines()
    ]
    card = {"type": "AdaptiveCard", "version": "1.2", "body": body}
    return {
        "type": "message",
        "attachments": [{"contentType": "application/vnd.microsoft.card.adaptive", "content": card}],
    }


def message_to_json(message: Notification, text: str) -> dict[str, Any]:
    """Return the generic webhook payload, with the same field names as `/shoal/status`.

    Receivers can deduplicate retries by `ID`.
    """
    return {
        "ID": message.id,
        "Time": format_rfc3339_seconds(message.at),
        "Title": format_title(message),
        "Text": text,
        "Begun": [_alert_to_json(alert) for alert in message.firing],
        "Ended": [_alert_to_json(alert) for alert in message.resolved],
        "Deployed": [_alert_to_json(alert) for alert in message.updates],
    }


def _alert_to_json(alert: Alert) -> dict[str, Any]:
    problem: dict[str, Any] = {
        "Problem": alert.type_key.partition(" ")[0],
        "Kind": alert.kind,
        "IDs": alert.ids,
        "Since": format_rfc3339_seconds(alert.since),
        "Title": alert.title,
        "Reason": alert.reason,
        "Meanwhile": alert.meanwhile,
    }
    if alert.origin:
        problem["Origin"] = alert.origin
    if alert.remediation or alert.command:
        problem["Cure"] = {"Text": alert.remediation, "Command": alert.command}
    return problem


def to_alertmanager_alerts(message: Notification) -> list[dict[str, Any]]:
    """Convert a message to Alertmanager alerts.

    Firing and resolved alerts have identical labels, so that Alertmanager can match them.
    """
    end_times = [(alert, alert.since + _ALERT_TTL) for alert in message.firing]
    end_times += [(alert, message.at) for alert in message.resolved]
    end_times += [(alert, alert.since + 60 * SECOND) for alert in message.updates]
    return [
        _to_alertmanager_alert(alert, ends_at, is_problem=alert not in message.updates)
        for alert, ends_at in end_times
    ]


def _to_alertmanager_alert(alert: Alert, ends_at: int, *, is_problem: bool) -> dict[str, Any]:
    name, _, subject = alert.type_key.partition(" ")
    is_warning = is_problem and not name.startswith(FORECAST_PREFIX)
    labels = {
        "alertname": f"shoal-{name}",
        "severity": "warning" if is_warning else "info",
        "kind": alert.kind,
    }
    if subject:
        labels["which"] = subject
    labels["ids"] = ",".join(alert.ids)
    texts = (alert.origin, alert.reason, alert.meanwhile, _format_remediation(alert))
    description = "\n".join(filter(None, texts))
    return {
        "labels": labels,
        "annotations": {"summary": alert.title, "description": description},
        "startsAt": format_rfc3339_seconds(alert.since),
        "endsAt": format_rfc3339_seconds(ends_at),
    }


# -- Email ---------------------------------------------------------------------------------------------------
def build_email(url: str, message: Notification, at: int) -> Mail:
    sender, to_addresses = sender_address(url), parse_recipients(url)
    # A 7-bit body needs no 8BITMIME extension, so every server accepts it.
    mail = EmailMessage(policy=SMTP.clone(cte_type="7bit"))
    mail["Subject"] = f"Shoal: {format_title(message)}"
    mail["From"] = f"Shoal <{sender}>"
    mail["To"] = ", ".join(to_addresses)
    mail["Date"] = datetime.fromtimestamp(at // SECOND, UTC)
    # The ID is stable across retries, so that mail clients can deduplicate.
    mail["Message-ID"] = f"<{message.id}@shoal.invalid>"
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content("\n".join(format_lines(message, at)) + "\n")
    return Mail(sender, to_addresses, mail.as_bytes())


def sender_address(url: str) -> str:
    """Return the URL's `from` parameter, else its user name if that is an address, else the first recipient.

    SMTP servers reject unknown senders.
    """
    sender = parse_smtp_query(url).get("from", [""])[0]
    user = unquote(urlsplit(url).username or "")
    if sender:
        return sender
    return user if "@" in user else parse_recipients(url)[0]


# -- URLs and truncation -------------------------------------------------------------------------------------
def _json_request(url: str, content: Any) -> WebhookRequest:
    return WebhookRequest(url, msgspec.json.encode(content))


def _with_path(url: str, path: str) -> str:
    return urlunsplit(urlsplit(url)._replace(path=path))


def _ensure_path_suffix(url: str, path: str) -> str:
    """Append `path` to the URL if it is missing. Users may configure a base URL or the full endpoint."""
    base_path = urlsplit(url).path.rstrip("/")
    return url if base_path.endswith(path) else _with_path(url, base_path + path)


def _truncate(text: str, max_length: int) -> str:
    """Truncate text to `max_length`, keeping URLs intact where possible."""
    budget = max_length
    while len(truncated := truncate_preserving_urls(text, budget)) > max_length:
        budget -= len(truncated) - max_length
        if budget < 1:
            return f"{text[: max_length - 1]}…"
    return truncated


def _format_within_limit(message: Notification, at: int, *, quote: Callable[[str], str] = str) -> str:
    """Format the message with as many alerts as fit in MAX_CONTENT_LENGTH."""
    text = ""
    # Omit whole alerts before truncating, so that the last line can count them.
    for limit in range(MAX_LISTED_ALERTS, 0, -1):
        text = "\n".join(format_lines(message, at, limit=limit, quote=quote))
        if len(text) <= MAX_CONTENT_LENGTH:
            return text
    return _truncate(text, MAX_CONTENT_LENGTH)
