"""Unauthenticated endpoints of the hosted console: login and invitations.

The pages in `page/enter/` load nothing from other directories. Credentials are passed to the daemon, which
verifies them and counts failed attempts per user name and address. See `passwordless` for passkeys and SSO.
"""

import html
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from aiohttp import web

from shoal.client.connection.endpoint import parse_endpoint
from shoal.client.errors import CliError
from shoal.console.api_client import DaemonClient, DaemonError
from shoal.console.auth import passwordless
from shoal.console.auth.cookies import SSO_COOKIE, build_login_redirect, read_cookies, set_lax_cookie
from shoal.console.auth.forward_auth import parse_application_host
from shoal.console.auth.passwordless import PasswordlessHandler
from shoal.console.guards import build_content_security_policy
from shoal.console.responses import PAGE_DIR, build_security_headers, error_response, json_response

MAX_FORM_BYTES = 4000
"""Size limit for forms from unauthenticated clients."""
_CONTENT_TYPES = {"css": "text/css", "js": "text/javascript"}
_PLACEHOLDER = re.compile(r"\{([A-Z]+)\}")


class LoginHandler:
    """Handles the endpoints that do not require authentication."""

    def __init__(self, user_socket: str) -> None:
        """`user_socket` is the path of the daemon's user API socket."""
        self._user_socket = user_socket
        self._passwordless = PasswordlessHandler(user_socket)

    async def handle(self, request: web.Request) -> web.Response | None:
        """Return the response for a public endpoint, or None if the path requires authentication."""
        match request.method, request.path:
            # Invitation lookups also use POST, because secrets in URLs end up in logs.
            case "POST", "/enter" | "/invitation" | "/enter/invited":
                # Reject bodies without Content-Length, whose size is unbounded.
                if not 0 < (request.content_length or 0) < MAX_FORM_BYTES:
                    return error_response(413, "The submitted form is empty or too large.")
                form = {name: str(value) for name, value in (await request.post()).items()}
                return await self._submit_form(request, form)
            case "GET", "/.well-known/change-password":
                # Password managers request this well-known URL without a session.
                return web.Response(status=302, headers={**build_security_headers(), "Location": "/account"})
            case "GET", "/invitation":
                return _render_page(request, "invitation", {})
            case _, path if path in passwordless.PATHS:
                return await self._handle_passwordless(request)
            case "GET", path if path.startswith("/enter/"):
                return serve_asset(path.removeprefix("/enter/"))
            case _:
                return None

    async def _submit_form(self, request: web.Request, form: Mapping[str, str]) -> web.Response:
        """Submit the form to the daemon, and re-render it with the error if it is rejected."""
        secret, is_invitation_lookup = (
            quote(form.get("secret", ""), safe=""),
            request.path == "/enter/invited",
        )
        client_info = {
            "Browser": request.headers.get("User-Agent", ""),
            "Address": get_client_address(request),
        }
        try:
            if is_invitation_lookup:
                return json_response(await self._call_daemon("GET", f"/shoal/invitations/{secret}"))
            if request.path == "/invitation":
                acceptance = {"Password": form.get("password", ""), **client_info}
                return build_login_redirect(
                    await self._call_daemon("POST", f"/shoal/invitations/{secret}", acceptance), "/"
                )
            attempt = {
                "Name": form.get("name", "").strip(),
                "Password": form.get("password", ""),
                **client_info,
            }
            return build_login_redirect(
                await self._call_daemon("POST", "/shoal/sign-in", attempt), _get_return_path(request)
            )
        except DaemonError as error:
            status, error_message = error.status, error.message
        except CliError, OSError:
            status, error_message = 503, "The manager is not responding. Try again shortly."
        if is_invitation_lookup:
            return error_response(status, error_message)
        return _render_page(request, request.path.strip("/"), form, error_message, status=status)

    async def _handle_passwordless(self, request: web.Request) -> web.Response:
        """Handle a passkey or SSO request."""
        try:
            return await self._passwordless.handle(request, _get_return_path(request))
        except DaemonError as error:
            status, error_message = error.status, error.message
        except CliError, OSError:
            status, error_message = 503, "The manager is not responding. Try again shortly."
        # The passkey script displays errors on the current page.
        if "text/html" not in request.headers.get("Accept", ""):
            return error_response(status, error_message)
        return _render_page(request, "enter", {}, error_message, status=status)

    async def _call_daemon(self, method: str, path: str, body: Any = None) -> Any:
        """Send an unauthenticated request to the daemon. Raises DaemonError, CliError or OSError."""
        daemon = DaemonClient(parse_endpoint(f"unix://{self._user_socket}"))
        try:
            return await daemon.request_json(method, path, body)
        finally:
            daemon.close()


