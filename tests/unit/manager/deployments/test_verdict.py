"""A release is blamed for failing requests only on evidence, from the proxy's log to the rollback."""

from asyncio import sleep
from collections import Counter
from contextlib import asynccontextmanager
from itertools import product

import pytest
from msgspec.structs import replace

from manager.controlapi.stacks.revisions import find_pending_drift
from manager.controlapi.stacks.rollback import find_rollback_target
from manager.queries.services.verdicts import is_proven
from manager.releases.facts import Fact, assess_site
from manager.web.traffic import TrafficHistory
from node_agent.docker_api.resources.views.revision_outcomes import (
    assess_revision,
    get_outcome,
    has_current_errors,
)
from node_agent.host.traffic_meter import TrafficMeter
from shoal_common.aio.supervise import background
from shoal_common.api.commands import RollbackStack
from shoal_common.api.ingress.traffic import NodeTraffic, PathFailures, RequestCounts
from shoal_common.api.objects import Volume
from shoal_common.api.services.extensions import Dependency
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    EndpointSpec,
    HealthConfig,
    Mount,
    PortConfig,
    ReplicatedJobMode,
    ServiceMode,
)
from shoal_common.api.storage.volumes import MoveResult
from tests.remedies.admission import status
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig
from tests.unit.manager.deployments.test_reserves import ROLLS_BACK, list_running
from tests.unit.manager.deployments.test_update_errors import app, start, visitors
from worker.data_plane.web.known_paths import KnownPaths
from worker.data_plane.web.metrics import SiteMetrics

pytestmark = pytest.mark.slow


def web(image, **fields):
    return app(image, limit="", replicas=1, **{"update_reserve": True, **fields})


class Site:
    """An ingress node and its visitors. An image such as `500` responds with that status."""

    def __init__(self, rig):
        self.rig, self.known, self.responses = rig, KnownPaths(), Counter()
        self.paths = ["/"]
        """Requested every second."""
        self.statuses = {"/static": 200, "/probe": 500}
        """The paths whose status doesn't depend on the image."""
        self.skew = 0
        self.is_reporting = True
        """If False, the leader hears only from a node that has no visitors."""

    def wall(self):
        return self.rig.clock.wall() + self.skew * SECOND

    def monotonic(self):
        return self.rig.clock.monotonic()

    async def fetch_totals(self):
        key = self.rig.get("app").id
        paths, answered_at = self.known.get_failures(key), self.known.answered_at.get(key, 0.0)
        return {key: SiteMetrics(responses={**self.responses}, known_paths=paths, answered_at=answered_at)}

    def request(self, path):
        image = min(self.rig.serving("app"), default="")
        code = self.statuses.get(path) or (int(image) if image.isdigit() else 200 if image else 503)
        self.responses[f"{code // 100}xx"] += 1
        line = (
            f"80 {code} {self.wall() // 1000} 1 1 {'--' if image else 'SC'} - 192.0.2.1 GET a.test {path}\n"
        )
        self.known.observe(line.encode(), {80: self.rig.get("app").id})

    async def run(self):
        meter = TrafficMeter(self.fetch_totals, self)
        await meter.measure()
        while True:
            for second in range(1, 6):
                await sleep(1)
                for path in self.paths:
                    self.request(path)
                if second == 5 or self.rig.traffic.awaited.is_set():
                    self.rig.traffic.awaited.clear()
                    await meter.measure()
                    report = meter.pop_traffic()
                    report = report if self.is_reporting else NodeTraffic(report.age_ms)
                    self.rig.traffic.record(report, now=self.rig.clock.wall() / SECOND)

    async def restart_daemon(self, seconds, *, is_manager):
        self.is_reporting = False
        self.known = KnownPaths(self.known.encode())
        if is_manager:
            self.rig.traffic.__init__(started_at=self.rig.clock.wall() / SECOND)
            await self.rig.change_leader()
        await sleep(seconds)
        self.is_reporting = True


