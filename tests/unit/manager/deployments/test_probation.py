"""A revision that fails soon after its rollout is marked as failed, and is no default rollback target."""

from asyncio import sleep

import pytest
from msgspec.structs import replace

from manager.queries.stacks.revisions import find_rollback_cause
from shoal_common.api.commands import RollbackStack
from shoal_common.api.objects import NodeStatus
from shoal_common.api.services.exit_reasons import (
    ENDED_BY_ENGINE,
    ENDED_BY_OPERATOR,
    HOST_SHUTDOWN,
    UNHEALTHY,
)
from shoal_common.api.specs import Placement, RestartPolicy, UpdateConfig
from shoal_common.api.states import Availability, NodeState, TaskState
from testkit.assertions import mentions
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig
from tests.unit.manager.deployments.test_follow_ups import deploy_commit

CRASHING = {
    "restarted": service("app", "crash-3"),
    "not restarted": service("app", "crash-3", restart=ONE_SHOT),
    "after the monitor period": service("app", "crash-7"),
    "slowly": service("app", "crash-40"),
    "rolled back": service("app", "crash-3", update_config=UpdateConfig(failure_action="rollback")),
}


async def release(rig, *services):
    """Deploy a working revision, and then one that succeeds within a second."""
    await rig.deploy(service("app"))
    await sleep(2)
    await rig.deploy(*services)
    await sleep(1)
    assert rig.states == ["successful", "successful"]


async def roll_back(rig):
    await rig.execute(RollbackStack(request_id=rig.generate_id(), name="shop"))
    await sleep(10)


@pytest.mark.slow
@pytest.mark.parametrize("case", CRASHING)
@with_rig
async def test_late_crash_fails_the_revision_despite_a_leader_change(rig, case):
    await release(rig, CRASHING[case])
    await rig.change_leader()
    await sleep(130)
    assert rig.states == ["successful", "failed"]
    assert mentions(rig.deployment.message, "shop_app", "non-zero exit (1)")
    await rig.deploy(service("app", "v3"))
    await sleep(2)
    await roll_back(rig)
    assert rig.serving("app") == ["v1"]


@with_rig
async def test_late_crash_is_detected_without_a_task_history(rig):
    await rig.limit_history(1)
    await release(rig, service("app", "crash-20"))
    await sleep(70)
    assert rig.states[-1] == "failed"


@pytest.mark.parametrize("case", [UNHEALTHY, "connection refused"])
@with_rig
async def test_service_that_stops_passing_its_checks_fails_the_revision(rig, case):
    await release(rig, service("app", "v2"))
    await sleep(50)
    await rig.report("app", TaskState.RUNNING, case, ready=False)
    await sleep(31)
    assert rig.states[-1] == "failed"
    assert case in rig.deployment.message


@with_rig
async def test_late_failure_of_a_commit_restores_the_latest_successful_one(rig):
    for commit, image in (("c1", "v1"), ("c2", "v2"), ("c3", "crash-8")):
        await deploy_commit(rig, commit, service("app", image))
        await sleep(7)
    assert rig.states == ["successful"] * 3
    await sleep(60)
    assert (rig.serving("app"), rig.snapshot.stacks["shop"].gitops.rejected.id) == (["v2"], "c3")
    assert find_rollback_cause(rig.snapshot, rig.snapshot.current_revision("shop")).number == 3


@pytest.mark.parametrize("case", [7.5, 12, 17, 20])
@with_rig
async def test_next_deploy_does_not_roll_back_to_a_revision_that_was_crashing(rig, case):
    await release(rig, service("app", "crash-7"))
    await sleep(case)
    assert rig.states[-1] == "successful"
    await rig.deploy(service("app", "crash"), rollback_on_failure=True)
    await sleep(30)
    assert rig.serving("app") == ["v1"]


@with_rig
async def test_manual_rollback_of_a_crashing_revision_is_not_reported_as_automatic(rig):
    await release(rig, service("app", "crash-7"))
    await sleep(20)
    await roll_back(rig)
    assert rig.states == ["successful", "superseded", "successful"]
    assert find_rollback_cause(rig.snapshot, rig.snapshot.current_revision("shop")) is None


@with_rig
async def test_rollback_of_drift_skips_a_current_revision_that_is_crashing(rig):
    await release(rig, service("app", "crash-7"), service("db"))
    await rig.update(*service("db", replicas=2))
    await sleep(10)
    await roll_back(rig)
    assert rig.serving("app") == ["v1"]


