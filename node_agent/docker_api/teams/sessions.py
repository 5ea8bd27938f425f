"""Console sessions: the tokens of signed-in browsers.

All sign-in methods finish with `sign_in`. A session's activity is written to the store at most once a day,
which lets idle sessions expire without a write per request.
"""

from typing import NamedTuple

from node_agent.docker_api.http.audit_context import AUDIT_ACTOR, format_actor
from node_agent.docker_api.http.messages import ApiResponse, json_response
from node_agent.docker_api.resources.interfaces import AdminSwarm
from shoal_common.aio.clock import Clock
from shoal_common.api.access.accounts import DAY, MAX_SESSION_LIFETIME, Session
from shoal_common.api.access.teams import PutToken, Token, TouchSessions, hash_token
from shoal_common.api.commands import ChangeTeams
from shoal_common.api.errors import ShoalError
from shoal_common.http.user_agent import describe_user_agent
from shoal_common.text.timestamps import format_rfc3339

ACTIVITY_FLUSH_INTERVAL = 60.0
"""Seconds between writes of session activity."""


class ClientInfo(NamedTuple):
    """The browser and address that a user signs in from."""

    browser: str
    """The User-Agent header, or any other description of the browser."""
    address: str


class NewSession(NamedTuple):
    """A session that is not stored yet, and its secret, which only the browser retains."""

    token: Token
    secret: str

    def __repr__(self) -> str:
        return f"NewSession({self.token})"

    @property
    def response(self) -> ApiResponse:
        """The response for the console server, which puts the token in a cookie."""
        body = {
            "Token": self.secret,
            "ExpiresAt": format_rfc3339(self.token.expires_at),
            "Person": self.token.user,
        }
        return json_response(body)


class SessionManager:
    """Creates sessions and tracks their activity."""

    def __init__(self, swarm: AdminSwarm, clock: Clock) -> None:
        self._swarm, self._clock = swarm, clock
        self._active_ids: set[str] = set()

    def create(
        self, user: str, client: ClientInfo, *, credential_id: str, lifetime: int = MAX_SESSION_LIFETIME
    ) -> NewSession:
        """Create an unstored session for an authenticated user.

        `credential_id` identifies the password, passkey or identity used. Revoking it also revokes the
        session.
        """
        secret, now = self._swarm.generate_secret(), self._clock.wall()
        session = Session(
            by=credential_id, browser=describe_user_agent(client.browser), address=client.address, used_at=now
        )
        token = Token(
            id=self._swarm.generate_id(),
            user=user,
            digest=hash_token(secret),
            created_at=now,
            expires_at=now + lifetime,
            session=session,
        )
        return NewSession(token, secret)

    async def sign_in(
        self, user: str, client: ClientInfo, *, credential_id: str, lifetime: int = MAX_SESSION_LIFETIME
    ) -> ApiResponse:
        """Create and store a session, and return the response that carries its token."""
        session = self.create(user, client, credential_id=credential_id, lifetime=lifetime)
        # The request was unauthenticated until now.
        AUDIT_ACTOR.set(format_actor(user, client.address))
        change = PutToken(token=session.token)
        await self._swarm.execute(ChangeTeams(request_id=self._swarm.generate_id(), change=change))
        return session.response

    # -- activity tracking -----------------------------------------------------------------------------------
    def record_activity(self, token: Token) -> None:
        """Queue an activity update if the session's stored last use is at least a day old."""
        if token.session is not None and self._clock.wall() - token.session.used_at >= DAY:
            self._active_ids.add(token.id)

    async def run(self) -> None:
        """Periodically flush session activity to the store. Never returns."""
        while True:
            await self._clock.sleep(ACTIVITY_FLUSH_INTERVAL)
            if not self._active_ids:
                continue
            change = TouchSessions(ids=tuple(sorted(self._active_ids)), at=self._clock.wall())
            self._active_ids.clear()
            try:
                await self._swarm.execute(ChangeTeams(request_id=self._swarm.generate_id(), change=change))
            except ShoalError:
                # No leader. The sessions' next requests will queue them again.
                continue