@asynccontextmanager
async def visited(rig, *others, skew=0):
    await start(rig, web("v1"))
    await sleep(5)
    if others:
        await rig.deploy(*others)
    site = Site(rig)
    site.skew = skew
    async with background(site.run):
        await sleep(71)
        yield site


def list_problems(rig):
    return status(rig.snapshot, at=rig.clock.wall(), traffic=rig.traffic).problems


def assess(rig):
    revision, rows = rig.snapshot.current_revision("shop"), [{"State": "healthy", "IsDown": False}]
    health = assess_revision(rig.snapshot, revision, rows, rig.traffic, rig.clock.wall()).health
    return health and health["State"]


def is_verdict_pending(snapshot, revision, traffic, at):
    if (fact := assess_revision(snapshot, revision, (), traffic, at).fact) is Fact.UNKNOWN:
        traffic.awaited.set()
    return fact is not Fact.WORKING


@pytest.mark.parametrize("case", [0, 90, -90])
@with_rig
async def test_dead_release_is_undone_despite_an_election_and_clock_skew(rig, case):
    async with visited(rig, skew=case):
        for _ in range(2):
            await rig.deploy(web("500"), rollback_on_failure=True)
            await sleep(20)
            await rig.change_leader()
            await sleep(25)
            assert rig.serving("app") == ["v1"]
        await sleep(100)
    assert rig.states == ["successful", "failed", "successful", "failed", "successful"]


@with_rig
async def test_dead_release_stays_without_the_flag_but_is_no_way_back(rig):
    async with visited(rig):
        for image in ("500", "501"):
            await rig.deploy(web(image))
            await sleep(60)
            (problem,) = list_problems(rig)
            assert (problem.remediation.code, assess(rig)) == ("roll_back_stack", "down")
            assert (rig.deployment.state, rig.serving("app")) == ("failed", [image])
        await rig.deploy(web("slow"))
        await sleep(10)
        assert [problem.remediation.code for problem in list_problems(rig)] == ["view_requests"]
        rig.held.clear()
        await sleep(15)
        assert (assess(rig), list_problems(rig)) == (None, ())
    assert find_rollback_target(rig.snapshot, "shop").number == 1
    assert rig.get("app").previous_spec.task_template.container.image == "v1"


@pytest.mark.parametrize("case", [*product(["deployment", "update"], ["recovery", "fix"])], ids=str)
@with_rig
async def test_dead_release_keeps_its_reserve_until_it_recovers_or_is_replaced(rig, case):
    entry_point, end = case
    apply = (lambda version: rig.update(*version)) if entry_point == "update" else rig.deploy
    async with visited(rig) as site:
        for image in ("500", "501"):
            await apply(web(image))
            await sleep(100)
            await rig.change_leader()
            await sleep(400)
            assert list_running(rig) == [image, "v1"]
        if end == "fix":
            await apply(web("v4"))
        else:
            site.statuses["/"] = 200
        await sleep(80)
        assert list_running(rig) == ["v4" if end == "fix" else "501"]
    assert rig.states[-1] == "successful"


@pytest.mark.parametrize("case", [(["/"], ["v1", "v2"]), (["/", "/static"], ["v2"])], ids=["all", "some"])
@with_rig
async def test_backend_keeps_its_reserve_while_nearly_all_requests_of_its_frontend_fail(rig, case):
    def api(image):
        ports = EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080),))
        return service("api", image, update_config=ROLLS_BACK, endpoint_spec=ports, update_reserve=True)

    async with visited(rig, api("v1")) as site:
        site.paths, expected = case
        await rig.deploy(api("v2"))
        await sleep(0.1)
        site.statuses["/"] = 500
        await sleep(200)
    assert list_running(rig) == ["v1", *expected]


@with_rig
async def test_release_that_hangs_keeps_its_reserve(rig):
    await start(rig, web("v1"))
    async with visitors(rig):
        await sleep(70)
        await rig.deploy(web("hangs"))
        await sleep(200)
        assert (list_running(rig), rig.states[-1]) == (["hangs", "v1"], "successful")


