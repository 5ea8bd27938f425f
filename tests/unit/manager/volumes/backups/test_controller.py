"""The leader's loop: what fails is tried again where that helps, one node's work at a time, and the store has
the result.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.store.store import Store
from manager.volumes.backups.controller import BACKUP_RETRY_DELAY, LOAD_RETRY_TIMEOUT, BackupController
from manager.volumes.freezes import RecentFreezes
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.commands import BackUpVolume, Command, RestoreVolume, StopVolumeJob
from shoal_common.api.errors import FailedPrecondition, ShoalError, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task, Volume
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.states import TaskState
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.volume_backups import BACKUP_DAMAGED, BackupProgress
from shoal_common.api.storage.volume_transfer import VolumeInfo
from shoal_common.api.storage.volumes import RestorePhase, VolumeBackup
from testkit.assertions import mentions
from testkit.fakes.memory_proposer import MemoryProposer
from tests.unit.manager.volumes.backups.test_restores import DUMP, Restoring

MADE = BackupProgress(ended=True, backup=VolumeBackup(id="b1", size=10))
NONE = Extensions()
REFUSED = BackupProgress(ended=True, error="wrong password", code="invalid_password")


class Rig:
    """A leader, and nodes that do what `answers` says; without an answer they go on and on."""

    def __init__(self) -> None:
        self.clock, self.store, self._ids = ManualClock(), Store(), count(1)
        self.proposer = MemoryProposer(self.store, self.clock)
        self.orders: list[tuple[str, str]] = []
        self.answers: list[BackupProgress | ShoalError] = []

    async def found(self, *volumes: str, extensions: Extensions = NONE) -> Rig:
        """Take over the state of a database that runs."""
        world = Restoring(*volumes, is_dump=extensions == DUMP)
        world.update(world.now.services["s1"].spec, extensions=extensions)
        snapshot = world.now
        known = (
            snapshot.cluster,
            *snapshot.nodes.values(),
            *snapshot.secrets.values(),
            *snapshot.services.values(),
            *snapshot.volumes.values(),
        )
        await self.proposer.propose([Put(object=replace(one, version=0)) for one in known if one is not None])
        template = self.store.snapshot.services["s1"].template_version
        await self.proposer.propose(
            [
                Put(object=replace(one, version=0, template_version=template))
                for one in snapshot.tasks.values()
            ]
        )
        return self

    async def ask(self, command: Command) -> None:
        await self.proposer.propose(admit(self.store.snapshot, command).changes)
        await self.clock.advance(0)

    @property
    def volume(self) -> Volume:
        return self.store.snapshot.volumes["data"]

    @property
    def task(self) -> Task:
        return max(self.store.snapshot.tasks.values(), key=lambda task: task.id)

    @asynccontextmanager
    async def led(self) -> AsyncIterator[None]:
        keeper = BackupController(
            self.store,
            self.proposer,
            self,
            self.clock,
            term=1,
            recent_freezes=RecentFreezes(self.clock),
            generate_id=lambda: f"j{next(self._ids)}",
        )
        async with background(keeper.run):
            await self.clock.advance(0)
            yield

    # -- nodes -----------------------------------------------------------------------------------------------
    async def inspect(self, node_id: Id, request: ops.VolumeRequest) -> VolumeInfo:
        self.orders.append((type(request), request.name))
        return VolumeInfo(free=1000, is_empty=True)

    async def execute(self, node_id: Id, request: ops.VolumeRequest) -> None:
        self.orders.append((type(request), getattr(request, "keep", "") or request.name))

    async def execute_with_progress(
        self, node_id: Id, request: ops.VolumeRequest, on_progress: Callable[[BackupProgress], None]
    ) -> BackupProgress:
        self.orders.append((type(request), request.name))
        on_progress(BackupProgress(done=3, size=10))
        while not self.answers:
            await self.clock.sleep(1)
        answer = self.answers.pop(0)
        if isinstance(answer, ShoalError):
            raise answer
        return answer


async def test_a_backup_by_schedule_is_tried_three_times_and_then_reported() -> None:
    rig = await Rig().found(extensions=Extensions(backup_schedule="@every 1h"))
    async with rig.led():
        rig.answers = [REFUSED] * 3
        await rig.clock.advance(1)
        rig.clock.set_wall(rig.clock.wall() + 3601 * 10**9)
        await rig.clock.advance(3 * BACKUP_RETRY_DELAY + 10)
        assert rig.orders == [(ops.BackUp, "data")] * 3
        assert rig.volume.backup_result is not None
        assert rig.volume.backup_result.error.endswith("wrong password")
        assert rig.volume.backup_result.code == "invalid_password"


async def test_a_backup_by_schedule_goes_on_until_its_node_answers() -> None:
    rig = await Rig().found(extensions=Extensions(backup_schedule="@every 1h"))
    async with rig.led():
        rig.answers = [Unavailable("no answer")] * 9
        await rig.clock.advance(1)
        rig.clock.set_wall(rig.clock.wall() + 3601 * 10**9)
        await rig.clock.advance(10 * (BACKUP_RETRY_DELAY + 1))
        assert (rig.answers, rig.volume.backup_result) == ([], None)
        rig.answers = [MADE]
        await rig.clock.advance(BACKUP_RETRY_DELAY + 1)
        assert rig.volume.backup is not None


async def test_a_user_gets_the_reason_at_once_but_a_silent_node_is_asked_again() -> None:
    rig = await Rig().found(extensions=Extensions(backup_keep="10 7d 4w 12m"))
    async with rig.led():
        rig.answers = [REFUSED]
        await rig.ask(BackUpVolume(request_id="a", name="data"))
        await rig.clock.advance(1)
        assert rig.volume.backup_result is not None
        assert rig.orders == [(ops.BackUp, "data")]
        rig.answers = [Unavailable("no answer"), MADE]
        await rig.ask(BackUpVolume(request_id="b", name="data"))
        await rig.clock.advance(BACKUP_RETRY_DELAY + 1)
        assert rig.volume.backup == replace(VolumeBackup(id="b1", size=10), repository="/backup")
        assert rig.orders[1:] == [(ops.BackUp, "data")] * 2 + [(ops.PruneBackups, "10 7d 4w 12m")]


async def test_the_first_backup_makes_the_repository_alone() -> None:
    rig = await Rig().found("data", "conf")
    async with rig.led():
        await rig.ask(BackUpVolume(request_id="a", name="data"))
        await rig.ask(BackUpVolume(request_id="b", name="conf"))
        await rig.clock.advance(20)
        assert rig.orders == [(ops.BackUp, "data")]
        assert rig.volume.backup_run is not None
        assert (rig.volume.backup_run.done, rig.volume.backup_run.size) == (3, 10)
        rig.answers = [MADE]
        await rig.clock.advance(5)
        assert rig.orders[-1] == (ops.BackUp, "conf")
        await rig.ask(StopVolumeJob(request_id="c", name="conf"))
        await rig.clock.advance(5)
        assert rig.store.snapshot.volumes["conf"].backup_run is None


@pytest.mark.parametrize(
    "last",
    [
        BackupProgress(done=5, ended=True, error="no space"),
        BackupProgress(ended=True, error="any message", code="command_not_executable"),
        BackupProgress(ended=True, error="any message", code="dump_not_read"),
    ],
    ids=[
        "read in part",
        "no such program",
        "reads nothing",
    ],
)
async def test_a_dump_waits_for_a_program_that_does_not_listen_and_for_nothing_else(
    last: BackupProgress,
) -> None:
    rig = await Rig().found(extensions=DUMP)
    home, first = rig.volume.primary_node, rig.task
    async with rig.led():
        backup = VolumeBackup(id="b1", size=10, is_dump=True)
        rig.answers = [MADE]
        await rig.ask(RestoreVolume(request_id="r", name="data", target=home, backups={"data": backup}))
        await rig.clock.advance(1)
        await rig.proposer.propose([TaskChange(id=first.id, status=TaskStatus(state=TaskState.SHUTDOWN))])
        await rig.clock.advance(2)
        running = TaskStatus(state=TaskState.RUNNING, ready=True)
        await rig.proposer.propose([Put(object=replace(first, id="t9999", version=0, status=running))])
        rig.answers = [BackupProgress(ended=True, error="connection refused")] * 3
        await rig.clock.advance(5)
        assert rig.orders == [
            (ops.Inspect, "data"),
            (ops.StageRestore, "data"),
            (ops.Clear, "data"),
            *[(ops.Restore, "data")] * 4,
        ]
        rig.answers = [last]
        await rig.clock.advance(LOAD_RETRY_TIMEOUT)
        assert rig.volume.restore is not None, "the task has to stop first"
        await rig.proposer.propose([TaskChange(id="t9999", status=TaskStatus(state=TaskState.FAILED))])
        await rig.clock.advance(2)
        assert rig.orders[-2:] == [(ops.Restore, "data"), (ops.UndoRestore, "data")]
        assert (rig.volume.restore, rig.volume.restore_result and rig.volume.restore_result.error) == (
            None,
            f"node {home}: {last.error}",
        )


@pytest.mark.parametrize("fails", [False, True])
async def test_a_volume_that_is_gone_from_its_home_comes_back_whole_or_not_at_all(*, fails: bool) -> None:
    rig = await Rig().found()
    await rig.proposer.propose([Put(object=replace(rig.volume, missing_since=1), base=rig.volume.version)])
    async with rig.led():
        backups = {"data": VolumeBackup(id="b1", size=10)}
        await rig.ask(
            RestoreVolume(request_id="r", name="data", target=rig.volume.primary_node, backups=backups)
        )
        await rig.clock.advance(1)
        assert rig.orders == [], "a task could start with the volume that the node makes"
        rig.answers = [REFUSED] * 3 if fails else [MADE]
        await rig.proposer.propose(
            [TaskChange(id=rig.task.id, status=TaskStatus(state=TaskState.REJECTED, err="it is missing"))]
        )
        await rig.clock.advance(30)
        assert rig.volume.restore is None
        assert bool(rig.volume.missing_since) == fails
        filled = [(ops.Prepare, "data"), (ops.Restore, "data")]
        undone = [
            (ops.Prepare, "data"),
            (ops.UndoRestore, "data"),
            (ops.Inspect, "data"),
            (ops.Remove, "data"),
        ]
        assert rig.orders == (filled * 3 + undone if fails else filled)


@pytest.mark.parametrize("error", [Unavailable, FailedPrecondition])
async def test_retention_failure_is_recorded_unless_the_node_was_unavailable(error):
    class FailingRig(Rig):
        async def execute(self, node_id, request):
            await super().execute(node_id, request)
            raise error("cannot remove backups")

    rig = await FailingRig().found(extensions=Extensions(backup_keep="3"))
    async with rig.led():
        rig.answers = [MADE]
        await rig.ask(BackUpVolume(request_id="b", name="data"))
        await rig.clock.advance(1)
        assert len(rig.orders) == 2
        assert (rig.volume.retention_failure is None) == (error is Unavailable)


DAMAGED = BackupProgress(ended=True, error="cannot read 1 file (a)", code=BACKUP_DAMAGED)


async def test_damaged_backup_stops_no_task_and_is_read_once():
    rig = await Rig().found()
    task, backups = rig.task, {"data": VolumeBackup(id="b1", size=10)}
    async with rig.led():
        await rig.ask(RestoreVolume(request_id="r", name="data", target=task.node_id, backups=backups))
        await rig.clock.advance(600)
        assert rig.volume.restore.phase is RestorePhase.FILLING
        rig.answers = [DAMAGED]
        await rig.clock.advance(5)
    assert mentions(rig.volume.restore_result.error, "(a)", "--skip-damaged", "--backup ID")
    assert rig.orders == [(ops.Inspect, "data"), (ops.StageRestore, "data"), (ops.DiscardPrevious, "data")]
    assert rig.task == task


async def test_failed_restore_on_another_node_leaves_no_copy():
    rig = await Rig().found()
    other = next(node for node in sorted(rig.store.snapshot.nodes) if node != rig.volume.primary_node)
    async with rig.led():
        rig.answers = [DAMAGED]
        await rig.ask(
            RestoreVolume(request_id="r", name="data", target=other, backups={"data": VolumeBackup(id="b1")})
        )
        await rig.clock.advance(5)
    assert rig.volume.restore_result.error
    assert (ops.Remove, "data") in rig.orders
    assert rig.volume.stale_copies == ()


async def test_retention_that_waits_for_a_lock_delays_no_backup():
    class LockedRig(Rig):
        async def execute(self, node_id, request):
            await super().execute(node_id, request)
            await self.clock.sleep(3600)

    rig = await LockedRig().found(extensions=Extensions(backup_keep="3"))
    async with rig.led():
        for request_id in "abc":
            rig.answers = [MADE]
            await rig.ask(BackUpVolume(request_id=request_id, name="data"))
            await rig.clock.advance(1)
            assert rig.volume.backup_result.id == request_id
    assert rig.orders.count((ops.PruneBackups, "3")) == 1


async def test_other_backups_are_read_before_the_tasks_stop_for_a_missing_volume():
    rig = await Rig().found("data", "logs")
    await rig.proposer.propose([Put(object=replace(rig.volume, missing_since=1), base=rig.volume.version)])
    async with rig.led():
        backups = dict.fromkeys(("data", "logs"), VolumeBackup(id="b1", size=10))
        await rig.ask(
            RestoreVolume(request_id="r", name="data", target=rig.volume.primary_node, backups=backups)
        )
        await rig.clock.advance(1)
        assert (rig.orders, rig.task.is_desired) == (
            [(ops.Inspect, "logs"), (ops.StageRestore, "logs")],
            True,
        )
        rig.answers = [MADE]
        await rig.clock.advance(5)
        assert rig.volume.restore.phase is RestorePhase.HOLDING
