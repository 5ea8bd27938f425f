"""A node says truthfully what lies at a path: an error must not look like an empty place."""

import os
from contextlib import ExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.errors import InvalidArgument, Unavailable
from shoal_common.api.stacks.project_data import HostPathInfo
from shoal_common.kernel.mountinfo import parse_mountinfo
from testkit.assertions import raises_code
from testkit.kernel_mounts import empty_share
from worker.volumes.host_paths import (
    MAX_FILES_FOR_SIZE,
    ensure_host_directory,
    inspect_host_paths,
    resolve_network_share,
)

NFS = b"""22 1 8:1 / / rw - ext4 /dev/sda1 rw
40 22 0:50 / /mnt/media rw - nfs4 nas:/films rw
41 22 0:51 /shop /srv rw - ceph mon1:/ rw
"""


async def test_files_and_folders_are_described_with_their_size(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "orders").write_text("precious")
    (tmp_path / "link").symlink_to("data")
    (tmp_path / "empty" / "lost+found").mkdir(parents=True)
    paths = [str(tmp_path / name) for name in ("data", "link", "empty", "data/orders", "none")]
    found = await inspect_host_paths(paths)
    assert all(there.changed for there in found.values() if there.kind)
    assert [replace(there, changed=0) for there in found.values()] == [
        HostPathInfo(kind="folder", size=8),
        HostPathInfo(kind="folder", size=8),
        HostPathInfo(kind="folder"),
        HostPathInfo(kind="file", size=8),
        HostPathInfo(),
    ]


async def test_a_changed_file_changes_its_folder_also_with_an_old_time(tmp_path: Path) -> None:
    file = tmp_path / "a" / "orders"
    file.parent.mkdir()
    file.write_text("old")
    before = (await inspect_host_paths([str(tmp_path)]))[str(tmp_path)].changed
    while file.stat().st_ctime_ns <= before:
        file.write_text("new")
        os.utime(file, (1, 1))
    assert (await inspect_host_paths([str(tmp_path)]))[str(tmp_path)].changed > before


async def test_a_path_that_cannot_be_read_is_not_reported_as_missing(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")
    with raises_code(Unavailable, "path_unreadable"):
        await inspect_host_paths([str(tmp_path / "loop")])


async def test_a_new_folder_leaves_what_is_there(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("precious")
    await ensure_host_directory(str(tmp_path / "a" / "b"))
    await ensure_host_directory(str(tmp_path / "a" / "b"))
    assert (tmp_path / "a" / "b").is_dir()
    with raises_code(InvalidArgument, "path_create_failed"):
        await ensure_host_directory(str(tmp_path / "file"))
    with raises_code(InvalidArgument, "invalid_path"):
        await ensure_host_directory("relative")


def test_a_share_is_recognized_by_its_place_on_the_server() -> None:
    mounts = parse_mountinfo(NFS)
    assert resolve_network_share("/mnt/media/new", mounts) == "nas:/films/new"
    assert resolve_network_share("/srv/data", mounts) == "mon1:/shop/data"
    assert resolve_network_share("/home", mounts) == ""


async def test_unscanned_directory_is_only_checked_for_existence(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("data")
    paths = [str(tmp_path)]
    (info,) = (await inspect_host_paths(paths, paths, unscanned=paths)).values()
    assert (info.kind, info.size) == ("folder", 0)


@pytest.mark.root
async def test_an_idle_automount_is_a_share_at_the_first_look(tmp_path, monkeypatch):
    """Not every kernel has autofs, so the first access below the directory stands in for it."""
    nas, real_stat = tmp_path / "nas", os.stat
    nas.mkdir()
    with ExitStack() as mounts:

        def mount_and_stat(path, **options):
            if str(path).startswith(f"{nas}/"):
                monkeypatch.undo()
                mounts.enter_context(empty_share(nas))
            return real_stat(path, **options)

        monkeypatch.setattr(os, "stat", mount_and_stat)
        assert (await inspect_host_paths([str(nas)]))[str(nas)].share == "nas:/export"


async def test_a_scan_that_omits_files_says_so(tmp_path: Path) -> None:
    for number in range(MAX_FILES_FOR_SIZE):
        (tmp_path / str(number)).touch()
    path = str(tmp_path)
    assert not (await inspect_host_paths([path]))[path].is_partial
    (tmp_path / "last").touch()
    assert (await inspect_host_paths([path]))[path].is_partial
    assert not (await inspect_host_paths([path], ctime_paths=[path]))[path].is_partial
