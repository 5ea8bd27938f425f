"""Token and pairing code authentication for `shoal console`. Browsers get the CLI user's permissions."""

import asyncio
import html
import secrets
import ssl
import time
from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import NamedTuple

from aiohttp import web

from shoal.client.context import ClientContext
from shoal.client.errors import CliError
from shoal.console.api_client import DaemonClient, DaemonError
from shoal.console.auth.cookies import read_cookies
from shoal.console.auth.login import serve_asset
from shoal.console.auth.session import BrowserSession, WebSocketRegistry
from shoal.console.guards import CODE_TTL, AccessGuard, Rejection, build_content_security_policy
from shoal.console.responses import (
    NONCE_PLACEHOLDER,
    PAGE_DIR,
    build_security_headers,
    error_response,
    json_response,
)
from shoal.console.stacks import StackOperations
from shoal.console.undo import UndoStore
from shoal_common.aio.clock import SystemClock

MAX_FORM_BYTES = 1000
"""Size limit for the pairing code form, the only body read from unauthenticated clients."""
_REDIRECT_PAGE = '<!doctype html><title>Shoal</title><meta http-equiv="refresh" content="0;url=/">'
"""Meta refresh to the console, served after a valid token or code.

After a cross-site link, such as from a web terminal, an HTTP redirect would be followed without the new
SameSite=Strict cookie.
"""


class ConsoleSettings(NamedTuple):
    """Listener and access settings for the local console."""

    listen: str = "127.0.0.1"
    ports: Sequence[int] = (0,)
    """The first available port is used. 0 selects an ephemeral port."""
    read_only: bool = False
    tls: ssl.SSLContext | None = None
    credentials: Callable[[str], str] = lambda _: ""
    """Returns the X-Registry-Auth header for an image, from the user's `docker login`."""
    session: ClientContext | None = None
    """The user's connection, for deploying stacks and switching managers."""
    swarm: str = ""
    """ID of the cluster that the console is connected to."""


