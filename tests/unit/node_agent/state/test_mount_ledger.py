"""A host remembers the mount points that held data, and notices when one is absent."""

from contextlib import contextmanager

import pytest

from node_agent.state.mount_ledger import MountLedger, find_absent_mount, find_mount
from shoal_common.api.errors import NotFound
from shoal_common.kernel.mountinfo import MountEntry
from testkit.assertions import raises_code
from testkit.commands import run
from testkit.kernel_mounts import empty_share
from worker.interfaces import HostMount


@pytest.mark.parametrize(
    ("path", "mounted", "absent"),
    [
        ("/mnt/disk/db", {"/mnt/disk": "ext4"}, ""),
        ("/mnt/disk/db", {"/mnt": "ext4"}, "/mnt/disk"),
        ("/mnt/disk", {}, "/mnt/disk"),
        ("/mnt/disk2", {"/mnt": "ext4"}, ""),
        ("/mnt/disk/db", {"/mnt/disk/db": "xfs"}, ""),
        ("/mnt/disk", {"/mnt/disk": "autofs"}, "/mnt/disk"),
        ("/srv/db", {}, ""),
    ],
)
def test_a_path_is_missing_if_a_known_mount_would_hold_it(path, mounted, absent):
    mounts = [MountEntry("/", point, (), kind, "", "") for point, kind in {"/": "ext4", **mounted}.items()]
    assert find_absent_mount(path, find_mount(path, mounts).mount_point, ["/mnt", "/mnt/disk"]) == absent


@pytest.mark.root
async def test_an_absent_mount_is_noticed_after_a_restart_until_it_is_forgotten(tmp_path):
    file, disk, link = tmp_path / "mounts.json", tmp_path / "disk", str(tmp_path / "link")
    disk.mkdir()
    (tmp_path / "link").symlink_to("disk/db")
    for _ in range(2):  # each tmpfs has another device ID
        run(("mount", "-t", "tmpfs", "none", str(disk)))
        try:
            assert (await MountLedger(file).check(link, remember=True)).absent == ""
        finally:
            run(("umount", str(disk)))
        assert (await MountLedger(file).check(link, remember=True)).absent == str(disk)

    with raises_code(NotFound, "not_found", name=link):
        await MountLedger(file).forget(link)
    await MountLedger(file).forget(str(disk))
    assert (await MountLedger(file).check(link)).absent == ""


async def test_a_damaged_or_unwritable_file_stops_no_task(tmp_path):
    (file := tmp_path / "mounts.json").write_text("[")
    assert (await MountLedger(file).check(str(tmp_path), remember=True)).absent == ""
    assert (await MountLedger(file / "unwritable").check(str(tmp_path), remember=True)).absent == ""


async def test_a_share_that_only_another_node_has_had_is_awaited_until_it_is_forgotten(tmp_path):
    ledger, share = MountLedger(tmp_path / "mounts.json"), str(tmp_path / "nas")
    assert (await ledger.check(f"{share}/db", remember=True, share=share)).absent == share
    assert (await ledger.check(f"{share}/cache")).absent == ""
    await ledger.forget(share)
    assert (await ledger.check(f"{share}/db", share=share)).absent == ""


@contextmanager
def local_disk(directory):
    run(("mount", "-t", "tmpfs", "none", str(directory)))
    try:
        yield
    finally:
        run(("umount", str(directory)))


@pytest.mark.root
async def test_a_local_filesystem_does_not_pass_for_the_share_that_was_mounted_there(tmp_path):
    file, nas = tmp_path / "mounts.json", tmp_path / "nas"
    path, covered = f"{nas}/db", HostMount(absent=str(nas), is_covered=True)
    with empty_share(nas):
        assert await MountLedger(file).check(path, remember=True) == HostMount(share=str(nas))
    with local_disk(nas):
        assert await MountLedger(file).check(path, remember=True) == covered
    with empty_share(nas):
        assert await MountLedger(file).check(path) == HostMount(share=str(nas))
    with local_disk(nas):
        await MountLedger(file).forget(str(nas))
        for _ in range(2):
            assert await MountLedger(file).check(path, remember=True) == HostMount()


@pytest.mark.root
async def test_only_a_known_filesystem_counts_as_local_or_shared(tmp_path):
    nas = tmp_path / "nas"
    for mount, expected in (
        (empty_share(nas, "fuse.ceph-fuse"), HostMount(share=str(nas))),
        (empty_share(nas, "fuse.juicefs"), HostMount(is_opaque=True)),
        (local_disk(nas), HostMount()),
    ):
        with mount:
            assert await MountLedger(tmp_path / "mounts.json").check(f"{nas}/db") == expected


@pytest.mark.root
async def test_a_local_filesystem_does_not_pass_for_another_nodes_share(tmp_path):
    ledger, nas = MountLedger(tmp_path / "mounts.json"), tmp_path / "nas"
    with empty_share(nas, "fuse.unknown"):
        assert not (await ledger.check(f"{nas}/db", share=str(nas))).absent
    with local_disk(nas):
        assert (await ledger.check(f"{nas}/db", share=str(nas))).absent == str(nas)
        await ledger.forget(str(nas))
        assert not (await ledger.check(f"{nas}/db", share=str(nas))).absent
