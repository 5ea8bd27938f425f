"""A restore deletes the files that it replaces only after they are saved, or on request."""

import pytest
from msgspec.structs import replace

from manager.volumes.moves.plan import STALE_COPY_RETENTION, find_expired_copies
from node_agent.docker_api.resources.storage.volume_backups import check_overwrites_no_copy
from shoal_common.api.changes import TaskChange
from shoal_common.api.commands import RestoreVolume
from shoal_common.api.errors import Conflict, Unavailable
from shoal_common.api.reports import TaskStatus
from shoal_common.api.states import TaskState
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.volume_backups import BackupProgress
from shoal_common.api.storage.volume_transfer import VolumeInfo
from shoal_common.api.storage.volumes import PreviousFiles, StaleCopy, VolumeBackup
from testkit.assertions import raises_code
from tests.unit.manager.volumes.backups.test_controller import Rig

SIZE = 10


class Disk(Rig):
    """A node whose disk holds `capacity` sets of files, and a repository."""

    def __init__(self, *, is_mount_point=False, capacity=9):
        super().__init__()
        self.is_mount_point, self.capacity = is_mount_point, capacity
        self.data, self.previous, self.repository = "tuesday", {}, {"b1": "monday"}
        self.failing, self.lost_responses = (), []

    async def inspect(self, node_id, request):
        return VolumeInfo(
            free=(self.capacity - 1 - len(self.previous)) * SIZE,
            is_mount_point=self.is_mount_point,
            previous_sizes=dict.fromkeys(self.previous, SIZE),
        )

    async def execute(self, node_id, request):
        await self.execute_with_progress(node_id, request, None)

    async def execute_with_progress(self, node_id, request, on_progress):
        self.orders.append(type(request))
        if isinstance(request, self.failing):
            return BackupProgress(ended=True, error="the repository is full")
        backup = None
        match request:
            case ops.Restore() | ops.RestorePrevious():
                if request.restore:
                    self.previous.setdefault(request.restore, self.data)
                is_on_disk = isinstance(request, ops.RestorePrevious)
                self.data = (
                    self.previous.pop(request.previous) if is_on_disk else self.repository[request.backup]
                )
            case ops.UndoRestore():
                self.data = self.previous.pop(request.restore, self.data)
            case ops.Clear():
                self.data = ""
            case ops.SavePrevious():
                backup = VolumeBackup(id=f"saved{len(self.orders)}", size=SIZE)
                self.repository[backup.id] = self.previous[request.restore]
            case ops.DiscardPrevious():
                self.previous.pop(request.restore, None)
            case ops.RemoveBackup():
                del self.repository[request.backup]
        if self.lost_responses and isinstance(request, self.lost_responses[0]):
            del self.lost_responses[0]
            raise Unavailable("no response")
        return BackupProgress(ended=True, backup=backup)

    async def restore(self, restore_id, backup_id="b1", **options):
        """Run a restore to its end, and return its error."""
        backups = {"data": VolumeBackup(id=backup_id, size=SIZE if backup_id == "b1" else 0)}
        target = self.volume.primary_node
        await self.ask(
            RestoreVolume(request_id=restore_id, name="data", target=target, backups=backups, **options)
        )
        await self.clock.advance(1)
        if self.volume.restore is not None and not self.task.state.is_terminal:
            await self.proposer.propose(
                [TaskChange(id=self.task.id, status=TaskStatus(state=TaskState.SHUTDOWN))]
            )
        await self.clock.advance(30)
        assert self.volume.restore is None
        return self.volume.restore_result.error


