"""There is a decision about each request that the handlers for members of teams offer.

A new one is denied until then.
"""

from types import SimpleNamespace
from typing import Any, cast

from manager.access.teams.scope import get_user_scope
from node_agent.docker_api.resources.cluster.system import SystemHandlers
from node_agent.docker_api.teams.handlers import SharedDependencies, build_team_routes
from node_agent.docker_api.teams.routes import DeployRoleRequired, filter_allowed_routes
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal_common.api.access.teams import Team, TeamRole, Teams
from testkit.inventory.team_routes import REQUIRED_ROLES
from testkit.snapshots import new_cluster

DENIED = {
    ("DELETE", "/nodes/{id}"): "nodes belong to administrators",
    ("POST", "/nodes/{id}/update"): "nodes belong to administrators",
    **{
        ("POST", f"/shoal/stacks/{{name}}/{verb}"): "the swarm deploys as an administrator"
        for verb in ("sync", "pause", "unpause")
    },
    ("DELETE", "/shoal/stacks/{name}/repository"): "it belongs to whoever has set it up",
}


def test_every_request_is_judged() -> None:
    cluster = new_cluster(
        teams=Teams(teams=(Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY}),))
    )
    scope = get_user_scope(cluster, "ann")
    assert scope is not None
    nothing = cast("Any", None)
    offered = build_team_routes(
        SharedDependencies(
            nothing, nothing, nothing, nothing, SystemHandlers(nothing, nothing, nothing), *[nothing] * 4
        )._replace(events=SimpleNamespace(get_complete_since=None)),
        TeamSwarm(nothing, scope),
    )
    names = {(route.method, route.pattern) for route in offered}
    assert names == REQUIRED_ROLES.keys() | DENIED.keys()
    assert not REQUIRED_ROLES.keys() & DENIED.keys()
    viewer = scope._replace(deploy_teams=())
    views = {
        (route.method, route.pattern)
        for route in filter_allowed_routes(offered, viewer)
        if not isinstance(route.handler, DeployRoleRequired)
    }
    assert views == {name for name, rights in REQUIRED_ROLES.items() if rights is TeamRole.VIEW}
    assert all(method in ("GET", "HEAD") for method, _ in views)
