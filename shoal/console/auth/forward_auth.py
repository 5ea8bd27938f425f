"""Forward auth endpoint for services with `--web-login swarm`.

    browser -> wiki.example.org               the node's auth subrequest finds no session
            -> console.example.org/sign-on    the user signs in if necessary and receives a ticket
            -> wiki.example.org               the ticket is exchanged for a cookie on this hostname

Nodes call this endpoint like any forward auth service, passing the client's request headers. Any response
other than 200 is returned to the browser.
"""

import hashlib
import html
import re
import secrets
from http import HTTPStatus
from urllib.parse import parse_qsl, urlencode

from aiohttp import web

from shoal.client.connection.endpoint import parse_endpoint
from shoal.client.errors import CliError
from shoal.console.api_client import DaemonClient, DaemonError
from shoal.console.auth.cookies import read_cookies, set_lax_cookie
from shoal.console.auth.session import BrowserSession
from shoal.console.guards import parse_hostname
from shoal.console.responses import build_security_headers
from shoal_common.api.ingress.web import FORWARD_AUTH_COOKIE

SIGN_ON_PATH = "/sign-on"
"""Console path that issues tickets."""
NONCE_COOKIE = "__Host-shoal-browser"
"""Cookie with a random nonce that binds a ticket to one browser."""
TICKET_PARAMETER = "shoal-ticket"
"""Query parameter that carries the ticket. It never reaches the application."""
LOGIN_TIMEOUT = 3600
"""Seconds that the user has to complete the login."""
_URI_WITH_TICKET = re.compile(rf"(?P<wanted>.*)[?&]{TICKET_PARAMETER}=(?P<ticket>[\w.]+)")
_RETURN_URL = re.compile(r"https://(?P<host>[a-z0-9.-]+)/[!-~]*")
"""Deliberately strict, because browsers and Python parse some URLs differently."""
_REDIRECT_PAGE = '<!doctype html><title>Shoal</title><meta http-equiv="refresh" content="0;url={}">'
"""Meta refresh back to the application.

After a form submission, the CSP lets browsers follow HTTP redirects only within the console.
"""


class ForwardAuthHandler:
    """Handles auth subrequests from the nodes' proxies."""

    def __init__(self, user_socket: str) -> None:
        """`user_socket` is the path of the daemon's user API socket."""
        self._daemon = DaemonClient(parse_endpoint(f"unix://{user_socket}"))

    def close(self) -> None:
        self._daemon.close()

    async def handle(self, request: web.Request) -> web.Response:
        """Return 200 with identity headers, or the redirect or error to send to the browser."""
        host = parse_hostname(request.headers.get("X-Forwarded-Host", ""))
        if request.headers.get("X-Forwarded-Proto") != "https":
            return _text_response(503, f"Sign-in requires HTTPS, but {host} does not have a certificate yet.")
        ticket_match = _URI_WITH_TICKET.fullmatch(request.headers.get("X-Forwarded-Uri", "/"))
        try:
            if ticket_match is None:
                return await self._verify_cookie(request, host)
            return await self._redeem_ticket(
                request, ticket_match["ticket"], f"https://{host}{ticket_match['wanted']}"
            )
        except DaemonError as error:
            # Do not redirect after a rejected ticket, which would cause a redirect loop.
            if error.status == HTTPStatus.UNAUTHORIZED and ticket_match is None:
                return _redirect_to_login(request, host)
            problem = error.message
            if error.status == HTTPStatus.FORBIDDEN:
                problem += f". To switch users, sign out at https://{request.query['console']}"
            return _text_response(error.status, f"{problem[:1].upper()}{problem[1:]}.")
        except (CliError, OSError) as gone:
            return _text_response(503, f"The manager is not responding: {gone}")

    async def _verify_cookie(self, request: web.Request, host: str) -> web.Response:
        """Verify the auth cookie and return identity headers. Raises DaemonError, CliError or OSError."""
        token = read_cookies(request).get(FORWARD_AUTH_COOKIE, "")
        if not token:
            raise DaemonError(HTTPStatus.UNAUTHORIZED, "authentication required")
        body = {"Host": host, "Shown": token, "Teams": request.query.getall("team", [])}
        identity = await self._daemon.request_json("POST", "/shoal/sign-in/application", body)
        user = identity["Person"]
        # These header names follow Authelia's convention.
        headers = {"Remote-User": user, "Remote-Groups": ",".join(identity["Teams"])}
        # Team members' user names may be email addresses.
        if "@" in user:
            headers["Remote-Email"] = user
        return web.Response(headers=headers)

    async def _redeem_ticket(self, request: web.Request, ticket: str, return_url: str) -> web.Response:
        """Exchange the ticket for an auth cookie, and redirect to the original URL."""
        host = parse_hostname(request.headers["X-Forwarded-Host"])
        body = {"Host": host, "Browser": read_cookies(request).get(NONCE_COOKIE, ""), "Ticket": ticket}
        response = web.Response(status=303, headers={**build_security_headers(), "Location": return_url})
        try:
            result = await self._daemon.request_json("POST", "/shoal/sign-in/application/ticket", body)
        except DaemonError:
            # Another tab may have redeemed a ticket first. Redirecting without a cookie would loop.
            if FORWARD_AUTH_COOKIE in read_cookies(request):
                return response
            raise
        set_lax_cookie(response, FORWARD_AUTH_COOKIE, result["Pass"])
        set_lax_cookie(response, NONCE_COOKIE, "")  # prevents ticket reuse
        return response


