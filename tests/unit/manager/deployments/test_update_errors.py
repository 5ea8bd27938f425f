"""HTTP errors fail updates and deployments, and appear in the status, on the leader's real controllers."""

from asyncio import sleep
from itertools import groupby

import pytest

from manager.diagnostics.checks.ingress.requests import check_requests
from manager.load.load_history import UsagePoint
from manager.web.traffic import TrafficHistory
from node_agent.docker_api.resources.cluster.usage import service_load_to_json
from node_agent.docker_api.resources.stacks.stack_revisions import deployment_to_json, mark_degraded_services
from shoal_common.aio.supervise import background
from shoal_common.api.commands import CreateNetwork, ResumeUpdate
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.ingress.traffic import ErrorCheck, NodeTraffic, RequestCounts
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.specs import SECOND, NetworkSpec, UpdateConfig
from testkit.assertions import raises_code
from tests.remedies import admission
from tests.unit.manager.deployments.rig import service, with_rig
from tests.unit.manager.deployments.test_follow_ups import deploy_commit

CANARY = {"update_canary": "1", "update_promote_after": 30 * SECOND}


def app(
    image="v1",
    *,
    action="rollback",
    order="start-first",
    limit="5%",
    replicas=3,
    delay=0,
    monitor=0,
    **fields,
):
    return service(
        "app",
        image,
        replicas=replicas,
        update_config=UpdateConfig(
            parallelism=1,
            failure_action=action,
            order=order,
            delay=delay * SECOND,
            monitor=monitor * SECOND or None,
        ),
        web=Web(routes=(WebRoute(host="a.test", port=80),), plain=True),
        update_max_error_rate=limit,
        **fields,
    )


def visitors(rig, per_second=36, *, impatient=0):
    """Report requests as an ingress node does. Images named `bad*` fail a third of theirs, and `hangs*` all.

    In each report, `impatient` more visitors are redirected to HTTPS, and then give up on a slow page.
    """

    async def run():
        while True:
            errors = abandoned = 0
            for _ in range(5):
                await sleep(1)
                rates = [image.startswith("bad") / 3 for image in rig.serving("app")] or [1]
                errors += round(per_second * sum(rates) / len(rates))
                hanging = sum(image.startswith("hangs") for image in rig.serving("app"))
                abandoned += round(per_second * hanging / len(rates))
            counts = RequestCounts(
                5 * per_second - abandoned + impatient,
                errors,
                failing_paths={"/pay/<b>\x1b": errors} if errors else {},
                local=impatient,
                abandoned=abandoned + impatient,
            )
            rig.traffic.record(NodeTraffic(5000, {rig.get("app").id: counts}), now=rig.clock.wall() / SECOND)

    return background(run)


async def start(rig, *first):
    await rig.execute(
        CreateNetwork(id="ingress", spec=NetworkSpec(name="ingress", driver="overlay", ingress=True))
    )
    await rig.deploy(*first)


def list_findings(rig):
    return list(
        check_requests(rig.snapshot, [*rig.snapshot.services.values()], rig.traffic, rig.clock.wall())
    )


@pytest.mark.parametrize("case", [{}, CANARY, {"update_canary": "1"}, {"replicas": 1, "order": "stop-first"}])
@with_rig
async def test_bad_release_is_rolled_back_every_time(rig, case):
    await start(rig, app(**case))
    async with visitors(rig):
        await sleep(60)
        for _ in range(3):
            await rig.deploy(app("bad", **case))
            async with rig.clock.timeout(30):
                await rig.store.latest.wait_until(
                    lambda _: (
                        (status := rig.get("app").update_status) and status.state == "rollback_completed"
                    )
                )
            assert (rig.deployment.state, rig.deployment.code) == ("failed", "error_rate_exceeded")
            assert "/pay/%3Cb%3E%1B" in rig.get("app").update_status.message
        await sleep(10)
        assert (set(rig.serving("app")), list_findings(rig)) == ({"v1"}, [])


