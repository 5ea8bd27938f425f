"""A large rollout is assessed in a thread, while the store and the leadership may change."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from manager.deployments import controller
from manager.deployments.outcome import plan_step
from shoal_common.api.stacks.deployments import DeploymentState
from tests.unit.manager.deployments.rig import service, with_rig

SCAN_TIME = 1.0
steps = []
"""The results of the threads, each of which reaches the controller `SCAN_TIME` later."""


@pytest.fixture(autouse=True)
def slow_thread(monkeypatch):
    """Virtual time has no threads, so wait for a real one, and then let time pass."""

    async def to_thread(function, *args):
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(function, *args).result()
        if function is plan_step:
            steps.append(result)
            await asyncio.sleep(SCAN_TIME)
        return result

    steps.clear()
    monkeypatch.setattr(controller, "MAX_TASKS_ON_LOOP", 0)
    monkeypatch.setattr(asyncio, "to_thread", to_thread)


async def wait_for_uncommitted(rig, state):
    for _ in range(200):
        await asyncio.sleep(SCAN_TIME / 4)
        if steps and steps[-1].deployment.state is state:
            break
    assert steps[-1].deployment.state is state
    assert rig.deployment.state is DeploymentState.RUNNING


@pytest.mark.parametrize("case", [("v1", DeploymentState.SUCCESSFUL), ("crash", DeploymentState.FAILED)])
@with_rig
async def test_new_leader_repeats_an_interrupted_scan(rig, case):
    image, state = case
    await rig.deploy(service("app", image))
    await wait_for_uncommitted(rig, state)
    steps.clear()
    await rig.change_leader()
    await wait_for_uncommitted(rig, state)
    await asyncio.sleep(2 * SCAN_TIME)
    assert rig.deployment.state is state


@with_rig
async def test_stale_failure_does_not_roll_back_a_newer_deployment(rig):
    await rig.deploy(service("app"))
    await asyncio.sleep(15)
    await rig.deploy(service("app", "crash"), rollback_on_failure=True)
    await wait_for_uncommitted(rig, DeploymentState.FAILED)
    await rig.deploy(service("app", "v2"))
    await asyncio.sleep(30)
    assert rig.states == ["successful", "superseded", "successful"]
    assert rig.serving("app") == ["v2"]
