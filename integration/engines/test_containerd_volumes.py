"""A volume whose options name a file system is mounted for as long as a container uses it; what it holds is
never touched.
"""

import asyncio
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node_agent.config import Config
from node_agent.containerd_api.views import iter_volume_names
from node_agent.host_tools.purge.directories import delete_directories
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import LogRange
from shoal_common.api.specs import ContainerSpec, DriverConfig, Mount, VolumeOptions
from testkit.containerd_rig import (
    IMAGE,
    Containerd,
    generate_id,
    isolated_containerd,
    load_image,
    needs_containerd,
)
from testkit.images import saved_image
from testkit.kernel_mounts import silent_share
from testkit.waits import WAIT_TIMEOUT
from worker.engines.containerd.bundle.volumes import VolumeMountSpec
from worker.engines.containerd.client import ContainerdClient
from worker.engines.containerd.engine import ContainerdConfig, ContainerdEngine
from worker.engines.containerd.transfer import TransferService
from worker.engines.containerd.volumes import LocalVolumeDriver, NamedVolumeStore
from worker.interfaces import TASK_LABEL, ContainerPlan, EngineError

pytestmark = [pytest.mark.root]
CACHE = {"type": "tmpfs", "device": "tmpfs", "o": "size=1m,mode=0750"}


@pytest.fixture
def volumes(tmp_path: Path) -> Iterator[LocalVolumeDriver]:
    yield LocalVolumeDriver(tmp_path / "volumes", containers_dir=tmp_path / "containers")
    for data in (tmp_path / "volumes").glob("*/_data"):
        if os.path.ismount(data):
            subprocess.run(("umount", str(data)), check=True)


def used_by(volumes: LocalVolumeDriver, container: Path, **options: str) -> Path:
    return volumes.prepare(
        [VolumeMountSpec(target="/x", name="cache", driver_options=options)], container_dir=container
    )["/x"]


def test_it_is_mounted_once_for_all_and_taken_down_after_the_last(
    volumes: LocalVolumeDriver, tmp_path: Path
) -> None:
    one, two = tmp_path / "containers" / "one", tmp_path / "containers" / "two"
    data = used_by(volumes, one, **CACHE)
    (data / "kept").touch()
    assert (os.path.ismount(data), data.stat().st_mode & 0o777) == (True, 0o750)
    assert (used_by(volumes, two) / "kept").exists(), "it is what it was made as"
    shutil.rmtree(one)
    volumes.unmount_unused()
    assert os.path.ismount(data)
    shutil.rmtree(two)
    volumes.unmount_unused()
    assert not os.path.ismount(data)
    assert os.path.ismount(used_by(volumes, one)), "and again for the next one"


def test_a_folder_of_the_host_is_used_where_it_is(volumes: LocalVolumeDriver, tmp_path: Path) -> None:
    (tmp_path / "theirs").mkdir()
    options = {"type": "none", "o": "bind", "device": str(tmp_path / "theirs")}
    assert used_by(volumes, tmp_path / "containers" / "one", **options) == tmp_path / "theirs"
    assert used_by(volumes, tmp_path / "containers" / "two") == tmp_path / "theirs"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"type": "none", "o": "bind", "device": "/no/such"}, "/no/such: no such file or directory"),
        ({"type": "ext4", "device": "/no/such"}, "failed to mount local volume cache: .*/no/such"),
        (
            {"type": "nfs", "o": "addr=a..b", "device": ":/x"},
            "error resolving passed in network volume address 'a..b'",
        ),
        ({"type": "tmpfs"}, 'missing required option: "device"'),
        ({"size": "1g"}, "quota size requested but no quota support"),
        ({"colour": "red"}, 'invalid option: "colour"'),
    ],
)
def test_what_cannot_be_mounted_is_refused_and_may_be_said_better_then(
    volumes: LocalVolumeDriver, tmp_path: Path, options: dict[str, str], words: str
) -> None:
    with pytest.raises(EngineError, match=words):
        used_by(volumes, tmp_path / "containers" / "one", **options)
    assert os.path.ismount(used_by(volumes, tmp_path / "containers" / "one", **CACHE))


@pytest.mark.parametrize("umount", ['exec /bin/umount "$@"', "exit 1"], ids=["goes", "stays"])
def test_a_purge_deletes_nothing_that_is_mounted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, umount: str
) -> None:
    server, data = tmp_path / "server", tmp_path / "shoal data" / "containerd" / "volumes" / "cache" / "_data"
    for folder in (server, data, tmp_path / "bin"):
        folder.mkdir(parents=True)
    (server / "kept").touch()
    subprocess.run(("mount", "--bind", str(server), str(data)), check=True)
    (tmp_path / "bin" / "umount").write_text(f"#!/bin/sh\n{umount}\n")
    (tmp_path / "bin" / "umount").chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
        delete_directories(
            Config(data_root=str(tmp_path / "shoal data"), exec_root=str(tmp_path / "run")), ()
        )
    assert (server / "kept").exists()
    assert data.exists() == (umount == "exit 1")
    if data.exists():
        subprocess.run(("umount", str(data)), check=True)


