"""Authentication for the hosted console, with per-user accounts and permissions.

The session cookie is an API bearer token. The console has no privileges of its own: it forwards the user's
token with each request, and the daemon authorizes it.
"""

import secrets
from collections import OrderedDict

from aiohttp import web

from shoal.client.context import ClientContext
from shoal.client.errors import CliError
from shoal.console.api_client import DaemonClient, DaemonError
from shoal.console.auth import forward_auth
from shoal.console.auth.cookies import (
    RELOAD_PAGE,
    SESSION_COOKIE,
    SSO_COOKIE,
    build_login_redirect,
    is_cross_site_navigation,
    read_cookies,
    set_lax_cookie,
    set_session_cookie,
)
from shoal.console.auth.forward_auth import ForwardAuthHandler
from shoal.console.auth.login import (
    LoginHandler,
    get_client_address,
    render_login_page,
    render_no_team_page,
    renew_session,
)
from shoal.console.auth.session import BrowserSession, WebSocketRegistry
from shoal.console.guards import check_origin
from shoal.console.responses import build_security_headers, error_response, json_response
from shoal.console.stacks import StackOperations
from shoal.console.undo import UndoStore
from shoal_common.aio.clock import SystemClock
from shoal_common.api.ingress.web import FORWARD_AUTH_HOST

MAX_CACHED_SESSIONS = 500
"""Maximum number of browser sessions whose daemon connections are cached."""
_NO_CONFIG_DIR = "/nonexistent"
"""The hosted console has no client configuration."""
_EXPIRED_DATE = "Thu, 01 Jan 1970 00:00:00 GMT"


