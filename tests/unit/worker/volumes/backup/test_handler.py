"""A volume comes back from a backup as it was, with real restic, and no failure costs data or a key."""

import asyncio
import os
import re
import shutil
import subprocess
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from shoal_common.aio.clock import SystemClock
from shoal_common.aio.json_lines import JsonLineReader, encode_json_line
from shoal_common.aio.supervise import scoped_task
from shoal_common.api.errors import Conflict
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.backup_settings import build_sftp_args
from shoal_common.api.storage.volume_backups import BackupList, BackupProgress, BackupStore, parse_retention
from shoal_common.api.storage.volume_transfer import OperationResult, Proceed, VolumeInfo
from shoal_common.api.storage.volumes import VolumeBackup
from testkit.assertions import GoldenTable, assert_code, raises_code
from testkit.privileges import privilege_skip_reason
from testkit.restic_repository import make_repository
from testkit.tool_versions import each_restic
from testkit.waits import eventually, wait_until
from tests.unit.worker.volumes.test_rsync import content
from worker.interfaces import EngineInfo, ExecResult, LocalVolume, VolumeUser
from worker.subprocesses import spawn_subprocess
from worker.volumes.backup import restic_exec
from worker.volumes.backup.handler import BackupRequestHandler
from worker.volumes.backup.restic import Restic
from worker.volumes.backup.restic_errors import RepositoryLocked, RepositoryNotFound, parse_restic_error
from worker.volumes.file_swap import VolumeFiles
from worker.volumes.freeze_tracker import FreezeTracker
from worker.volumes.handler import VolumeRequestHandler
from worker.volumes.host_volumes import HostPathVolumeStore
from worker.volumes.rsync import RsyncCopier
from worker.volumes.snapshot_runner import VolumeSnapshotter

GOLDEN = GoldenTable("volume_backups")

__all__ = ["each_restic"]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic (apt-get install restic)"),
]
SECRET = "correct horse"