@pytest.mark.parametrize("lost", [[], [ops.Restore], [ops.SavePrevious], [ops.DiscardPrevious]])
async def test_files_of_a_mount_point_are_in_the_repository_for_a_day(lost):
    rig = await Disk(is_mount_point=True).found()
    rig.lost_responses = [*lost]
    async with rig.led():
        assert not await rig.restore("r1")
        assert (rig.data, rig.previous) == ("monday", {})
        assert not await rig.restore("r2", "former")
        assert (rig.data, rig.previous) == ("tuesday", {})
        saved = {files.backup.id for files in rig.volume.previous_files}
        rig.clock.set_wall(rig.clock.wall() + STALE_COPY_RETENTION)
        await rig.clock.advance(30)
        assert (rig.volume.previous_files, saved & rig.repository.keys()) == ((), set())


@pytest.mark.parametrize("failing", [ops.OpenRepository, ops.SavePrevious])
async def test_restore_that_cannot_save_them_fails_unless_the_user_gives_them_up(failing):
    rig = await Disk(is_mount_point=True).found()
    rig.failing = failing
    async with rig.led():
        assert "--no-undo" in await rig.restore("r1")
        assert (rig.data, rig.volume.previous_files) == ("tuesday", ())
        assert rig.task.state.is_terminal == (failing is ops.SavePrevious)
        assert not await rig.restore("r2", no_undo=True)
        assert (rig.data, rig.previous, rig.volume.previous_files) == ("monday", {}, ())


async def test_failure_after_their_deletion_brings_them_back():
    rig = await Disk(is_mount_point=True).found()
    rig.lost_responses = [ops.DiscardPrevious]
    original = rig.execute_with_progress

    async def fail_second_read(node_id, request, on_progress):
        if isinstance(request, ops.Restore) and request.backup == "b1" and not rig.lost_responses:
            return BackupProgress(ended=True, error="cannot read the backup")
        return await original(node_id, request, on_progress)

    rig.execute_with_progress = fail_second_read
    async with rig.led():
        assert await rig.restore("r1")
        assert (rig.data, rig.previous, rig.repository) == ("tuesday", {}, {"b1": "monday"})


async def test_files_whose_space_is_needed_move_to_the_repository():
    rig = await Disk(capacity=2).found()
    async with rig.led():
        assert not await rig.restore("r1")
        assert ops.SavePrevious not in rig.orders
        rig.data, rig.failing = "wednesday", ops.SavePrevious
        assert "--no-undo" in await rig.restore("r2")
        assert (rig.data, rig.previous) == ("wednesday", {"r1": "tuesday"})
        rig.failing = ()
        assert not await rig.restore("r3")
        for restore_id, backup_id, expected in (
            ("r4", "former-r1", "tuesday"),
            ("r5", "former-r3", "wednesday"),
        ):
            assert not await rig.restore(restore_id, backup_id)
            assert rig.data == expected


async def test_no_files_are_given_up_for_a_backup_that_would_not_fit_anyway():
    rig = await Disk(capacity=2).found()
    async with rig.led():
        assert not await rig.restore("r1")
        rig.capacity = 1
        assert "disk space" in await rig.restore("r2", no_undo=True)
        assert rig.previous == {"r1": "tuesday"}


async def test_undo_without_its_files_stops_no_task():
    rig = await Disk().found()
    async with rig.led():
        assert not await rig.restore("r1")
        rig.previous, rig.orders = {}, []
        assert await rig.restore("r2", "former")
        assert rig.orders == []


async def test_stale_copy_is_overwritten_only_on_request_and_outlasts_the_files_beside_it():
    rig = await Disk().found()
    snapshot = rig.store.snapshot
    other = next(node for node in sorted(snapshot.nodes) if node != rig.volume.primary_node)

    def with_fields(**fields):
        volume = replace(rig.volume, stale_copies=(StaleCopy(node_id=other, since=5, until=9),), **fields)
        return replace(snapshot, volumes=snapshot.volumes.set("data", volume))

    with raises_code(Conflict, "confirm_overwrite_copy"):
        check_overwrites_no_copy(with_fields(), ["data"], other)
    assert [*find_expired_copies(with_fields(), 10)]
    assert not [*find_expired_copies(with_fields(previous_files=(PreviousFiles(id="r", node_id=other),)), 10)]