class HostedAuthenticator:
    """Implements `shoal.console.auth.session.Authenticator` for the hosted console."""

    mode = "swarm"

    def __init__(self, user_socket: str, sockets: WebSocketRegistry) -> None:
        """`user_socket` is the path of the daemon's user API socket."""
        self._user_socket, self._sockets = user_socket, sockets
        self._login, self._forward_auth = LoginHandler(user_socket), ForwardAuthHandler(user_socket)
        self._sessions: OrderedDict[tuple[str, str], BrowserSession] = OrderedDict()
        """LRU cache keyed by (token, client address), most recently used last."""
        self._undo_stores: dict[str, UndoStore] = {}
        """Keyed by user name, so that a removal can be undone from any of the user's browsers."""

    def add_routes(self, router: web.UrlDispatcher) -> None:
        router.add_post("/api/password", self._change_password)
        router.add_get(forward_auth.SIGN_ON_PATH, self._issue_ticket)

    def close(self) -> None:
        self._forward_auth.close()
        for browser_session in self._sessions.values():
            browser_session.daemon.close()

    # -- authentication --------------------------------------------------------------------------------------
    async def authenticate(self, request: web.Request) -> BrowserSession | web.StreamResponse:
        """Return the request's session. Unauthenticated page loads get the login page at any path."""
        # Handle subrequests before the origin check, because they carry another site's request headers.
        if request.host == FORWARD_AUTH_HOST:  # forward auth subrequest from a node
            return await self._forward_auth.handle(request)
        is_page = request.method == "GET" and "text/html" in request.headers.get("Accept", "")
        # A WebSocket handshake is a GET, but can modify the cluster.
        is_mutating = request.method != "GET" or "Upgrade" in request.headers
        # Allow page loads from links on other sites.
        rejection = check_origin(
            request.headers, f"https://{request.host}", is_mutating=is_mutating, allow_cross_site=is_page
        )
        if rejection is not None:
            return error_response(rejection.status, rejection.text)
        if (response := await self._login.handle(request)) is not None:
            return response

        token = read_cookies(request).get(SESSION_COOKIE, "")
        if (request.method, request.path) == ("POST", "/api/sign-out"):
            return await self._sign_out(request, token)
        if not token:
            if is_page and is_cross_site_navigation(request):
                return web.Response(
                    text=RELOAD_PAGE, content_type="text/html", headers=build_security_headers()
                )
            if is_page:
                return renew_session(request)
            return error_response(401, "You are not signed in.")
        is_expired = False
        try:
            # Refresh permissions on page load for the UI. The daemon authorizes other requests anyway.
            return await self._load_session(token, get_client_address(request), refresh=is_page)
        except DaemonError as error:
            status, problem, is_expired = error.status, error.message, error.code == "session_expired"
        except (CliError, OSError) as gone:
            status, problem = 503, f"The manager is not responding: {gone}"
        if status == web.HTTPUnauthorized.status_code:
            self._evict_sessions(token)
            if is_page:
                return (renew_session if is_expired else render_login_page)(request, problem)
        if is_page and status == web.HTTPForbidden.status_code:
            return render_no_team_page(request)
        if is_page:
            return web.Response(status=status, text=problem, headers=build_security_headers())
        return error_response(status, problem)

    async def _load_session(self, token: str, address: str, *, refresh: bool) -> BrowserSession:
        """Return the session for a token. With `refresh`, refetches the user even if it is cached.

        Raises DaemonError, CliError or OSError.
        """
        # Each daemon client forwards a fixed client address, so the address is part of the key.
        key = token, address
        browser_session = self._sessions.get(key) or self._create_session(token, address)
        if refresh or browser_session.user is None:
            try:
                user = await browser_session.daemon.request_json("GET", "/shoal/whoami")
            except BaseException:
                # Close the new client on cancellation as well, or its connection would leak.
                if key not in self._sessions:
                    browser_session.daemon.close()
                raise
            undo_store = self._undo_stores.setdefault(user["Name"], browser_session.undo_store)
            browser_session = browser_session._replace(user=user, undo_store=undo_store)
        # A concurrent request may have cached a session in the meantime.
        if key in self._sessions and self._sessions[key].daemon is not browser_session.daemon:
            browser_session.daemon.close()
            browser_session = self._sessions[key]
        self._sessions[key] = browser_session
        self._sessions.move_to_end(key)
        while len(self._sessions) > MAX_CACHED_SESSIONS:
            self._sessions.popitem(last=False)[1].daemon.close()
        return browser_session

    def _create_session(self, token: str, address: str) -> BrowserSession:
        """Create a session whose user has not been fetched yet."""
        session = ClientContext(
            host=f"unix://{self._user_socket}",
            tls=None,
            env={},
            config_dir=_NO_CONFIG_DIR,
            headers=(("Authorization", f"Bearer {token}"), ("X-Forwarded-For", address)),
        )
        daemon = DaemonClient(session.endpoint)
        # A random offset keeps undo IDs from different managers distinct. JavaScript integers are exact only
        # up to 2 ** 53.
        return BrowserSession(
            daemon=daemon,
            undo_store=UndoStore(SystemClock(), secrets.randbelow(1 << 48)),
            stacks=StackOperations(session),
            session_key=token,
        )

    def _evict_sessions(self, token: str) -> None:
        for key in [key for key in self._sessions if key[0] == token]:
            self._sessions.pop(key).daemon.close()

    # -- session endpoints -----------------------------------------------------------------------------------
    async def _sign_out(self, request: web.Request, token: str) -> web.Response:
        """Revoke the session and close its streams and terminals. This needs no team, unlike `whoami`."""
        browser_session = self._create_session(token, get_client_address(request))
        try:
            # Revoke first: if that fails, the session is still valid and the browser keeps its cookie.
            if token:
                await browser_session.daemon.request_json("DELETE", "/shoal/session")
        except DaemonError as error:
            if error.status != web.HTTPUnauthorized.status_code:  # otherwise, it has already ended
                return error_response(error.status, error.message)
        except (CliError, OSError) as gone:
            return error_response(502, str(gone))
        finally:
            browser_session.daemon.close()
        self._evict_sessions(token)
        await self._sockets.close_sockets(token)
        response = json_response({})
        set_session_cookie(response, "", expires=_EXPIRED_DATE)
        set_lax_cookie(response, SSO_COOKIE, "")
        return response

    async def _change_password(self, request: web.Request) -> web.Response:
        """Change the user's password. Revokes all sessions and issues a new one to this browser."""
        token = read_cookies(request)[SESSION_COOKIE]
        browser_session = await self._load_session(token, get_client_address(request), refresh=False)
        try:
            session = await browser_session.daemon.request_json(
                "POST", "/shoal/account/password", await request.json()
            )
        except DaemonError as error:
            return error_response(error.status, error.message)
        except ValueError:
            return error_response(400, "The request body must be a JSON object.")
        except (CliError, OSError) as gone:
            return error_response(502, str(gone))
        self._evict_sessions(token)
        await self._sockets.close_sockets(token)
        response = build_login_redirect(session, "/account")
        # Return 200, because fetch() would follow a redirect.
        response.set_status(200)
        return response

    async def _issue_ticket(self, request: web.Request) -> web.Response:
        """Redirect a signed-in user back to an application with a forward auth ticket."""
        browser_session = await self._load_session(
            read_cookies(request)[SESSION_COOKIE], get_client_address(request), refresh=False
        )
        try:
            return await forward_auth.issue_ticket(request, browser_session)
        except DaemonError as error:
            return web.Response(status=error.status, text=error.message, headers=build_security_headers())
