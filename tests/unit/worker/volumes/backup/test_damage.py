"""With real restic, a node restores what a damaged or locked repository still has, and names the rest.

integration/backup_faults/ tests the same with daemons and an S3 server.
"""

import os
import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.volume_backups import BACKUP_DAMAGED, BACKUP_UNREADABLE, INDEX_DAMAGED
from shoal_common.api.storage.volume_transfer import OperationResult
from testkit.assertions import mentions
from testkit.restic_repository import flip_bytes, locate_content, make_repository, run_restic, write_lock
from tests.unit.worker.volumes.backup.test_handler import SECRET, Node, small_disk
from worker.interfaces import VolumeUser
from worker.volumes.backup.damaged_files import RestoreErrors

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic (apt-get install restic)"),
]
NAMES = (
    "Browser not supported.mp4",
    "a: operation not supported \n b",
    "Save(<data-0>) returned error, retrying after 1s: Access Denied",
    "c: no space left on device",
    "connection refused",
    os.fsdecode(b"not\xff\xfeutf-8"),
)


@pytest.fixture
def node(tmp_path):
    made = Node(tmp_path)
    made.repository = tmp_path / "repository"
    made.master_key = make_repository(made.repository, SECRET)
    return made


def read_files(root: Path) -> dict[str, bytes]:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


async def back_up(node, files):
    """Back up the files, replace them with one named `current`, and forget what restic has cached."""
    volume = node.volume("data")
    for name, content in files.items():
        (volume / name).parent.mkdir(exist_ok=True)
        (volume / name).write_bytes(content)
    backup = (await node.ask(ops.BackUp)).backup
    for directory in (volume, node.repository.with_name("cache")):
        shutil.rmtree(directory)
    (node.volume("data") / "current").touch()
    return backup


@pytest.mark.parametrize("is_partly_written", [False, True])
async def test_damaged_files_are_named_and_left_out_whatever_their_names(node, is_partly_written):
    # restic ends a chunk after 512 KiB of zeros, so such a file also has a part that can be read.
    start, damaged = bytes(512 << 10 if is_partly_written else 0), os.urandom(1000)
    (node.volume("data") / NAMES[0]).touch()
    os.link(node.volume("data") / NAMES[0], node.volume("data") / "hard link")
    await back_up(node, {"intact": b"kept", **dict.fromkeys(NAMES, start + damaged)})
    flip_bytes(*locate_content(node.repository, SECRET, damaged))

    failed = await node.ask(ops.Restore)
    assert failed.code == BACKUP_DAMAGED
    assert mentions(failed.error, "7 files", "hard link", NAMES[0], *NAMES[2:5])
    assert read_files(node.folder) == {"data/_data/current": b""}
    restored = await node.ask(ops.Restore, skips_damaged=True)
    assert restored.omitted in failed.error
    assert read_files(node.volume("data")) == {"intact": b"kept"}