@pytest.mark.parametrize("folder", [".", "engine", "containerd"])
def test_a_purge_empties_a_disk_of_the_operators_and_leaves_it_mounted(tmp_path: Path, folder: str) -> None:
    """Unmounted, it would have all of it again after the next boot."""
    data = tmp_path / "shoal"
    disk = data / folder
    disk.mkdir(parents=True)
    subprocess.run(("mount", "-t", "tmpfs", "none", str(disk)), check=True)
    try:
        (data / "swarm").mkdir()
        (disk / "swarm").mkdir(exist_ok=True)
        (disk / "swarm" / "node.key").write_text("secret")
        delete_directories(Config(data_root=str(data), exec_root=str(tmp_path / "run")), ())
        assert os.path.ismount(disk)
        assert [path for path in data.rglob("*") if path != disk] == []
    finally:
        subprocess.run(("umount", str(disk)), check=True)


def test_a_purge_unmounts_what_an_engine_mounted_on_itself(tmp_path: Path) -> None:
    """As dockerd does with its own folder."""
    data = tmp_path / "shoal" / "engine" / "data"
    data.mkdir(parents=True)
    subprocess.run(("mount", "--bind", str(data), str(data)), check=True)
    delete_directories(Config(data_root=str(tmp_path / "shoal"), exec_root=str(tmp_path / "run")), ())
    assert not (tmp_path / "shoal").exists()


async def load_tools(containerd: Containerd, folder: Path) -> str:
    """An image of two layers."""
    (folder / "tool").write_text("x")
    file = saved_image(folder, "tools:1", {}, on_top=folder / "tool")

    async def archive() -> AsyncIterator[bytes]:
        yield file.read_bytes()

    link = ContainerdClient(containerd.socket, namespace=containerd.namespace)
    await TransferService(link, generate_name=generate_id, snapshotter="overlayfs").load(
        archive(), prefix="loaded"
    )
    await link.close()
    return "tools:1"


@pytest.fixture
def containerd() -> Iterator[Containerd]:
    with isolated_containerd() as one:
        yield one


async def assert_subpath_cannot_be_redirected(engine: ContainerdEngine, outside: Path) -> None:
    data = Path(engine.named_volumes.create("parts", {}, {}).path)
    (data / "part").mkdir()
    (data / "part/inside").touch()
    mount = Mount(type="volume", source="parts", target="/x", volume_options=VolumeOptions(subpath="part"))
    spec = ContainerSpec(image=IMAGE, args=("ls", "/x"), mounts=(mount,))
    early, late = [
        await engine.create(ContainerPlan(name=name, labels={TASK_LABEL: name}, spec=spec)) for name in "ab"
    ]
    await engine.start(early)
    log = engine.logs(early, LogRange(follow=True))
    assert [line.line async for lines in log for line in lines] == [b"inside\n"]

    (data / "part").rename(data / "moved")
    (data / "part").symlink_to(outside)
    with pytest.raises(EngineError, match="outside the volume"):
        await engine.start(late)
    for container in await engine.details.list_all():
        assert list(iter_volume_names(container)) == ["parts"]
        # The runtime and `cp` both use this path.
        (source,) = (entry["source"] for entry in container.spec["mounts"] if entry["destination"] == "/x")
        assert os.listdir(source) == ["inside"]

    for container_id in (early, late):
        await engine.remove(container_id)
    assert str(data.parent) not in Path("/proc/self/mountinfo").read_text()
    assert os.listdir(data / "moved") == ["inside"]


@needs_containerd
async def test_a_task_has_volumes_and_images_and_nothing_stays_mounted_when_it_is_removed(
    containerd: Containerd, tmp_path: Path
) -> None:
    await asyncio.to_thread(asyncio.run, load_image(containerd))
    config = ContainerdConfig(
        socket=containerd.socket,
        state=containerd.folder / "shoal",
        runtime=containerd.folder / "run",
        namespace=containerd.namespace,
    )
    engine = ContainerdEngine(config, clock=SystemClock(), generate_id=generate_id)
    options = VolumeOptions(driver_config=DriverConfig(options=CACHE))
    spec = ContainerSpec(
        image=IMAGE,
        args=(
            "sh",
            "-c",
            (
                "grep ' /etc ' /proc/self/mountinfo; ls /etc/passwd /tools/tool; touch /tools/x 2>/dev/null "
                "|| echo sealed"
            ),
        ),
        mounts=(
            Mount(type="volume", source="cache", target="/etc", volume_options=options),
            Mount(type="image", source=await load_tools(containerd, tmp_path), target="/tools"),
        ),
    )
    async with background(engine.run):
        container_id = await engine.create(ContainerPlan(name="web", labels={TASK_LABEL: "x"}, spec=spec))
        await engine.start(container_id)
        log = engine.logs(container_id, LogRange(follow=True))
        said = [one.line async for lines in log for one in lines]
        assert b"tmpfs" in said[0]
        assert said[1:3] == [b"/etc/passwd\n", b"/tools/tool\n"], "it began with what the image has there"
        assert b"sealed\n" in said
        data = config.state / "volumes" / "cache" / "_data"
        assert os.path.ismount(data)
        await engine.remove(container_id)
        assert not os.path.ismount(data)
        await assert_subpath_cannot_be_redirected(engine, tmp_path)
    await engine.stop_log_recorder()
    await engine.close()


def test_a_volume_is_described_without_asking_its_server(tmp_path: Path) -> None:
    """The daemon does this on its event loop."""
    store = NamedVolumeStore(tmp_path)
    created = store.create("media", {"type": "nfs", "device": ":/media"}, {})
    with ThreadPoolExecutor() as pool, silent_share(Path(created.path)):
        assert pool.submit(store.list_all).result(WAIT_TIMEOUT) == [created]