class Node:
    """A node with volumes in a folder, whose commands run on this host."""

    def __init__(self, folder: Path, name: str = "w1") -> None:
        self.folder = folder / name
        self.using: list[VolumeUser] = []
        self.root = (0, 0)
        self.stops: Sequence[str] | None = ()
        """The files by which the containers of its volumes are stopped."""
        clock = SystemClock()
        self.restic = restic = Restic(
            node_id=f"{name}-id", hostname=name, cache_dir=folder / "cache", clock=clock
        )
        parts: Any = self
        self.standstills = FreezeTracker(clock)
        stills = VolumeSnapshotter(parts, RsyncCopier(), self.standstills, clock)
        container_of = {"t1": "c1"}.get
        backups = BackupRequestHandler(
            parts,
            parts,
            RsyncCopier(),
            restic,
            stills,
            run_command=self.run,
            get_container_id=container_of,
            clock=clock,
        )
        self.orders = VolumeRequestHandler(
            parts,
            parts,
            RsyncCopier(),
            backups,
            stills,
            cluster_backups=None,
            get_container_id=container_of,
            clock=clock,
        )
        self.store = BackupStore(
            url=str(folder / "repository"), environment={"RESTIC_PASSWORD": SECRET}, create=True
        )

    def volume(self, name: str) -> Path:
        path = self.folder / name / "_data"
        path.mkdir(parents=True, exist_ok=True)
        return path

    async def find(self, name: str) -> LocalVolume | None:
        path = self.folder / name / "_data"
        return LocalVolume(name=name, path=str(path)) if path.parent.exists() else None

    async def create(self, name: str, labels: object = None) -> LocalVolume:
        return LocalVolume(name=name, path=str(self.volume(name)))

    async def list_users(self, _: str) -> Sequence[VolumeUser]:
        return self.using

    async def find_freezers(self, _: str) -> Mapping[str, str] | None:
        return None if self.stops is None else {file: file for file in self.stops}

    async def info(self) -> EngineInfo:
        return EngineInfo(container_root=self.root)

    async def run(
        self,
        _: str,
        command: Sequence[str],
        *,
        stdin: AsyncIterator[bytes] | None = None,
        on_stdout: Callable[[bytes], Awaitable[None]] | None = None,
    ) -> ExecResult:
        """Run the command here; the engine's part has tests of its own."""
        program = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, stderr=PIPE)
        pipe = program.stdin
        assert pipe is not None

        async def give() -> None:
            if stdin is not None:
                async for piece in stdin:
                    pipe.write(piece)
                    await pipe.drain()
            pipe.close()

        try:
            async with scoped_task(give()):
                # Not communicate(), which closes stdin since Python 3.12.
                output, said, _ = await asyncio.gather(
                    program.stdout.read(), program.stderr.read(), program.wait()
                )
        finally:
            if program.returncode is None:
                program.kill()
        if on_stdout is not None and output:
            await on_stdout(output)
        return ExecResult(exit_code=program.returncode or 0, output=said.decode())

    def open(self, request: ops.VolumeRequest):
        return self.orders.open(ops.encode_request(request))

    async def ask(
        self, does: type[Any], kind: type[Any] = BackupProgress, name: str = "data", **more: Any
    ) -> Any:
        """Return the last answer."""
        shared = {"store": self.store, "swarm": "s1"}
        order = does(name=name, **{key: shared[key] for key in shared.keys() & does.__struct_fields__} | more)
        async with self.open(order) as there:
            await there.send(encode_json_line(Proceed()))
            reader = JsonLineReader(there)
            last = await reader.read_message(kind)
            while kind is BackupProgress and not last.ended:
                last = await reader.read_message(kind)
            return last

    async def list(self, **more: Any) -> dict[tuple[str, str], tuple[VolumeBackup, ...]]:
        found = {}
        async with self.open(ops.ListBackups(name="", store=self.store, **more)) as there:
            await there.send(encode_json_line(Proceed()))
            reader = JsonLineReader(there)
            while (line := await reader.read_message(BackupList)) is not None and not line.ended:
                found[line.swarm, line.volume] = line.backups
            assert line == BackupList(ended=True)
        return found


@pytest.fixture
def node(tmp_path: Path) -> Node:
    make_repository(tmp_path / "repository", SECRET)
    return Node(tmp_path)


def fill(volume: Path) -> None:
    (volume / "table").write_bytes(os.urandom(3_000_000))
    (volume / "with\nline, 'quotes' and ü").write_text("x")
    os.close(os.open(bytes(volume) + b"/not\xffutf-8", os.O_CREAT))
    (volume / "-r").write_text("an option")
    (volume / "link").symlink_to("/nowhere")
    os.link(volume / "table", volume / "same table")
    (volume / "folder").mkdir(mode=0o700)
    (volume / "folder" / "empty").touch(mode=0o640)
    os.mkfifo(volume / "pipe")
    os.setxattr(volume / "table", "user.shoal", b"1")
    if not privilege_skip_reason():
        os.chown(volume / "folder" / "empty", 12345, 54321)
        os.chown(volume, 999, 999)
    volume.chmod(0o750)


async def test_link_is_preserved_or_named_by_the_backup_and_the_restore(node: Node) -> None:
    volume, target = node.volume("data"), os.fsdecode(b"caf\xe9")
    (volume / "folder").mkdir()
    (volume / "folder" / "latin").symlink_to(target)
    (volume / target).symlink_to("café")
    backup, restore = await node.ask(ops.BackUp), await node.ask(ops.Restore)
    assert (backup.error, restore.error) == ("", "")
    assert os.readlink(volume / target) == "café"
    is_altered = os.readlink(volume / "folder" / "latin") != target
    for warning in (backup.stderr, restore.omitted):
        assert "1 symbolic link (folder/latin)" in warning if is_altered else not warning


