"""A task waits while the mount that held one of its writable host paths is absent."""

import pytest
from msgspec.structs import replace

from shoal_common.api.assignment import WatchedDirectory
from shoal_common.api.reports import MountWait
from shoal_common.api.specs import ContainerSpec, DriverConfig, Mount, VolumeOptions
from shoal_common.api.states import TaskState
from testkit.fakes.memory_mounts import MemoryMounts
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage

PATH = "/mnt/disk/db"
BOUND = {"type": "none", "o": "bind", "device": PATH}
BIND = Mount(type="bind", source=PATH, target="/data")
VOLUME = Mount(type="volume", source="data", target="/data")
MOUNTS = {
    "bind": BIND,
    "bound": replace(VOLUME, volume_options=VolumeOptions(driver_config=DriverConfig(options=BOUND))),
    "external": replace(VOLUME, source="external"),
}


@pytest.fixture
def stage(tmp_path):
    stage = Stage(tmp_path)
    stage.host_mounts = MemoryMounts(absent=["/mnt/disk"])
    stage.engine.volumes["external"] = BOUND
    return stage


def task_with(mount):
    return assigned(spec=ContainerSpec(image="app", mounts=(mount,)))


@pytest.mark.parametrize("kind", MOUNTS)
async def test_a_task_gets_no_container_until_the_mount_is_back(stage, kind):
    async with stage.daemon() as daemon:
        await daemon.complete(task_with(MOUNTS[kind]), settle=10)
        status = stage.last("t1")
        assert (status.state, status.container) == (TaskState.PREPARING, None)
        assert status.mount_wait == MountWait(path=PATH, absent="/mnt/disk")
        stage.host_mounts.absent.clear()
        await stage.clock.advance(2)
    status = stage.last("t1")
    assert (status.state, status.mount_wait, status.err) == (TaskState.RUNNING, None, "")
    assert stage.host_mounts.remembered == {PATH}


async def test_a_container_that_was_prepared_before_the_mount_vanished_is_not_started(stage):
    stage.host_mounts.absent.clear()
    task = task_with(BIND)
    async with stage.daemon() as daemon:
        await daemon.complete(replace(task, desired_state=TaskState.READY))
        stage.host_mounts.absent.add("/mnt/disk")
        await daemon.step(task, settle=10)
        assert stage.last("t1").mount_wait is not None
        assert not daemon.worker.get_started_container_id("t1")
        await daemon.step(replace(task, desired_state=TaskState.SHUTDOWN))
    assert (stage.last("t1").state, stage.last("t1").mount_wait) == (TaskState.SHUTDOWN, None)


async def test_a_read_only_path_does_not_wait(stage):
    async with stage.daemon() as daemon:
        await daemon.complete(task_with(replace(BIND, read_only=True)))
    assert stage.last("t1").state is TaskState.RUNNING


async def test_a_filesystem_that_hangs_is_reported(stage):
    stage.host_mounts.hangs = True
    async with stage.daemon() as daemon:
        await daemon.complete(task_with(BIND), settle=7)
    assert stage.last("t1").mount_wait == MountWait(path=PATH)


async def test_the_mount_of_a_task_that_an_earlier_version_started_is_remembered(stage):
    stage.host_mounts = None
    async with stage.daemon() as daemon:
        await daemon.complete(task_with(BIND))
    stage.host_mounts = MemoryMounts()
    async with stage.daemon() as daemon:
        await daemon.complete(task_with(BIND))
    assert stage.host_mounts.remembered == {PATH}


async def test_a_task_waits_for_the_share_of_its_predecessor_and_passes_it_on(stage):
    stage.host_mounts.absent.clear()
    shares = {PATH: "/mnt/disk"}
    async with stage.daemon() as daemon:
        await daemon.complete(replace(task_with(BIND), expected_shares=shares), settle=10)
        assert stage.last("t1").mount_wait == MountWait(path=PATH, absent="/mnt/disk")
        assert stage.last("t1").shares == shares
        stage.host_mounts.shares.add("/mnt")
        await stage.clock.advance(2)
    assert (stage.last("t1").state, stage.last("t1").shares) == (TaskState.RUNNING, {PATH: "/mnt"})


@pytest.mark.parametrize(("shares", "state"), [(set(), TaskState.RUNNING), ({"/mnt"}, TaskState.REJECTED)])
async def test_a_path_that_another_server_uses_must_be_on_a_local_filesystem(stage, shares, state):
    stage.host_mounts.absent.clear()
    stage.host_mounts.shares = shares
    async with stage.daemon() as daemon:
        await daemon.complete(replace(task_with(BIND), contested_paths=(PATH,)))
    assert (stage.last("t1").state, {*stage.last("t1").shares.values()}) == (state, shares)


@pytest.mark.parametrize("only_warns", [False, True])
async def test_a_task_does_not_start_without_the_files_that_its_replica_left_elsewhere(stage, only_warns):
    stage.host_mounts.absent.clear()
    watched = {PATH: WatchedDirectory(filled_on="w1", only_warns=only_warns)}
    async with stage.daemon() as daemon:
        await daemon.complete(replace(task_with(BIND), watched_directories=watched), settle=10)
        status = stage.last("t1")
        assert (status.state is TaskState.RUNNING) == only_warns
        assert "has files on w1" in (status.warning if only_warns else status.err)
        stage.host_mounts.filled.add(PATH)
        await stage.clock.advance(6)
        assert (stage.last("t1").state, stage.last("t1").filled_mounts) == (TaskState.RUNNING, (PATH,))


async def test_a_task_that_stops_reports_its_last_files(stage):
    stage.host_mounts.absent.clear()
    task = replace(task_with(BIND), watched_directories={PATH: WatchedDirectory()})
    async with stage.daemon() as daemon:
        await daemon.complete(task)
        stage.host_mounts.filled.add(PATH)
        await daemon.step(replace(task, desired_state=TaskState.SHUTDOWN))
    assert (stage.last("t1").state, stage.last("t1").filled_mounts) == (TaskState.SHUTDOWN, (PATH,))