@with_rig
async def test_next_revision_inherits_the_probation(rig):
    await release(rig, service("app", "crash-8"))
    await sleep(10)
    await rig.deploy(service("mail"))
    await sleep(60)
    assert rig.states == ["successful", "superseded", "failed"]


@pytest.mark.parametrize("case", ["crash-3", "crash-7"])
@with_rig
async def test_unchanged_deploy_of_a_crash_loop_never_succeeds(rig, case):
    await release(rig, service("app", case))
    await sleep(40)
    for _ in range(20):
        await rig.deploy(service("app", case))
        await sleep(2)
        assert rig.states[-1] != "successful"


@with_rig
async def test_starting_a_crashed_version_again_never_succeeds(rig):
    await release(rig, CRASHING["not restarted"])
    await sleep(10)
    await rig.deploy(parts=[rig.build_restart("app")])
    await sleep(2)
    assert rig.states[-1] == "running"
    await sleep(10)
    assert rig.states == ["successful", "failed", "failed"]


@with_rig
async def test_manual_repair_does_not_clear_a_crashing_revision(rig):
    await release(rig, service("app", "crash-7"))
    await sleep(10)
    await rig.update(*service("app", "v3"))
    await sleep(10)
    assert rig.states == ["successful", "failed"]


@pytest.mark.parametrize("case", ["crash-7", "unready"])
@with_rig
async def test_broken_manual_change_neither_fails_the_revision_nor_becomes_a_target(rig, case):
    await release(rig, service("app", "v2"))
    await rig.update(*service("app", case))
    await sleep(32)
    await rig.deploy(service("app", "v3"))
    await sleep(2)
    await roll_back(rig)
    assert rig.serving("app") == ["v2"]


@with_rig
async def test_single_crash_leaves_the_revision_successful(rig):
    await release(rig, service("app", "v2"))
    await rig.report("app")
    await sleep(15)
    await rig.deploy(service("app", "v3"))
    assert rig.states[1] == "successful"


@with_rig
async def test_crashes_of_a_short_outage_leave_the_revision_successful(rig):
    await release(rig, service("app", "v2", restart=RestartPolicy()))
    await sleep(15)
    rig.outage = "crash"
    await sleep(13)
    rig.outage = ""
    await sleep(100)
    assert max(task.restarts for task in rig.snapshot.tasks.values()) >= 3
    assert (rig.serving("app"), rig.states[-1]) == (["v2"], "successful")


@pytest.mark.parametrize("case", ["killed", "host shutdown", "db down", "db drained", "db stopped", "later"])
@with_rig
async def test_failures_with_another_cause_leave_the_revision_successful(rig, case):
    on_n1, on_n2 = (Placement(constraints=(f"node.hostname == {name}",)) for name in ("n1", "n2"))
    await release(rig, service("app", "v2", placement=on_n1), service("db", placement=on_n2))
    await sleep(61 if case == "later" else 6)
    node = rig.snapshot.nodes["n2"]
    if case == "db down":
        await rig.put(node, status=NodeStatus(state=NodeState.DOWN))
    elif case == "db drained":
        await rig.put(node, spec=replace(node.spec, availability=Availability.DRAIN))
    elif case == "db stopped":
        await rig.update(*service("db", replicas=0, placement=on_n2))
    errors = {"killed": "task: non-zero exit (137)", "host shutdown": HOST_SHUTDOWN}
    for _ in range(4):
        await sleep(5)
        await rig.report("app", err=errors.get(case, "task: non-zero exit (1)"))
    await sleep(100)
    assert (rig.states[-1], rig.deployment.probation) == ("successful", ())


@pytest.mark.parametrize(
    "case",
    [
        (ENDED_BY_ENGINE, TaskState.FAILED),
        (ENDED_BY_OPERATOR, TaskState.FAILED),
        (ENDED_BY_OPERATOR, TaskState.COMPLETE),
    ],
)
@with_rig
async def test_tasks_stopped_from_outside_leave_the_revision_successful(rig, case):
    cause, state = case
    await release(rig, service("app", "v2"))
    await sleep(6)
    for _ in range(4):
        await sleep(5)
        await rig.report("app", state, err="", end_cause=cause)
    await sleep(100)
    assert (rig.states[-1], rig.deployment.probation) == ("successful", ())