async def test_a_volume_with_mount_options_fails_with_the_way_to_opt_out(node, monkeypatch):
    async def find(name):
        return LocalVolume(name=name, path=str(node.volume(name)), options={"o": "bind", "device": "/srv"})

    monkeypatch.setattr(node, "find", find)
    assert "`shoal volume backup --schedule off data`" in (await node.ask(ops.BackUp)).error
    assert await node.list() == {}


@pytest.mark.usefixtures("each_restic")
async def test_files_come_back_as_they_were_on_any_node(node: Node, tmp_path: Path) -> None:
    volume = node.volume("data")
    fill(volume)
    (volume / "old").write_bytes(bytes(2_000_000) + b"between zeros" + bytes(2_000_000))
    before, top = content(volume), volume.stat()
    first = await node.ask(ops.BackUp)
    assert (first.error, first.ended, first.backup.node) == ("", True, "w1")
    assert first.backup.size >= 3_000_000 <= first.backup.added
    (volume / "table").write_text("changed")
    (volume / "more").touch()
    second = await node.ask(ops.BackUp)
    assert second.backup.added < 1_000_000
    other = Node(tmp_path, "w2")
    target = other.volume("data")
    (target / "old").write_text("goes")
    assert (await other.ask(ops.Restore, backup=first.backup.id)).error == ""
    assert content(target) == before
    assert (target.stat().st_mode, target.stat().st_uid) == (top.st_mode, top.st_uid)
    assert os.listdir(target.parent) == ["_data"]
    assert (await other.ask(ops.Restore)).backup.id == second.backup.id
    assert content(target) == content(volume)
    listed = await other.list()
    assert [one.id for one in listed["s1", "data"]] == [first.backup.id, second.backup.id]
    assert await node.list(swarm="s2") == {}


async def test_a_restore_that_fails_leaves_the_old_data(node: Node) -> None:
    volume = node.volume("data")
    (volume / "file").write_text("new")
    await node.ask(ops.BackUp)
    (volume / "file").write_text("old")
    assert "backup 0123abcd not found" in (await node.ask(ops.Restore, backup="0123abcd")).error
    node.root = (100000, 100000)
    assert "100000:100000 on this node, but to 0:0" in (await node.ask(ops.Restore)).error
    node.root = (0, 0)
    assert (volume / "file").read_text() == "old"
    assert os.listdir(volume.parent) == ["_data"]
    node.using = [VolumeUser(name="db.1")]
    with raises_code(Conflict, "in_use", kind="volume", name="data", users=["db.1"]):
        await node.ask(ops.Restore)


async def test_filesystem_without_extended_attributes_can_be_restored_to(node: Node) -> None:
    file = node.volume("data") / "file"
    file.write_text("saved")
    os.setxattr(file, "user.shoal", b"1")
    backup = (await node.ask(ops.BackUp)).backup
    with small_disk(node.volume("plain").parent, "mode=755", "ramfs"):
        target = await node.restic.restore(
            node.store,
            await node.restic.find(node.store, "s1", "data", backup.id),
            node.volume("plain"),
            lambda *_: None,
        )
        assert (target.path / "file").read_text() == "saved"


@contextmanager
def small_disk(folder: Path, limit: str, kind: str = "tmpfs") -> Iterator[None]:
    if reason := privilege_skip_reason():
        pytest.skip(reason)
    subprocess.run(("mount", "-t", kind, "-o", limit, "shoal", folder), check=True)
    try:
        yield
    finally:
        subprocess.run(("umount", folder), check=True)


async def test_a_full_disk_costs_no_data(node: Node) -> None:
    volume = node.volume("data")
    for number in range(100):
        (volume / str(number)).touch()
    backup = (await node.ask(ops.BackUp)).backup
    place = node.volume("small").parent
    with small_disk(place, "nr_inodes=50"):
        (node.volume("small") / "file").write_text("old")
        GOLDEN.check(
            "volume disk is full", (await node.ask(ops.Restore, name="small", backup=backup.id)).error
        )
        assert (place / "_data" / "file").read_text() == "old"
        assert os.listdir(place) == ["_data"]


