"""Console HTTP server, which serves the frontend and proxies its API requests to the daemon.

Every request passes through `_auth_middleware` first. The package docstring lists the endpoints.
"""

import asyncio
import gzip
import html
import json
import mimetypes
import secrets
import select
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import Any

from aiohttp import web

from shoal.client.errors import ApiError, CliError
from shoal.console import api_allowlist
from shoal.console.api_client import DaemonClient, DaemonError
from shoal.console.auth.local import ConsoleSettings, LocalAuthenticator
from shoal.console.auth.session import Authenticator, BrowserSession, WebSocketRegistry
from shoal.console.bundler import (
    bundle_modules,
    bundle_styles,
    compute_asset_version,
    get_bundle_entries,
    get_initial_bundle,
)
from shoal.console.guards import AccessGuard
from shoal.console.live import StreamMultiplexer
from shoal.console.responses import (
    NONCE_PLACEHOLDER,
    PAGE_DIR,
    build_security_headers,
    error_response,
    json_response,
)
from shoal.console.service_editor import convert
from shoal.console.summary import fetch_summary
from shoal.console.terminal import Terminal
from shoal_common.api.errors import TooLarge
from shoal_common.api.stacks.deployments import MAX_DEPLOY_BYTES
from shoal_common.http.connection import HangupMonitor
from shoal_common.http.protocol import Headers