def _redirect_to_login(request: web.Request, host: str) -> web.Response:
    """Redirect a browser to the console to sign in. Other clients get a 401."""
    if "text/html" not in request.headers.get("Accept", ""):
        return _text_response(
            401,
            f"Authentication required. Sign in to {host} with a browser. Other clients can access only the "
            "paths excluded from --web-login with except=/PATH.",
        )
    if request.headers.get("X-Forwarded-Method") != "GET":
        # A redirect would discard the submitted form data.
        return _text_response(
            401,
            f"Your session for {host} has expired, so the request was not submitted. Sign in at "
            f"https://{host}/ in another tab, then return to this tab and resubmit.",
        )
    # Reuse the nonce, so that tabs opened concurrently share it.
    nonce = read_cookies(request).get(NONCE_COOKIE) or secrets.token_urlsafe(24)
    # URLs can leak, so send only the hash. The ticket cannot be redeemed without the nonce.
    digest = hashlib.sha256(nonce.encode()).hexdigest()
    return_url = f"https://{host}{request.headers.get('X-Forwarded-Uri', '/')}"
    login_url = (
        f"https://{request.query['console']}{SIGN_ON_PATH}?{urlencode({'to': return_url, 'browser': digest})}"
    )
    response = web.Response(status=302, headers={**build_security_headers(), "Location": login_url})
    set_lax_cookie(response, NONCE_COOKIE, nonce, max_age=LOGIN_TIMEOUT)
    return response


def parse_application_host(url: str) -> str:
    """Return the application hostname that a sign-on URL returns to, or "" for any other URL."""
    path, _, query = url.partition("?")
    match = None
    if path == SIGN_ON_PATH:
        match = _RETURN_URL.fullmatch(dict(parse_qsl(query)).get("to", ""))
    return "" if match is None else match["host"]


async def issue_ticket(request: web.Request, session: BrowserSession) -> web.Response:
    """Redirect a signed-in user back to the application with a ticket. Raises DaemonError or CliError."""
    match = _RETURN_URL.fullmatch(request.query.get("to", ""))
    if match is None:
        return _text_response(400, "Invalid application URL.")
    body = {"Host": match["host"], "Browser": request.query.get("browser", "")}
    result = await session.daemon.request_json("POST", "/shoal/session/ticket", body)
    separator = "&" if "?" in match[0] else "?"
    url = f"{match[0]}{separator}{TICKET_PARAMETER}={result['Ticket']}"
    return web.Response(
        text=_REDIRECT_PAGE.format(html.escape(url)),
        content_type="text/html",
        headers=build_security_headers(),
    )


def _text_response(status: int, text: str) -> web.Response:
    return web.Response(status=status, text=text, headers=build_security_headers())
