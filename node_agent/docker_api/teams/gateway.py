"""Gateway of the teams API: authenticates the user and dispatches to per-user handlers.

Administrators get the full API. Other users get the endpoints listed in `routes`, whose handlers operate on a
filtered view of the cluster (see `swarm`).

Credentials are checked only against linearizable reads, because a manager that is cut off can't learn of a
revocation.
"""

import asyncio
import logging
import shlex
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from manager.access.teams.hints import MemberReader
from manager.access.teams.scope import Scope, get_user_scope
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.audit_context import AUDIT_ACTOR, TEAM_USER, format_actor
from node_agent.docker_api.http.exchange import Exchange
from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.http.server import ApiServer, Upstream
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.teams.denial_hints import denial_hint, is_compose_volume_lookup
from node_agent.docker_api.teams.identity import authenticate_request
from node_agent.docker_api.teams.routes import filter_allowed_routes
from node_agent.docker_api.teams.sessions import SessionManager
from node_agent.docker_api.teams.swarm import TeamSwarm
from node_agent.docker_api.teams.terminals import Terminal
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.api.errors import Forbidden, NoLeader, NotFound, ShoalError, Unauthorized, Unavailable
from shoal_common.api.objects import Cluster
from shoal_common.http.connection import PeerDisconnected
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Suggestion, addressing

log = logging.getLogger("shoal.accounts")

ACCESS_RECHECK_INTERVAL = 1.0
"""Seconds between permission checks during a streaming response.

Bounds how long a log stream or terminal stays open after the user loses access.
"""
ACCESS_RECHECK_TIMEOUT = 10.0
"""Seconds for which such a check waits for an election or a slow leader, before it ends the response."""
MAX_CACHED_SERVERS = 200
"""Maximum number of users whose handlers are cached between requests."""


class ExplicitEngineUpstream:
    """Upstream that proxies a request only if a handler explicitly selected the engine."""

    def __init__(self, upstream: Upstream) -> None:
        self._upstream = upstream

    async def forward(self, exchange: Exchange, request: ApiRequest, passthrough: EnginePassthrough) -> None:
        if passthrough.engine is None:
            raise NotFound("page not found", code="unknown_route")
        await self._upstream.forward(exchange, request, passthrough)


class _CachedServer(NamedTuple):
    """A user's API server, and the scope that it was built for."""

    scope: Scope
    server: ApiServer


