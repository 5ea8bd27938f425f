"""Files and folders of a host are copied and removed like volumes, and folders of the system never."""

import os
from pathlib import Path
from typing import Any

import pytest

from testkit.fakes.memory_mounts import MemoryMounts
from worker.engines.docker.volumes import _uses_volume
from worker.interfaces import EngineError, LocalVolume
from worker.volumes.host_paths import ensure_host_file, find_changed_file, remove_host_path
from worker.volumes.host_volumes import HostPathVolumeStore

NO_ENGINE: Any = None


async def test_a_path_is_found_created_and_removed(tmp_path: Path) -> None:
    store, data, file = (
        HostPathVolumeStore(NO_ENGINE, MemoryMounts()),
        tmp_path / "new" / "data",
        tmp_path / "new" / "acme.json",
    )
    assert await store.find(str(data)) is None
    await store.create(str(data))
    ensure_host_file(str(file))
    (data / "link").symlink_to(file)
    assert await store.find(str(data)) == LocalVolume(name=str(data), path=str(data))
    assert await store.find(str(file)) == LocalVolume(name=str(file), path=str(file), is_file=True)
    await store.remove(str(data))
    assert file.exists(), "what a link leads to stays"
    await store.remove(str(data))
    await store.remove(str(file))
    assert not os.listdir(tmp_path / "new")


@pytest.mark.parametrize("path", ["/", "/usr/lib", "/srv", "/srv/../etc"])
async def test_folders_of_the_system_are_left_alone(path: str) -> None:
    with pytest.raises(EngineError):
        await HostPathVolumeStore(NO_ENGINE, MemoryMounts()).remove(path)


async def test_the_directory_beneath_an_absent_mount_is_missing_and_left_alone(tmp_path: Path) -> None:
    (data := tmp_path / "data").mkdir()
    store = HostPathVolumeStore(NO_ENGINE, MemoryMounts(absent=[str(tmp_path)]))
    assert await store.find(str(data)) is None
    with pytest.raises(EngineError):
        await store.create(str(tmp_path / "replica"))
    with pytest.raises(EngineError):
        await store.remove(str(data))
    assert os.listdir(tmp_path) == ["data"]


async def test_a_change_of_an_old_copy_is_found(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("a")
    since = max(_changed_at(file), _changed_at(tmp_path))
    assert await find_changed_file(str(tmp_path), since) == ""
    # The kernel has coarse times for files.
    while _changed_at(file) <= since:
        file.write_text("b")
    assert await find_changed_file(str(tmp_path), since) == str(file)


def _changed_at(path: Path) -> int:
    return path.stat().st_ctime_ns


def test_a_folder_is_used_by_who_can_write_to_it() -> None:
    def uses(source: str, *, writes: bool = True) -> bool:
        mount = {"Type": "bind", "Source": source, "RW": writes}
        return _uses_volume({"Mounts": [mount]}, "/srv/data")

    assert [uses(path) for path in ("/srv/data", "/srv/data/part", "/srv/database", "/srv", "/")] == [
        *(True, True, False, False, False)
    ]
    assert not uses("/srv/data", writes=False)


def test_links_and_files_of_a_folder_go_with_it(tmp_path: Path) -> None:
    (tmp_path / "data" / "sub").mkdir(parents=True)
    (tmp_path / "data" / "sub" / "file").touch()
    (tmp_path / "alias").symlink_to("data")
    remove_host_path(str(tmp_path / "alias"))
    assert not os.listdir(tmp_path)
