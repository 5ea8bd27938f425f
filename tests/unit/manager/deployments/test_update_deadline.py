"""A stalled update is rolled back if its failure action says so, and a slow one is left to finish."""

from asyncio import sleep

import pytest

from shoal_common.api.commands import ResumeUpdate
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.services.extensions import Dependency
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    HealthConfig,
    Placement,
    ReplicatedJobMode,
    ServiceMode,
    UpdateConfig,
)
from testkit.assertions import mentions, raises_code
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig


def app(image="v1", *, action="rollback", order="start-first", monitor=None, deadline=20, **fields):
    config = UpdateConfig(parallelism=1, failure_action=action, order=order, monitor=monitor)
    return service("app", image, update_config=config, update_progress_deadline=deadline * SECOND, **fields)


async def start_update(rig, old, new):
    await rig.deploy(old)
    await sleep(100)
    await rig.update(*new)


STALLED = {
    "connection refused": app("unready"),
    "preparing": app("pulling"),
    "no suitable node": app("v2", placement=Placement(constraints=("node.hostname == none",))),
}


@pytest.mark.parametrize("case", STALLED)
@with_rig
async def test_stalled_update_keeps_the_old_task_and_is_rolled_back_with_its_cause(rig, case):
    await start_update(rig, app(), STALLED[case])
    (old,) = (task for task in rig.snapshot.tasks.values() if task.is_ready)
    for _ in range(2):
        await sleep(19)
        assert rig.get("app").update_status.state == "updating"
        await sleep(10)
        status = rig.get("app").update_status
        assert (status.state, rig.image("app")) == ("rollback_completed", "v1")
        assert mentions(status.message, case, "20 seconds")
        assert rig.snapshot.tasks[old.id].is_ready
        await rig.update(*STALLED[case])


SLOW = {
    "failure action pause": app("slow", action="pause"),
    "default deadline": app("slow", deadline=0),
    "start period": app(
        container=ContainerSpec(image="slow", healthcheck=HealthConfig(start_period=600 * SECOND))
    ),
    "long monitor period": app("v2", monitor=300 * SECOND),
}


@pytest.mark.parametrize("case", SLOW)
@with_rig
async def test_slow_update_finishes(rig, case):
    await start_update(rig, app(), SLOW[case])
    await sleep(590)
    rig.held.clear()
    await sleep(10)
    assert rig.get("app").update_status.state == "completed"


@with_rig
async def test_waiting_for_promotion_does_not_use_up_the_deadline(rig):
    await start_update(rig, app(replicas=2), app("v2", replicas=2, update_canary="1"))
    await sleep(100)
    await rig.execute(ResumeUpdate(request_id="promote", id=rig.get("app").id, promote=True))
    await sleep(10)
    assert rig.serving("app") == ["v2", "v2"]


@with_rig
async def test_waiting_for_a_running_job_does_not_use_up_the_deadline(rig):
    mode = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))
    await rig.deploy(service("migrate", mode=mode, restart=ONE_SHOT))
    dependency = Dependency(service="shop_migrate", condition="service_completed_successfully")
    await start_update(rig, app(), app("v2", depends_on=(dependency,)))
    await sleep(1000)
    await rig.update(*service("migrate", "exit", mode=mode, restart=ONE_SHOT))
    await sleep(10)
    assert rig.serving("app") == ["v2"]


@with_rig
async def test_replicas_that_never_fit_do_not_undo_an_update(rig):
    fields = {"replicas": 3, "placement": Placement(max_replicas=1), "order": "stop-first"}
    await start_update(rig, app(**fields), app("v2", **fields))
    await sleep(100)
    assert rig.serving("app") == ["v2", "v2"]


@with_rig
async def test_deployment_uses_the_deadline_of_the_stalled_service(rig):
    await rig.deploy(app("pulling"), service("proxy", restarts_after=["app"]))
    await sleep(22)
    assert rig.deployment.code == "progress_deadline_exceeded"


@with_rig
async def test_changing_the_deadline_restarts_nothing(rig):
    await start_update(rig, app(), app(deadline=30))
    await sleep(10)
    assert len(rig.snapshot.tasks) == 1


@with_rig
async def test_negative_deadline_is_rejected(rig):
    with raises_code(InvalidArgument, "invalid_value"):
        await rig.deploy(app(deadline=-1))
