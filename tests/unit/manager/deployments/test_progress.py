"""A service's progress reflects readiness and the current attempt, not what earlier tasks left behind."""

import asyncio

from msgspec.structs import replace

from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.specs import ReplicatedJobMode, ServiceMode
from shoal_common.api.states import TaskState
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig


async def report(rig, name, **status):
    """Wait until the service has a running task, and change its status."""
    while not (tasks := [t for t in rig.snapshot.tasks_of(rig.get(name).id).values() if t.is_ready]):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await rig.proposer.propose([TaskChange(id=tasks[0].id, status=replace(tasks[0].status, **status))])


@with_rig
async def test_unready_replica_does_not_complete_a_deployment(rig):
    await rig.deploy(service("web"))
    await report(rig, "web", ready=False)
    await asyncio.sleep(60)
    assert rig.states == ["running"]
    assert (rig.progress("web").healthy, rig.progress("web").is_down) == (0, True)


@with_rig
async def test_failed_job_fails_the_deployment_although_an_earlier_run_completed(rig):
    mode = ServiceMode(replicated_job=ReplicatedJobMode())
    for image in ("exit", "crash"):
        await rig.deploy(service("migrate", image, mode=mode, restart=ONE_SHOT))
        await asyncio.sleep(3)
    assert rig.states == ["successful", "failed"]
    assert rig.deployment.code == "task_failed"


@with_rig
async def test_replica_must_run_longer_after_crashes(rig):
    await rig.deploy(service("web"))
    uptimes = []
    for _ in range(3):
        await report(rig, "web")
        uptimes.append(rig.progress("web").min_uptime)
        await report(rig, "web", state=TaskState.FAILED)
    assert uptimes == [0, 5, 10]


@with_rig
async def test_crashes_that_a_version_recovered_from_do_not_fail_its_next_deployment(rig):
    await rig.deploy(service("web"))
    for _ in range(3):
        await report(rig, "web", state=TaskState.FAILED)
    for image in ("v2", "v1"):
        await asyncio.sleep(60)
        await rig.deploy(service("web", image))
        assert rig.progress("web").state == "progressing"
    await asyncio.sleep(60)
    assert rig.states[-1] == "successful"


@with_rig
async def test_paused_update_keeps_its_cause_with_the_shortest_task_history(rig):
    cluster = rig.snapshot.cluster
    orchestration = replace(cluster.spec.orchestration, task_history_retention_limit=1)
    limited = replace(cluster, spec=replace(cluster.spec, orchestration=orchestration))
    await rig.proposer.propose([Put(object=limited, base=cluster.version)])
    for image in ("v1", "crash"):
        await rig.deploy(service("web", image))
        await asyncio.sleep(60)
    assert "non-zero exit" in rig.progress("web").message
