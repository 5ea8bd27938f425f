"""`/shoal/users/NAME/invitation` and `/password`: admin endpoints for granting console access."""

from collections.abc import Sequence

from manager.access.teams.scope import get_teams
from manager.controlapi.access.teams import check_user_name
from manager.diagnostics.checks.cluster.console import check_invitation_link
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response, no_content
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.access.passwords import PasswordVerifier, RedactedBody
from node_agent.docker_api.resources.access.teams import parse_team_role
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.resources.requests import decode_body
from shoal_common.aio.clock import Clock
from shoal_common.api.access.accounts import Invitation
from shoal_common.api.access.teams import (
    PutInvitation,
    PutMember,
    PutPassword,
    PutTeam,
    Team,
    TeamChange,
    TeamRole,
    Teams,
    hash_token,
)
from shoal_common.api.commands import ChangeTeams
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, MissingField
from shoal_common.api.ingress.web import parse_console_hostname
from shoal_common.api.specs import SECOND
from shoal_common.text.suggestion import Suggestion
from shoal_common.text.timestamps import format_rfc3339

ADMINISTRATORS_TEAM = "administrators"
"""Default team for administrators who are invited without one. It needs no stacks."""
DEFAULT_INVITATION_TTL, MAX_INVITATION_TTL = 3 * 24 * 3600, 30 * 24 * 3600
"""In seconds."""


class _NewPassword(RedactedBody, frozen=True, kw_only=True, rename="pascal"):
    password: str


class AccountsResource:
    """Admin-only handlers for invitations and passwords."""

    def __init__(self, swarm: AdminSwarm, clock: Clock, passwords: PasswordVerifier) -> None:
        self._swarm, self._clock, self._passwords = swarm, clock, passwords

    def routes(self) -> Sequence[Route]:
        return (
            Route("POST", "/shoal/users/{person}/invitation", self.invite),
            Route("POST", "/shoal/users/{person}/password", self.set_password),
        )

    async def _apply_team_change(self, change: TeamChange) -> None:
        await self._swarm.execute(ChangeTeams(request_id=self._swarm.generate_id(), change=change))

    async def invite(self, request: ApiRequest) -> ApiResponse:
        """Create an invitation and return its link, which cannot be retrieved later.

        If `team` and `role` are given, the user is first added to the team.
        """
        user, query = request.params["person"], request.query
        seconds, wall_time = query.get_int("expires", DEFAULT_INVITATION_TTL), self._clock.wall()
        if not 0 < seconds <= MAX_INVITATION_TTL:
            raise InvalidArgument(
                "invalid value for --expires: expected a positive duration of at most 30 days",
                code="limit_exceeded",
                field="expires",
                limit=MAX_INVITATION_TTL,
            )
        snapshot = await self._swarm.read()
        host = parse_console_hostname(snapshot.settings)
        if not host:
            raise FailedPrecondition(
                "cannot create an invitation: the console has no hostname. Set one with "
                f"`{Suggestion('swarm update --console console.example.org')}`",
                code="console_not_configured",
            )
        # Only team members can be invited.
        await self._ensure_membership(get_teams(snapshot.cluster), user, query.get("team"), query.get("role"))

        secret = self._swarm.generate_secret()
        invitation = Invitation(
            id=self._swarm.generate_id(),
            user=user,
            digest=hash_token(secret),
            created_at=wall_time,
            expires_at=wall_time + seconds * SECOND,
        )
        await self._apply_team_change(PutInvitation(invitation=invitation))
        # Browsers do not send the fragment, so the secret stays out of proxy and server logs.
        link = f"https://{host}/invitation#{secret}"
        body = {"ID": invitation.id, "Link": link, "ExpiresAt": format_rfc3339(invitation.expires_at)}
        return json_response(
            {**body, "Warnings": list(check_invitation_link(snapshot, wall_time))}, status=201
        )

    async def _ensure_membership(self, teams: Teams, user: str, team_name: str, role: str) -> None:
        """Add the user to a team if one is given, or else check that they are already in one.

        Administrators without a team join `ADMINISTRATORS_TEAM`.
        """
        team_role = parse_team_role(role)
        check_user_name(user)
        # Check first, to avoid creating a team for a user who cannot join it.
        if teams.find_case_variant(user):
            raise InvalidArgument(
                teams.no_team_hint(user),
                code="user_not_in_team",
                user=user,
                suggestion=teams.find_case_variant(user),
            )
        if not team_name and not role:
            if not any(user in team.members for team in teams.teams):
                raise InvalidArgument(
                    f"user {user} is not a member of any team. Add --team TEAM --role deploy, or --role "
                    "admin for an administrator",
                    code="user_not_in_team",
                    user=user,
                )
            return
        if not role and team_name in teams.get_roles(user):
            return  # the default role must not demote a member
        if not team_name and team_role is not TeamRole.ADMIN:
            raise MissingField("--role requires --team to specify which team the role applies to", "team")
        if not team_name and teams.get_team(ADMINISTRATORS_TEAM) is None:
            await self._apply_team_change(PutTeam(team=Team(name=ADMINISTRATORS_TEAM), is_new=True))
        await self._apply_team_change(
            PutMember(team=team_name or ADMINISTRATORS_TEAM, user=user, role=team_role)
        )

    async def set_password(self, request: ApiRequest) -> ApiResponse:
        """Set a user's password, which revokes their sessions."""
        user, body = request.params["person"], await decode_body(request, _NewPassword)
        password = await self._passwords.create(user, body.password)
        await self._apply_team_change(PutPassword(password=password))
        return no_content()