WAITS = {
    # The image, the requested paths, the flag, and the seconds after the release within which the wait ends.
    "errors": ("500", ["/"], True, range(20, 40)),
    "errors that may be a slow start": ("502", ["/"], True, range(120, 130)),
    "a new status of 503": ("503", ["/"], True, range(120, 130)),
    "good responses": ("v2", ["/"], True, range(5, 7)),
    "no visitors": ("500", [], True, range(7)),
    "errors without the flag": ("500", ["/"], False, range(20, 40)),
    "good responses without the flag": ("v2", ["/"], False, range(5, 7)),
    "no visitors and no flag": ("500", [], False, range(7)),
}


@pytest.mark.parametrize("case", WAITS)
@with_rig
async def test_command_waits_for_the_verdict_on_first_errors(rig, case):
    image, paths, has_flag, expected = WAITS[case]
    async with visited(rig) as site:
        site.paths = paths
        await sleep(20)
        await rig.deploy(web(image), rollback_on_failure=has_flag)
        revision, seconds = rig.snapshot.current_revision("shop"), 0
        while rig.states[1] == "running" or is_verdict_pending(
            rig.snapshot, revision, rig.traffic, rig.clock.wall()
        ):
            await sleep(1)
            seconds += 1
    assert seconds in expected
    assert (rig.states[1] == "failed") == (image == "500" and bool(paths))


async def wait_for_verdict(rig):
    revision = rig.snapshot.current_revision("shop")
    while True:
        await sleep(0.2)
        deployment = rig.snapshot.deployments[revision.id]
        is_pending = is_verdict_pending(rig.snapshot, revision, rig.traffic, rig.clock.wall())
        if deployment.state != "running" and not is_pending:
            return deployment


@pytest.mark.parametrize("case", [*product(["500", "v2"], [1, 6, 16], ["manager", "worker"])], ids=str)
@with_rig
async def test_restart_of_a_daemon_only_delays_the_verdict(rig, case):
    image, after, role = case
    async with visited(rig) as site:
        await rig.deploy(web(image, update_reserve=False), rollback_on_failure=True)

        async def restart():
            await sleep(after)
            await site.restart_daemon(15, is_manager=role == "manager")
            await sleep(1000)

        async with background(restart):
            deployment = await wait_for_verdict(rig)
            assert deployment.state == ("failed" if image == "500" else "successful")
            await sleep(100)
    assert list_running(rig) == ["v1" if image == "500" else "v2"]


@with_rig
async def test_first_successes_end_the_wait_however_many_errors_came_before(rig):
    async with visited(rig) as site:
        await rig.deploy(web("502"))
        await sleep(40)
        site.statuses["/"], recovered_at = 200, rig.clock.monotonic()
        assert (await wait_for_verdict(rig)).state == "successful"
        assert rig.clock.monotonic() - recovered_at < 11


@pytest.mark.parametrize("case", [(200, "successful", 4), (500, "failed", 40)])
@with_rig
async def test_release_of_a_backend_waits_for_the_first_responses_of_its_site(rig, case):
    code, expected, limit = case
    async with visited(rig, service("api")) as site:
        began_at = rig.clock.monotonic()
        await rig.deploy(service("api", "v2"))
        await sleep(0.2)
        site.statuses["/"] = code
        assert (await wait_for_verdict(rig)).state == expected
        assert rig.clock.monotonic() - began_at < limit


@with_rig
async def test_maintenance_mode_that_predates_the_release_does_not_count(rig):
    async with visited(rig) as site:
        site.statuses["/"] = 503
        await sleep(2)
        await rig.deploy(web("v2"), rollback_on_failure=True)
        assert (await wait_for_verdict(rig)).code == ""
        await sleep(80)
        assert (list_running(rig), is_proven(rig.get("app"))) == (["v2"], True)
        assert not has_current_errors(rig.snapshot, rig.get("app"), rig.traffic)
        site.statuses["/"] = 500
        await sleep(10)
        assert has_current_errors(rig.snapshot, rig.get("app"), rig.traffic)


