"""By default, old code stops once the release serves, and starts again only if that can't have written data."""

from asyncio import sleep

import pytest

from shoal_common.aio.supervise import background
from shoal_common.api.ingress.traffic import NodeTraffic, RequestCounts
from shoal_common.api.specs import SECOND
from shoal_common.api.states import TaskState
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig
from tests.unit.manager.deployments.test_holds import assert_held, release_by_default
from tests.unit.manager.deployments.test_late_rollback import create_ingress, release, web

pytestmark = pytest.mark.slow
DEFAULT = {"update_reserve": False}


def list_web_images(rig):
    tasks = rig.snapshot.select_tasks(rig.get("web").id, lambda task: task.state is TaskState.RUNNING)
    return sorted(rig.snapshot.template_of(task).spec.container.image for task in tasks)


def visitors(rig, *answering):
    """Send one request a second, and report them every five. Only tasks of the given images answer."""

    async def run():
        while True:
            errors = 0
            for _ in range(5):
                await sleep(1)
                errors += not set(answering).intersection(rig.serving("web"))
            report = NodeTraffic(5000, {rig.get("web").id: RequestCounts(requests=5, errors=errors)})
            rig.traffic.record(report, now=rig.clock.wall() / SECOND)

    return background(run)


@pytest.mark.parametrize("case", ["project", "revision", "drift", "service"])
@with_rig
async def test_old_task_stops_once_the_new_one_is_ready(rig, case):
    await release(rig, case, "v2", **DEFAULT)
    await rig.store.latest.wait_until(lambda _: "v2" in rig.serving("web"))
    await sleep(0.5)
    assert list_web_images(rig) == ["v2"]


@pytest.mark.parametrize(
    "case",
    [
        ([web("v2")], "running"),
        ([web("v1", replicas=2)], "successful"),
        ([service("worker", "v2")], "successful"),
    ],
    ids=["release", "scale", "no hostname"],
)
@with_rig
async def test_project_waits_for_the_monitor_period_of_a_web_release(rig, case):
    changed, state = case
    await create_ingress(rig)
    await rig.deploy(web("v1"), service("worker"))
    await sleep(2)
    await rig.deploy(*changed)
    await sleep(4)
    assert rig.states == ["successful", state]
    await sleep(2)
    assert rig.states[-1] == "successful"


FAILURES = {
    # The image, further fields, whether it answers requests, and whether it is undone.
    "crashes within the monitor period": ("crash-3", {}, True, True),
    "stops listening": ("close-20", {}, True, False),
    "stops listening without an answer": ("close-20", {}, False, True),
    "keeps crashing without an answer": ("crash-7", {}, False, True),
    "exits for good before its answers are reported": ("crash-9", {"restart": ONE_SHOT}, True, False),
    "exits for good without an answer": ("crash-9", {"restart": ONE_SHOT}, False, True),
}


@pytest.mark.parametrize("case", FAILURES)
@with_rig
async def test_release_that_has_answered_is_held_after_its_monitor_period(rig, case):
    image, fields, answers, is_undone = FAILURES[case]
    async with visitors(rig, "v1", *[image] * answers):
        await release_by_default(rig, image, **DEFAULT, **fields)
        await sleep(70)
    # The reports expire, and a new leader has seen none of them.
    await sleep(700)
    await rig.change_leader()
    await sleep(70)
    if is_undone:
        assert rig.serving("web") == ["v1"]
    else:
        assert_held(rig, image)
        assert "v1" not in list_web_images(rig)


@pytest.mark.parametrize("case", [(False, "v1"), (True, "close-20")], ids=["same leader", "new leader"])
@with_rig
async def test_idle_release_is_undone_only_if_nobody_can_have_missed_an_answer(rig, case):
    has_election, expected = case
    await release_by_default(rig, "close-20", **DEFAULT)
    await sleep(15)
    if has_election:
        await rig.change_leader()
    await sleep(40)
    assert rig.image("web") == expected


@pytest.mark.parametrize("case", ["project", "revision"], ids=["failure action", "flag"])
@with_rig
async def test_requested_rollback_undoes_a_release_that_has_answered(rig, case):
    async with visitors(rig, "v1", "close-20"):
        await release(rig, case, "close-20", **DEFAULT)
        await sleep(60)
    assert rig.serving("web") == ["v1"]
