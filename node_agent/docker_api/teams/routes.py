"""Allowlist of the endpoints available to team members, and the role that each requires.

Everything else is denied, so a new endpoint is closed to members until it is added here. A test fails for any
route that is listed neither here nor as administrator-only.
"""

from collections.abc import Iterable, Mapping, Sequence
from shlex import quote

from manager.access.teams.scope import Scope
from node_agent.docker_api.http.messages import ApiRequest, Response
from node_agent.docker_api.http.routing import Route
from shoal_common.api.access.teams import TeamRole
from shoal_common.api.errors import Forbidden

_VIEW_ROUTES = """
    HEAD /_ping
    GET /_ping /version /info /events
    GET /shoal/audit /shoal/status /shoal/whoami /shoal/teams /shoal/teams/{name}
    GET /services /services/{id} /services/{id}/logs
    GET /shoal/services/{id}/history /shoal/services/{id}/runs
    GET /shoal/services/{id}/why /shoal/services/{id}/load /shoal/progress
    GET /tasks /tasks/{id} /tasks/{id}/logs /shoal/tasks/{id}/why
    GET /secrets /secrets/{id} /shoal/secrets/{id}/versions
    GET /configs /configs/{id} /shoal/configs/{id}/versions
    GET /networks /networks/{id} /nodes /nodes/{id}
    GET /shoal/stacks /shoal/stacks/{name}/file /shoal/usage
    GET /shoal/stacks/{name}/deployments /shoal/stacks/{name}/deployments/{revision}
    GET /shoal/stacks/{name}/deployments/{revision}/diff
    GET /images/{name:*}/json /plugins/{name:*}/json
    GET /volumes /volumes/{name} /system/df /shoal/volumes
    GET /shoal/nodes/{id}/volumes /shoal/nodes/{id}/system/df
    GET /shoal/backups /shoal/volumes/{name}/backup /shoal/volumes/{name}/restore
    GET /containers/json /containers/{id}/json /containers/{id}/stats
    GET /containers/{id}/logs /containers/{id}/top
"""
_DEPLOY_ROUTES = """
    POST /services/create /services/{id}/update
    POST /shoal/services/{id}/rebalance /shoal/services/{id}/pause /shoal/services/{id}/continue
    POST /shoal/services/{id}/promote /shoal/services/{id}/run /shoal/services/{id}/rebuild
    POST /shoal/services/{id}/restore
    POST /secrets/create /secrets/{id}/update /configs/create /configs/{id}/update /networks/create
    DELETE /services/{id} /secrets/{id} /configs/{id} /networks/{id}
    GET /distribution/{name:*}/json
    GET /shoal/stacks/check /shoal/stacks/{name}/fingerprint
    POST /shoal/stacks/check /shoal/stacks/{name}/deploy /shoal/stacks/{name}/file
    POST /shoal/stacks/{name}/plan /shoal/stacks/{name}/deployments
    POST /shoal/services/{id}/file /shoal/stacks/{name}/rollback
    DELETE /shoal/stacks/{name}/file
    GET /shoal/stacks/{name}/files
    POST /shoal/stacks/{name}/files /shoal/stacks/{name}/files/compare /shoal/stacks/{name}/files/placement
    POST /shoal/volumes/{name}/backup /shoal/volumes/{name}/backup/policy /shoal/volumes/{name}/restore
    DELETE /shoal/volumes/{name}/backup /shoal/volumes/{name}/restore
    DELETE /volumes/{name} /shoal/nodes/{id}/volumes/{name}
    HEAD /containers/{id}/archive
    GET /containers/{id}/archive /containers/{id}/changes /containers/{id}/export
    PUT /containers/{id}/archive
    POST /containers/{id}/exec /containers/{id}/attach /containers/{id}/wait /containers/{id}/resize
    POST /containers/{id}/release /shoal/services/{id}/port-forward
    POST /containers/{id}/kill /containers/{id}/pause /containers/{id}/unpause
    GET /exec/{id}/json
    POST /exec/{id}/start /exec/{id}/resize
"""
_LEAD_ROUTES = """
    PUT /shoal/teams/{name}/members/{person}
    DELETE /shoal/teams/{name}/members/{person}
    POST /shoal/teams/{name}/receivers /shoal/teams/{name}/notify-test
"""


def _parse_route_table(text: str, role: TeamRole) -> Mapping[tuple[str, str], TeamRole]:
    """Parse lines of the form `METHOD PATH...`."""
    rows = [line.split() for line in text.strip().splitlines()]
    return {(method, path): role for method, *paths in rows for path in paths}


REQUIRED_ROLES = {
    **_parse_route_table(_VIEW_ROUTES, TeamRole.VIEW),
    **_parse_route_table(_DEPLOY_ROUTES, TeamRole.DEPLOY),
    **_parse_route_table(_LEAD_ROUTES, TeamRole.LEAD),
}
"""The role required for each (method, path)."""


def filter_allowed_routes(routes: Iterable[Route], scope: Scope) -> Sequence[Route]:
    """Return the routes available to a team member.

    For the `view` role, `deploy` routes return an error that names the required role.
    """
    deny = DeployRoleRequired(scope)
    permitted = []
    for route in routes:
        role = REQUIRED_ROLES.get((route.method, route.pattern))
        has_role = {
            TeamRole.VIEW: True,
            TeamRole.DEPLOY: bool(scope.deploy_teams),
            TeamRole.LEAD: bool(scope.lead_teams),
        }
        if role is not None and has_role[role]:
            permitted.append(route)
        elif role is TeamRole.DEPLOY:
            permitted.append(route._replace(handler=deny))
    return permitted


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