@pytest.mark.parametrize("case", ["503", "errors before", "errors later"])
@with_rig
async def test_excuse_prevents_the_rollback_but_makes_no_way_back(rig, case):
    async with visited(rig) as site:
        if case == "errors before":
            site.statuses["/"] = 500
            await sleep(20)
        await rig.deploy(web("503" if case == "503" else "v2"), rollback_on_failure=True)
        await sleep(20)
        if case == "errors later":
            site.statuses["/"] = 500
        await sleep(700)
        assert (rig.states, rig.deployment.code) == (["successful"] * 2, "site_down")
        assert not is_proven(rig.get("app"))
        await rig.deploy(web("crash"), rollback_on_failure=True)
        await sleep(60)
    assert (rig.image("app"), rig.snapshot.current_revision("shop").options.rollback_to) == ("v1", 1)


@with_rig
async def test_release_during_the_outage_of_a_good_one_is_not_blamed(rig):
    async with visited(rig) as site:
        await rig.deploy(web("v2"))
        await sleep(30)
        site.statuses["/"] = 500
        await sleep(30)
        await rig.deploy(web("v3"), rollback_on_failure=True)
        await sleep(120)
    assert rig.image("app") == "v3"


@with_rig
async def test_site_that_was_down_before_discredits_no_other_service(rig):
    async with visited(rig, service("worker")) as site:
        site.statuses["/"] = 500
        await sleep(30)
        await rig.deploy(service("worker", "v2"))
        await sleep(80)
        assert (assess(rig), is_proven(rig.get("worker")), rig.deployment.code) == ("down", True, "")


@with_rig
async def test_probation_waits_for_the_reports_of_a_node_that_is_away(rig):
    async with visited(rig) as site:
        await rig.deploy(web("500"), rollback_on_failure=True)
        site.is_reporting, node = False, rig.snapshot.nodes["n2"]
        await rig.put(node, status=replace(node.status, restart_window=600 * SECOND))
        await sleep(100)
        revision = rig.snapshot.current_revision("shop")
        assert is_verdict_pending(rig.snapshot, revision, rig.traffic, rig.clock.wall())
        assert not is_proven(rig.get("app"))
        site.is_reporting = True
        await rig.put(rig.snapshot.nodes["n2"], status=node.status)
        await sleep(40)
    assert (rig.states[1], rig.image("app")) == ("failed", "v1")


@pytest.mark.parametrize("case", [*product(["500", "crash-10"], [1, 6, 14], ["deploy", "both"])], ids=str)
@with_rig
async def test_release_keeps_its_protection_when_another_service_is_deployed(rig, case):
    image, seconds, change = case
    async with visited(rig, service("worker"), service("mail")):
        await rig.deploy(web(image, update_reserve=False), service("mail", "v2"), rollback_on_failure=True)
        await sleep(seconds)
        if change == "both":
            await rig.update(*service("worker", replicas=2))
        await rig.deploy(service("worker", "v2"))
        await sleep(200)
    assert [rig.image(name) for name in ("app", "mail", "worker")] == ["v1", "v1", "v2"]
    assert [number for number, state in enumerate(rig.states, 1) if state == "successful"][:-1] == [1, 2]


@with_rig
async def test_release_is_neither_undone_nor_discredited_for_the_errors_of_the_next(rig):
    async with visited(rig, service("api")) as site:
        await rig.deploy(web("v2"), rollback_on_failure=True)
        await sleep(20)
        await rig.deploy(service("api", "v2"))
        await sleep(0.2)
        site.statuses["/"] = 500
        await sleep(100)
    assert (rig.image("app"), rig.states[2:]) == ("v2", ["successful", "failed"])


@with_rig
async def test_release_that_is_itself_replaced_loses_its_protection(rig):
    async with visited(rig):
        await rig.deploy(web("500"), rollback_on_failure=True)
        await sleep(15)
        await rig.deploy(web("501"))
        await sleep(100)
    assert (rig.image("app"), rig.states[-1]) == ("501", "failed")


