"""Commands inside a task: after its start, before it is RUNNING, and before its stop signal."""

from pathlib import Path

from msgspec.structs import replace

from shoal_common.api.services.hooks import Hook
from shoal_common.api.states import TaskState
from testkit.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.tasks.hooks import build_hook_command

WARM_UP, LEAVE = Hook(args=("warm-up",)), Hook(args=("leave",))
TASK = replace(assigned(), post_start=(WARM_UP, WARM_UP), pre_stop=(LEAVE,))


async def test_each_command_runs_once_though_the_daemon_restarts(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    for task in (TASK, TASK, replace(TASK, desired_state=TaskState.SHUTDOWN)):
        async with stage.daemon() as daemon:
            await daemon.complete(task)
    assert [command for _, command in stage.engine.execs] == [("warm-up",), ("warm-up",), ("leave",)]
    assert stage.last("t1").state is TaskState.SHUTDOWN


async def test_a_task_whose_command_after_the_start_fails_never_runs(tmp_path: Path) -> None:
    stage = Stage(tmp_path, behave=lambda _: ContainerBehavior(answers=3))
    async with stage.daemon() as daemon:
        await daemon.complete(TASK)
    last = stage.last("t1")
    assert last.state is TaskState.FAILED
    assert last.err == "post-start hook failed: exit code 3: not yet"


async def test_a_command_that_hangs_delays_the_stop_by_the_grace_period_at_most(tmp_path: Path) -> None:
    stage = Stage(tmp_path, behave=lambda _: ContainerBehavior(silent=True))
    task = replace(TASK, post_start=())
    async with stage.daemon() as daemon:
        await daemon.complete(task)
        await daemon.complete(replace(task, desired_state=TaskState.SHUTDOWN), settle=4.0)
    assert stage.last("t1").state is TaskState.SHUTDOWN


def test_variables_and_a_folder_need_a_shell_in_the_container() -> None:
    assert build_hook_command(Hook(args=("a", "b"))) == ("a", "b")
    assert build_hook_command(Hook(args=("a",), env=("X=1",))) == ("env", "X=1", "a")
    assert build_hook_command(Hook(args=("a",), dir="/srv"))[-2:] == ("/srv", "a")
