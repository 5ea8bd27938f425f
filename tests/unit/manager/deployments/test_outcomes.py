"""The controller marks a deployment successful or failed, for every kind of service."""

from asyncio import sleep

import pytest
from msgspec.structs import replace

from shoal_common.api.changes import Put
from shoal_common.api.commands import PauseUpdate, RemoveService, ResumeUpdate
from shoal_common.api.objects import NodeStatus
from shoal_common.api.services.hooks import Hook
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    GlobalJobMode,
    GlobalMode,
    Placement,
    ReplicatedJobMode,
    ServiceMode,
    UpdateConfig,
)
from shoal_common.api.stacks.project_data import STOPPED_REPLICAS
from shoal_common.api.states import NodeState
from testkit.assertions import mentions
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig

GLOBAL = ServiceMode(global_=GlobalMode())
JOB = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=2))
NOWHERE = Placement(constraints=("node.hostname == none",))

HEALTHY = {
    "replicated": (service("app", replicas=3), 3, "running"),
    "global": (service("app", mode=GLOBAL), 2, "running"),
    "job": (service("app", "exit", mode=JOB, restart=ONE_SHOT), 2, "done"),
    "global job": (
        service("app", "exit", mode=ServiceMode(global_job=GlobalJobMode()), restart=ONE_SHOT),
        2,
        "done",
    ),
    "scheduled": (
        service("app", mode=JOB, restart=ONE_SHOT, schedule=Schedule(expression="0 3 * * *")),
        0,
        "scheduled",
    ),
    "no replicas": (service("app", replicas=0), 0, "no replicas"),
    "stopped": (service("app", replicas=0, labels={STOPPED_REPLICAS: "2"}), 0, "stopped"),
    "global without nodes": (service("app", mode=GLOBAL, placement=NOWHERE), 0, "no replicas"),
    "one-shot": (service("app", "exit", restart=ONE_SHOT), 1, "exited"),
    "pre-start hook": (service("app", pre_start=(Hook(command=("migrate",), image="exit"),)), 1, "running"),
}
FAILED = {
    "crash loop": (service("app", "crash"), "crash_loop"),
    "one-shot": (service("app", "crash", restart=ONE_SHOT), "task_failed"),
    "job": (service("app", "crash", mode=JOB, restart=ONE_SHOT), "task_failed"),
    "global": (service("app", "crash", mode=GLOBAL), "crash_loop"),
    "unhealthy": (service("app", "unhealthy"), "task_unhealthy"),
    "pre-start hook": (
        service("app", pre_start=(Hook(command=("migrate",), image="crash"),)),
        "pre_start_failed",
    ),
}


@pytest.mark.parametrize("case", HEALTHY)
@with_rig
async def test_a_project_succeeds_within_a_second(rig, case):
    definition, replicas, message = HEALTHY[case]
    await rig.deploy(definition)
    await sleep(1)
    progress = rig.progress("app")
    assert (progress.state, progress.desired, progress.healthy, progress.message) == (
        "healthy",
        replicas,
        replicas,
        message,
    )
    assert rig.states == ["successful"]
    assert rig.deployment.finished_at


@pytest.mark.parametrize("case", FAILED)
@with_rig
async def test_a_service_that_cannot_run_fails_the_deployment(rig, case):
    definition, code = FAILED[case]
    await rig.deploy(service("db"), definition)
    await sleep(10)
    assert (rig.states, rig.deployment.code) == (["failed"], code)
    assert mentions(rig.deployment.message, "shop_app")


@with_rig
async def test_a_stack_is_monitored_for_as_long_as_its_updates(rig):
    await rig.deploy(service("app", update_config=UpdateConfig(monitor=30 * SECOND)), is_project=False)
    await sleep(29)
    assert rig.states == ["running"]
    await sleep(2)
    assert rig.states == ["successful"]


@pytest.mark.parametrize("case", ["pause", "rollback"])
@with_rig
async def test_a_failed_update_fails_the_deployment_with_the_task_error(rig, case):
    config = UpdateConfig(parallelism=1, failure_action=case)
    await rig.deploy(service("app", replicas=2, update_config=config))
    await sleep(1)
    await rig.deploy(service("app", "crash", replicas=2, update_config=config))
    await sleep(60)
    assert (rig.states, rig.deployment.code) == (["successful", "failed"], "task_failed")
    assert mentions(rig.deployment.message, "shop_app", "non-zero exit (1)")
    assert rig.progress("app").state == "failed"


