"""How a container ended is known, even if other things happen at that moment, and nothing of one that was
removed comes back.
"""

from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from shoal_common.aio.clock import ManualClock
from testkit.assertions import raises_code
from tests.unit.worker.engines.containerd.memory_containerd import MemoryContainerd
from worker.engines.containerd.exit_handler import ExitHandler
from worker.engines.containerd.orphans import OrphanReaper
from worker.engines.containerd.run_records import RunRecord, RunRecordStore
from worker.engines.containerd.tasks import TaskService
from worker.interfaces import EngineError

RUN = RunRecord(pid=1, started_at="2026-01-01T12:00:00Z")


async def nothing(_: str) -> None:
    pass


def endings(
    tmp_path: Path, runs: RunRecordStore, *, end_log: Callable[[str], Awaitable[None]] = nothing
) -> ExitHandler:
    tasks = TaskService(MemoryContainerd().link, runs, OrphanReaper(tmp_path / "runc", "test"), ManualClock())
    logs, networks = SimpleNamespace(finish=end_log, remove=nothing), SimpleNamespace(release=nothing)
    return ExitHandler(
        tasks,
        runs,
        cast("Any", logs),
        cast("Any", networks),
        cast("Any", SimpleNamespace(unmount_unused=lambda: None)),
    )


async def test_one_that_is_removed_while_it_ends_stays_removed(tmp_path: Path) -> None:
    async def remove_once(container_id: str) -> None:
        if runs.read(container_id) is not None:
            await ending.remove(container_id)

    runs = RunRecordStore(tmp_path / "containers")
    runs.record_start("c1", RUN)
    ending = endings(tmp_path, runs, end_log=remove_once)
    await ending.finalize("c1", 3, cgroup_parent="/shoal")
    assert runs.list_containers() == frozenset()


async def test_a_full_disk_hides_no_exit_code_and_starts_nothing(tmp_path: Path) -> None:
    runs = RunRecordStore(tmp_path / "containers")
    runs.record_start("c1", RUN)
    (runs.container_dir("c1") / "run.json.new").mkdir()  # nothing can be written there
    await endings(tmp_path, runs).finalize("c1", 3, cgroup_parent="/shoal")
    assert runs.read("c1") == RunRecord(pid=1, started_at=RUN.started_at, exit_code=3, settled=True)
    with raises_code(EngineError, "state_write_failed", container="c1"):
        runs.record_start("c1", RUN)
    runs.remove("c1")
    assert runs.read("c1") is None