async def test_a_dump_is_saved_whole_or_not_at_all(node: Node, tmp_path: Path) -> None:
    told = await node.ask(
        ops.BackUp, task_id="t1", command=("sh", "-c", "seq 100000; echo no table >&2; exit 3")
    )
    assert told.error == "exit code 3: no table"
    assert "did not write any data" in (await node.ask(ops.BackUp, task_id="t1", command=("true",))).error
    # Docker's exec reports a missing program in this way.
    missing = await node.ask(
        ops.BackUp, task_id="t1", command=("/bin/sh", "-c", "echo no such file; exit 127")
    )
    assert "the image has /bin/sh" in missing.error
    assert await node.list() == {}
    saved = await node.ask(ops.BackUp, task_id="t1", command=("seq", "100000"))
    assert (saved.error, saved.backup.is_dump, saved.backup.size) == ("", True, 588895)
    node.volume("data")
    assert "--restore-cmd" in (await node.ask(ops.Restore)).error
    refused = await node.ask(ops.Restore, task_id="t1", command=("sh", "-c", "exit 2"))
    assert (refused.error, refused.done) == ("exit code 2", 0), "it can be tried again"
    GOLDEN.check(
        "command ignores the dump", (await node.ask(ops.Restore, task_id="t1", command=("true",))).error
    )
    loaded = await node.ask(ops.Restore, task_id="t1", command=("sh", "-c", f"cat >{tmp_path}/loaded"))
    assert (loaded.error, loaded.backup.id) == ("", saved.backup.id)
    assert len((tmp_path / "loaded").read_text().splitlines()) == 100000


async def test_what_a_command_says_is_told_though_it_succeeds(node: Node) -> None:
    said = await node.ask(
        ops.BackUp, task_id="t1", command=("sh", "-c", "echo data; echo two tables left out >&2")
    )
    assert (said.error, said.stderr) == ("", "two tables left out")
    node.volume("data")
    said = await node.ask(
        ops.Restore, task_id="t1", command=("sh", "-c", "cat >/dev/null; echo ERROR: no table >&2")
    )
    assert (said.error, said.stderr) == ("", "ERROR: no table")


async def test_a_file_with_holes_comes_back_with_them_if_there_is_room(node: Node, tmp_path: Path) -> None:
    volume = node.volume("data")
    with (volume / "disk").open("wb") as file:
        file.truncate(30_000_000)
        file.seek(10_000_000)
        file.write(b"data")
    os.utime(volume / "disk", ns=(5, 6))
    backup = (await node.ask(ops.BackUp)).backup
    assert (backup.used < 1_000_000, backup.size >= 30_000_000) == (True, True)
    (listed,) = (await node.list())["s1", "data"]
    assert (listed.size >= 30_000_000, listed.used) == (True, backup.used)
    place = node.volume("small").parent
    with small_disk(place, "size=20m"):
        node.volume("small")
        refused = (await node.ask(ops.Restore, name="small", backup=backup.id)).error
        assert "sparse files" in refused, "restic 0.14 writes them"
    assert (await node.ask(ops.Restore)).error == ""
    status = (volume / "disk").stat()
    assert (status.st_size, status.st_mtime_ns, status.st_blocks * 512 < 1_000_000) == (30_000_000, 6, True)


async def test_former_files_stay_until_they_are_discarded(node: Node) -> None:
    volume = node.volume("data")
    (volume / "file").write_text("saved")
    await node.ask(ops.BackUp)
    (volume / "file").write_text("later")
    assert (await node.ask(ops.Restore, restore="r1")).error == ""
    assert (volume / "file").read_text() == "saved"
    assert (
        await node.ask(ops.RestorePrevious, OperationResult, previous="r1", restore="r2") == OperationResult()
    )
    assert (volume / "file").read_text() == "later"
    assert (await node.ask(ops.BackUp)).error == "", "what is kept is no part of a backup"
    assert await node.ask(ops.DiscardPrevious, OperationResult, restore="r2") == OperationResult()
    assert os.listdir(volume.parent) == ["_data"]
    GOLDEN.check(
        "previous data is gone",
        (await node.ask(ops.RestorePrevious, OperationResult, previous="r2", restore="r3")).error,
    )


