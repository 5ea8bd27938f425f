"""A deployment succeeds only once its routes answer, and a service is healthy only while it can be reached."""

from asyncio import sleep

import pytest
from msgspec.structs import replace

from manager.queries.services.verdicts import is_proven
from manager.releases.facts import CODE_CACHE_PERIOD
from node_agent.docker_api.resources.stacks.stack_revisions import deployment_to_json
from shoal_common.api.commands import CreateSecret
from shoal_common.api.errors import FeatureLevelTooLow, InvalidValue, Unavailable
from shoal_common.api.ingress.traffic import NodeTraffic, PathFailures, RequestCounts
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.network.traffic_checks import CheckResult, ProbePeers
from shoal_common.api.objects import NodeStatus
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    EndpointSpec,
    Mount,
    Placement,
    PortConfig,
    SecretSpec,
    UpdateConfig,
)
from shoal_common.api.states import NodeState
from testkit.assertions import mentions
from tests.remedies.admission import of_service, status
from tests.unit.manager.deployments.rig import service, with_rig
from tests.unit.manager.deployments.test_docker_runs import deploy as deploy_with_docker
from tests.unit.manager.deployments.test_file_deliveries import EDIT, deployed, mounting
from tests.unit.manager.deployments.test_update_errors import start

pytestmark = pytest.mark.slow
ROUTE = WebRoute(host="a.test", port=80)
ON_N2 = Placement(constraints=("node.hostname==n2",))


def site(image, *routes, order="start-first", options=None, **fields):
    web = Web(routes=routes or (ROUTE,), **options or {})
    return service("app", image, web=web, update_config=UpdateConfig(order=order), **fields)


class Nodes:
    """Makes the leader's checks. An image such as `500` responds with that status, and `hangs` never does."""

    def __init__(self, rig):
        self.rig, self.visits, self.backend = rig, [], "app"
        self.status, self.delay, self.is_cut, self.is_failing = None, 0.01, False, False
        """`status` overrides that of the image."""

    async def check(self, node_id, request):
        if isinstance(request, ProbePeers):
            await sleep(8 if self.is_cut else 0.05)
            return CheckResult(has_answered=not self.is_cut)
        if self.is_failing:
            raise Unavailable(f"node {node_id} did not respond", code="node_timeout")
        self.visits.append(request.host + request.path)
        await sleep(min(self.delay, request.timeout))
        image = min(self.rig.serving(self.backend), default="503")
        if image == "hangs" or self.delay > request.timeout:
            await sleep(max(0, request.timeout - self.delay))
            return CheckResult()
        return CheckResult(has_answered=True, status=self.status or (int(image) if image.isdigit() else 200))


async def launch(rig, *services):
    nodes = Nodes(rig)
    rig.check_traffic = nodes.check
    await rig.change_leader()
    await start(rig, *services)
    await sleep(70)
    assert rig.states == ["successful"]
    return nodes


async def time_release(rig, *services, **options):
    """Return the seconds until the deployment has ended."""
    began_at = rig.clock.monotonic()
    await rig.deploy(*services, **options)
    key = rig.deployment.id
    await rig.store.latest.wait_until(lambda snapshot: snapshot.deployments[key].state != "running")
    return rig.clock.monotonic() - began_at


def get_row(rig, name="app"):
    rows = deployment_to_json(rig.snapshot, rig.snapshot.current_revision("shop"))["Services"]
    return next((row["State"], row["Code"]) for row in rows if row["Name"] == f"shop_{name}")


def list_problems(rig):
    return [item for item in status(rig.snapshot, at=rig.clock.wall()).problems if not item.is_note]


# -- visits --------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("case", [("v1", "500"), ("302", "503"), ("404", "500"), ("v1", "hangs")], ids=str)
@with_rig
async def test_release_that_breaks_a_quiet_site_fails_and_is_undone_on_request(rig, case):
    before, after = case
    await launch(rig, site(before))
    took = await time_release(rig, site(after), rollback_on_failure=True)
    assert 20 < took < 30 if after == "500" else 600 < took < 720
    await sleep(10)
    assert (rig.serving("app"), rig.states) == ([before], ["successful", "failed", "successful"])
    assert mentions(rig.snapshot.deployments["shop/2"].message, "shop_app", "a.test/")


