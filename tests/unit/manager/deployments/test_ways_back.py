"""A version that fails is no way back, unless it has ever run for a minute without a failure."""

from asyncio import sleep
from itertools import product

import pytest
from msgspec.structs import replace

from manager.controlapi.stacks.rollback import find_rollback_target
from manager.queries.services.rollback_decisions import get_hold
from manager.queries.services.verdicts import is_proven
from shoal_common.api.changes import TaskChange
from shoal_common.api.objects import NodeStatus
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.exit_reasons import ENDED_BY_NODE
from shoal_common.api.specs import UpdateConfig
from shoal_common.api.states import NodeState, TaskState
from tests.unit.manager.deployments.rig import service, with_rig
from tests.unit.manager.deployments.test_broken_updates import roll_back
from tests.unit.manager.deployments.test_holds import DEFAULTS, SLOW_RESTART, visit
from tests.unit.manager.deployments.test_late_rollback import (
    ENTRY_POINTS,
    create_ingress,
    release,
    web,
    without_stack,
)
from tests.unit.manager.deployments.test_reserves import get_reserve, list_running

pytestmark = pytest.mark.slow


def get_way_back(rig, name="app"):
    return rig.get(name).previous_spec.task_template.container.image


@pytest.mark.parametrize("case", [*product(ENTRY_POINTS, [1, 5])], ids=str)
@with_rig
async def test_second_bad_release_keeps_the_good_version(rig, case):
    entry_point, history = case
    await rig.limit_history(history)
    await release(rig, entry_point, "crash-35")
    await sleep(50)
    assert rig.serving("web") == ["crash-35"]
    await rig.change_leader()
    if entry_point in ("project", "revision"):
        await rig.deploy(web("crash-36"), rollback_on_failure=entry_point == "revision")
    else:
        await rig.update(*(web("crash-36") if entry_point == "drift" else without_stack(web("crash-36"))))
    await sleep(10)
    assert (list_running(rig), get_way_back(rig, "web")) == (["crash-36", "v1"], "v1")
    assert entry_point == "service" or find_rollback_target(rig.snapshot, "shop").number == 1
    await sleep(80)
    assert (rig.image("web"), list_running(rig)) == ("v1", ["v1"])


@pytest.mark.parametrize("case", [*product(["pause", "continue"], [(30, "v1"), (65, "v2")])], ids=str)
@with_rig
async def test_version_that_crashed_must_run_for_a_minute(rig, case):
    action, (seconds, expected) = case
    config = UpdateConfig(failure_action=action)
    await rig.deploy(service("app", update_config=config))
    await sleep(5)
    await rig.update(*service("app", "v2", update_config=config))
    await sleep(20)
    await rig.report("app")
    await sleep(seconds)
    await rig.update(*service("app", "v3", update_config=config))
    assert get_way_back(rig) == expected


@pytest.mark.parametrize("case", ["label", "scale", "restart"])
@with_rig
async def test_failure_outlasts_a_change_that_keeps_the_version(rig, case):
    await rig.deploy(service("app"))
    await sleep(5)
    await rig.update(*service("app", "crash-30"))
    await sleep(35)
    if case == "restart":
        await rig.execute(rig.build_restart("app"))
    else:
        fields = {"labels": {"team": "a"}} if case == "label" else {"replicas": 2}
        await rig.update(*service("app", "crash-30", **fields))
    await sleep(8)
    await rig.update(*service("app", "v3"))
    assert get_way_back(rig) == "v1"


@pytest.mark.parametrize("case", [10, 120])
@with_rig
async def test_rollback_skips_a_failing_release_that_was_scaled(rig, case):
    await rig.deploy(service("app"))
    await sleep(70)
    await rig.deploy(service("app", "crash-50"))
    await sleep(60)
    await rig.update(*service("app", "crash-50", replicas=2))
    await sleep(case)
    await rig.deploy(service("app", "v3"))
    assert (get_way_back(rig), find_rollback_target(rig.snapshot, "shop").number) == ("v1", 1)