async def test_any_damaged_pack_costs_only_the_files_that_restic_loses(node, tmp_path):
    files = {f"{directory}/{number}": os.urandom(1000) for directory in "ab" for number in range(2)}
    backup = await back_up(node, files)
    codes = set()
    for pack in sorted(node.repository.glob("data/*/*")):
        original = pack.read_bytes()
        for offset in (20, len(original) * 3 // 4):
            flip_bytes(pack, offset)
            target = tmp_path / f"plain-{pack.name}-{offset}"
            run_restic(node.repository, SECRET, "restore", backup.id, "--target", str(target), check=False)
            intact = dict(read_files(target / "_data").items() & files.items())
            result = await node.ask(ops.Restore, skips_damaged=True)
            assert bool(result.error) == (not intact)
            if intact:
                assert read_files(node.volume("data")) == intact
                assert bool(result.omitted) == (intact != files)
            codes.add(result.code)
            pack.write_bytes(original)
            shutil.rmtree(tmp_path / "cache")
    assert {""} <= codes <= {"", BACKUP_UNREADABLE}


async def test_backup_without_a_readable_file_never_empties_the_volume(node):
    await back_up(node, {"only": b"content"})
    flip_bytes(*locate_content(node.repository, SECRET, b"content"))
    assert (await node.ask(ops.Restore, skips_damaged=True)).code == BACKUP_UNREADABLE
    flip_bytes(next(node.repository.glob("index/*")))
    shutil.rmtree(node.repository.with_name("cache"))
    assert (await node.ask(ops.Restore, skips_damaged=True)).code == INDEX_DAMAGED
    assert os.listdir(node.volume("data")) == ["current"]


def test_interrupted_restore_is_not_mistaken_for_damage(tmp_path):
    errors = RestoreErrors(tmp_path)
    errors.add_line("ignoring error for /_data/a: ciphertext verification failed")
    assert not errors.has_finished
    errors.add_line("Fatal: There were 2 errors")
    assert not errors.has_finished


async def test_staged_restore_needs_no_repository_once_the_tasks_have_stopped(node):
    await back_up(node, {"file": b"saved"})
    node.using = [VolumeUser(name="db.1")]
    assert (await node.ask(ops.StageRestore, staged="r1")).error == ""
    await node.ask(ops.DiscardPrevious, OperationResult, restore="r1")
    assert os.listdir(node.volume("data").parent) == ["_data"]
    assert (await node.ask(ops.StageRestore, staged="r2")).error == ""
    assert os.listdir(node.volume("data")) == ["current"]
    node.using = []
    shutil.rmtree(node.repository)
    assert (await node.ask(ops.Restore, staged="r2")).error == ""
    assert read_files(node.volume("data")) == {"file": b"saved"}


async def test_files_staged_inside_a_running_volume_are_not_used(node):
    backup = await back_up(node, {"file": b"saved"})
    volume = node.volume("disk")
    with small_disk(volume, "size=20m"):
        request = {"name": "disk", "backup": backup.id, "staged": "r1"}
        assert (await node.ask(ops.StageRestore, **request)).error == ""
        assert read_files(volume) == {}
        assert (await node.ask(ops.Restore, **request)).error == ""
        assert read_files(volume) == {"file": b"saved"}


async def test_damaged_dump_is_found_before_it_is_loaded(node):
    node.volume("data")
    await node.ask(ops.BackUp, task_id="t1", command=("echo", "rows"))
    assert (await node.ask(ops.StageRestore)).error == ""
    flip_bytes(*locate_content(node.repository, SECRET, b"rows\n"))
    assert (await node.ask(ops.StageRestore, skips_damaged=True)).code == BACKUP_UNREADABLE


async def test_lock_of_a_lost_host_blocks_neither_a_restore_nor_idle_retention(node):
    await back_up(node, {"file": b"saved"})
    lock = write_lock(node.repository, node.master_key, is_exclusive=True)
    assert (await node.ask(ops.Restore)).error == ""
    assert read_files(node.volume("data")) == {"file": b"saved"}
    assert await node.ask(ops.PruneBackups, OperationResult, keep="1") == OperationResult()
    assert lock.exists()


async def test_full_disk_of_the_node_is_not_blamed_on_the_repository(node, tmp_path, monkeypatch):
    """restic 0.18 fails like this, without naming the directory. 0.14 continues without its cache."""
    node.volume("data")
    script = '#!/bin/sh\necho "Fatal: copy_file_range: no space left on device" >&2; exit 1\n'
    wrap_restic(tmp_path, monkeypatch, script)
    (cache := tmp_path / "cache").mkdir()
    result = await node.ask(ops.BackUp)
    assert (result.code, mentions(result.error, "copy_file_range")) == ("disk_full", True)
    with small_disk(cache, "size=1m"):
        assert mentions((await node.ask(ops.BackUp)).error, "node's disk", str(cache))


def fill(directory):
    """Use up the blocks and the inodes of a small file system."""
    with suppress(OSError), (directory / "ballast").open("wb", buffering=0) as file:
        while file.write(bytes(4096)):
            pass
    with suppress(OSError):
        for number in count():
            (directory / f"ballast{number}").touch()


@pytest.mark.parametrize(("is_mount_point", "free_inodes"), [(False, 0), (True, 3), (False, 20)])
async def test_a_volume_on_a_full_disk_is_backed_up_from_its_live_files(node, is_mount_point, free_inodes):
    disk = node.volume("data") if is_mount_point else node.volume("data").parent
    node.stops = ["/no/such/cgroup.freeze"]
    with small_disk(disk, "size=1m,nr_inodes=50"):
        (node.volume("data") / "file").write_bytes(b"saved")
        fill(disk)
        for number in range(free_inodes):
            (disk / f"ballast{number}").unlink()
        names, files = sorted(os.listdir(node.volume("data"))), read_files(node.volume("data"))
        result = await node.ask(ops.BackUp)
        assert (result.error, result.backup.suspect_reason) == ("", "")
    node.volume("data")
    assert (await node.ask(ops.Restore)).error == ""
    assert (sorted(os.listdir(node.volume("data"))), read_files(node.volume("data"))) == (names, files)


async def test_a_full_repository_is_named_as_the_cause(node, tmp_path):
    (node.volume("data") / "file").write_bytes(os.urandom(2 << 20))
    shutil.move(node.repository, tmp_path / "original")
    node.repository.mkdir()
    with small_disk(node.repository, "size=1m,nr_inodes=1000"):
        shutil.copytree(tmp_path / "original", node.repository, dirs_exist_ok=True)
        assert (await node.ask(ops.BackUp)).code == "backup_repository_full"
        fill(node.repository)  # now even the lock fails
        assert (await node.ask(ops.BackUp)).code == "backup_repository_full"


def wrap_restic(directory, monkeypatch, script):
    wrapper = directory / "restic"
    wrapper.write_text(script.replace("FOLDER", str(directory)).replace("RESTIC", shutil.which("restic")))
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)


VANISHING_LOCK = """#!/bin/sh
case "$*" in *--dry-run*) ;; *forget*) if mkdir FOLDER/once 2>/dev/null; then
    echo 'Load(<lock/42b88d48ab>, 0, 0) returned error, retrying after 1s: The key does not exist.' >&2
    exec sleep 60
fi esac
exec RESTIC "$@"
"""
IGNORED_REMOVAL = """#!/bin/sh
case "$*" in *--dry-run*) ;; *forget*) exit 0 ;; esac
exec RESTIC "$@"
"""


@pytest.mark.parametrize(
    ("script", "remaining"), [(VANISHING_LOCK, 1), (IGNORED_REMOVAL, 2)], ids=["lock", "kept"]
)
async def test_retention_succeeds_only_if_the_backups_are_gone(
    node, tmp_path, monkeypatch, script, remaining
):
    """The wrappers reproduce a race, and restic 0.18 on a server that denies deletions."""
    node.volume("data")
    for _ in range(2):
        await node.ask(ops.BackUp)
    wrap_restic(tmp_path, monkeypatch, script)
    result = await node.ask(ops.PruneBackups, OperationResult, keep="1")
    assert len((await node.list())["s1", "data"]) == remaining
    assert bool(result.error) == (remaining == 2)