@pytest.mark.parametrize("case", ["start-first", "stop-first"])
@with_rig
async def test_broken_release_stays_unless_asked_but_is_no_way_back(rig, case):
    await launch(rig, site("v1", order=case))
    for image in ("500", "500", "501"):  # neither a retry nor another broken version is a success
        await time_release(rig, site(image, order=case))
        assert (rig.deployment.code, get_row(rig)) == ("visit_failed", ("degraded", "visit_failed"))
        assert [problem.remediation.code for problem in list_problems(rig)] == ["roll_back_stack"]
        assert mentions(" ".join(of_service(rig.snapshot, rig.get("app")).reasons), "a.test/")
        await sleep(0 if image == "500" else 90)
        assert (rig.serving("app"), is_proven(rig.get("app"))) == ([image], False)
    assert rig.get("app").previous_spec.task_template.container.image == "v1"
    await time_release(rig, site("v4", order=case))
    await sleep(70)
    assert (rig.states[-1], is_proven(rig.get("app")), list_problems(rig)) == ("successful", True, [])


@with_rig
async def test_release_is_successful_after_all_once_its_route_recovers(rig):
    nodes = await launch(rig, site("v1"))
    await time_release(rig, site("500"))
    await sleep(600)
    assert len(nodes.visits) < 60
    await rig.change_leader()
    await sleep(5)
    nodes.status = 200
    await sleep(130)
    assert (rig.states[-1], get_row(rig), is_proven(rig.get("app"))) == ("successful", ("healthy", ""), True)
    nodes.visits.clear()
    await sleep(600)
    assert not nodes.visits


@with_rig
async def test_repair_outside_a_deployment_is_noticed_at_once_but_makes_no_success(rig):
    await launch(rig, site("v1"))
    await time_release(rig, site("500"))
    await sleep(300)
    await rig.update(*site("v3"))
    await sleep(4)
    assert (rig.states[-1], get_row(rig), list_problems(rig)) == ("failed", ("healthy", ""), [])


@pytest.mark.parametrize("case", ["site", "backend"])
@with_rig
async def test_good_release_takes_two_visits_and_hardly_longer(rig, case):
    def define(image):
        return [site(image)] if case == "site" else [site("v1"), service("api", image)]

    nodes = await launch(rig, *define("v1"))
    nodes.visits.clear()
    checked = await time_release(rig, *define("v2"))
    await sleep(100)
    assert (nodes.visits, rig.states[-1]) == (["a.test/"] * 2, "successful")
    rig.check_traffic = None
    await rig.change_leader()
    assert checked < await time_release(rig, *define("v3")) + 0.1


@pytest.mark.parametrize("case", ["kept task", "new task"])
@with_rig
async def test_visit_waits_for_a_code_cache_only_in_a_task_that_has_seen_the_old_files(rig, case):
    nodes = await launch(rig, site("v1"))
    async with deployed(rig):
        nodes.visits.clear()
        took = await time_release(rig, mounting("web", "v1" if case == "kept task" else "v2"), trees=(EDIT,))
        assert (nodes.visits, rig.states[-1]) == (["a.test/"] * 2, "successful")
        assert (took >= CODE_CACHE_PERIOD) == (case == "kept task"), took


@with_rig
async def test_unchanged_site_shows_that_its_backend_is_broken(rig):
    ports = EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080),))
    nodes = await launch(rig, site("v1"), service("api", endpoint_spec=ports))
    nodes.backend = "api"
    await time_release(rig, site("v1"), service("api", "500", endpoint_spec=ports), rollback_on_failure=True)
    await sleep(10)
    assert (rig.serving("api"), rig.states[1]) == (["v1"], "failed")


@pytest.mark.parametrize("case", ["always", "since an outage", "first deployment"])
@with_rig
async def test_route_that_already_failed_proves_nothing(rig, case):
    first = {"always": site("500"), "since an outage": site("v1"), "first deployment": service("other")}
    nodes = await launch(rig, first[case])
    nodes.status = 500
    assert await time_release(rig, site("v2"), rollback_on_failure=True) < 7
    assert rig.states == ["successful"] * 2


@pytest.mark.parametrize("case", ["slow visit", 0, 3, 15])
@with_rig
async def test_verdict_survives_a_late_first_visit_and_an_election(rig, case):
    nodes = await launch(rig, site("v1", order="stop-first"))
    nodes.delay = 3 if case == "slow visit" else nodes.delay
    await rig.deploy(site("500", order="stop-first"), rollback_on_failure=True)
    if case != "slow visit":
        await sleep(case)
        await rig.change_leader()
    await sleep(60)
    assert (rig.serving("app"), rig.states[1]) == (["v1"], "failed")


