"""The worker reports a task's role from its primary check."""

import pytest
from msgspec.structs import replace

from shoal_common.api.services.extensions import Readiness
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import SECOND
from shoal_common.api.states import TaskState
from testkit.fakes.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage

YES, NO = b"HTTP/1.0 200 OK", b"HTTP/1.0 503 Service Unavailable"
TASK = replace(assigned(connected=True), primary=Readiness(test=("HTTP", "8008/primary")))


@pytest.fixture
def stage(tmp_path):
    return Stage(tmp_path)


def role(stage):
    status = stage.last("t1")
    return "primary" if status.primary else "replica" if status.replica else ""


async def test_role_follows_the_check_within_one_interval_without_affecting_readiness(stage):
    async with stage.daemon() as daemon:
        await daemon.complete(TASK, settle=3)
        assert role(stage) == ""
        assert "connection refused" in stage.last("t1").primary_error
        for answer, expected in ((NO, "replica"), (YES, "primary"), (NO, "replica")):
            daemon.sandbox.answers[8008] = answer
            await stage.clock.advance(0.6)
            assert role(stage) == expected
            assert daemon.sandbox.demoted["t1"] is (expected != "primary")
            assert (stage.last("t1").ready, stage.last("t1").primary_error) == (True, "")
        assert stage.last("t1").demoted_at


async def test_a_primary_confirms_only_passing_checks_and_survives_a_slow_one(stage):
    async with stage.daemon() as daemon:
        daemon.sandbox.answers[8008] = YES
        await daemon.complete(TASK, settle=2)
        reports = len(stage.told)
        await stage.clock.advance(2)
        assert len(stage.told) >= reports + 3

        daemon.sandbox.answers[8008] = None
        await stage.clock.advance(0.5)
        reports = len(stage.told)
        await stage.clock.advance(4)
        assert (role(stage), len(stage.told)) == ("primary", reports)
        await stage.clock.advance(3)
        assert (role(stage), stage.last("t1").primary_error) == ("", "timed out after 2 s")


async def test_a_tiny_interval_cannot_flood_the_leader(stage):
    async with stage.daemon() as daemon:
        daemon.sandbox.answers[8008] = YES
        await daemon.complete(replace(TASK, primary=replace(TASK.primary, interval=SECOND // 1000)), settle=1)
        reports = len(stage.told)
        await stage.clock.advance(1)
        assert 0 < len(stage.told) - reports <= 11


@pytest.mark.parametrize(("code", "expected"), [(0, "primary"), (1, "replica"), (127, "")])
async def test_a_command_that_cannot_run_gives_no_role(stage, code, expected):
    stage.engine.behave = lambda _: ContainerBehavior(answers=code)
    async with stage.daemon() as daemon:
        await daemon.complete(replace(TASK, primary=Readiness(test=("CMD", "role"))), settle=4)
        assert role(stage) == expected


async def test_a_daemon_restart_does_not_demote_the_primary(stage):
    async with stage.daemon() as daemon:
        daemon.sandbox.answers[8008] = YES
        await daemon.complete(TASK, settle=2)
    reports = len(stage.told)
    async with stage.daemon() as daemon:
        daemon.sandbox.answers[8008] = YES
        await daemon.complete(TASK, settle=2)
        assert {status.primary for _, status in stage.told[reports:]} == {True}
        daemon.sandbox.answers[8008] = NO
        await stage.clock.advance(0.6)
        assert role(stage) == "replica"


async def test_the_check_can_be_changed_and_removed_while_the_task_runs(stage):
    async with stage.daemon() as daemon:
        daemon.sandbox.answers[8008] = YES
        await daemon.complete(replace(TASK, primary=replace(TASK.primary, interval=3600 * SECOND)), settle=2)
        await daemon.step(replace(TASK, primary=Readiness(test=("TCP", "5432"))))
        assert role(stage) == "replica"
        await daemon.step(replace(TASK, primary=None))
        assert (role(stage), stage.last("t1").state) == ("", TaskState.RUNNING)


@pytest.mark.parametrize(("answer", "hook_runs"), [(YES, True), (NO, False)])
async def test_only_a_primary_runs_its_pre_stop_hook_before_the_drain(stage, answer, hook_runs):
    task = replace(TASK, pre_stop=(Hook(command=("switch-over",)),), drain_timeout=60 * SECOND)
    async with stage.daemon() as daemon:
        daemon.sandbox.answers[8008] = answer
        daemon.sandbox.connections["t1"] = 1
        await daemon.complete(task, settle=2)
        await daemon.step(replace(task, desired_state=TaskState.SHUTDOWN))
        await stage.clock.advance(6)
        assert bool(stage.engine.execs) is hook_runs
        # The check continues while the task stops.
        daemon.sandbox.answers[8008] = NO
        await stage.clock.advance(0.6)
        assert (role(stage), stage.last("t1").state) == ("replica", TaskState.RUNNING)
        daemon.sandbox.connections["t1"] = 0
        await stage.clock.advance(1)
        assert (role(stage), stage.last("t1").state) == ("", TaskState.SHUTDOWN)
