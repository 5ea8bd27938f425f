"""Shims are there before tasks need them, and what cannot be made leaves nothing behind."""

from itertools import count as numbers
from pathlib import Path
from typing import Any

import pytest

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from tests.unit.worker.engines.containerd.memory_containerd import MemoryContainerd
from worker.engines.containerd.messages import CREATE_CONTAINER, CREATE_TASK, Container, Method
from worker.engines.containerd.orphans import OrphanReaper
from worker.engines.containerd.run_records import RunRecordStore
from worker.engines.containerd.shims import ShimPool
from worker.engines.containerd.tasks import TaskService
from worker.interfaces import EngineError


def shims_in(
    folder: Path, containerd: MemoryContainerd, runs: RunRecordStore, clock: ManualClock, *, count: int = 1
) -> ShimPool:
    ids = numbers()
    tasks = TaskService(containerd.link, runs, OrphanReaper(folder / "runc", "test"), clock)
    return ShimPool(tasks, folder / "shims", clock, max_shims=count, generate_id=lambda: f"keeper{next(ids)}")


@pytest.mark.parametrize("refused", [CREATE_CONTAINER, CREATE_TASK])
async def test_a_keeper_that_cannot_be_made_leaves_nothing(tmp_path: Path, refused: Method[Any, Any]) -> None:
    containerd, runs = MemoryContainerd(), RunRecordStore(tmp_path / "runs")
    shims = shims_in(tmp_path, containerd, runs, ManualClock())
    containerd.refuses = {refused}
    for _ in range(3):  # for each caller that waits for it
        with pytest.raises(EngineError):
            await shims.fill()
    assert (containerd.containers, containerd.list_sandbox_ids, containerd.tasks, runs.list_containers()) == (
        {},
        set(),
        {},
        frozenset(),
    )
    containerd.refuses = set()
    await shims.fill()
    assert [*containerd.containers] == ["keeper3"]


async def test_a_disk_without_room_is_tried_again(tmp_path: Path) -> None:
    containerd, clock = MemoryContainerd(), ManualClock()
    (tmp_path / "shims").touch()  # no folder can be made there
    shims = shims_in(tmp_path, containerd, RunRecordStore(tmp_path / "runs"), clock)
    async with background(shims.run):
        await clock.advance(1)
        (tmp_path / "shims").unlink()
        await clock.advance(1)
        await shims.fill()  # done already, or about to be
        assert len(containerd.tasks) == 1


async def test_another_containerd_has_shims_of_its_own_and_old_ones_end_with_their_tasks(
    tmp_path: Path,
) -> None:
    containerd = MemoryContainerd()
    shims = shims_in(tmp_path, containerd, RunRecordStore(tmp_path / "runs"), ManualClock())
    old = await shims.choose()
    containerd.containers["web"] = Container(id="web", sandbox=old)
    containerd.release = "2.2"
    await shims.adopt()
    assert (await shims.choose() != old, shims.is_placeholder(old)) == (True, True)
    await shims.prune()
    assert old in containerd.tasks
    del containerd.containers["web"]
    await shims.prune()
    assert (old in containerd.tasks, shims.is_placeholder(old), len(containerd.tasks)) == (False, False, 1)


async def test_a_node_that_shares_no_shims_any_more_has_none_to_share(tmp_path: Path) -> None:
    containerd, runs = MemoryContainerd(), RunRecordStore(tmp_path / "runs")
    await shims_in(tmp_path, containerd, runs, ManualClock()).fill()
    await shims_in(tmp_path, containerd, runs, ManualClock(), count=0).adopt()
    assert containerd.tasks == {}