@pytest.mark.parametrize("case", ["slow first request", "brief errors", "gateway errors", "data"])
@with_rig
async def test_application_gets_time_to_start(rig, case):
    def define(image):
        mounts = (Mount(type="volume", source="data", target="/data"),) * (case == "data")
        return site(image, container=ContainerSpec(image=image, mounts=mounts))

    nodes = await launch(rig, define("v1"))
    await rig.deploy(define("v2"), rollback_on_failure=True)
    await sleep(0.1)
    nodes.status = {"slow first request": None, "gateway errors": 502}.get(case, 500)
    nodes.delay = 45 if case == "slow first request" else 0.01
    await sleep({"slow first request": 30, "brief errors": 15}.get(case, 500))
    assert rig.states[-1] == "running"
    nodes.status, nodes.delay = None, 0.01
    await sleep(65)
    assert (rig.serving("app"), rig.states, rig.deployment.code) == (["v2"], ["successful"] * 2, "")


@pytest.mark.parametrize("case", ["503", "hangs"])
@with_rig
async def test_release_that_migrates_on_start_is_not_undone(rig, case):
    nodes = await launch(rig, site("v1"))
    await rig.deploy(site("v2"), rollback_on_failure=True)
    await sleep(0.1)
    nodes.status, nodes.delay = (503, 0.01) if case == "503" else (None, 300)
    await sleep(300)
    assert rig.states[-1] == "running"
    nodes.status, nodes.delay = None, 0.01
    await sleep(65)
    assert (rig.serving("app"), rig.states, rig.deployment.code) == (["v2"], ["successful"] * 2, "")


@pytest.mark.parametrize("case", ["database", "lost results"])
@with_rig
async def test_excuse_prevents_the_rollback_but_makes_no_success(rig, case):
    database = service("db", placement=ON_N2)
    on_n1 = Placement(constraints=("node.hostname==n1",))
    nodes = await launch(rig, site("v1", placement=on_n1), database)
    await rig.deploy(site("500", placement=on_n1), database, rollback_on_failure=True)
    await sleep(0.2)
    if case == "database":
        await rig.put(rig.snapshot.nodes["n2"], status=NodeStatus(state=NodeState.DOWN))
    nodes.is_failing = case == "lost results"
    await sleep(100)
    assert (rig.serving("app"), rig.states[-1], rig.deployment.code) == (["500"], "failed", "site_down")


@with_rig
async def test_visitors_that_get_answers_outweigh_one_failing_route(rig):
    await launch(rig, site("v1"))
    await rig.deploy(site("500"), rollback_on_failure=True)
    for _ in range(4):
        await sleep(5)
        report = NodeTraffic(5000, {rig.get("app").id: RequestCounts(requests=50)})
        rig.traffic.record(report, now=rig.clock.wall() / SECOND)
    await sleep(60)
    assert (rig.serving("app"), rig.states, rig.deployment.code) == (["500"], ["successful"] * 2, "")


@pytest.mark.parametrize(
    "case", [("one visitor", 3, "visit_failed"), ("steady visitors", 30, "requests_failing")], ids=str
)
@with_rig
async def test_failing_visitors_decide_only_if_they_keep_coming(rig, case):
    _, errors, code = case
    await launch(rig, site("v1"))
    worked_at = rig.clock.wall() / SECOND - 1
    await rig.deploy(site("500"), rollback_on_failure=True)
    for number in range(16):
        await sleep(5)
        failures = PathFailures(2, 500, worked_at, worked_at + 5)
        counts = {rig.get("app").id: RequestCounts(2, 2, known_paths={1: failures})}
        is_failing = 2 * number <= errors and rig.serving("app") == ["500"]
        rig.traffic.record(NodeTraffic(5000, counts if is_failing else {}), now=rig.clock.wall() / SECOND)
    assert (rig.serving("app"), rig.snapshot.deployments["shop/2"].code) == (["v1"], code)


@pytest.mark.parametrize("case", ["start-first", "stop-first"])
@with_rig
async def test_run_of_dockers_cli_gets_the_same_verdict(rig, case):
    await launch(rig, site("v1", order=case))
    await deploy_with_docker(rig, site("500", order=case), pause=1, seconds=40)
    assert (rig.states, rig.deployment.code) == (["successful", "failed"], "visit_failed")


