"""`/shoal/sign-in/provider`: single sign-on with OIDC.

The browser holds the state of a sign-in attempt, and the console server forwards it. If the request carries a
session token, the provider account is linked to that user.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from manager.access.accounts.groups import has_groups, plan_group_sync
from manager.access.accounts.login_methods import create_oidc_client
from manager.access.accounts.oidc import OIDCLoginState, OIDCUser, no_team_error, resolve_oidc_user
from manager.access.teams.scope import get_teams
from node_agent.docker_api.http.audit_context import AUDIT_ACTOR, format_actor
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.resources.requests import decode_body
from node_agent.docker_api.teams.reauthentication import require_recent_session
from node_agent.docker_api.teams.sessions import ClientInfo, SessionManager
from shoal_common.aio.clock import Clock
from shoal_common.api.access.accounts import SSO_LIFETIME, Identity
from shoal_common.api.access.oidc_settings import OidcSettings
from shoal_common.api.access.teams import PutIdentity, TeamChange, Teams
from shoal_common.api.commands import ChangeTeams
from shoal_common.api.errors import NotFound, TooManyRequests

MAX_CONCURRENT_SIGN_INS = 20
"""Limit on concurrent requests to the provider, since unauthenticated clients can trigger them."""


class _CallbackBody(Struct, frozen=True, kw_only=True, rename="pascal"):
    """The data that the browser brings back from the provider's sign-in page."""

    attempt: OIDCLoginState
    query: dict[str, str]
    browser: str = ""
    address: str = ""


class OidcSignInHandlers:
    """Handlers for the OIDC sign-in endpoints."""

    def __init__(self, swarm: AdminSwarm, clock: Clock, sessions: SessionManager) -> None:
        self._swarm, self._clock, self._sessions = swarm, clock, sessions
        self._in_flight = 0

    def routes(self) -> Sequence[Route]:
        return (
            Route("POST", "/shoal/sign-in/provider/begin", self.start),
            Route("POST", "/shoal/sign-in/provider", self.finish),
        )

    async def start(self, _: ApiRequest) -> ApiResponse:
        """Return the provider's authorization URL and the state that the browser must store."""
        async with self._limit_concurrency():
            oidc_client = create_oidc_client(await self._swarm.read(), self._clock)
            authorization_url, attempt = await oidc_client.start_login(self._swarm.generate_secret)
        return json_response({"URL": authorization_url, "Attempt": msgspec.to_builtins(attempt)})

    async def finish(self, request: ApiRequest) -> ApiResponse:
        """Handle the provider's callback and sign the user in."""
        body, snapshot = await decode_body(request, _CallbackBody), await self._swarm.read()
        session = None
        # Check this before contacting the provider, because the authorization code is single-use.
        if "authorization" in request.headers:
            session = require_recent_session(snapshot, request, self._clock.wall())
        async with self._limit_concurrency():
            oidc_client = create_oidc_client(snapshot, self._clock)
            claims = await oidc_client.finish_login(body.attempt, body.query)
        # Read again, since the provider may have taken seconds to respond.
        provider, teams = oidc_client.provider, get_teams((await self._swarm.read()).cluster)
        if session is not None:
            user = session.user
        else:
            user = resolve_oidc_user(teams, provider, claims)
        AUDIT_ACTOR.set(format_actor(user, body.address))
        identity = await self._store_identity(teams, user, provider, claims)
        if has_groups(teams):
            await self._sync_groups(teams, user, provider, claims)
        return await self._sessions.sign_in(
            user, ClientInfo(body.browser, body.address), credential_id=identity.id, lifetime=SSO_LIFETIME
        )

    async def _store_identity(
        self, teams: Teams, user: str, provider: OidcSettings, claims: OIDCUser
    ) -> Identity:
        """Return the user's provider identity, creating or refreshing it in the store if needed."""
        account, wall = (provider.issuer, claims.subject), self._clock.wall()
        existing = [identity for identity in teams.accounts.identities if identity.user == user]
        if existing and (existing[0].issuer, existing[0].subject) == account:
            # Group memberships are valid only for a limited time after sign-in.
            if not has_groups(teams):
                return existing[0]
            identity = replace(existing[0], created_at=wall)
        else:
            identity = Identity(
                id=self._swarm.generate_id(),
                user=user,
                issuer=provider.issuer,
                subject=claims.subject,
                created_at=wall,
            )
        await self._apply_change(PutIdentity(identity=identity))
        return identity

    async def _sync_groups(self, teams: Teams, user: str, provider: OidcSettings, claims: OIDCUser) -> None:
        """Sync the user's groups from the provider's claims. Raises Forbidden if the user is left without a
        role.
        """
        AUDIT_ACTOR.set(provider.issuer)
        for change in plan_group_sync(teams, user, claims.groups):
            # An administrator may have just removed the group from its last team.
            with suppress(NotFound):
                await self._apply_change(change)
        if not get_teams((await self._swarm.read()).cluster).get_roles(user):
            raise no_team_error(provider, claims)

    async def _apply_change(self, change: TeamChange) -> None:
        await self._swarm.execute(ChangeTeams(request_id=self._swarm.generate_id(), change=change))

    @asynccontextmanager
    async def _limit_concurrency(self) -> AsyncIterator[None]:
        if self._in_flight >= MAX_CONCURRENT_SIGN_INS:
            raise TooManyRequests(
                "too many concurrent sign-in requests. Try again in a few seconds", code="sign_in_overloaded"
            )
        self._in_flight += 1
        try:
            yield
        finally:
            self._in_flight -= 1