STATIC_DIRECTORIES = ("css", "js", "vendor")
MAX_REQUEST_BYTES = 16 * 1024 * 1024
"""Stack operations have the higher limit of a manifest, because they carry secrets and configs."""
MIN_COMPRESS_BYTES = 4 * 1024
"""Responses above this size are gzipped.

A list of 5,000 tasks is 3.7 MB and compresses tenfold in 35 ms, a large gain over `ssh -L`. Small lists take
under a millisecond and still benefit on slow links.
"""
READ_ONLY_MESSAGE = "Changes are disabled because the console was started with --read-only."
_PAGES_WITH_ALL_TASKS = ("/", "/services", "/nodes")
"""Several other pages begin with only their own tasks. See `filterTasks` in main.js."""
_PRELOAD_TASKS = (
    '<link rel="preload" as="fetch" crossorigin href="/api/tasks?brief=1&amp;notable=1&amp;packed=1">'
)
_FORWARDED_REQUEST_HEADERS = ("Content-Type", "X-Registry-Auth", "X-Shoal-Extensions")
_FORWARDED_RESPONSE_HEADERS = ("content-type", "shoal-index")
CURRENT_SESSION: ContextVar[BrowserSession] = ContextVar("VISITOR")
"""The browser session of the request being handled."""
WHOAMI_TIMEOUT = 2.0
"""Seconds that a page load waits for the daemon to identify the user."""
WEBSOCKET_CLOSE_TIMEOUT = 1.0
"""Seconds to wait for the WebSocket close handshake."""

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Console:
    """The console's request handlers and open connections."""

    def __init__(self, authenticator: Authenticator, sockets: WebSocketRegistry) -> None:
        self._authenticator, self._sockets = authenticator, sockets
        self._version = ""
        """Asset version as of the last page load."""

    def create_application(self) -> web.Application:
        """Create the aiohttp application.

        Routes match in order, so the catch-all index route comes last.
        """
        application = web.Application(middlewares=[self._auth_middleware], client_max_size=MAX_REQUEST_BYTES)
        application.on_shutdown.append(self._close_websockets)
        application.on_cleanup.append(self._close_authenticator)
        self._authenticator.add_routes(application.router)
        router = application.router
        router.add_get("/live", self._handle_live)
        router.add_get("/terminal", self._handle_terminal)
        router.add_post(
            "/api/stacks/{does:read|plan|keep|deploy|data|remove|variables}", self._handle_stack_operation
        )
        router.add_get("/api/stacks/{name}/summary", self._handle_stack_summary)
        router.add_post("/api/lines/{does:read|change}", self._handle_service_editor)
        router.add_post("/api/removed", self._add_undo_entry)
        router.add_post(r"/api/removed/{id:\d+}", self._extend_undo_entry)
        router.add_delete(r"/api/removed/{id:\d+}", self._delete_undo_entry)
        router.add_route("*", "/api/{path:.*}", self._proxy_api_request)
        bundle_prefix = "/{version:[0-9a-f]{12}}/joined"
        router.add_get(rf"{bundle_prefix}/js/{{name:[\w/]+(\+\w+)?}}.js", self._serve_module_bundle)
        router.add_get(f"{bundle_prefix}/page.css", self._serve_style_bundle)
        for version in ("", r"/{version:[0-9a-f]{12}}"):
            router.add_get(
                rf"{version}/{{folder:{'|'.join(STATIC_DIRECTORIES)}}}/{{file:.+}}", self._serve_static_file
            )
        router.add_get("/{path:.*}", self._serve_index)
        return application

    @web.middleware
    async def _auth_middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Authenticate the request and store its session in CURRENT_SESSION."""
        result = await self._authenticator.authenticate(request)
        if not isinstance(result, BrowserSession):
            return result
        CURRENT_SESSION.set(result)
        with suppress(MemoryError):  # leaving the block frees what the handler has built
            return await handler(request)
        return error_response(
            413, "The console ran out of memory for this request. Make the file smaller, or use the CLI."
        )

    # -- static assets ---------------------------------------------------------------------------------------
    async def _serve_index(self, request: web.Request) -> web.Response:
        """Serve index.html for all unmatched paths. The frontend does its own routing."""
        session = CURRENT_SESSION.get()
        nonce, self._version = secrets.token_urlsafe(16), compute_asset_version(PAGE_DIR)
        user_json = html.escape(json.dumps(session.user or await self._fetch_user(session.daemon)))
        text = (PAGE_DIR / "index.html").read_text(encoding="utf-8").replace(NONCE_PLACEHOLDER, nonce)
        text = text.replace("CHANGES", "no" if session.read_only else "yes")  # controls action buttons
        text = text.replace("TASKS", _PRELOAD_TASKS if request.path in _PAGES_WITH_ALL_TASKS else "")
        text = text.replace("PLACE", self._authenticator.mode)
        text = text.replace("FIRST", get_initial_bundle(PAGE_DIR, request.path)).replace(
            "VERSION", self._version
        )
        text = text.replace("PERSON", user_json)  # last, because user names are arbitrary text
        return web.Response(text=text, content_type="text/html", headers=build_security_headers(nonce))

    async def _fetch_user(self, daemon: DaemonClient) -> Any:
        """Fetch the current user and teams, so that the frontend can hide forbidden actions.

        Returns {} for an unreachable daemon, which the frontend reports separately.
        """
        try:
            async with asyncio.timeout(WHOAMI_TIMEOUT):
                return await daemon.request_json("GET", "/shoal/whoami")
        except CliError, OSError, DaemonError, TimeoutError, ValueError:
            return {}

    async def _serve_static_file(self, request: web.Request) -> web.StreamResponse:
        """Serve a frontend file or a file of the vendored terminal library."""
        root = PAGE_DIR.parent if request.match_info["folder"] == "vendor" else PAGE_DIR
        directory = root / request.match_info["folder"]
        path = (directory / request.match_info["file"]).resolve()
        # Prevent path traversal.
        if not path.is_relative_to(directory.resolve()) or not path.is_file():
            return error_response(404, f"Not found: {request.path}")
        # `mimetypes` depends on the host's tables, and browsers reject modules with the wrong MIME type.
        content_type = (
            "text/javascript" if path.suffix in {".js", ".mjs"} else mimetypes.guess_type(path.name)[0]
        )
        # Read synchronously: for about sixty small files, threads would be slower.
        compressed = _compress_file(path, path.stat().st_mtime_ns)
        return self._build_asset_response(request, compressed, content_type or "application/octet-stream")

    async def _serve_module_bundle(self, request: web.Request) -> web.StreamResponse:
        """Serve a module bundled with its imports."""
        entries = get_bundle_entries(request.match_info["name"])
        if not all((PAGE_DIR / entry).is_file() for entry in entries):
            return error_response(404, f"Not found: {request.path}")
        return self._build_asset_response(
            request, _compress_module_bundle(entries, compute_asset_version(PAGE_DIR)), "text/javascript"
        )

    async def _serve_style_bundle(self, request: web.Request) -> web.StreamResponse:
        return self._build_asset_response(
            request, _compress_style_bundle(compute_asset_version(PAGE_DIR)), "text/css"
        )

    def _build_asset_response(
        self, request: web.Request, compressed: bytes, content_type: str
    ) -> web.Response:
        """Build the response for a gzipped asset. URLs with the current version are cached as immutable."""
        headers = {
            **build_security_headers(),
            "Content-Type": content_type,
            "Cache-Control": "no-cache",
            "Vary": "Accept-Encoding",
        }
        if request.match_info.get("version") == self._version:
            headers["Cache-Control"] = "max-age=31536000, immutable"
        if "gzip" not in request.headers.get("Accept-Encoding", ""):
            return web.Response(body=gzip.decompress(compressed), headers=headers)
        headers["Content-Encoding"] = "gzip"
        return web.Response(body=compressed, headers=headers)

    # -- API -------------------------------------------------------------------------------------------------
    async def _proxy_api_request(self, request: web.Request) -> web.StreamResponse:
        """Proxy an allowlisted request to the daemon, and redact secrets from the response."""
        session = CURRENT_SESSION.get()
        method, target = request.method, request.raw_path.removeprefix("/api")
        path = target.partition("?")[0]
        if api_allowlist.is_allowed_write(method, path):
            if session.read_only:
                return error_response(403, READ_ONLY_MESSAGE)
        elif not api_allowlist.is_allowed_read(method, path):
            return error_response(404, f"{method} {path} is not available through the console.")
        request_headers = [
            (name, request.headers[name]) for name in _FORWARDED_REQUEST_HEADERS if request.headers.get(name)
        ]
        try:
            if image := api_allowlist.parse_distribution_image(path):
                # Use a thread, because the lookup may run a Docker credential helper.
                request_headers.append(
                    ("X-Registry-Auth", await asyncio.to_thread(session.credentials, image))
                )
            response = await session.daemon.open(
                method, target, headers=request_headers, body=await request.read()
            )
            try:
                body, status = await response.read_all(), response.head.status
            finally:
                response.close()
        except (CliError, OSError, TooLarge) as error:
            return error_response(502, str(error))
        if body and status == 200 and api_allowlist.may_contain_secrets(path):
            body = api_allowlist.redact_secrets(path, json.loads(body), read_only=session.read_only)
        if session.read_only and status == 200:
            body = await asyncio.to_thread(api_allowlist.hide_variable_values, body)
        headers = {**build_security_headers(), **_filter_response_headers(response.head.headers)}
        if len(body) > MIN_COMPRESS_BYTES and "gzip" in request.headers.get("Accept-Encoding", ""):
            body = await asyncio.to_thread(gzip.compress, body, 1)
            headers["Content-Encoding"] = "gzip"
        return web.Response(status=status, body=body, headers=headers)

    async def _handle_stack_operation(self, request: web.Request) -> web.StreamResponse:
        """Validate, plan, edit, deploy or remove a stack.

        Runs in a thread, because the stack client is synchronous.
        """
        session = CURRENT_SESSION.get()
        if session.read_only:
            return error_response(403, READ_ONLY_MESSAGE)
        stacks = session.stacks
        if stacks is None:
            return error_response(404, "Stack deployment is not available in this console.")
        operations = {
            "read": stacks.validate,
            "plan": stacks.plan,
            "keep": stacks.apply_edits,
            "deploy": stacks.deploy,
            "data": stacks.list_data,
            "remove": stacks.remove,
            "variables": stacks.change_variables,
        }
        try:
            payload = dict(await request.clone(client_max_size=MAX_DEPLOY_BYTES).json())
        except web.HTTPRequestEntityTooLarge:
            return error_response(
                413,
                f"The stack file and its uploaded files encode to more than {MAX_DEPLOY_BYTES >> 20} MiB, "
                "which is the limit. No changes were made. Move large files into an image or a volume.",
            )
        except ValueError, TypeError:
            return error_response(400, "The request body must be a JSON object.")
        return json_response(await asyncio.to_thread(operations[request.match_info["does"]], payload))

    async def _handle_stack_summary(self, request: web.Request) -> web.Response:
        try:
            return json_response(
                await fetch_summary(CURRENT_SESSION.get().daemon, request.match_info["name"])
            )
        except ApiError as error:
            return error_response(error.status, error.cause)
        except CliError as error:
            return error_response(502, error.cause)

    async def _add_undo_entry(self, request: web.Request) -> web.Response:
        """Record a removal so that it can be undone from any browser."""
        session = CURRENT_SESSION.get()
        if session.read_only:
            return error_response(403, READ_ONLY_MESSAGE)
        try:
            removal = dict(await request.json())
        except ValueError, TypeError:
            return error_response(400, "The request body must be a JSON object.")
        return json_response({"id": session.undo_store.add(removal)})

    async def _extend_undo_entry(self, request: web.Request) -> web.Response:
        CURRENT_SESSION.get().undo_store.extend_ttl(int(request.match_info["id"]))
        return json_response({})

    async def _delete_undo_entry(self, request: web.Request) -> web.Response:
        CURRENT_SESSION.get().undo_store.discard(int(request.match_info["id"]))
        return json_response({})

    async def _handle_service_editor(self, request: web.Request) -> web.StreamResponse:
        operations = {"read": convert.read_service_fields, "change": convert.apply_service_edits}
        try:
            return json_response(operations[request.match_info["does"]](await request.json()))
        except ValueError, TypeError, KeyError, AttributeError:
            return error_response(400, "The request body must contain a service and the changes to apply.")

    # -- streams ---------------------------------------------------------------------------------------------
    async def _handle_live(self, request: web.Request) -> web.StreamResponse:
        session = CURRENT_SESSION.get()
        socket = await self._accept_websocket(request)
        with suppress(ConnectionError):
            await StreamMultiplexer(session.daemon, socket, {"removed": session.undo_store.watch}).run()
        return socket

    async def _handle_terminal(self, request: web.Request) -> web.StreamResponse:
        session = CURRENT_SESSION.get()
        if session.read_only:
            return error_response(403, READ_ONLY_MESSAGE)
        socket = await self._accept_websocket(request)
        await Terminal(session.daemon, socket).run(request.query)
        return socket

    async def _accept_websocket(self, request: web.Request) -> web.WebSocketResponse:
        # The heartbeat closes the streams of clients that are suspended.
        socket = web.WebSocketResponse(heartbeat=20, compress=False, timeout=WEBSOCKET_CLOSE_TIMEOUT)
        # Register before the first await, so that a concurrent sign-out closes this socket.
        self._sockets.add(socket, CURRENT_SESSION.get().session_key)
        await socket.prepare(request)
        return socket

    async def _close_websockets(self, _: web.Application) -> None:
        await self._sockets.close_sockets()

    async def _close_authenticator(self, _: web.Application) -> None:
        self._authenticator.close()


def create_local_console(daemon: DaemonClient, guard: AccessGuard, settings: ConsoleSettings) -> Console:
    """Create the console for `shoal console`."""
    sockets = WebSocketRegistry()
    return Console(LocalAuthenticator(daemon, guard, settings, sockets), sockets)


@asynccontextmanager
async def run_server(
    daemon: DaemonClient, guard: AccessGuard, settings: ConsoleSettings
) -> AsyncIterator[int]:
    """Run the server for the duration of the block, and yield its port."""
    application = create_local_console(daemon, guard, settings).create_application()
    runner = web.AppRunner(application, access_log=None, shutdown_timeout=2)
    await runner.setup()
    try:
        await _listen(runner, settings)
        yield int(runner.addresses[0][1])
    finally:
        await runner.cleanup()


async def _listen(runner: web.AppRunner, settings: ConsoleSettings) -> None:
    for port in settings.ports:
        try:
            await web.TCPSite(runner, settings.listen, port, ssl_context=settings.tls).start()
            return
        except OSError:
            if port == settings.ports[-1]:
                raise


async def serve(
    daemon: DaemonClient,
    guard: AccessGuard,
    settings: ConsoleSettings,
    *,
    on_listening: Callable[[int], None],
    output_fd: int,
) -> None:
    """Serve until SIGTERM or SIGHUP, or until the reader of `output_fd` closes it.

    The latter stops the console when its SSH session is dropped. `on_listening` is called with the port.
    """
    loop, shutdown = asyncio.get_running_loop(), asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(signum, shutdown.set)
    with ExitStack() as stack:
        if hasattr(select, "epoll"):  # missing on macOS
            hangups = stack.enter_context(closing(HangupMonitor()))
            with suppress(OSError):  # regular files cannot be polled
                hangups.watch(output_fd, shutdown.set)
        async with run_server(daemon, guard, settings) as port:
            on_listening(port)
            await shutdown.wait()


@cache
def _compress_file(path: Path, _mtime: int) -> bytes:
    """Return the gzipped file, about a third of its size. `_mtime` is part of the cache key."""
    return gzip.compress(path.read_bytes())


@cache
def _compress_module_bundle(entries: tuple[str, ...], _version: str) -> bytes:
    return gzip.compress(bundle_modules(PAGE_DIR, entries).encode())


@cache
def _compress_style_bundle(_version: str) -> bytes:
    return gzip.compress(bundle_styles(PAGE_DIR).encode())


def _filter_response_headers(headers: Headers) -> dict[str, str]:
    return {name: headers.get(name) for name in _FORWARDED_RESPONSE_HEADERS if headers.get(name)}
