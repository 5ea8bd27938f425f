"""A volume that exists with other options than its service asks for is used as it is, and the task says
so.
"""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.specs import ContainerSpec, DriverConfig, Mount, VolumeOptions
from shoal_common.api.states import TaskState
from shoal_common.api.storage.volume_options import describe_option_diff
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage


@pytest.mark.parametrize(
    ("has", "wanted", "said"),
    [
        (
            {"device": "/srv/v1", "o": "bind", "type": "none"},
            {"device": "/srv/v2", "o": "bind"},
            "with device=/srv/v1 instead of device=/srv/v2",
        ),
        ({"device": "/srv", "o": "rw,bind", "type": "none"}, {"device": "/srv", "o": "bind,rw"}, ""),
        ({}, {"device": "/srv"}, "without device=/srv"),
        ({"type": "nfs", "o": "addr=a,ro"}, {"type": "nfs", "o": "addr=a"}, "with additional options o=ro"),
        (
            {"o": "username=u,password=one"},
            {"o": "username=u,password=two"},
            "with o=password=... instead of o=password=...",
        ),
    ],
)
def test_options_differ_by_what_they_mean_and_secrets_are_not_shown(
    has: dict[str, str], wanted: dict[str, str], said: str
) -> None:
    assert describe_option_diff(has, wanted) == said


async def test_a_task_runs_on_the_volume_that_there_is_and_says_so(tmp_path: Path) -> None:
    driver = DriverConfig(options={"type": "none", "o": "bind", "device": "/srv/v2"})
    mounts = (
        Mount(
            type="volume", source="data", target="/data", volume_options=VolumeOptions(driver_config=driver)
        ),
    )
    task = assigned(spec=ContainerSpec(image="app", mounts=mounts))
    stage = Stage(tmp_path)
    stage.engine.volumes["data"] = {"type": "none", "o": "bind", "device": "/srv/v1"}
    async with stage.daemon() as daemon:
        await daemon.complete(task)
    status = stage.last("t1")
    assert status.state is TaskState.RUNNING
    assert status.warning.startswith("volume data already exists on ")
    assert re.search(r"device=/srv/v1.*device=/srv/v2", status.warning)


async def test_a_database_does_not_start_with_an_empty_volume_where_its_data_was(tmp_path: Path) -> None:
    mounts = (Mount(type="volume", source="data", target="/data"),)
    task = replace(assigned(spec=ContainerSpec(image="app", mounts=mounts)), pinned_volumes={"data": True})
    stage = Stage(tmp_path)
    async with stage.daemon() as daemon:
        await daemon.complete(task)
    status = stage.last("t1")
    assert status.state is TaskState.REJECTED
    assert re.search(r"volume data .*missing", status.err)
    assert not stage.engine.volumes
    first = replace(task, id="t2", pinned_volumes={"data": False})
    async with stage.daemon() as daemon:
        await daemon.complete(first)
    assert stage.last("t2").state is TaskState.RUNNING


async def test_the_name_of_a_volume_gives_nobody_a_folder_of_the_host_who_may_not_have_it(
    tmp_path: Path,
) -> None:
    """Only the node knows a volume that was made there by hand."""
    mounts = (Mount(type="volume", source="shop_files", target="/data"),)
    by_admin = assigned(spec=ContainerSpec(image="app", mounts=mounts))
    stage = Stage(tmp_path)
    stage.engine.volumes["shop_files"] = {"type": "none", "o": "bind", "device": "/srv/host"}
    tasks = {
        "t1": by_admin,
        "t2": replace(by_admin, id="t2", host_paths=("/srv/*",)),
        "t3": replace(by_admin, id="t3", host_paths=()),
    }
    async with stage.daemon() as daemon:
        await daemon.complete(*tasks.values())
    assert [stage.last(task_id).state for task_id in tasks] == [
        TaskState.RUNNING,
        TaskState.RUNNING,
        TaskState.REJECTED,
    ]
    assert stage.last("t3").err.endswith("`shoal swarm update --allow-host-path /srv/host`")


async def test_volumes_that_the_node_does_not_have_yet_are_told(tmp_path: Path) -> None:
    """Not those whose data is elsewhere anyway."""
    nfs = VolumeOptions(driver_config=DriverConfig(options={"type": "nfs", "o": "addr=nas"}))
    mounts = (
        Mount(type="volume", source="known", target="/a"),
        Mount(type="volume", source="fresh", target="/b"),
        Mount(type="volume", source="shared", target="/c", volume_options=nfs),
        Mount(type="bind", source="/srv", target="/d"),
        Mount(type="volume", target="/anonymous"),
    )
    stage = Stage(tmp_path)
    stage.engine.volumes["known"] = {}
    async with stage.daemon() as daemon:
        await daemon.complete(assigned(spec=ContainerSpec(image="app", mounts=mounts)))
    assert stage.last("t1").new_volumes == ("fresh",)


@pytest.mark.parametrize("kind", ["plugin", "nfs", "external", "local"])
async def test_prepared_task_mounts_no_remote_volume(tmp_path, kind):
    nfs = {"type": "nfs", "o": "addr=nas", "device": ":/data"}
    driver = {"plugin": DriverConfig(name="disk"), "nfs": DriverConfig(options=nfs)}.get(kind)
    mount = Mount(
        type="volume", source="data", target="/data", volume_options=VolumeOptions(driver_config=driver)
    )
    task = assigned(spec=ContainerSpec(image="app", mounts=(mount,)))
    stage = Stage(tmp_path)
    if kind == "external":
        stage.engine.volumes["data"] = nfs
    for _ in range(2):  # also after a restart of the daemon
        async with stage.daemon() as daemon:
            await daemon.complete(replace(task, desired_state=TaskState.READY))
        assert stage.last("t1").state is TaskState.READY
        assert bool(stage.engine.containers()) == (kind == "local")
    async with stage.daemon() as daemon:
        await daemon.complete(task)
    assert stage.last("t1").state is TaskState.RUNNING
