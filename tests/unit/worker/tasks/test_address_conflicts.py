"""A task doesn't start while something else on the LAN has its address."""

from pathlib import Path

from msgspec.structs import replace

from shoal_common.api.states import TaskState
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage


async def test_task_waits_with_the_reason_and_then_starts(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    async with stage.daemon() as daemon:
        daemon.sandbox.conflicts["t1"] = "a printer has it"
        await daemon.complete(assigned())
        await daemon.step(settle=30)
        assert (stage.last("t1").state, stage.last("t1").err) == (TaskState.STARTING, "a printer has it")
        assert "attach t1" not in daemon.sandbox.calls
        daemon.sandbox.conflicts.clear()
        await daemon.step(settle=2)
        assert (stage.last("t1").state, stage.last("t1").err) == (TaskState.RUNNING, "")


async def test_waiting_task_can_be_stopped(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    async with stage.daemon() as daemon:
        daemon.sandbox.conflicts["t1"] = "a printer has it"
        await daemon.complete(assigned())
        await daemon.step(replace(assigned(), desired_state=TaskState.SHUTDOWN), settle=3)
        assert stage.last("t1").state is TaskState.SHUTDOWN
