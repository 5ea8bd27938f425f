"""Cookies for the hosted console and for applications behind forward auth.

All cookies are Secure and HttpOnly. The `__Host-` prefix prevents other hostnames from setting them.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from aiohttp import web

from shoal.console.responses import build_security_headers

SESSION_COOKIE = "__Host-shoal"
"""Holds the signed-in user's session token."""
SSO_COOKIE = "__Host-shoal-sso"
"""Marks a browser whose session came from SSO, and that returns to the provider when the session expires."""

RELOAD_PAGE = '<!doctype html><title>Shoal</title><meta http-equiv="refresh" content="0">'
"""Self-reloading page served after a cross-site navigation.

The session cookie is SameSite=Strict, so browsers send it only on the reload.
"""


def read_cookies(request: web.Request) -> Mapping[str, str]:
    """Parse the request's cookies, splitting only on semicolons as browsers do.

    `request.cookies` also splits on spaces and pairs up quotes, which would let an unrelated cookie hide or
    override a console cookie.
    """
    cookies = {}
    for pair in ";".join(request.headers.getall("Cookie", ())).split(";"):
        name, equals, value = pair.lstrip(" ").partition("=")
        if equals:
            cookies[name] = value.strip('" ')  # aiohttp quotes values that contain "="
    return cookies


def is_cross_site_navigation(request: web.Request) -> bool:
    """Return True if the request came from another site, in which case it may lack the session cookie."""
    return request.headers.get("Sec-Fetch-Site") not in (None, "none", "same-origin")


def build_login_redirect(session: Mapping[str, Any], location: str) -> web.Response:
    """Return a redirect to `location` that sets the cookie for a new daemon session."""
    response = web.Response(status=303, headers={**build_security_headers(), "Location": location})
    expires = datetime.fromisoformat(session["ExpiresAt"]).strftime("%a, %d %b %Y %H:%M:%S GMT")
    set_session_cookie(response, session["Token"], expires=expires)
    set_lax_cookie(response, SSO_COOKIE, "")
    return response


def set_session_cookie(response: web.Response, token: str, *, expires: str) -> None:
    response.set_cookie(
        SESSION_COOKIE, token, expires=expires, httponly=True, samesite="Strict", secure=True, path="/"
    )


def set_lax_cookie(response: web.Response, name: str, value: str, *, max_age: int | None = None) -> None:
    """Set a SameSite=Lax cookie, which browsers also send on cross-site navigation.

    `max_age` is in seconds, or None for a session cookie. An empty value deletes the cookie.
    """
    seconds = max_age if value else 0
    response.set_cookie(name, value, max_age=seconds, httponly=True, samesite="Lax", secure=True, path="/")
