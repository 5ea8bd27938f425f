"""Broken updates, even overlapping ones, never lose the version of a service that worked."""

from asyncio import sleep
from random import Random

import pytest

from shoal_common.api.commands import UpdateService
from shoal_common.api.specs import SECOND, ContainerSpec, GlobalMode, RestartPolicy, ServiceMode, UpdateConfig
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig

SEEDS = [pytest.param(seed, marks=() if 40 <= seed < 50 else pytest.mark.soak) for seed in range(300)]
NEVER_START = ("missing", "unstartable")
NEVER_READY = (*NEVER_START, "pulling", "slow", "unready", "unhealthy")


async def roll_back(rig):
    live = rig.get("app")
    await rig.execute(
        UpdateService(
            request_id=rig.generate_id(), id=live.id, version=live.version, spec=live.spec, rollback=True
        )
    )
    await sleep(20)


async def apply_broken_updates(rig, seed, order, images):
    """Run a working version, then update it at random intervals. Return the IDs of the working tasks."""
    random = Random(seed)
    rig.id_random = random
    await rig.limit_history(random.choice((1, 2, 5)))
    fields = {
        "update_config": UpdateConfig(
            order=order,
            parallelism=random.choice((0, 1)),
            failure_action=random.choice(("pause", "rollback")),
        ),
        "restart": random.choice((RestartPolicy(), RestartPolicy(delay=0), ONE_SHOT)),
        "update_progress_deadline": 15 * SECOND,
        **random.choice(({"replicas": 1}, {"replicas": 2}, {"mode": ServiceMode(global_=GlobalMode())})),
    }
    await rig.deploy(service("app", "good", **fields))
    await sleep(2)
    working = set(rig.snapshot.tasks)
    for _ in range(random.randint(2, 5)):
        container = ContainerSpec(image=random.choice(images), env=(f"BUILD={random.randrange(2)}",))
        await rig.update(*service("app", container=container, **fields))
        await sleep(random.choice((0, 0.06, 0.11, 0.16, 0.3, 2, 20)))
    await sleep(40)
    return working


@pytest.mark.parametrize("case", SEEDS)
@with_rig
async def test_start_first_never_stops_the_working_tasks(rig, case):
    working = await apply_broken_updates(rig, case, "start-first", NEVER_READY)
    if rig.get("app").previous_spec is not None:
        await roll_back(rig)
    assert {task.id for task in rig.snapshot.tasks.values() if task.is_desired} == working
    assert rig.image("app") == "good"


@pytest.mark.parametrize("case", SEEDS)
@with_rig
async def test_stop_first_reverts_if_no_new_version_can_start(rig, case):
    working = await apply_broken_updates(rig, case, "stop-first", NEVER_START)
    assert rig.serving("app") == ["good"] * len(working)


@pytest.mark.parametrize("case", SEEDS)
@with_rig
async def test_rollback_returns_to_the_working_version(rig, case):
    working = await apply_broken_updates(rig, case, "stop-first", NEVER_READY)
    if rig.get("app").previous_spec is not None:
        await roll_back(rig)
    assert rig.serving("app") == ["good"] * len(working)


@pytest.mark.parametrize("case", ["crash", "crash-3", "crash-7"])
@with_rig
async def test_rollback_skips_a_crashing_version_that_is_running_at_the_moment(rig, case):
    await rig.deploy(service("app"))
    await sleep(2)
    await rig.update(*service("app", case))
    await sleep(10)
    await rig.store.latest.wait_until(lambda _: bool(rig.serving("app")))
    for update in (
        service("app", case),
        service("app", case, replicas=2),
        service("app", "missing", replicas=2),
    ):
        await rig.update(*update)
    await roll_back(rig)
    assert rig.serving("app") == ["v1", "v1"]


@pytest.mark.parametrize("case", ["once at the start", "much later"])
@with_rig
async def test_rollback_returns_to_a_working_version_that_has_crashed(rig, case):
    await rig.deploy(service("app"))
    await sleep(2)
    await rig.update(*service("app", "v2"))
    for delay in (2,) if case == "once at the start" else (100, 3, 3):
        await sleep(delay)
        await rig.report("app")
    await sleep(15 if case == "once at the start" else 0.1)
    await rig.update(*service("app", "missing"))
    await roll_back(rig)
    assert rig.serving("app") == ["v2"]


@with_rig
async def test_paused_update_scales_up_with_the_version_that_worked(rig):
    await rig.deploy(service("app"))
    for update in (
        service("app", "unready"),
        service("app", "missing"),
        service("app", "missing", replicas=2),
    ):
        await sleep(10)
        await rig.update(*update)
    await sleep(10)
    assert set(rig.serving("app")) == {"v1"}


@with_rig
async def test_update_during_a_rollback_does_not_make_the_abandoned_version_the_target(rig):
    await rig.deploy(service("app"))
    await sleep(2)
    await rig.update(*service("app", "unready"))
    await sleep(2)
    rig.held.add("v1")
    await roll_back(rig)
    await rig.update(*service("app", "missing"))
    rig.held.clear()
    await roll_back(rig)
    assert rig.serving("app") == ["v1"]
