"""Passkey and single sign-on (OIDC) login for the hosted console.

The daemon verifies the credentials. This server is stateless: the browser holds the state of each attempt.
"""

import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import Any, NamedTuple

from aiohttp import web

from shoal.client.connection.endpoint import parse_endpoint
from shoal.console.api_client import DaemonClient, DaemonError
from shoal.console.auth.cookies import (
    RELOAD_PAGE,
    SESSION_COOKIE,
    SSO_COOKIE,
    build_login_redirect,
    is_cross_site_navigation,
    read_cookies,
    set_lax_cookie,
)
from shoal.console.responses import build_security_headers, json_response
from shoal_common.api.access.accounts import MAX_SESSION_LIFETIME
from shoal_common.api.specs import SECOND

METHODS_PATH, PASSKEY_PATH, PASSKEY_BEGIN_PATH = "/enter/ways", "/enter/passkey", "/enter/passkey/begin"
SSO_PATH, SSO_CALLBACK_PATH = "/enter/company", "/enter/company/back"
"""The path that redirects to the identity provider, and the OIDC callback path."""
PATHS = frozenset((METHODS_PATH, PASSKEY_PATH, PASSKEY_BEGIN_PATH, SSO_PATH, SSO_CALLBACK_PATH))
SSO_STATE_COOKIE = "__Host-shoal-company"
"""Holds the SsoState while the user is at the identity provider."""
SSO_TIMEOUT = 900
"""Seconds that the user has to complete the login at the identity provider."""
MAX_ASSERTION_BYTES = 20_000
"""Size limit for a WebAuthn assertion from an unauthenticated client."""


class SsoState(NamedTuple):
    """Contents of SSO_STATE_COOKIE."""

    attempt: Any = None
    """Opaque state from the daemon."""
    return_path: str = "/"
    """Console path to open after login."""
    link_account: bool = False
    """True if a signed-in user is linking an SSO identity to their account."""


class PasswordlessHandler:
    """Handles requests to `PATHS`."""

    def __init__(self, user_socket: str) -> None:
        """`user_socket` is the path of the daemon's user API socket."""
        self._user_socket = user_socket

    async def handle(self, request: web.Request, return_path: str) -> web.Response:
        """Dispatch a passkey or SSO request. Raises DaemonError, CliError or OSError."""
        match request.method, request.path:
            case "GET", path if path == METHODS_PATH:
                return json_response(await self._call_daemon(request, "GET", "/shoal/sign-in"))
            case "POST", path if path == PASSKEY_BEGIN_PATH:
                return json_response(await self._call_daemon(request, "POST", "/shoal/sign-in/passkey/begin"))
            case "POST", path if path == PASSKEY_PATH:
                return build_login_redirect(await self._verify_passkey(request), return_path)
            case "GET", path if path == SSO_PATH:
                return await self._start_sso(request, return_path)
            case "GET", path if path == SSO_CALLBACK_PATH:
                return await self._finish_sso(request)
            case _:
                raise DaemonError(405, f"method {request.method} is not allowed for {request.path}")

    async def _call_daemon(
        self, request: web.Request, method: str, path: str, body: Any = None, *, token: str = ""
    ) -> Any:
        """Send a request to the daemon, anonymously or with the bearer `token`."""
        daemon_endpoint = parse_endpoint(f"unix://{self._user_socket}")
        if token:
            daemon_endpoint = daemon_endpoint._replace(headers=(("Authorization", f"Bearer {token}"),))
        if body is not None:
            # These requests create sessions, which are listed by user agent and address.
            user_agent, address = (
                request.headers.get("User-Agent", ""),
                request.headers.get("X-Forwarded-For", ""),
            )
            body = {**body, "Browser": user_agent, "Address": address}
        daemon = DaemonClient(daemon_endpoint)
        try:
            return await daemon.request_json(method, path, body)
        finally:
            daemon.close()

    async def _verify_passkey(self, request: web.Request) -> Any:
        """Verify a WebAuthn assertion and return the new session."""
        if not 0 < (request.content_length or 0) < MAX_ASSERTION_BYTES:
            raise DaemonError(413, "invalid passkey response: the request body is empty or too large")
        try:
            assertion = await request.json()
        except ValueError:
            raise DaemonError(400, "invalid passkey response: malformed JSON") from None
        return await self._call_daemon(request, "POST", "/shoal/sign-in/passkey", {"Answer": assertion})

    # -- single sign-on --------------------------------------------------------------------------------------
    async def _start_sso(self, request: web.Request, return_path: str) -> web.Response:
        """Redirect the browser to the identity provider."""
        authorization = await self._call_daemon(request, "POST", "/shoal/sign-in/provider/begin")
        response = web.Response(
            status=303, headers={**build_security_headers(), "Location": authorization["URL"]}
        )
        state = SsoState(authorization["Attempt"], return_path, "connect" in request.query)
        # Base64-encode, because cookie values cannot contain JSON's quotes and commas.
        text = urlsafe_b64encode(json.dumps(state).encode()).decode()
        set_lax_cookie(response, SSO_STATE_COOKIE, text, max_age=SSO_TIMEOUT)
        return response

    async def _finish_sso(self, request: web.Request) -> web.Response:
        """Handle the OIDC callback and sign the user in."""
        state = read_sso_state(request)
        token = read_cookies(request).get(SESSION_COOKIE, "") if state.link_account else ""
        if state.link_account and not token:
            if is_cross_site_navigation(request):
                return web.Response(
                    text=RELOAD_PAGE, content_type="text/html", headers=build_security_headers()
                )
            raise DaemonError(401, "you must be signed in to link an account")
        if state.attempt is None:
            raise DaemonError(
                401, "this sign-in attempt has expired or was started in another browser. Try again"
            )
        body = {"Attempt": state.attempt, "Query": dict(request.query)}
        session = await self._call_daemon(request, "POST", "/shoal/sign-in/provider", body, token=token)
        # Other sites cannot set this cookie, so the return path does not need revalidation.
        response = build_login_redirect(session, state.return_path)
        set_lax_cookie(response, SSO_STATE_COOKIE, "")
        set_lax_cookie(response, SSO_COOKIE, "1", max_age=MAX_SESSION_LIFETIME // SECOND)
        return response


def read_sso_state(request: web.Request) -> SsoState:
    """Decode the SSO state cookie. Returns an empty state if it is missing or invalid."""
    try:
        return SsoState(*json.loads(urlsafe_b64decode(read_cookies(request)[SSO_STATE_COOKIE])))
    except KeyError, ValueError, TypeError:
        return SsoState()
