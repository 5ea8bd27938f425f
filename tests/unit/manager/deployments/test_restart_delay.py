"""A project's container that crashes after running for ten seconds restarts at once. Others wait 5 s."""

from asyncio import sleep

import pytest

from shoal_common.api.services.exit_reasons import ENDED_BY_OPERATOR
from shoal_common.api.specs import SECOND, RestartPolicy
from shoal_common.api.states import TaskState
from tests.unit.manager.deployments.rig import service, with_rig

CASES = {
    "crash after ten seconds": ("crash-11", True, None, 0.1),
    "earlier crash": ("crash-8", True, None, 5),
    "worker that has finished": ("exit-11", True, None, 5),
    "delay in the file": ("crash-11", True, 5 * SECOND, 5),
    "stack": ("crash-11", False, None, 5),
}


@pytest.mark.parametrize("case", CASES)
@with_rig
async def test_time_until_the_restart(rig, case):
    image, is_project, delay, expected = CASES[case]
    await rig.deploy(service("app", image, restart=RestartPolicy(delay=delay)), is_project=is_project)
    await sleep(1)
    await rig.store.latest.wait_until(lambda _: not rig.serving("app"))
    ended_at = rig.clock.monotonic()
    await rig.store.latest.wait_until(lambda _: bool(rig.serving("app")))
    assert expected <= rig.clock.monotonic() - ended_at < expected + 0.5


@pytest.mark.parametrize("case", [TaskState.COMPLETE, TaskState.FAILED])
@with_rig
async def test_restart_that_looks_like_a_stop_adds_no_delay(rig, case):
    await rig.deploy(service("app", restart=RestartPolicy()), is_project=True)
    await sleep(12)
    await rig.report("app", case, err="", end_cause=ENDED_BY_OPERATOR, uptime=12 * SECOND)
    assert not rig.serving("app")
    await sleep(0.6)
    assert rig.serving("app")