@with_rig
async def test_an_earlier_rollback_of_a_service_does_not_fail_a_later_deployment(rig):
    config = UpdateConfig(failure_action="rollback")
    for image in ("v1", "crash"):
        await rig.deploy(service("app", image, update_config=config))
        await sleep(60)
    await rig.deploy(service("app", update_config=config, restart_backoff=SECOND))
    await sleep(1)
    assert rig.states == ["successful", "failed", "successful"]


@with_rig
async def test_a_broken_service_that_the_deploy_leaves_alone_does_not_fail_it(rig):
    await rig.deploy(service("app"), service("mail", "crash"))
    await sleep(10)
    await rig.deploy(service("app", "v2"), service("mail", "crash"))
    await sleep(1)
    assert rig.states == ["failed", "successful"]


@with_rig
async def test_a_superseding_revision_waits_for_the_unfinished_rollout(rig):
    await rig.deploy(service("db", "slow"), service("app"))
    await rig.deploy(service("app", "v2"))
    await sleep(10)
    assert rig.states == ["superseded", "running"]
    rig.held.clear()
    await sleep(2)
    assert rig.states == ["superseded", "successful"]


@with_rig
async def test_a_sidecar_is_replaced_with_its_main_service_before_the_deployment_ends(rig):
    await rig.deploy(service("vpn"), service("app", "sidecar", replicas=2, companion_of="shop_vpn"))
    await sleep(2)
    rig.held.add("sidecar")
    await rig.deploy(service("vpn", "v2"))
    await sleep(10)
    assert (rig.states, rig.progress("vpn").state) == (["successful", "running"], "healthy")
    rig.held.clear()
    await sleep(7)
    assert rig.states == ["successful", "successful"]


@with_rig
async def test_removing_a_service_fails_the_deployment(rig):
    await rig.deploy(service("db"), service("app", "slow"))
    await rig.execute(RemoveService(id=rig.get("app").id))
    await sleep(1)
    assert (rig.states, rig.deployment.code) == (["failed"], "service_removed")


@with_rig
async def test_a_global_service_does_not_wait_for_a_down_node(rig):
    await rig.deploy(service("app", mode=GLOBAL))
    await sleep(1)
    node = rig.snapshot.nodes["n2"]
    await rig.proposer.propose(
        [Put(object=replace(node, status=NodeStatus(state=NodeState.DOWN)), base=node.version)]
    )
    await rig.deploy(service("app", "v2", mode=GLOBAL))
    await sleep(1)
    assert (rig.states, rig.progress("app").desired) == (["successful", "successful"], 1)


@with_rig
async def test_canary_on_a_down_node_does_not_block_promotion(rig):
    await rig.deploy(service("app", mode=GLOBAL))
    await sleep(1)
    await rig.deploy(service("app", "slow", mode=GLOBAL, update_canary="1"))
    await sleep(1)
    (canary,) = (task for task in rig.snapshot.tasks.values() if task.canary_of)
    await rig.put(rig.snapshot.nodes[canary.node_id], status=NodeStatus(state=NodeState.DOWN))
    rig.held.clear()
    await sleep(10)
    await rig.execute(ResumeUpdate(request_id="promote", id=rig.get("app").id, promote=True))
    await sleep(2)
    assert rig.states == ["successful", "successful"]


# -- progress deadline ---------------------------------------------------------------------------------------
@with_rig
async def test_a_stalled_deployment_fails_after_ten_minutes_and_names_the_cause(rig):
    await rig.deploy(service("db", placement=NOWHERE), service("app", restarts_after=["db"]))
    await sleep(595)
    assert (rig.progress("db").code, rig.progress("app").state) == ("no_eligible_node", "waiting")
    assert (rig.deployment.deadline - rig.deployment.created_at) // SECOND == 600
    await sleep(10)
    assert (rig.states, rig.deployment.code) == (["failed"], "progress_deadline_exceeded")
    assert rig.deployment.message.startswith("shop_db ")


@with_rig
async def test_progress_and_a_leader_change_each_extend_the_deadline(rig):
    await rig.deploy(service("db", "slow"), service("app", "pulling"), progress_deadline=60 * SECOND)
    await sleep(50)
    rig.held.clear()
    await sleep(50)
    await rig.change_leader()
    await sleep(55)
    assert rig.states == ["running"]
    await sleep(10)
    assert rig.states == ["failed"]


