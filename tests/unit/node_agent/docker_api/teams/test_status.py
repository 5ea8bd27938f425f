"""A member sees what will be a problem of their own services, and nothing of nodes and of others."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, cast

import msgspec

from manager.access.teams.scope import get_user_scope
from manager.diagnostics.problem import PROBLEM_CODES
from manager.load.utilization_history import CapacityResource, Forecast
from manager.store.snapshot import Snapshot
from manager.web.traffic import TrafficHistory
from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.teams.status import TeamStatusHandlers
from node_agent.docker_api.teams.swarm import TeamSwarm
from node_agent.docker_api.teams.why import TeamExplainHandlers
from shoal_common.aio.clock import ManualClock
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.ingress.web import CONSOLE_LABEL, WebLogin, WebRoute, WebRules, WebSite
from shoal_common.api.objects import Endpoint, Node, NodeStatus, Service
from shoal_common.api.specs import SECOND, Limits, Resources, ServiceSpec, TaskSpec
from shoal_common.api.states import NodeState
from testkit.snapshots import new_cluster, snapshot_with

TEAMS = Teams(teams=(Team(name="shop", stacks=("shop",), members={"eve": TeamRole.VIEW}),))
LIMITED = TaskSpec(resources=Resources(limits=Limits(memory_bytes=1 << 30)))


class Swarm:
    """Two services and a node fill up."""

    no_leader_reason = ""
    traffic = TrafficHistory()

    def __init__(self) -> None:
        services = [
            Service(id=name, spec=ServiceSpec(name=name, task_template=LIMITED))
            for name in ("shop_web", "bank_web")
        ]
        node = Node(id="n1", status=NodeStatus(state=NodeState.READY))
        self.now = snapshot_with(new_cluster(teams=TEAMS), node, *services)

    def local_snapshot(self) -> Snapshot:
        return self.now

    async def read(self) -> Snapshot:
        return self.now

    def manager(self) -> Swarm:
        return self

    async def answer(self) -> Any:
        """Return what Eve is told."""
        scope = get_user_scope(self.now.cluster, "eve")
        assert scope is not None
        status = TeamStatusHandlers(TeamSwarm(cast("Any", self), scope), ManualClock(wall=SECOND))
        return msgspec.json.decode((await status.get_status(SimpleNamespace(query=Query("")))).body)

    async def find_unpullable_images(self, _):
        return ()

    async def fetch_forecasts(self) -> Sequence[Forecast]:
        subjects = (
            CapacityResource("bank_web"),
            CapacityResource("n1", "/"),
            CapacityResource("n1"),
            CapacityResource("shop_web"),
        )
        return [Forecast(subject, 7 * 3600, 0.9, 0.01) for subject in subjects]


async def test_members_see_only_their_own_forecasts() -> None:
    (soon,) = (await Swarm().answer())["Soon"]
    assert (soon["Code"], soon["Details"]["Service"]) == ("memory_filling_up", "shop_web")
    # Only a member with the role deploy could do it.
    assert (soon["Cure"]["Code"], soon["Cure"]["Command"], soon["Cure"]["Details"]) == ("escalate", "", {})


async def test_details_and_causes_do_not_reveal_the_services_of_other_teams() -> None:
    swarm = Swarm()
    blocked = Service(
        id="api",
        spec=ServiceSpec(name="shop_api"),
        pending_reason="port 80/tcp is in use by service bank_web",
    )
    swarm.now = snapshot_with(swarm.now.cluster, blocked, *swarm.now.services.values())
    (problem,) = (await swarm.answer())["Troubles"]
    assert problem["Code"] == "allocation_failed"
    assert "bank_web" not in str(problem)

    why = TeamExplainHandlers(
        TeamSwarm(swarm, get_user_scope(swarm.now.cluster, "eve")), ManualClock(wall=SECOND)
    )
    body = msgspec.json.decode((await why.explain_service(SimpleNamespace(params={"id": "api"}))).body)
    assert [cause["Code"] for cause in body["Causes"]] == ["allocation_failed"]
    assert "80/tcp" in body["Causes"][0]["Message"]
    assert "bank_web" not in str(body)


async def test_members_do_not_hear_that_nobody_can_sign_on_with_the_accounts_of_the_swarm() -> None:
    swarm = Swarm()
    rules = WebRules(login=WebLogin(accounts=True, teams=("bank",)))
    site = WebSite(routes=(WebRoute(host="wiki.example.org", port=80, rules=rules),), ports={80: 30000})
    wiki = Service(id="wiki", spec=ServiceSpec(name="shop_wiki"), endpoint=Endpoint(web=site))
    teams = Teams(teams=(*TEAMS.teams, Team(name="bank")))
    spec = ClusterSpec(labels={CONSOLE_LABEL: "console.example.org"})
    swarm.now = snapshot_with(new_cluster(teams=teams, spec=spec), wiki)
    assert PROBLEM_CODES["no-login"] not in str(await swarm.answer())


async def test_a_service_of_others_that_signs_people_on_is_found() -> None:
    def service(name: str, *routes: WebRoute) -> Service:
        site = WebSite(routes=routes, ports=dict.fromkeys((route.port for route in routes), 30000))
        return Service(id=name, spec=ServiceSpec(name=name), endpoint=Endpoint(web=site))

    rules = WebRules(login=WebLogin(service="auth", port=9091, path="/"))
    guarded = service("shop_web", WebRoute(host="shop.example.org", port=80, rules=rules))
    swarm = Swarm()
    for known, problems in (
        ((), ["shop_web"]),
        ((service("auth", WebRoute(host="auth.example.org", port=9091)),), []),
    ):
        swarm.now = snapshot_with(new_cluster(teams=TEAMS), guarded, *known)
        troubles = (await swarm.answer())["Troubles"]
        assert [
            one["Details"]["Service"] for one in troubles if one["Code"] == PROBLEM_CODES["no-login"]
        ] == problems
