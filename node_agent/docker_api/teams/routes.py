"""Selects the endpoints that a team member may call, by the role of each route.

A route without a role is closed to members. A test fails for any route that it has not classified.
"""

from collections.abc import Iterable, Sequence
from shlex import quote

from manager.access.teams.scope import Scope
from node_agent.docker_api.http.messages import ApiRequest, Response
from node_agent.docker_api.http.routing import Route
from shoal_common.api.errors import Forbidden


def filter_allowed_routes(routes: Iterable[Route], scope: Scope) -> Sequence[Route]:
    """Return the routes available to a team member.

    For the `view` role, `deploy` routes return an error that names the required role.
    """
    deny = DeployRoleRequired(scope)
    has_role = {"view": True, "deploy": scope.deploy_teams, "lead": scope.lead_teams, "admin": False}
    return [
        route if has_role[route.role] else route._replace(handler=deny)
        for route in routes
        if has_role[route.role] or route.role == "deploy"
    ]


class DeployRoleRequired:
    """Handler that denies requests requiring the `deploy` role."""

    def __init__(self, scope: Scope) -> None:
        self._user, self._teams = scope.user, " or ".join(team.name for team in scope.view_teams)

    async def __call__(self, _: ApiRequest) -> Response:
        raise Forbidden(
            f"permission denied: you have read-only access in team {self._teams}. Ask a team lead or an "
            "administrator to grant you the deploy role with `shoal team add "
            f"{quote(self._teams.partition(' ')[0])} {quote(self._user)} --role deploy`",
            code="permission_denied",
            required_role="deploy",
        )