@with_rig
async def test_history_names_the_outside_change_that_fails(rig):
    async with visited(rig):
        await rig.update(*web("500"))
        await sleep(20)
    assert (rig.states, find_pending_drift(rig.snapshot, "shop").deployment.state) == (
        ["successful"],
        "failed",
    )


@with_rig
async def test_errors_of_old_tasks_during_an_update_recommend_no_rollback(rig):
    async with visited(rig) as site:
        await rig.deploy(web("slow"))
        site.statuses["/"] = 500
        await sleep(30)
        (problem,) = (item for item in list_problems(rig) if item.code == "high_error_rate")
    assert problem.remediation.code == "view_requests"


@with_rig
async def test_suspicion_outlasts_the_probation_and_a_restart_of_the_manager(rig):
    async with visited(rig) as site:
        await rig.deploy(web("502"), rollback_on_failure=True)
        await sleep(100)
        await site.restart_daemon(30, is_manager=True)
        assert rig.deployment.code == "requests_failing"
        await sleep(540)
    assert (rig.states[1], rig.serving("app")) == ("failed", ["v1"])


@pytest.mark.parametrize("case", ["worker", "app"])
@with_rig
async def test_rollback_keeps_the_scaling_of_someone_else(rig, case):
    async with visited(rig, service("worker")):
        await rig.deploy(web("500"), rollback_on_failure=True)
        live = rig.get(case)
        await rig.update(replace(live.spec, mode=service(case, replicas=2)[0].mode), live.extensions)
        assert (await wait_for_verdict(rig)).state == "failed"
        await sleep(100)
    assert (rig.image("app"), rig.serving(case)) == ("v1", ["v1", "v1"])


@with_rig
async def test_release_that_is_replaced_while_suspected_is_no_way_back(rig):
    async with visited(rig):
        await rig.deploy(web("500"))
        await sleep(15)
        await rig.deploy(web("v3"))
        await sleep(80)
    assert rig.states == ["successful", "superseded", "successful"]


@pytest.mark.parametrize("case", ["broken", "recovers", "broken before", "broken later"])
@with_rig
async def test_revision_that_breaks_some_paths_is_named_and_is_no_way_back(rig, case):
    async with visited(rig, service("api")) as site:
        site.paths = ["/", "/", "/static"]
        site.statuses["/"] = 500 if case == "broken before" else 200
        await sleep(2)
        await rig.deploy(service("api", "v2"), rollback_on_failure=True)
        await sleep(15 if case == "broken later" else 0.1)
        site.statuses["/"] = 500
        await sleep(80)
        await rig.change_leader()
        (problem,) = list_problems(rig)
        if case in ("broken", "recovers"):
            assert problem.context == "the errors began with revision 3, which changed shop_api"
            assert problem.remediation.code == "roll_back_stack"
        site.statuses["/"] = 200 if case == "recovers" else 500
        await sleep(40)
        assert rig.states == ["successful"] * 3
        await rig.execute(RollbackStack(request_id="r", name="shop"))
    assert find_rollback_target(rig.snapshot, "shop").number == (2 if case == "broken" else 3)


@pytest.mark.parametrize("case", [(["/"], "v2"), (["/", "/", "/export"], "v1")], ids=["ended", "ongoing"])
@with_rig
async def test_release_that_broke_a_path_is_a_way_back_after_a_minute_without_errors(rig, case):
    later_paths, expected = case
    async with visited(rig) as site:
        site.paths = ["/", "/", "/export"]
        await sleep(10)
        await rig.deploy(web("v2"))
        await sleep(0.1)
        site.statuses["/export"] = 500
        await sleep(30)
        site.paths = later_paths
        await sleep(80)
        assert rig.deployment.code == "paths_failing"
        await rig.deploy(web("crash"))
        await sleep(60)
    assert list_running(rig) == [expected]