@pytest.mark.parametrize("case", [{}, CANARY, {"replicas": 1, "order": "stop-first", "monitor": 20}])
@with_rig
async def test_release_that_hangs_is_rolled_back(rig, case):
    await start(rig, app(**case))
    async with visitors(rig, per_second=2, impatient=1):
        await sleep(60)
        await rig.deploy(app("hangs", **case))
        await sleep(150)
        assert (set(rig.serving("app")), list_findings(rig)) == ({"v1"}, [])
    assert (rig.deployment.state, rig.deployment.code) == ("failed", "error_rate_exceeded")


@pytest.mark.parametrize("case", [("hangs", "requests_hanging"), ("bad", "high_error_rate")])
@with_rig
async def test_failed_commit_is_one_problem_throughout_its_rollback(rig, case):
    image, symptom = case
    await start(rig, app(replicas=1))
    await deploy_commit(rig, "c1", app(replicas=1))
    async with visitors(rig, per_second=6):
        await sleep(60)
        await deploy_commit(rig, "c2", app(image, replicas=1, update_reserve=True))
        seen = []
        for _ in range(30):
            await sleep(1)
            problems = admission.status(rig.snapshot, at=rig.clock.wall(), traffic=rig.traffic).problems
            seen.append([problem.code for problem in problems])
    assert [codes for codes, _ in groupby(seen)] == [[], [symptom], ["stack_sync_failed"]]


@pytest.mark.parametrize("case", [0, 1])
@with_rig
async def test_visitor_who_abandons_requests_does_not_fail_an_update(rig, case):
    await start(rig, app())
    async with visitors(rig, per_second=case):
        await sleep(60)
        await rig.deploy(app("v2"))
        async with visitors(rig, per_second=0, impatient=100):
            await sleep(90)
    assert (set(rig.serving("app")), rig.deployment.state) == ({"v2"}, "successful")
    assert bool(rig.get("app").error_check.skip_reason) == (not case)


@with_rig
async def test_status_reports_a_hang_until_the_service_responds(rig):
    def get_stack_row():
        (row,) = deployment_to_json(rig.snapshot, rig.snapshot.current_revision("shop"))["Services"]
        mark_degraded_services([row], rig.snapshot, rig.traffic, rig.clock.wall())
        return row["State"], row["Code"]

    await start(rig, app(limit=""))
    async with visitors(rig, per_second=2, impatient=1):
        await sleep(60)
    assert list_findings(rig) == []
    async with visitors(rig, per_second=0, impatient=2):
        await sleep(11)
        assert list_findings(rig) == []
        await sleep(5)
    (problem,) = admission.status(rig.snapshot, at=rig.clock.wall(), traffic=rig.traffic).problems
    assert (problem.code, problem.remediation.code) == ("requests_hanging", "view_requests")
    assert get_stack_row() == ("degraded", "requests_hanging")
    async with visitors(rig, per_second=1):
        await sleep(6)
    assert (list_findings(rig), get_stack_row()) == ([], ("healthy", ""))


@pytest.mark.parametrize("case", [([10] * 8, False), ([10, 0, 0, 0, 0] * 2 + [10], True), ([1] * 12, True)])
@with_rig
async def test_status_clears_soon_after_an_outage_but_not_between_errors(rig, case):
    errors_per_report, is_still_failing = case
    await start(rig, app(limit=""))
    await sleep(30)
    for errors in (*errors_per_report, 0, 0, 0):
        await sleep(5)
        report = NodeTraffic(5000, {rig.get("app").id: RequestCounts(10, errors)})
        rig.traffic.record(report, now=rig.clock.wall() / SECOND)
    assert bool(list_findings(rig)) == is_still_failing


@pytest.mark.parametrize(
    "case", [([5] * 6, True), ([1] * 6, False), ([9], False), ([5] * 6 + [0] * 3, False)]
)
@with_rig
async def test_status_reports_a_replica_that_hangs_while_others_respond(rig, case):
    abandoned_per_report, is_reported = case
    await start(rig, app(limit=""))
    await sleep(30)
    for abandoned in abandoned_per_report:
        await sleep(5)
        report = NodeTraffic(5000, {rig.get("app").id: RequestCounts(10, abandoned=abandoned)})
        rig.traffic.record(report, now=rig.clock.wall() / SECOND)
    assert bool(list_findings(rig)) == is_reported