class TeamGateway:
    """Dispatches all teams API requests. Installed as the `Upstream` of a server with no routes."""

    def __init__(
        self,
        swarm: AdminSwarm,
        clock: Clock,
        *,
        admin_server: ApiServer,
        upstream: Upstream,
        routes: Callable[[TeamSwarm], Sequence[Route]],
        sessions: SessionManager,
    ) -> None:
        """`admin_server` serves administrators. `routes` builds the handlers for a user's view of the
        cluster.
        """
        self._sessions = sessions
        self._swarm, self._clock, self._admin_server = swarm, clock, admin_server
        self._upstream, self._routes = ExplicitEngineUpstream(upstream), routes
        self._servers: dict[str, _CachedServer] = {}
        """LRU cache keyed by user, most recently used last."""

    async def forward(self, exchange: Exchange, request: ApiRequest, _: EnginePassthrough) -> None:
        """Authenticate and dispatch a request. Raises Unauthorized, Forbidden or Unavailable."""
        try:
            snapshot = await self._swarm.read()  # on workers, raises Docker's error
        except NoLeader as error:
            raise self._explain_refusal(error, request) from error
        user = self._authenticate(snapshot.cluster, request)
        scope = get_user_scope(snapshot.cluster, user)
        if scope is None:
            raise Forbidden(
                f"user {user} is not a member of any team. Ask an administrator to run `shoal team add TEAM "
                f"{shlex.quote(user)}`. If your teams come from SSO groups, sign in to the console again",
                code="user_not_in_team",
                user=user,
            )
        AUDIT_ACTOR.set(format_actor(user, request.peer.address))
        TEAM_USER.set(user)
        if request.method == "POST" and request.path.endswith("/exec"):
            # Log execs here, because the audit log covers only changes to cluster state.
            container = escape_control_chars(request.path.split("/")[-2])
            log.info("%s requested an exec in container %s", AUDIT_ACTOR.get(), container)
        elif request.method == "POST" and request.path.endswith("/port-forward"):
            target = escape_control_chars(f"{request.path.split('/')[-2]} ({request.query.text})")
            log.info("%s requested a port forward to service %s", AUDIT_ACTOR.get(), target)
        if scope.is_admin:
            await self._serve(self._admin_server, exchange, request, scope)
            return
        server = self._server_for(scope)
        query = request.query.text
        if not server.has_route(request) or is_compose_volume_lookup(request.method, request.path, query):
            hint = denial_hint(request.method, request.path, scope, query)
            raise Forbidden(
                f"permission denied: this operation requires a swarm administrator{hint}",
                code="permission_denied",
                required_role="admin",
            )
        with addressing(MemberReader(snapshot, scope)):
            await self._serve(server, exchange, request, scope)

    async def _serve(self, server: ApiServer, exchange: Exchange, request: ApiRequest, scope: Scope) -> None:
        """Streams such as logs can stay open for days, so abort when the user's permissions change."""
        terminal = Terminal.find(request)

        async def watch_access() -> None:
            await self._clock.sleep(ACCESS_RECHECK_INTERVAL)
            while await self._is_still_authorized(
                await self._read_across_election(), scope, request, terminal
            ):
                await self._clock.sleep(ACCESS_RECHECK_INTERVAL)
            raise Forbidden(
                "your permissions have changed, or your credential is no longer valid. Check them with "
                f"`{Suggestion('whoami')}`, then run the command again",
                code="permission_denied",
            )

        try:
            await wait_first(lambda: server.dispatch(exchange, request), watch_access)
        finally:
            # The client may have closed the connection first, as the console does when a user signs out.
            task = asyncio.current_task()
            if terminal and terminal.is_started and task and not task.cancelling():
                await self._hang_up_if_denied(terminal, scope, request)

    async def _hang_up_if_denied(self, terminal: Terminal, scope: Scope, request: ApiRequest) -> None:
        try:
            snapshot = await self._read_across_election()
            if not await self._is_still_authorized(snapshot, scope, request, terminal):
                log.info("hanging up a terminal of %s, who has lost access", AUDIT_ACTOR.get())
                await terminal.hang_up(snapshot)
        except (ShoalError, PeerDisconnected) as error:
            log.warning("a closed terminal of %s may still be running: %r", AUDIT_ACTOR.get(), error)

    def _authenticate(self, cluster: Cluster | None, request: ApiRequest) -> str:
        identity = authenticate_request(cluster, request.peer, request.headers, now=self._clock.wall())
        if identity.token is not None:
            self._sessions.record_activity(identity.token)
        return identity.user

    def _explain_refusal(self, error: NoLeader, request: ApiRequest) -> NoLeader:
        """The cause names managers and their addresses, so only someone who had access gets it."""
        cause, snapshot = self._swarm.no_leader_reason, self._swarm.local_snapshot()
        try:
            self._authenticate(None if snapshot is None else snapshot.cluster, request)
        except Unauthorized:
            cause = ""
        hint = (
            "this manager can't verify credentials without a leader, so use another manager, or this one's "
            "socket as root and without a token"
        )
        return NoLeader("; ".join(filter(None, (cause, hint))), **error.details)

    async def _read_across_election(self) -> Snapshot:
        """Read the state for a response in progress. Raises PeerDisconnected if this manager is cut off."""
        with suppress(TimeoutError):
            async with self._clock.timeout(ACCESS_RECHECK_TIMEOUT):
                while True:
                    try:
                        return await self._swarm.read()
                    except Unavailable as error:
                        if not error.details.get("electing"):
                            break
                    await self._clock.sleep(ACCESS_RECHECK_INTERVAL)
        raise PeerDisconnected

    async def _is_still_authorized(
        self, snapshot: Snapshot, scope: Scope, request: ApiRequest, terminal: Terminal | None
    ) -> bool:
        """True if the user's permissions are still `scope`, or still allow the request's terminal."""
        try:
            current = get_user_scope(snapshot.cluster, self._authenticate(snapshot.cluster, request))
        except Unauthorized:
            # The token may expire or be revoked mid-response.
            return False
        if current is not None and current.permissions_key == scope.permissions_key:
            return True
        return terminal is not None and terminal.is_started and await terminal.is_allowed(snapshot, current)

    def _server_for(self, scope: Scope) -> ApiServer:
        """Return the user's cached API server, rebuilding it if their permissions have changed."""
        # Pop and reinsert to maintain LRU order.
        cached = self._servers.pop(scope.user, None)
        if cached is None or cached.scope.permissions_key != scope.permissions_key:
            routes = filter_allowed_routes(self._routes(TeamSwarm(self._swarm, scope)), scope)
            cached = _CachedServer(scope, ApiServer(routes, self._upstream, reserved_paths=None))
        self._servers[scope.user] = cached
        while len(self._servers) > MAX_CACHED_SERVERS:
            del self._servers[next(iter(self._servers))]
        return cached.server
