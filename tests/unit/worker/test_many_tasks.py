"""Many tasks at a time on one node, on fakes."""

from pathlib import Path

import pytest

from testkit.fakes.memory_engine import MemoryEngine
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.interfaces import ContainerPlan


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path)


async def test_a_hundred_tasks_come_and_go(stage: Stage) -> None:
    tasks = [assigned(f"t{number}", slot=number + 1) for number in range(100)]
    async with stage.daemon() as daemon:
        await daemon.complete(*tasks, settle=5)
        assert {stage.states(task.id)[-1] for task in tasks} == {"running"}
        await daemon.complete(settle=60)
        assert daemon.worker.live_tasks == ()
    assert await stage.engine.list({}) == []


class SlowEngine(MemoryEngine):
    """Takes a moment for each container that it makes."""

    async def create(self, plan: ContainerPlan) -> str:
        await self._clock.sleep(0.1)
        return await super().create(plan)


async def test_the_first_tasks_run_while_the_last_are_made(stage: Stage) -> None:
    stage.engine = SlowEngine(stage.clock, images=["app"])
    async with stage.daemon() as daemon:
        await daemon.complete(*(assigned(f"t{number}") for number in range(20)))
    verbs = [call.split()[0] for call in stage.engine.calls]
    assert verbs.index("start") < verbs.index("create", 10)
