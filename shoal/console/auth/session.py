"""Browser sessions and the console's authenticator interface."""

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from aiohttp import WSCloseCode, web

from shoal.console.api_client import DaemonClient
from shoal.console.stacks import StackOperations
from shoal.console.undo import UndoStore


class BrowserSession(NamedTuple):
    """The API clients and permissions of a signed-in browser."""

    daemon: DaemonClient
    """API client with the user's permissions."""
    undo_store: UndoStore
    stacks: StackOperations | None = None
    credentials: Callable[[str], str] = lambda _: ""
    """Returns the X-Registry-Auth header for an image, from the user's `docker login`."""
    read_only: bool = False
    user: Any = None
    """The response of `GET /shoal/whoami`, or None if it has not been fetched."""
    session_key: str = ""
    """Identifies the session in `WebSocketRegistry`."""


class Authenticator(Protocol):
    """Interface for authenticating console requests."""

    mode: str
    """Deployment mode reported to the frontend: "own" (local) or "swarm" (hosted)."""

    def add_routes(self, router: web.UrlDispatcher) -> None:
        """Register the authentication routes."""

    async def authenticate(self, request: web.Request) -> BrowserSession | web.StreamResponse:
        """Return the request's session, or the response to send if it is not authenticated."""

    def close(self) -> None:
        """Close all daemon connections."""


class WebSocketRegistry:
    """Tracks open WebSockets by session."""

    def __init__(self) -> None:
        self._open = WeakKeyDictionary[web.WebSocketResponse, str]()

    def add(self, socket: web.WebSocketResponse, session_key: str) -> None:
        self._open[socket] = session_key

    async def close_sockets(self, session_key: str | None = None) -> None:
        """Close one session's WebSockets, or all of them.

        This notifies the clients immediately and terminates their shells.
        """
        code = WSCloseCode.GOING_AWAY if session_key is None else WSCloseCode.POLICY_VIOLATION
        # Copy the list, because sockets can open and close during the await.
        sockets = [socket for socket, owner in self._open.items() if session_key in (None, owner)]
        # Close concurrently, because a suspended client never completes the handshake.
        await asyncio.gather(*(socket.close(code=code) for socket in sockets))