async def test_a_volume_with_a_disk_of_its_own_has_nothing_else_in_its_backup(node: Node) -> None:
    volume = node.volume("data")
    with small_disk(volume, "size=20m"):
        (volume / "file").write_text("saved")
        assert (await node.ask(ops.BackUp)).error == ""
        (volume / "file").unlink()
        assert (await node.ask(ops.Restore)).error == ""
        assert os.listdir(volume) == ["file"]


@pytest.mark.parametrize("why", ["full", "read-only"])
async def test_a_repository_that_takes_nothing_can_be_restored_from(tmp_path: Path, why: str) -> None:
    node, disk = Node(tmp_path), tmp_path / "disk"
    disk.mkdir()
    volume = node.volume("data")
    (volume / "file").write_text("saved")
    with small_disk(disk, "size=1m"):
        make_repository(disk / "repository", SECRET)
        node.store = replace(node.store, url=str(disk / "repository"))
        dump = (await node.ask(ops.BackUp, task_id="t1", command=("echo", "saved"))).backup
        files = (await node.ask(ops.BackUp)).backup
        if why == "full":
            fill_disk(disk)
        else:
            remount_read_only(disk)
        assert why in (await node.ask(ops.BackUp)).error
        (volume / "file").write_text("later")
        assert (await node.ask(ops.Restore, backup=files.id)).error == ""
        assert (volume / "file").read_text() == "saved"
        read = ("sh", "-c", f"cat > {tmp_path}/loaded")
        assert (await node.ask(ops.Restore, backup=dump.id, task_id="t1", command=read)).error == ""
        assert (tmp_path / "loaded").read_text() == "saved\n"


def fill_disk(disk: Path) -> None:
    with suppress(OSError), (disk / "other").open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


def remount_read_only(disk: Path) -> None:
    subprocess.run(("mount", "-o", "remount,ro", disk), check=True)


async def test_files_that_were_put_aside_come_back(node: Node) -> None:
    volume = node.volume("data")
    (volume / "file").write_text("former")
    assert await node.ask(ops.Clear, OperationResult) == OperationResult()
    assert os.listdir(volume) == []
    (volume / "half").touch()
    assert await node.ask(ops.UndoRestore, OperationResult) == OperationResult()
    assert os.listdir(volume) == ["file"]
    assert os.listdir(volume.parent) == ["_data"]


async def test_a_host_path_comes_back_after_a_crash_between_the_two_renames(tmp_path):
    class HostNode(Node):
        async def find(self, name):
            return await HostPathVolumeStore(None, self).find(name)

        async def check(self, path):
            return SimpleNamespace(absent=False)

    def rename_and_crash(source, target):
        os.rename(source, target)
        raise InterruptedError

    directory = tmp_path / "srv" / "data"
    directory.mkdir(parents=True)
    (directory / "file").write_text("former")
    with pytest.raises(InterruptedError):
        VolumeFiles(str(directory), "r1", rename_and_crash).clear()
    assert not directory.exists()

    result = await HostNode(tmp_path).ask(ops.UndoRestore, OperationResult, name=str(directory), restore="r1")
    assert result == OperationResult()
    assert (directory / "file").read_text() == "former"


async def test_a_repository_is_only_created_when_that_is_allowed(node: Node, tmp_path: Path) -> None:
    (node.volume("data") / "file").touch()
    new = replace(node.store, url=str(tmp_path / "new"))
    refused = await node.ask(ops.BackUp, store=replace(new, create=False))
    GOLDEN.check("no repository", refused.error.replace(new.url, "URL"))
    assert not (tmp_path / "new").exists()
    assert (await node.ask(ops.BackUp, store=new)).error == ""
    assert (await node.ask(ops.BackUp, store=new)).error == ""
    wrong = await node.ask(ops.BackUp, store=replace(new, environment={"RESTIC_PASSWORD": "wrong horse"}))
    GOLDEN.check("wrong password", wrong.error)