@pytest.mark.parametrize("case", [("v1", "roll_back_stack"), ("v2", "view_requests")])
@with_rig
async def test_update_is_not_blamed_after_a_release_of_another_service(rig, case):
    api, remedy = case
    async with visited(rig, service("api")) as site:
        await rig.deploy(web("v2"))
        await sleep(15)
        await rig.deploy(service("api", api))
        await sleep(15)
        site.paths = ["/", "/probe"]
        await sleep(30)
        assert [problem.remediation.code for problem in list_problems(rig)] == [remedy]


GOOD = {
    "scanner": ("v2", ["/probe"] * 20, {}),
    "scanner and one broken page": ("500", ["/", "/static", "/static", *["/probe"] * 40], {}),
    "some pages work": ("500", ["/", "/", "/static"], {}),
    "turned off": ("500", ["/"], {"web_error_threshold": "off"}),
}


@pytest.mark.parametrize("case", GOOD)
@with_rig
async def test_release_stays_without_evidence(rig, case):
    image, paths, fields = GOOD[case]
    async with visited(rig) as site:
        site.paths = paths
        await rig.deploy(web(image, **fields), rollback_on_failure=True)
        await sleep(150)
        assert (rig.states, assess(rig)) == (["successful"] * 2, None)


@with_rig
async def test_few_requests_undo_nothing(rig):
    async with visited(rig) as site:
        site.paths = []
        await rig.deploy(web("500"), rollback_on_failure=True)
        for _ in range(9):
            await sleep(10)
            site.request("/")
        await sleep(700)
        assert (rig.states, rig.deployment.code) == (["successful"] * 2, "requests_failing")
        site.paths, site.statuses["/"] = ["/"], 200
        await sleep(15)
    assert (rig.states, rig.deployment.code) == (["successful"] * 2, "")


@pytest.mark.parametrize("case", [-30, -2, 5, 30])
@with_rig
async def test_outage_of_an_external_database_is_shown_but_not_blamed(rig, case):
    """The outage begins that many seconds after the release."""
    async with visited(rig) as site:
        if case < 0:
            site.statuses["/"] = 500
            await sleep(-case)
        await rig.deploy(web("v2"), rollback_on_failure=True)
        await sleep(max(0, case))
        site.statuses["/"] = 500
        await sleep(120)
        assert (rig.states, assess(rig)) == (["successful"] * 2, "down")
        assert [problem.remediation.code for problem in list_problems(rig)] == ["view_requests"]


DB = ContainerSpec(image="slow", mounts=(Mount(type="volume", source="data", target="/data"),))


@with_rig
async def test_database_that_goes_down_with_the_release_excuses_it(rig):
    rig.held.clear()
    async with visited(rig, service("db", container=DB)) as site:
        await rig.deploy(web("v2"), rollback_on_failure=True)
        await sleep(0.01)
        site.statuses["/"] = 500
        rig.held.add("slow")
        await rig.report("db")
        await sleep(120)
    assert rig.states == ["successful"] * 3


@pytest.mark.parametrize("case", [(300, "v2"), (630, "v1")])
@with_rig
async def test_gateway_errors_leave_time_for_a_slow_start(rig, case):
    seconds, expected = case
    async with visited(rig) as site:
        await rig.deploy(web("v2"), rollback_on_failure=True)
        site.statuses["/"] = 502
        await sleep(seconds)
        del site.statuses["/"]
        await sleep(100)
    assert (rig.serving("app"), rig.deployment.code) == ([expected], "")


@pytest.mark.parametrize(
    "case", [("db:2", 300, "v2"), ("db:2", 630, "v1"), ("db:1", 60, "v1"), ("db:0123456789ab", 300, "v2")]
)
@with_rig
async def test_database_with_a_new_image_has_time_to_upgrade_its_data(rig, case):
    image, seconds, expected = case
    old, new = (ContainerSpec(image=name, mounts=DB.mounts) for name in ("db:1", image))
    async with visited(rig, service("db", container=old)) as site:
        await rig.deploy(web("v2"), service("db", container=new), rollback_on_failure=True)
        site.statuses["/"] = 500
        await sleep(seconds)
        del site.statuses["/"]
        await sleep(100)
    assert (rig.serving("app"), rig.deployment.code) == ([expected], "")


