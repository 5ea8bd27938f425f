"""A `docker stack deploy` that moves a hook to another service starts no code before that hook."""

from asyncio import sleep

import pytest

from shoal_common.api.commands import RemoveService
from shoal_common.api.services.hooks import Hook
from tests.unit.manager.deployments.rig import service, with_rig
from tests.unit.manager.deployments.test_docker_runs import Run, deploy, image, record_starts, stack, started

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("case", ["pruned", "sent without it"])
@with_rig
async def test_failed_version_stays_held_while_a_run_moves_the_hook_to_another_service(rig, case):
    await deploy(rig, *stack(1, action="pause"))
    starts = record_starts(rig)
    await deploy(rig, *stack(2, "crash", action="pause"))
    run = Run(rig)
    if case == "pruned":
        await run.execute(RemoveService(id=rig.get("api").id))
    else:
        await run.send(service("api", image(2)))
    await sleep(5)
    rig.held.add("exit")
    web = service("web", image(2), pre_start=(Hook(image="exit"),))
    await (await run.send(*stack(2, order=("worker", "report")), web, pause=2)).finish()
    assert started(starts, 2) == set()
    rig.held.remove("exit")
    await sleep(30)
    assert started(starts, 2) >= {"web", "worker", "report"}
    assert rig.states == ["successful", "failed", "successful"]