async def test_only_backups_that_are_kept_stay(node: Node) -> None:
    (node.volume("data") / "file").touch()
    (node.volume("other") / "file").touch()
    for _ in range(3):
        last = (await node.ask(ops.BackUp)).backup
    await node.ask(ops.BackUp, name="other")
    assert await node.ask(ops.PruneBackups, OperationResult, keep="1") == OperationResult()
    listed = await node.list()
    assert [one.id for one in listed["s1", "data"]] == [last.id]
    assert len(listed["s1", "other"]) == 1
    assert await node.ask(ops.PruneBackups, OperationResult, name="") == OperationResult()


async def test_retention_removes_a_predecessors_backups_only_if_it_made_no_later_one(node: Node) -> None:
    (node.volume("data") / "file").touch()
    for swarm in ("lost", "running", "running", "stranger", "s1"):
        await node.ask(ops.BackUp, swarm=swarm)
    listed = await node.list()
    limits = {swarm: listed[swarm, "data"][0].at for swarm in ("lost", "running")}
    assert (
        await node.ask(ops.PruneBackups, OperationResult, keep="1", predecessors=limits) == OperationResult()
    )
    del listed["lost", "data"]
    assert await node.list() == listed


async def test_a_clock_that_was_wrong_costs_no_later_backup(node: Node) -> None:
    save_ahead_of_time(node, node.volume("data"))
    last = (await node.ask(ops.BackUp)).backup
    assert await node.ask(ops.PruneBackups, OperationResult, keep="1", backup=last.id) == OperationResult()
    assert last.id in [one.id for one in (await node.list())["s1", "data"]]


def save_ahead_of_time(node: Node, volume: Path) -> None:
    tags = ("--tag", "shoal,swarm=s1,volume=data")
    late = ("restic", "backup", "--no-cache", "--time", "2099-01-01 00:00:00", *tags, str(volume))
    subprocess.run(late, env=environment(node), check=True)


def environment(node: Node) -> Mapping[str, str]:
    return {"PATH": os.environ["PATH"], "RESTIC_PASSWORD": SECRET, "RESTIC_REPOSITORY": node.store.url}


def locks(node: Node) -> list[str]:
    return [path.name for path in (Path(node.store.url) / "locks").iterdir() if "-tmp-" not in path.name]


def kill_while_it_saves(node: Node) -> None:
    """Leave a lock behind, as a node that failed does."""
    start = (
        sys.executable,
        restic_exec.__file__,
        str(os.getpid()),
        "w1-w1-id",
        "0",
        "backup",
        "--stdin",
        "--no-cache",
    )
    with subprocess.Popen(start, env=environment(node), stdin=PIPE, stdout=DEVNULL) as program:
        wait_until(lambda: locks(node), what="the lock")
        program.kill()


async def test_the_lock_of_a_dead_program_stops_no_other(node: Node) -> None:
    node.volume("data")
    for _ in range(2):
        await node.ask(ops.BackUp)
    kill_while_it_saves(node)
    assert locks(node)
    assert await node.ask(ops.PruneBackups, OperationResult, keep="1") == OperationResult()
    assert not locks(node)


async def test_a_backup_ends_with_its_conversation(node: Node) -> None:
    order = ops.BackUp(name="data", store=node.store, swarm="s1", task_id="t1", command=("sleep", "1000"))
    async with node.open(order) as there:
        await there.send(encode_json_line(Proceed()))
        await eventually(lambda: asyncio.to_thread(locks, node), what="the lock")
    assert await node.ask(ops.PruneBackups, OperationResult, keep="1") == OperationResult(), (
        "only the lock of a program that has ended is removed"
    )
    assert await node.list() == {}