@with_rig
async def test_stack_is_rolled_back_with_the_service(rig):
    await start(rig, app())
    async with visitors(rig):
        await rig.deploy(app(), service("worker"))
        await sleep(60)
        await rig.deploy(app("bad", action="pause"), service("worker", "v2"), rollback_on_failure=True)
        await sleep(40)
    assert {*rig.serving("app"), *rig.serving("worker")} == {"v1"}
    assert rig.states[-2:] == ["failed", "successful"]


@with_rig
async def test_new_leader_evaluates_canaries_before_promoting_them(rig):
    await start(rig, app(**CANARY))
    async with visitors(rig):
        await sleep(60)
    await rig.deploy(app("bad", **CANARY))
    await sleep(28)
    rig.traffic = TrafficHistory()
    await rig.change_leader()
    async with visitors(rig):
        for _ in range(20):
            await sleep(1)
            assert rig.serving("app").count("bad") <= 1
    assert rig.image("app") == "v1"


@with_rig
async def test_existing_errors_are_not_blamed_after_a_leader_change(rig):
    await start(rig, app("bad"))
    async with visitors(rig):
        await sleep(60)
        await rig.deploy(app("bad-2"))
        await sleep(5)
        rig.traffic = TrafficHistory()
        await rig.change_leader()
        await sleep(70)
    assert (rig.image("app"), rig.deployment.state) == ("bad-2", "successful")


@with_rig
async def test_downtime_of_a_stop_first_update_is_not_counted(rig):
    options = {"replicas": 1, "order": "stop-first", "update_progress_deadline": 30 * SECOND}
    await start(rig, app(**options))
    async with visitors(rig):
        await sleep(60)
        await rig.deploy(app("slow", **options))
        await sleep(22)
        rig.held.clear()
        await sleep(55)
        assert (rig.deployment.state, rig.progress("app").code) == ("running", "monitoring_error_rate")
        assert list_findings(rig) == []
        await sleep(8)
    assert (rig.serving("app"), rig.deployment.state, list_findings(rig)) == (["slow"], "successful", [])


@with_rig
async def test_update_without_traffic_is_reported_as_not_evaluated(rig):
    await start(rig, app())
    await sleep(10)
    await rig.deploy(app("v2"))
    await sleep(70)
    (unknown,) = list_findings(rig)
    async with visitors(rig, per_second=0):
        await rig.deploy(app("v3"))
        await sleep(70)
    (idle,) = list_findings(rig)
    assert rig.states == ["successful"] * 3
    assert (idle.code, idle.is_note, idle.reason) == ("error_rate_not_evaluated", True, "0 requests")
    assert unknown.reason != idle.reason


@pytest.mark.parametrize("case", [{}, CANARY])
@with_rig
async def test_paused_release_does_not_become_the_way_back(rig, case):
    await start(rig, app(**case))
    async with visitors(rig):
        await sleep(60)
        await rig.update(*app("bad", action="pause", **case))
        await sleep(60)
        problems = admission.status(rig.snapshot, at=rig.clock.wall()).problems
        assert [item.remediation.code for item in problems if item.code == "update_paused"] == [
            "roll_back_stack"
        ]
        await rig.update(*app("bad-2", **case))
        await sleep(40)
    assert set(rig.serving("app")) == {"v1"}


@with_rig
async def test_status_reports_errors_until_they_stop(rig):
    await start(rig, app(limit=""))
    async with visitors(rig):
        await sleep(400)
        await rig.deploy(app("bad", limit=""))
        await sleep(15)
        (problem,) = list_findings(rig)
        assert (problem.code, problem.remediation.code) == ("high_error_rate", "roll_back_service")
        for threshold, expected in (("40%", 0), ("off", 0), ("30%", 1)):
            await rig.update(*app("bad", limit="", web_error_threshold=threshold))
            assert len(list_findings(rig)) == expected
        await rig.deploy(app("v2", limit=""))
        await sleep(15)
        assert list_findings(rig) == []


