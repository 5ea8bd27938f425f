"""Lifecycle hooks: post-start hooks run before a task is RUNNING, and pre-stop hooks before its signal."""

from asyncio import Event
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.services.hooks import Hook
from shoal_common.api.states import TaskState
from testkit.fakes.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.interfaces import ExecResult
from worker.tasks.hooks import build_hook_command

WARM_UP, LEAVE = Hook(args=("warm-up",)), Hook(args=("leave",))
TASK = replace(assigned(), post_start=(WARM_UP, WARM_UP), pre_stop=(LEAVE,))


async def test_each_hook_runs_once_across_daemon_restarts(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    for task in (TASK, TASK, replace(TASK, desired_state=TaskState.SHUTDOWN)):
        async with stage.daemon() as daemon:
            await daemon.complete(task)
    assert [command for _, command in stage.engine.execs] == [("warm-up",), ("warm-up",), ("leave",)]
    assert stage.last("t1").state is TaskState.SHUTDOWN


async def test_failed_post_start_hook_fails_the_task(tmp_path: Path) -> None:
    stage = Stage(tmp_path, behave=lambda _: ContainerBehavior(answers=3))
    async with stage.daemon() as daemon:
        await daemon.complete(TASK)
    last = stage.last("t1")
    assert last.state is TaskState.FAILED
    assert last.err == "post-start hook failed: exit code 3: not yet"


async def test_hung_pre_stop_hook_delays_the_stop_by_at_most_the_grace_period(tmp_path: Path) -> None:
    stage = Stage(tmp_path, behave=lambda _: ContainerBehavior(silent=True))
    task = replace(TASK, post_start=())
    async with stage.daemon() as daemon:
        await daemon.complete(task)
        await daemon.complete(replace(task, desired_state=TaskState.SHUTDOWN), settle=4.0)
    assert stage.last("t1").state is TaskState.SHUTDOWN


@pytest.mark.parametrize(
    ("hook_code", "container_code", "is_failure"),
    [(137, 0, False), (137, 143, False), (137, 1, True), (137, 137, True), (137, None, True), (1, 0, True)],
)
async def test_hook_may_shut_its_container_down(tmp_path, hook_code, container_code, is_failure):
    stage, task = Stage(tmp_path), replace(TASK, post_start=())

    async def shut_down(container_id, _command, **_):
        if container_code is not None:
            stage.engine.exit(container_id, container_code)
        return ExecResult(exit_code=hook_code, output="")

    stage.engine.exec = shut_down
    async with stage.daemon() as daemon:
        await daemon.complete(task)
        await daemon.complete(replace(task, desired_state=TaskState.SHUTDOWN), settle=10)
    assert stage.last("t1").state is TaskState.SHUTDOWN
    assert ("hook failed" in stage.last("t1").warning) == is_failure


async def test_timeout_of_a_later_hook_is_reported(tmp_path):
    stage, task = Stage(tmp_path), replace(TASK, post_start=(), pre_stop=(WARM_UP, LEAVE))

    async def hang_on_leaving(_container_id, command, **_):
        if command == LEAVE.args:
            await Event().wait()
        return ExecResult(exit_code=0, output="")

    stage.engine.exec = hang_on_leaving
    async with stage.daemon() as daemon:
        await daemon.complete(task)
        await daemon.complete(replace(task, desired_state=TaskState.SHUTDOWN), settle=10)
    assert "timed out" in stage.last("t1").warning


def test_hook_command_is_wrapped_to_set_its_environment_and_directory() -> None:
    assert build_hook_command(Hook(args=("a", "b"))) == ("a", "b")
    assert build_hook_command(Hook(args=("a",), env=("X=1",))) == ("env", "X=1", "a")
    assert build_hook_command(Hook(args=("a",), dir="/srv"))[-2:] == ("/srv", "a")