def render_login_page(request: web.Request, error_message: str = "") -> web.Response:
    """Return the login page, which redirects to the requested URL on success."""
    return _render_page(request, "enter", {}, error_message, status=401)


def renew_session(request: web.Request, error_message: str = "") -> web.Response:
    """Send a browser whose SSO session has expired through the provider, and others to the login page."""
    if SSO_COOKIE not in read_cookies(request):
        return render_login_page(request, error_message)
    location = f"{passwordless.SSO_PATH}?to={quote(_get_return_path(request), safe='/')}"
    response = web.Response(status=303, headers={**build_security_headers(), "Location": location})
    set_lax_cookie(response, SSO_COOKIE, "")  # if the provider refuses, other methods must stay reachable
    return response


def render_no_team_page(request: web.Request) -> web.Response:
    """Return the page for a user who is signed in, but may see nothing."""
    message = (
        "You are not a member of any team. Ask an administrator or a team lead to add you. If your teams "
        "come from single sign-on, sign in again."
    )
    return _render_page(request, "no_team", {}, message, status=403)


def get_client_address(request: web.Request) -> str:
    """Return X-Forwarded-For. It is trusted because only the nodes' proxies can connect."""
    return request.headers.get("X-Forwarded-For", "")


# -- pages ---------------------------------------------------------------------------------------------------
def _render_page(
    request: web.Request, name: str, form: Mapping[str, str], error_message: str = "", *, status: int = 200
) -> web.Response:
    """Render a form page with the submitted values and the error message."""
    # On a retry, focus the password field.
    is_retry = bool(form)
    substitutions = {
        "HOST": parse_application_host(_get_return_path(request)) or request.host,
        "TO": quote(_get_return_path(request), safe="/"),
        "NAME": form.get("name", ""),
        "SECRET": form.get("secret", ""),
        "PROBLEM": error_message[:1].upper() + error_message[1:],
        "INVALID": str(is_retry).lower(),
        "FIRST": "" if is_retry else "autofocus",
        "SECOND": "autofocus" if is_retry else "",
    }
    text = (PAGE_DIR / "enter" / f"{name}.html").read_text(encoding="utf-8")
    # Substitute in a single pass, so that user input is never treated as a placeholder.
    text = _PLACEHOLDER.sub(lambda match: html.escape(substitutions[match[1]]), text)
    # With "no-referrer", browsers would submit the form without the required Origin header.
    headers = {
        **build_security_headers(),
        "Content-Security-Policy": build_content_security_policy(form_action="self"),
        "Referrer-Policy": "same-origin",
    }
    return web.Response(status=status, text=text, content_type="text/html", headers=headers)


def _get_return_path(request: web.Request) -> str:
    """Return the console path to open after login."""
    # The OIDC redirect URI is fixed, so the return path comes from a cookie.
    if request.path == passwordless.SSO_CALLBACK_PATH:
        return_path = passwordless.read_sso_state(request).return_path
    elif request.path == "/enter" or request.path in passwordless.PATHS:
        return_path = request.query.get("to", "/")
    else:
        return_path = request.path_qs
    # Prevent open redirects: //example.org is another site, and browsers treat a backslash as a slash.
    is_local = (
        return_path.startswith("/")
        and not return_path[1:].startswith(("/", "\\"))
        and return_path.isprintable()
    )
    return return_path if is_local else "/"


def serve_asset(name: str) -> web.Response:
    """Serve a script or style sheet for the login pages."""
    content_type, path = _CONTENT_TYPES.get(name.rpartition(".")[2]), PAGE_DIR / "enter" / name
    # Reject slashes to prevent path traversal.
    if content_type is None or "/" in name or not path.is_file():
        return error_response(404, f"Not found: /enter/{name}")
    headers = {**build_security_headers(), "Cache-Control": "no-cache"}
    return web.Response(body=path.read_bytes(), content_type=content_type, charset="utf-8", headers=headers)