@pytest.mark.parametrize("case", ["5", "0.05", "101%", "-1%", "nan%", "5%\n"])
@with_rig
async def test_invalid_limit_is_rejected(rig, case):
    with raises_code(InvalidArgument, "invalid_value"):
        await start(rig, app(limit=case))


@with_rig
async def test_fix_is_not_blamed_for_the_paused_release(rig):
    await start(rig, app())
    async with visitors(rig):
        await sleep(60)
        await rig.update(*app("bad", action="pause"))
        await sleep(60)
        await rig.update(*app("v2", delay=30))
        await sleep(130)
    assert (rig.serving("app"), rig.get("app").update_status.state) == (["v2"] * 3, "completed")


@with_rig
async def test_chart_of_a_new_service_shows_when_errors_began(rig):
    await start(rig, app(limit=""))
    async with visitors(rig):
        await sleep(90)
        await rig.deploy(app("bad", limit=""))
        await sleep(90)
    now = rig.clock.wall() // SECOND
    points = [UsagePoint(at - at % 300, 3, 0, 0, None, 0) for at in (now - 300, now)]
    chart = service_load_to_json(points, rig.get("app"), rig.traffic, at=now)
    assert (chart["ErrorRate"][-5], chart["ErrorRate"][-2], chart["RequestsPerSecond"][-2]) == (
        0,
        0.33333,
        36,
    )
    assert (chart["RequestsPerSecond"][-10], len(chart["Changes"])) == (None, 2)


@pytest.mark.parametrize("case", [(3, {}, {}), (100, {}, {}), (3, CANARY, CANARY), (3, {}, CANARY)])
@with_rig
async def test_change_of_a_label_does_not_end_the_evaluation(rig, case):
    seconds, options, later = case
    await start(rig, app(**options))
    async with visitors(rig):
        await sleep(60)
        await rig.deploy(app("bad", action="pause", **options))
        await sleep(seconds)
        await rig.deploy(app("bad", labels={"owner": "ann"}, **later))
        await sleep(40)
    assert (set(rig.serving("app")), rig.deployment.state) == ({"v1"}, "failed")


@pytest.mark.parametrize("case", [("5%", "paused"), ("50%", "completed"), ("off", "completed")])
@with_rig
async def test_resumed_update_is_evaluated_again(rig, case):
    limit, expected = case
    await start(rig, app())
    async with visitors(rig):
        await sleep(60)
        await rig.update(*app("bad", action="pause"))
        await sleep(100)
        await rig.update(*app("bad", action="pause", limit=limit))
        await rig.execute(ResumeUpdate(request_id="resume", id=rig.get("app").id))
        await sleep(30)
    status = rig.get("app").update_status
    assert status.state == expected
    assert "not evaluated" not in status.message


@with_rig
async def test_abandoned_update_leaves_no_baseline_for_later_ones(rig):
    await start(rig, app())
    async with visitors(rig):
        for image in ("v1", "missing", "v1"):
            await rig.deploy(app(image, action="pause"))
            await sleep(30)
    assert (rig.deployment.state, rig.get("app").error_check) == ("successful", ErrorCheck())


@pytest.mark.parametrize("case", [CANARY, {"update_canary": "1"}])
@with_rig
async def test_canary_that_hangs_is_never_promoted(rig, case):
    await start(rig, app(**case))
    async with visitors(rig, per_second=4):
        await sleep(60)
        await rig.deploy(app("hangs", **case))
        for _ in range(50):
            await sleep(1)
            assert rig.serving("app").count("v1") == 3
    assert (rig.image("app"), rig.deployment.code) == ("v1", "error_rate_exceeded")


@pytest.mark.parametrize("case", [1, 2])
@with_rig
async def test_lower_replica_count_waits_for_the_promotion_but_scaling_does_not(rig, case):
    await start(rig, app(**CANARY))
    await sleep(10)
    await rig.deploy(app("v2", replicas=1, **CANARY))
    await sleep(5)
    await rig.update(*app("v2", replicas=case, **CANARY))
    await sleep(5)
    assert rig.serving("app") == ["v1"] * (3 if case == 1 else 2) + ["v2"]
    await sleep(120)
    assert (rig.serving("app"), rig.deployment.state) == (["v2"] * case, "successful")
