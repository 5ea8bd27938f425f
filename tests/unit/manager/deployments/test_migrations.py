"""A rollback never waits for an old migration, and a release never starts without its own."""

import asyncio

import pytest

from shoal_common.api.commands import RemoveService, RollbackStack
from shoal_common.api.services.extensions import Dependency
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import (
    ContainerSpec,
    GlobalJobMode,
    ReplicatedJobMode,
    ReplicatedMode,
    ServiceMode,
)
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig

JOB = ServiceMode(replicated_job=ReplicatedJobMode())
AFTER_MIGRATION = (Dependency(service="shop_migrate", condition="service_completed_successfully"),)


async def release(rig, version, migration="exit", mode=JOB, **options):
    container = ContainerSpec(image=migration, args=(version,))
    job = service("migrate", container=container, mode=mode, restart=ONE_SHOT)
    await rig.deploy(job, service("web", version, depends_on=AFTER_MIGRATION), **options)
    await asyncio.sleep(30)


async def roll_back(rig, to):
    await rig.execute(RollbackStack(request_id=rig.generate_id(), name="shop", to=to))
    await asyncio.sleep(30)


def serving(rig):
    tasks = rig.snapshot.tasks_of(rig.get("web").id).values()
    return [rig.snapshot.template_of(task).spec.container.image for task in tasks if task.is_ready]


@pytest.mark.parametrize(
    "case", [JOB, ServiceMode(global_job=GlobalJobMode()), ServiceMode(replicated=ReplicatedMode(replicas=1))]
)
@with_rig
async def test_rollback_ignores_the_old_migration_and_the_next_release_awaits_its_own(rig, case):
    await release(rig, "v1", mode=case)
    await release(rig, "v2", mode=case)
    rig.held.add("exit")
    await roll_back(rig, 1)
    assert (serving(rig), rig.states[-1]) == (["v1"], "successful")
    if case is JOB:
        assert rig.progress("migrate").state == "healthy"
    await release(rig, "v3", mode=case)
    assert serving(rig) == ["v1"]
    rig.held.clear()
    await asyncio.sleep(30)
    assert (serving(rig), rig.states[-1]) == (["v3"], "successful")


@with_rig
async def test_failed_migration_is_rolled_back_and_still_blocks_its_release(rig):
    await release(rig, "v1")
    rig.held.add("exit")
    await release(rig, "v2", "crash", rollback_on_failure=True)
    await asyncio.sleep(700)
    assert (serving(rig), rig.states) == (["v1"], ["successful", "failed", "successful"])
    await release(rig, "v3", "crash")
    await roll_back(rig, 2)
    await asyncio.sleep(700)
    assert (serving(rig), rig.states[-1]) == (["v1"], "failed")


@pytest.mark.parametrize("case", [False, True])
@with_rig
async def test_recreated_service_skips_its_hooks_even_after_waiting_for_a_dependency(rig, case):
    database = (Dependency(service="shop_db", condition="service_healthy"),) if case else ()
    await rig.deploy(
        service("db", "db"), service("web", pre_start=(Hook(image="exit"),), depends_on=database)
    )
    await asyncio.sleep(30)
    await rig.deploy(service("other"), parts=[RemoveService(id=rig.get(name).id) for name in ("web", "db")])
    await asyncio.sleep(30)
    rig.held |= {"exit", "db"}
    await roll_back(rig, 1)
    rig.held.remove("db")
    await asyncio.sleep(30)
    assert (serving(rig), rig.states[-1]) == (["v1"], "successful")