async def test_a_node_without_a_restic_that_fits_says_so(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.volume("data")
    monkeypatch.setenv("PATH", str(tmp_path))
    GOLDEN.check("restic is missing", (await node.ask(ops.Inspect, VolumeInfo)).problem)
    GOLDEN.check("restic is missing", (await node.ask(ops.BackUp)).error)
    (tmp_path / "restic").write_text("#!/bin/sh\necho restic 0.12.1 compiled with go1.18.1 on linux/amd64\n")
    (tmp_path / "restic").chmod(0o755)
    GOLDEN.check("restic is too old", (await node.ask(ops.BackUp)).error)


CHATTY = """#!/bin/sh
case "$*" in *backup*)
    yes '{"message_type":"status"}' | head -n 40000
    size=$(wc -c)
    echo '{"message_type":"summary","snapshot_id":"0123abcd","total_bytes_processed":'$size'}'
esac
"""


async def test_a_dump_may_take_as_long_as_it_likes(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """restic reports its progress twice a second, and blocks if that is not read."""
    (tmp_path / "restic").write_text(CHATTY)
    (tmp_path / "restic").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    saved = await node.ask(ops.BackUp, task_id="t1", command=("seq", "100000"))
    assert (saved.error, saved.backup.size) == ("", 588895)


FORGETFUL = """#!/bin/sh
case "$*" in *backup*)
    echo >> FOLDER/tries
    [ $(wc -l < FOLDER/tries) -gt MISSES ] || echo '{"message_type":"error","error":{CAUSE},"during":"archival","item":"_data/journal"}' >&2
    echo '{"message_type":"summary","snapshot_id":"0123abcd"}'
esac
"""


@pytest.mark.parametrize(
    ("cause", "misses"), [("", 2), ("", 9), ('"Err":13', 9)], ids=["gone", "stays", "refused"]
)
async def test_a_file_that_restic_missed_without_a_cause_may_just_have_gone(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: str, misses: int
) -> None:
    node.volume("data")
    program = (
        FORGETFUL.replace("FOLDER", str(tmp_path)).replace("MISSES", str(misses)).replace("CAUSE", cause)
    )
    (tmp_path / "restic").write_text(program)
    (tmp_path / "restic").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    saved = await node.ask(ops.BackUp)
    assert len((tmp_path / "tries").read_text()) == (1 if cause else min(misses + 1, 5))
    assert bool(re.search(r"cannot read 1 file\b", saved.error)) == (misses == 9)


def test_errors_name_the_cause_and_no_key() -> None:
    store = BackupStore(url="rest:http://ann:hidden@host/", environment={"RESTIC_PASSWORD": SECRET})
    locked = (
        "unable to create lock in backend: repository is already locked exclusively by PID 12 on w2 by "
        "root (UID 0, GID 0)"
    )
    assert isinstance(parse_restic_error([locked, "lock was created at"], 1, store), RepositoryLocked)
    missing = parse_restic_error(
        ['{"message_type":"exit_error","code":10,"message":"Fatal: repository does not exist"}'], 10, store
    )
    assert isinstance(missing, RepositoryNotFound)
    assert "hidden" not in str(missing)
    assert (
        str(parse_restic_error([f"Fatal: cannot use {SECRET} at {store.url}"], 1, store))
        == "cannot use ... at rest:http://host/"
    )
    GOLDEN.check("unknown exit code", str(parse_restic_error([], 9, store)))
    assert_code(parse_restic_error([], -9, store), "program_killed")
    assert "AWS_ACCESS_KEY_ID" in str(
        parse_restic_error(["Fatal: Stat: Access Denied."], 1, replace(store, url="s3:https://host/bucket"))
    )


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("rest:http://h/", "Write: write /tmp/restic-temp-pack-1: no space left on device"),
        ("/mnt/far", "write /mnt/far/data/dd/dd-tmp-1: no space left on device"),
        ("/mnt/far", "write /mnt/cache/pack: no space left on device"),
        ("rest:http://h/", "server response unexpected: 507 Insufficient Storage (507)"),
        ("rest:http://h/", "unexpected HTTP response (403): 403 Forbidden"),
        ("rest:http://h/", "Remove(<snapshot/86>): blob not removed, server response: 403 Forbidden (403)"),
        ("s3:https://h/b", "Remove(<data/86>): client.RemoveObject: Access Denied"),
        ("/mnt/forbidden", "open /mnt/forbidden/config: input/output error"),
        ("rest:http://h/", 'unable to save "/x/Access Key.txt": input/output error'),
        ("rest:http://unauthorized/", "unable to open rest:http://unauthorized/: no such host"),
    ],
)
def test_the_disk_or_server_is_named_that_failed_whatever_words_its_names_have(url: str, said: str) -> None:
    told = str(parse_restic_error([f"Fatal: {said}"], 1, BackupStore(url=url, environment={})))
    GOLDEN.check(f"{url}: {said}", told)