BACKENDS = {
    "starts slowly": (ContainerSpec(image="api:2"), "", 300, "v2"),
    "never starts": (ContainerSpec(image="api:2"), "", 630, "v1"),
    "is unchanged": (ContainerSpec(image="api:1"), "", 60, "v1"),
    "has a check": (
        ContainerSpec(image="api:2", healthcheck=HealthConfig(test=("CMD", "true"))),
        "",
        60,
        "v1",
    ),
    "has a check in its image": (ContainerSpec(image="api:2"), "service_healthy", 60, "v1"),
}


@pytest.mark.parametrize("case", BACKENDS)
@with_rig
async def test_new_backend_without_a_check_has_time_to_start(rig, case):
    container, condition, seconds, expected = BACKENDS[case]
    front = web("v2", depends_on=(Dependency(service="shop_api", condition=condition),))
    async with visited(rig, service("api", "api:1")) as site:
        await rig.deploy(front, service("api", container=container), rollback_on_failure=True)
        site.statuses["/"] = 500
        await sleep(seconds)
        del site.statuses["/"]
        await sleep(100)
    assert (rig.serving("app"), rig.deployment.code) == ([expected], "")


@with_rig
async def test_release_is_successful_once_its_failed_paths_recover(rig):
    async with visited(rig) as site:
        await rig.deploy(web("500"))
        await sleep(60)
        site.paths = ["/static"]
        await sleep(700)
        assert (rig.deployment.state, len(list_problems(rig))) == ("failed", 1)
        site.paths, site.statuses["/"] = ["/"], 200
        await sleep(20)
        assert (rig.deployment.state, list_problems(rig)) == ("successful", ())


@pytest.mark.parametrize("case", ["recovery", "next release"])
@with_rig
async def test_failure_of_the_requests_ends_after_a_reboot_or_replacement_of_the_ingress_node(rig, case):
    async with visited(rig) as site:
        await rig.deploy(web("500"))
        await sleep(60)
        assert (rig.deployment.state, list_running(rig)) == ("failed", ["500", "v1"])
        site.known = KnownPaths(site.known.encode() if case == "recovery" else b"")
        await sleep(10)
        site.statuses["/"] = 200
        if case == "next release":
            await rig.deploy(web("v3"))
        await sleep(100)
    assert (rig.deployment.state, list_running(rig)) == ("successful", [rig.image("app")])


@with_rig
async def test_errors_of_a_volume_move_name_it_and_recommend_nothing(rig):
    rig.held.clear()
    async with visited(rig, service("db", container=DB)) as site:
        await rig.deploy(web("v2"))
        await sleep(80)
        site.statuses["/"] = 500
        await sleep(15)
        (task,) = rig.snapshot.tasks_of(rig.get("db").id).values()
        await rig.put(
            Volume(id="data", primary_node=task.node_id), last_move=MoveResult(id="m", at=rig.clock.wall())
        )
        site.paths = []
        await sleep(50)
        (problem,) = (item for item in list_problems(rig) if item.code == "high_error_rate")
    assert (problem.details["volume"], problem.remediation) == ("data", None)


@with_rig
async def test_volume_move_is_not_blamed_for_an_earlier_outage(rig):
    rig.held.clear()
    async with visited(rig, service("db", container=DB)) as site:
        await sleep(80)
        for code, seconds in ((500, 60), (200, 45), (500, 3)):
            site.statuses["/"] = code
            await sleep(seconds)
        (task,) = rig.snapshot.tasks_of(rig.get("db").id).values()
        await rig.put(
            Volume(id="data", primary_node=task.node_id), last_move=MoveResult(id="m", at=rig.clock.wall())
        )
        site.paths = []
        await sleep(6)
        (problem,) = (item for item in list_problems(rig) if item.code == "high_error_rate")
    assert ("volume" in problem.details, problem.remediation.code) == (False, "view_requests")