@with_rig
async def test_rollback_returns_to_a_release_that_was_scaled_and_has_recovered(rig):
    for image, seconds in (("v1", 70), ("v2", 20)):
        await rig.deploy(service("app", image))
        await sleep(seconds)
    await rig.report("app")
    await sleep(15)
    await rig.update(*service("app", "v2", replicas=2))
    await sleep(70)
    await rig.deploy(service("app", "v3"))
    assert (get_way_back(rig), rig.states[:3]) == ("v2", ["successful"] * 3)


@with_rig
async def test_rollback_skips_a_release_whose_failures_were_excused_throughout_its_probation(rig):
    await rig.deploy(service("app"), service("db"))
    await sleep(70)
    await rig.deploy(service("app", "crash-30"))
    await sleep(5)
    await rig.update(*service("db", replicas=0))
    await sleep(400)
    await rig.deploy(service("app", "v3"), service("db"))
    assert (get_way_back(rig), find_rollback_target(rig.snapshot, "shop").number) == ("v1", 1)


@with_rig
async def test_quick_series_of_good_releases_goes_back_one_step(rig):
    await release(rig, "project", "v2")
    for image in ("v3", "v4"):
        await sleep(6)
        await rig.deploy(web(image))
    await sleep(1)
    assert (list_running(rig), get_way_back(rig, "web")) == (["v3", "v4"], "v3")
    assert find_rollback_target(rig.snapshot, "shop").number == 3


@with_rig
async def test_version_stays_proven_when_it_returns_and_fails(rig):
    await rig.deploy(service("app"))
    await sleep(65)
    await rig.update(*service("app", "v2"))
    await sleep(65)
    await roll_back(rig)
    rig.outage = "crash"
    await sleep(30)
    await rig.update(*service("app", "missing"))
    assert get_way_back(rig) == "v1"


@with_rig
async def test_replica_that_keeps_crashing_among_working_ones_only_delays_the_proof(rig):
    await rig.deploy(service("app", replicas=3))
    for second in range(15, 330, 15):
        await sleep(15)
        assert is_proven(rig.get("app")) == (second > 300)
        for task in rig.snapshot.tasks_of_slot(rig.get("app").id, 1):
            if task.is_ready:
                await rig.proposer.propose(
                    [TaskChange(id=task.id, status=TaskStatus(state=TaskState.FAILED))]
                )


@with_rig
async def test_verdict_is_written_once_and_is_no_visible_update(rig):
    await rig.deploy(service("app"))
    await sleep(5)
    before = rig.get("app")
    await sleep(60)
    after = rig.get("app")
    assert is_proven(after)
    assert replace(after, version=before.version, verdict=None) == before
    await rig.change_leader()
    await sleep(400)
    assert rig.get("app") == after


@pytest.mark.parametrize("case", ["crash-20", "v2"])
@with_rig
async def test_reserve_that_was_lost_with_its_node_returns_only_for_a_failing_release(rig, case):
    await create_ingress(rig)
    for image in ("v1", case):
        await sleep(2)
        await rig.deploy(web(image, **SLOW_RESTART), **DEFAULTS)
    await sleep(6)
    reserve = get_reserve(rig)
    await sleep(20)
    await rig.put(rig.snapshot.nodes[reserve.node_id], status=NodeStatus(state=NodeState.DOWN))
    await sleep(10)
    ended = TaskStatus(state=TaskState.FAILED, end_cause=ENDED_BY_NODE, container=reserve.status.container)
    await rig.proposer.propose([TaskChange(id=reserve.id, status=ended)])
    await rig.put(rig.snapshot.nodes[reserve.node_id], status=NodeStatus(state=NodeState.READY))
    for _ in range(30):
        await sleep(1)
        assert "v1" not in list_running(rig) or get_hold(rig.get("web"))
    assert list_running(rig).count("v1") == (case != "v2")
    assert await visit(rig, 70) == 0
    assert list_running(rig) == ["v2" if case == "v2" else "v1"]