TRACED = """
write /mnt/far/locks/9324-tmp-19: no space left on device
github.com/restic/restic/internal/backend/local.(*Local).Save
	github.com/restic/restic/internal/backend/local/local.go:170
github.com/restic/restic/internal/backend.(*RetryBackend).Save.func1
	github.com/restic/restic/internal/backend/backend_retry.go:66
main.glob..func2
	github.com/restic/restic/cmd/restic/cmd_backup.go:74
github.com/spf13/cobra.(*Command).ExecuteC
	github.com/spf13/cobra/command.go:1044
main.main
	github.com/restic/restic/cmd/restic/main.go:98
runtime.goexit
	runtime/asm_amd64.s:1594
unable to create lock in backend
"""
"""What restic 0.14 says when it cannot even lock a repository on a full disk."""


async def test_a_cause_is_found_before_a_long_stack_trace() -> None:
    async with spawn_subprocess(("sh", "-c", 'echo "$0" >&2', TRACED)) as program:
        await program.wait()
        told = parse_restic_error(program.stderr_tail, 1, BackupStore(url="/mnt/far", environment={}))
    GOLDEN.check("stack trace", str(told))


def test_an_ssh_address_has_two_forms() -> None:
    assert build_sftp_args("sftp://ann@host:2222//srv/volumes") == (
        "-l",
        "ann",
        "-p",
        "2222",
        "-s",
        "--",
        "host",
        "sftp",
    )
    assert build_sftp_args("sftp:ann@host:/srv/volumes") == ("-l", "ann", "-s", "--", "host", "sftp")


def test_what_is_kept_is_text_that_users_can_type() -> None:
    assert parse_retention("7d 4w,12m") == {"daily": 7, "weekly": 4, "monthly": 12}
    assert parse_retention("3") == {"last": 3}
    for wrong in ("", "7x", "0d", "d"):
        with pytest.raises(ValueError, match="7d 4w 12m"):
            parse_retention(wrong)


@pytest.mark.parametrize(
    ("operation", "response_type"),
    [(ops.Inspect, VolumeInfo), (ops.UndoRestore, OperationResult), (ops.BackUp, BackupProgress)],
)
async def test_unexpected_exception_is_reported_to_the_manager(tmp_path, operation, response_type):
    class BrokenNode(Node):
        async def find(self, name):
            raise KeyError(name)

    async with asyncio.timeout(60):
        response = await BrokenNode(tmp_path).ask(operation, response_type)
    assert "internal error" in (response.problem if response_type is VolumeInfo else response.error)


async def test_repository_records_that_a_replica_was_lagging(tmp_path):
    node = Node(tmp_path)
    make_repository(tmp_path / "repository", SECRET)
    (node.volume("data") / "rows").write_text("stale")
    assert (await node.ask(ops.BackUp, is_lagging=True)).backup.is_lagging
    assert [backup.is_lagging for backup in (await node.list())["s1", "data"]] == [True]
