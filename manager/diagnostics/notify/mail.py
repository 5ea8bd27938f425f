"""Email delivery over SMTP, to a server URL such as `smtp://USER:PASSWORD@HOST:587/?to=...`.

`smtps` uses implicit TLS. `smtp` uses STARTTLS if the server supports it. Credentials are never sent in
plaintext unless the URL has `tls=off`.

aiosmtplib is imported on first use, because most managers never send email.
"""

import asyncio
import re
import socket
import ssl
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple, cast
from urllib.parse import unquote, urlsplit

lazy import aiosmtplib
lazy from aiosmtplib import SMTP, SMTPRecipientRefused, SMTPResponseException

from shoal_common.api.operations.notifications import parse_smtp_query
from shoal_common.http.dial import connect_socket, resolve_host

DEFAULT_PORTS = {"smtp": 25, "smtps": 465}
_FQDN_TIMEOUT = 3.0
"""Timeout, in seconds, for resolving this host's fully qualified domain name."""
_FQDN = re.compile(r"(?:[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?\.)+[A-Za-z0-9-]+")


class Mail(NamedTuple):
    """An email message and its SMTP envelope."""

    sender: str
    to: Sequence[str]
    content: bytes


class MailRejected(Exception):
    """The SMTP server rejected the message. The error text includes the server's reply, if any."""

    def __init__(self, reason: str, *, code: int = 0, is_partial: bool = False) -> None:
        super().__init__(reason)
        self.is_permanent = code >= 500
        """True for a permanent failure (RFC 5321, 4.2.1)."""
        self.is_partial = is_partial
        """True if the message was delivered to some recipients and rejected for others."""


async def send_mail(url: str, mail: Mail, *, context: ssl.SSLContext) -> str:
    """Send a message and return the server's final response.

    Raises MailRejected or OSError. The caller sets the deadline.
    """
    parts = urlsplit(url)
    fqdn = await _resolve_fqdn()
    sock = await connect_socket(
        await resolve_host(parts.hostname or "", parts.port or DEFAULT_PORTS[parts.scheme])
    )
    client = aiosmtplib.SMTP(
        sock=sock,
        hostname=parts.hostname,
        # Many servers reject an EHLO name without a domain (RFC 5321, 4.1.4).
        local_hostname=fqdn or _format_address_literal(sock.getsockname()[0]),
        use_tls=parts.scheme == "smtps",
        start_tls=False,
        tls_context=context,
        timeout=None,
    )
    try:
        await client.connect()
        await _start_session(client, url)
        return await _submit(client, mail)
    except aiosmtplib.SMTPResponseException as error:
        raise MailRejected(_format_error(error), code=error.code) from error
    except aiosmtplib.SMTPException as error:
        if isinstance(error.__cause__, ssl.SSLError):
            raise error.__cause__ from None
        raise MailRejected("the SMTP server closed the connection") from error
    finally:
        # Abort instead of closing: a graceful TLS shutdown would wait for an unresponsive server.
        if client.transport is not None:
            cast("asyncio.Transport", client.transport).abort()


async def _resolve_fqdn() -> str:
    """Return this host's fully qualified domain name, or an empty string if it has none."""
    with suppress(OSError, UnicodeError, TimeoutError):
        async with asyncio.timeout(_FQDN_TIMEOUT):
            addresses = await asyncio.get_running_loop().getaddrinfo(
                socket.gethostname(), None, flags=socket.AI_CANONNAME
            )
        name = addresses[0][3]
        if _FQDN.fullmatch(name) and not name.startswith("localhost."):
            return name
    return ""


def _format_address_literal(address: str) -> str:
    """Format an IP address for use in place of a domain name (RFC 5321, 4.1.3)."""
    return f"[IPv6:{address.partition('%')[0]}]" if ":" in address else f"[{address}]"


async def _start_session(client: SMTP, url: str) -> None:
    """Send EHLO, upgrade to TLS if possible, and authenticate if the URL has credentials."""
    parts, allow_plaintext = urlsplit(url), parse_smtp_query(url).get("tls") == ["off"]
    is_encrypted = client.use_tls
    await client.ehlo()
    if not is_encrypted and not allow_plaintext and client.supports_extension("starttls"):
        await client.starttls()
        await client.ehlo()  # extensions advertised in plaintext cannot be trusted
        is_encrypted = True
    if not parts.username:
        return
    if not is_encrypted and not allow_plaintext:
        raise MailRejected(
            "cannot authenticate: the SMTP server does not support TLS. To send the password in plaintext, "
            "add &tls=off to the URL"
        )
    # SMTP.login() would fail on servers that advertise no mechanism, and retry a wrong password with each
    # mechanism of the others.
    mechanisms = client.server_auth_methods
    authenticate = client.auth_plain if "plain" in mechanisms or not mechanisms else client.auth_login
    await authenticate(unquote(parts.username), unquote(parts.password or ""))


async def _submit(client: SMTP, mail: Mail) -> str:
    """Send the envelope and the content, skipping recipients that are permanently rejected."""
    await client.mail(mail.sender, encoding="latin-1")
    rejected: list[str] = []
    for recipient in mail.to:
        try:
            await client.rcpt(recipient, encoding="latin-1")
        except SMTPRecipientRefused as error:
            # A temporary failure aborts the whole delivery, so that the retry sends no duplicates.
            if error.code < 500 or len(rejected) == len(mail.to) - 1:
                raise
            rejected.append(f"{recipient}: {_format_error(error)}")
    response = await client.data(mail.content)
    if rejected:
        raise MailRejected(f"some recipients were rejected: {'; '.join(rejected)}", is_partial=True)
    return _replace_surrogates(response.message)


def _format_error(error: SMTPResponseException) -> str:
    code = error.code if error.code > 0 else ""  # negative for a malformed or oversized response
    return " ".join(f"{code} {_replace_surrogates(error.message)}".split())


def _replace_surrogates(text: str) -> str:
    """Make a response serializable: aiosmtplib decodes invalid UTF-8 to lone surrogates."""
    return text.encode(errors="surrogateescape").decode(errors="replace")