@pytest.mark.parametrize("case", ["deadline", "delays"])
@with_rig
async def test_the_longest_durations_do_not_stop_the_controller(rig, case):
    longest = 2**63 - 1
    if case == "deadline":
        await rig.deploy(service("app", "slow"), progress_deadline=2 * longest)
    else:
        container = ContainerSpec(image="slow", stop_grace_period=longest)
        await rig.deploy(service("app", container=container, update_config=UpdateConfig(delay=longest)))
    await sleep(10)
    assert 0 < rig.deployment.deadline <= longest
    rig.held.clear()
    await sleep(10)
    assert rig.states == ["successful"]


@with_rig
async def test_configured_delays_and_running_jobs_do_not_count_as_a_stall(rig):
    config = UpdateConfig(parallelism=1, delay=100 * SECOND)
    await rig.deploy(service("app", replicas=3, update_config=config))
    await sleep(1)
    await rig.deploy(service("app", "v2", replicas=3, update_config=config), progress_deadline=10 * SECOND)
    await sleep(210)
    await rig.deploy(service("migrate", mode=JOB, restart=ONE_SHOT), progress_deadline=10 * SECOND)
    await sleep(100)
    assert rig.states == ["successful", "successful", "running"]


@with_rig
async def test_the_deadline_is_suspended_while_a_user_pauses_the_update(rig):
    await rig.deploy(service("app"))
    await sleep(1)
    await rig.deploy(service("app", "slow"), progress_deadline=10 * SECOND)
    await sleep(5)
    await rig.execute(PauseUpdate(request_id="pause", id=rig.get("app").id))
    await sleep(100)
    assert (rig.progress("app").state, rig.deployment.deadline) == ("paused", 0)
    await rig.execute(ResumeUpdate(request_id="resume", id=rig.get("app").id))
    await sleep(9)
    assert rig.states == ["successful", "running"]
    await sleep(2)
    assert rig.states == ["successful", "failed"]


@with_rig
async def test_the_deadline_is_suspended_while_a_down_node_uses_up_the_disruption_budget(rig):
    await rig.deploy(service("db", replicas=2, stateful=True))
    await sleep(1)
    node = rig.snapshot.nodes[min(rig.snapshot.tasks.values(), key=lambda task: task.slot).node_id]
    down = replace(node, status=replace(node.status, state=NodeState.DOWN))
    await rig.proposer.propose([Put(object=down, base=node.version)])
    await rig.deploy(service("db", "v2", replicas=2, stateful=True), progress_deadline=10 * SECOND)
    await sleep(100)
    assert (rig.progress("db").code, rig.states) == ("disruption_budget", ["successful", "running"])
    await rig.proposer.propose([Put(object=node, base=rig.snapshot.nodes[node.id].version)])
    await sleep(5)
    assert rig.states == ["successful", "successful"]


@with_rig
async def test_the_deadline_applies_if_the_new_version_uses_up_the_disruption_budget(rig):
    await rig.deploy(service("db", replicas=2, stateful=True))
    await sleep(1)
    await rig.deploy(service("db", "slow", replicas=2, stateful=True), progress_deadline=10 * SECOND)
    await sleep(15)
    assert rig.states == ["successful", "failed"]


@with_rig
async def test_the_deadline_is_suspended_while_canaries_await_promotion(rig):
    await rig.deploy(service("app", replicas=2, update_canary="1"))
    await sleep(1)
    await rig.deploy(service("app", "v2", replicas=2, update_canary="1"), progress_deadline=10 * SECOND)
    await sleep(100)
    assert (rig.progress("app").state, rig.states) == ("awaiting_promotion", ["successful", "running"])
    await rig.execute(ResumeUpdate(request_id="promote", id=rig.get("app").id, promote=True))
    await sleep(2)
    assert rig.states == ["successful", "successful"]


@with_rig
async def test_the_controller_is_idle_without_unfinished_deployments(rig):
    await rig.deploy(service("app"))
    await sleep(62)
    passes = rig.controller.stall_detector.passes_started
    await rig.update(*service("app", "v2", replicas=5))
    await sleep(100)
    assert rig.progress("app").healthy == 5
    assert rig.controller.stall_detector.passes_started == passes