class LocalAuthenticator:
    """Implements `shoal.console.auth.session.Authenticator`. All browsers have the same permissions."""

    mode = "own"

    def __init__(
        self, daemon: DaemonClient, guard: AccessGuard, settings: ConsoleSettings, sockets: WebSocketRegistry
    ) -> None:
        self._guard, self._sockets = guard, sockets
        self._session, self._cluster_id = settings.session, settings.swarm
        self._browser_session = BrowserSession(
            daemon=daemon,
            undo_store=UndoStore(SystemClock()),
            stacks=None if settings.session is None else StackOperations(settings.session),
            credentials=settings.credentials,
            read_only=settings.read_only,
        )

    def add_routes(self, router: web.UrlDispatcher) -> None:
        router.add_get("/api/browsers", self._list_browsers)
        router.add_post("/api/browsers/code", self._issue_code)
        router.add_delete(r"/api/browsers/{id:\d+}", self._sign_out)
        router.add_post("/api/through", self._switch_manager)

    def close(self) -> None:
        self._browser_session.daemon.close()

    # -- authentication --------------------------------------------------------------------------------------
    async def authenticate(self, request: web.Request) -> BrowserSession | web.StreamResponse:
        """Return the session of a signed-in browser, or sign in a browser that has a token or code."""
        token = request.query.get("token") if request.path == "/" else None
        has_code = request.method == "POST" and request.path == "/enter"
        # A WebSocket handshake is a GET, but can modify the cluster.
        is_mutating = request.method != "GET" or "Upgrade" in request.headers
        if rejection := self._guard.check_request(
            request.headers, is_mutating=is_mutating, allow_cross_site=token is not None
        ):
            return _build_rejection_response(request, rejection)

        if (request.method, request.path) == ("GET", "/enter/once.js"):  # for the pairing form
            return serve_asset("once.js")
        browser = self._guard.find_browser(read_cookies(request), request.host)
        if token is None and not has_code:
            if browser is not None:
                return self._browser_session._replace(session_key=str(browser.id))
            return _build_rejection_response(
                request,
                self._guard.explain_unauthenticated(read_cookies(request), request.host),
                show_code_form=True,
            )
        if token is None:
            rejection = await self._check_code(request)
        else:
            rejection = self._guard.redeem_token(token)
        # A signed-in browser may reopen its used token URL.
        if rejection is not None and browser is None:
            return _build_rejection_response(request, rejection, show_code_form=True)
        return self._complete_login(request, is_new=browser is None)

    async def _check_code(self, request: web.Request) -> Rejection | None:
        """Validate a submitted pairing code, rejecting oversized bodies before reading them."""
        if not 0 < (request.content_length or 0) < MAX_FORM_BYTES:
            return Rejection(413, "Invalid pairing code.")
        return self._guard.redeem_code(str((await request.post()).get("code", "")), now=time.monotonic())

    def _complete_login(self, request: web.Request, *, is_new: bool) -> web.Response:
        response = web.Response(
            text=_REDIRECT_PAGE, content_type="text/html", headers=build_security_headers()
        )
        # A second cookie would list the same browser twice.
        if is_new:
            user_agent, address = request.headers.get("User-Agent", ""), request.remote or ""
            value = self._guard.sign_in(user_agent, address, now=time.time())
            name = self._guard.get_cookie_name(request.host)
            response.set_cookie(
                name, value, httponly=True, samesite="Strict", secure=request.secure, path="/"
            )
        return response

    async def _list_browsers(self, request: web.Request) -> web.Response:
        """List the signed-in browsers, and report whether a pairing code is active."""
        current = self._guard.find_browser(read_cookies(request), request.host)
        browsers = [{**browser._asdict(), "own": browser == current} for browser in self._guard.browsers]
        return json_response({"browsers": browsers, "code": self._guard.has_code(now=time.monotonic())})

    async def _issue_code(self, _: web.Request) -> web.Response:
        """Issue a pairing code, and return it with the highest browser ID.

        The frontend detects that the code was used when a higher ID appears.
        """
        newest = max(browser.id for browser in self._guard.browsers)
        code = self._guard.issue_code(now=time.monotonic())
        return json_response({"code": code, "lasts": CODE_TTL, "newest": newest})

    async def _sign_out(self, request: web.Request) -> web.Response:
        """Sign out a browser and close its streams and terminals."""
        browser_id = int(request.match_info["id"])
        if not self._guard.sign_out(browser_id):
            return error_response(404, "That browser is already signed out.")
        await self._sockets.close_sockets(str(browser_id))
        return json_response({})

    # -- manager failover ------------------------------------------------------------------------------------
    async def _switch_manager(self, request: web.Request) -> web.Response:
        """Connect to another manager over SSH when the current one is unreachable.

        Verifies the cluster ID first, because the host may have joined a different cluster.
        """
        try:
            address = str(ip_address(str((await request.json())["address"])))
        except ValueError, TypeError, KeyError:
            return error_response(400, "The request body must contain a manager's IP address.")
        if self._session is None:
            return error_response(404, "Switching managers is not available in this console.")
        session = await asyncio.to_thread(self._session.for_ssh_host, address)
        daemon = DaemonClient(session.endpoint)
        try:
            info = await daemon.request_json("GET", "/info")
            if (info.get("Swarm", {}).get("Cluster") or {}).get("ID") != self._cluster_id:
                raise CliError(f"{address} is not a manager of this swarm")
        except (CliError, OSError, DaemonError) as error:
            daemon.close()
            return error_response(502, str(error))
        # Switch only after the new manager has been verified.
        self._browser_session.daemon.close()
        self._browser_session = self._browser_session._replace(daemon=daemon, stacks=StackOperations(session))
        await self._sockets.close_sockets()  # clients reconnect their streams through the new daemon
        return json_response({})


def _build_rejection_response(
    request: web.Request, rejection: Rejection, *, show_code_form: bool = False
) -> web.Response:
    """Return the rejection as JSON, or as text for a browser navigation.

    With `show_code_form`, returns the pairing code page instead. That page is self-contained, because assets
    require a session cookie.
    """
    if "text/html" not in request.headers.get("Accept", ""):
        return error_response(rejection.status, rejection.text)
    if not show_code_form:
        return web.Response(status=rejection.status, text=rejection.text, headers=build_security_headers())
    nonce = secrets.token_urlsafe(16)
    text = (PAGE_DIR / "enter.html").read_text(encoding="utf-8")
    text = text.replace(NONCE_PLACEHOLDER, nonce).replace("WHY", html.escape(rejection.text))
    # With "no-referrer", browsers would submit the form without the required Origin header.
    headers = {
        **build_security_headers(),
        "Content-Security-Policy": build_content_security_policy(nonce, form_action="self"),
        "Referrer-Policy": "same-origin",
    }
    return web.Response(status=rejection.status, text=text, content_type="text/html", headers=headers)
