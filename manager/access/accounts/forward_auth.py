"""Forward auth: single sign-on to applications using the console session. Pure.

Browsers do not send the console's cookie to an application's hostname, so two more credentials are used, each
bound to one hostname:

- A ticket is issued by the console when it redirects back to the application, and is valid for one minute. It
  is bound to a random cookie value, so another browser cannot use it.
- A pass is issued in exchange for the ticket and stored as a cookie.

Both are signed with the stored session digest. They need no extra state, can be verified by any manager, and
expire with the session.
"""

import hmac

from shoal_common.api.access.teams import Teams, Token, hash_token
from shoal_common.api.specs import SECOND

TICKET_TTL = 60 * SECOND
"""Nanoseconds."""
_TICKET, _PASS = "ticket", "pass"


def issue_ticket(session: Token, host: str, browser_digest: str, now: int) -> str:
    """Return a ticket bound to `browser_digest`, the digest of the browser's random cookie for `host`."""
    expires_at = str(now + TICKET_TTL)
    return f"{session.id}.{expires_at}.{_sign(session, _TICKET, host, browser_digest, expires_at)}"


def redeem_ticket(teams: Teams, ticket: str, host: str, browser_secret: str, now: int) -> str:
    """Exchange a ticket for a pass (the login cookie for `host`). Return "" if the ticket is invalid."""
    session_id, _, rest = ticket.partition(".")
    expires_at, _, signature = rest.partition(".")
    session = _find_session(teams, session_id, now)
    if session is None or not _is_valid_signature(
        signature, _sign(session, _TICKET, host, hash_token(browser_secret), expires_at)
    ):
        return ""
    # The signature is valid, so the expiry time is a well-formed integer.
    if int(expires_at) <= now:
        return ""
    return f"{session.id}.{_sign(session, _PASS, host)}"


def verify_pass(teams: Teams, pass_cookie: str, host: str, now: int) -> Token | None:
    """Return the console session for `pass_cookie`, or None if the cookie is invalid for `host`."""
    session_id, _, signature = pass_cookie.partition(".")
    session = _find_session(teams, session_id, now)
    if session is None or not _is_valid_signature(signature, _sign(session, _PASS, host)):
        return None
    return session


def _find_session(teams: Teams, session_id: str, now: int) -> Token | None:
    for token in teams.sessions:
        if token.id == session_id and token.is_valid(now):
            return token
    return None


def _sign(session: Token, *parts: str) -> str:
    # Only managers know the session digest. No part contains spaces, so joining is unambiguous.
    return hmac.new(session.digest.encode(), " ".join(parts).encode(), "sha256").hexdigest()


def _is_valid_signature(signature: str, expected: str) -> bool:
    # Compare bytes, because compare_digest() rejects non-ASCII strings.
    return hmac.compare_digest(signature.encode(), expected.encode())