UNVISITED = {
    "wildcard": lambda image: site(image, replace(ROUTE, host="*.a.test")),
    "gRPC": lambda image: site(image, replace(ROUTE, protocol="h2c")),
    "allow list": lambda image: site(image, options={"allow": ("10.0.0.0/8",)}),
    "switched off": lambda image: site(image, web_visit="off"),
    "errors are ignored": lambda image: site(image, web_error_threshold="off"),
    "no replicas": lambda image: site(image, replicas=0),
}


@pytest.mark.parametrize("case", UNVISITED)
@with_rig
async def test_some_routes_are_never_visited(rig, case):
    nodes = await launch(rig, UNVISITED[case]("v1"))
    await time_release(rig, UNVISITED[case]("500"))
    assert (nodes.visits, rig.states[-1]) == ([], "successful")


@with_rig
async def test_site_behind_a_password_is_never_visited(rig):
    await rig.execute(CreateSecret(id="users", spec=SecretSpec(name="users", data=b"ann:secret")))
    nodes = await launch(rig, site("v1", options={"auth": "users"}))
    await time_release(rig, site("500", options={"auth": "users"}))
    assert (nodes.visits, rig.states[-1]) == ([], "successful")


@with_rig
async def test_each_route_is_visited_at_its_path(rig):
    redirect = WebRoute(host="www.a.test", to="a.test")
    nodes = await launch(rig, site("v1", ROUTE, replace(ROUTE, host="b.test", path="/api"), redirect))
    assert nodes.visits == ["a.test/", "b.test/api"]


@with_rig
async def test_nothing_new_is_stored_until_all_managers_are_upgraded(rig):
    await rig.put(rig.snapshot.cluster, feature_level=19)
    nodes = await launch(rig, site("v1"))
    assert (nodes.visits, rig.deployment.working_routes) == ([], ())
    for option in ({"web_visit": "off"}, {"web_http2": True}):
        with pytest.raises(FeatureLevelTooLow):
            await rig.update(*site("v1", **option))
    with pytest.raises(InvalidValue):
        await rig.update(*site("v1", web_visit="never"))


# -- reachability --------------------------------------------------------------------------------------------
def publish(**fields):
    return EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080, **fields),))


async def report_cut(rig, *unreachable):
    node = rig.snapshot.nodes["n1"]
    await rig.put(node, description=replace(node.description, unreachable=unreachable))


@pytest.mark.parametrize("case", ["port", "hostname"])
@with_rig
async def test_service_is_not_healthy_while_a_node_reaches_none_of_its_tasks(rig, case):
    nodes = await launch(rig, service("other"))
    nodes.is_cut = True
    app = site("v1", placement=ON_N2)
    app = service("app", placement=ON_N2, endpoint_spec=publish()) if case == "port" else app
    await rig.deploy(app, rollback_on_failure=True)
    await sleep(12)
    assert rig.states[-1] == "running"
    await report_cut(rig, "n2")
    await sleep(1)
    assert (rig.states[-1], get_row(rig)) == ("successful", ("degraded", "tasks_unreachable"))
    assert mentions(" ".join(of_service(rig.snapshot, rig.get("app")).reasons), "n1", "n2")
    await sleep(700)
    assert (rig.serving("app"), rig.states) == (["v1"], ["successful"] * 2)
    await report_cut(rig)
    assert get_row(rig) == ("healthy", "")


@pytest.mark.parametrize("case", ["down node", "local task", "host port", "unpublished", "other address"])
@with_rig
async def test_cut_does_not_count_if_no_traffic_needs_it(rig, case):
    fields = {
        "local task": {"endpoint_spec": publish(), "replicas": 2, "placement": None},
        "host port": {"endpoint_spec": publish(publish_mode="host")},
        "unpublished": {},
        "other address": {"endpoint_spec": publish(), "publish_on": {"8080/tcp": "192.0.2.2"}},
    }.get(case, {"endpoint_spec": publish()})
    await launch(rig, service("app", **{"placement": ON_N2, **fields}))
    await report_cut(rig, "n2")
    if case == "down node":
        await rig.put(rig.snapshot.nodes["n1"], status=NodeStatus(state=NodeState.DOWN))
    assert get_row(rig) == ("healthy", "")
