"""Notification delivery over HTTP and SMTP.

Secret parts of the receiver's address are redacted from all responses and errors.
"""

import os
import ssl
from collections.abc import Mapping
from typing import Protocol
from urllib.parse import parse_qsl, unquote, urlsplit

from manager.diagnostics.notify.formats import build_email, build_webhook_request
from manager.diagnostics.notify.mail import MailRejected, send_mail
from shoal_common.aio.lazy_import import load_modules
from shoal_common.api.operations.notifications import Notification, ReceiverAddress, ReceiverFormat
from shoal_common.http.external_client import post
from shoal_common.http.retry_after import parse_retry_after
from shoal_common.http.trust import load_client_context
from shoal_common.text.escape import escape_control_chars, truncate_preserving_urls

MAX_RESPONSE_LENGTH = 200
_MIN_SECRET_LENGTH = 4
_RETRYABLE_STATUSES = (408, 429)
"""Request Timeout and Too Many Requests: the only statuses below 500 that are worth retrying."""


class DeliveryError(Exception):
    """A receiver did not accept a message. The error text is safe to display.

    `is_permanent` means that a retry would fail again, and `is_partial` that some recipients received the
    message. `retry_after` is the delay requested by the receiver, in seconds.
    """

    def __init__(
        self, reason: str, *, is_permanent: bool = False, is_partial: bool = False, retry_after: float = 0.0
    ) -> None:
        super().__init__(reason)
        self.is_permanent, self.is_partial = is_permanent, is_partial
        self.retry_after = retry_after


class NotificationSender(Protocol):
    async def __call__(self, address: ReceiverAddress, message: Notification, at: int) -> str:
        """Send a message and return the receiver's response. Raises DeliveryError."""
        ...


async def send_notification(
    address: ReceiverAddress,
    message: Notification,
    at: int,
    *,
    environ: Mapping[str, str] = os.environ,
    context: ssl.SSLContext | None = None,
) -> str:
    """Send a message in the receiver's format. `context` defaults to the host's trust store."""
    if context is None:
        # Loading the trust store takes 40 ms, so it runs in a thread.
        context = await load_client_context()
    try:
        if address.format is ReceiverFormat.EMAIL:
            await load_modules("aiosmtplib", "email.message", "email.policy")
            return _redact(
                await send_mail(address.url, build_email(address.url, message, at), context=context), address
            )
        url, body = build_webhook_request(address, message, at)
        headers = (("Content-Type", "application/json"),)
        response = await post(url, body, headers, environ=environ, context=context)
    except Exception as error:  # noqa: BLE001 - any error may contain the secret address
        mail_error = error if isinstance(error, MailRejected) else MailRejected("")
        reason = _redact(str(error) or type(error).__name__, address)
        # Suppress the cause, which could leak the secret address into the log.
        raise DeliveryError(
            reason, is_permanent=mail_error.is_permanent, is_partial=mail_error.is_partial
        ) from None
    summary = _redact(f"{response.status} {response.body.decode('utf-8', 'replace')}", address)
    if 300 <= response.status < 400:
        # Report only the host: the redirect may echo the secret path.
        redirect_host = _redirect_host(response.headers.get("location"))
        raise DeliveryError(
            f"{response.status}: redirected to {redirect_host}, but redirects are not followed",
            is_permanent=True,
        )
    if response.status >= 300:
        retry_after = parse_retry_after(
            response.headers.get("retry-after"), date=response.headers.get("date"), now=at / 1e9
        )
        is_permanent = response.status < 500 and response.status not in _RETRYABLE_STATUSES
        raise DeliveryError(summary, is_permanent=is_permanent, retry_after=retry_after or 0.0)
    return summary


def _redirect_host(url: str) -> str:
    try:
        return urlsplit(url).hostname or "another URL"
    except ValueError:
        return "another URL"


def _redact(text: str, address: ReceiverAddress) -> str:
    """Redact the secret parts of `address` from the text, and truncate it to a single short line."""
    parts = urlsplit(address.url)
    sensitive = {
        address.url,
        parts.path,
        parts.query,
        parts.username or "",
        parts.password or "",
        *(value for _, value in parse_qsl(parts.query)),
    }
    sensitive |= set(parts.path.split("/"))
    # Errors may contain the address with or without percent-encoding.
    sensitive |= set(map(unquote, sensitive))
    mailboxes = address.display_name if address.format is ReceiverFormat.EMAIL else ""
    # Longest first: replacing a substring would leave the rest of a longer secret exposed.
    for secret in sorted(sensitive, key=len, reverse=True):
        if len(secret) >= _MIN_SECRET_LENGTH and secret not in mailboxes:
            text = text.replace(secret, "…")
    return truncate_preserving_urls(escape_control_chars(" ".join(text.split())), MAX_RESPONSE_LENGTH)