@with_rig
async def test_revision_that_a_service_undid_stays_rolled_back(rig):
    await start(rig, web("v1"))
    for image in ("crash", "v3"):
        await sleep(70)
        await rig.deploy(web(image))
    assert get_outcome(rig.snapshot, rig.snapshot.revisions["shop/2"]) == "rolled back"


@with_rig
async def test_failed_migration_is_not_recommended_to_run_again(rig):
    job = {"mode": ServiceMode(replicated_job=ReplicatedJobMode()), "restart": ONE_SHOT}
    for image, expected in (("crash", ["explain_service"]), ("exit", []), ("crash", ["roll_back_stack"])):
        await rig.deploy(service("migrate", image, **job))
        await sleep(70)
        assert [problem.remediation.code for problem in list_problems(rig)] == expected


@with_rig
async def test_errors_that_end_when_the_release_takes_over_do_not_count(rig):
    async with visited(rig) as site:
        await rig.deploy(web("slow"), rollback_on_failure=True)
        await sleep(10)
        site.statuses["/"] = 500  # its migration has broken the old tasks
        await sleep(40)
        rig.held.clear()
        await rig.store.latest.wait_until(lambda _: rig.serving("app") == ["slow"])
        del site.statuses["/"]
        await sleep(80)
        assert (list_running(rig), rig.states[-1], rig.deployment.code) == (["slow"], "successful", "")


@with_rig
async def test_errors_whose_log_lines_are_still_unread_are_no_success(rig):
    await start(rig, web("v1"))
    site, traffic, now = rig.get("app"), TrafficHistory(), 1000 + rig.clock.wall() // SECOND // 5 * 5

    def report(seconds, counts):
        traffic.record(NodeTraffic(300, counts), now=now + seconds)
        return assess_site(rig.snapshot, site, traffic, now - 3, now).fact

    assert report(1, {site.id: RequestCounts(requests=4, errors=4)}) is Fact.UNKNOWN
    assert report(6, {}) is Fact.WORKING  # they came from a scanner


@with_rig
async def test_site_that_has_recovered_does_not_fail_the_command_that_waited_for_it(rig):
    async with visited(rig) as site:
        await rig.deploy(web("v2"))
        for code, seconds, is_degraded in ((500, 35, True), (200, 11, False), (500, 11, True)):
            site.statuses["/"] = code
            await sleep(seconds)
            assert has_current_errors(rig.snapshot, rig.get("app"), rig.traffic) is is_degraded


@pytest.mark.parametrize("case", [(1, 8), (10, 8), (10, 20)])
@with_rig
async def test_errors_of_a_later_release_leave_a_young_revision_as_the_way_back(rig, case):
    """The worker is still on probation with the first revision, whose site the second one replaces."""
    await start(rig, web("v1"), service("worker"))
    async with background(Site(rig).run):
        await sleep(case[0])
        await rig.deploy(web("500"), rollback_on_failure=True)
        await sleep(case[1])
        await rig.change_leader()
        await sleep(100)
        assert (rig.states, rig.serving("app")) == (["successful", "failed", "successful"], ["v1"])


def test_recovery_survives_a_failure_in_the_same_sample():
    traffic = TrafficHistory()
    for now, path in ((101, PathFailures(4, 500, 10, 50)), (102, PathFailures(0, 500, 10, 0))):
        traffic.record(NodeTraffic(1000, {"s": RequestCounts(requests=4, known_paths={1: path})}), now=now)
    assert traffic.count("s", 0).known_paths == {1: PathFailures(4, 500, 10, 0)}


@with_rig
async def test_maintenance_that_has_ended_hides_no_later_errors(rig):
    async with visited(rig) as site:
        site.paths.append("/static")
        await sleep(5)
        site.statuses["/"] = 503
        await sleep(2)
        await rig.deploy(web("v2"))
        await sleep(30)
        site.statuses["/"] = 200
        await sleep(1)
        site.paths.remove("/")
        site.statuses["/static"] = 500
        await sleep(20)
        assert has_current_errors(rig.snapshot, rig.get("app"), rig.traffic)
