"""What is saved is the state of one moment, though programs write to it, and they always run again."""

import asyncio
import mmap
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from shoal_common.aio.clock import SystemClock
from shoal_common.api.storage import volume_operations as ops
from testkit.assertions import GoldenTable
from testkit.privileges import privilege_skip_reason
from testkit.restic_repository import make_repository
from testkit.waits import wait_until
from tests.unit.worker.volumes.backup.test_handler import SECRET, Node
from worker.engines.cgroups import V2, parse_cgroup_mounts
from worker.volumes import fs_snapshot
from worker.volumes.freeze_tracker import FreezeTracker
from worker.volumes.fs_snapshot import (
    ChangeStager,
    FreezeTimeout,
    find_inconsistent_paths,
    freeze_cgroups,
    read_manifest,
)

# The product forks in a helper process, which has no threads.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")]

GOLDEN = GoldenTable("volume_orders")

WRITER = """
import os, sqlite3, sys
table = sqlite3.connect(sys.argv[1], isolation_level=None)
table.execute("create table rows (id integer primary key, text blob unique)")
while True:
    table.execute("begin")
    table.executemany("insert into rows (text) values (?)", [(os.urandom(300),) for _ in range(5)])
    table.execute("delete from rows where id in (select id from rows order by random() limit 3)")
    table.execute("commit")
"""
"""It makes a new journal for each transaction, and removes it."""


class Group:
    """A control group with programs."""

    def __init__(self, folder: Path, file: str) -> None:
        self.freezer = str(folder / file)
        self._folder = folder
        self._programs: list[subprocess.Popen[bytes]] = []

    def run(self, *command: str | Path) -> None:
        program = subprocess.Popen(command)
        self._programs.append(program)
        (self._folder / "cgroup.procs").write_text(str(program.pid))

    def pause(self, *, is_paused: bool = True) -> None:
        """As `docker pause` does."""
        words = ("0", "1") if fs_snapshot._is_cgroup_v2(self.freezer) else ("THAWED", "FROZEN")
        Path(self.freezer).write_text(words[is_paused])

    def end(self) -> None:
        self.pause(is_paused=False)
        for program in self._programs:
            program.kill()
            program.wait()
        wait_until(lambda: not (self._folder / "cgroup.procs").read_text().strip(), what="the group is empty")
        self._folder.rmdir()


@pytest.fixture
def group() -> Iterator[Group]:
    if reason := privilege_skip_reason():
        pytest.skip(reason)
    found = parse_cgroup_mounts(Path("/proc/self/mountinfo").read_text())
    controller = "freezer" if "freezer" in found else V2
    folder = Path(found[controller].path) / f"shoal-test-{os.getpid()}"
    folder.mkdir()
    made = Group(folder, "freezer.state" if controller else "cgroup.freeze")
    yield made
    made.end()


def is_still(group: Group) -> bool:
    return fs_snapshot.is_frozen(group.freezer)


async def test_a_database_that_is_written_to_comes_back_whole(tmp_path: Path, group: Group) -> None:
    make_repository(tmp_path / "repository", SECRET)
    node = Node(tmp_path)
    volume = node.volume("data")
    (volume / "pictures").mkdir()
    (volume / "pictures" / "one").write_text("old")
    group.run(sys.executable, "-c", WRITER, volume / "app.db")
    wait_until(
        lambda: (volume / "app.db").exists() and (volume / "app.db").stat().st_size > 100_000,
        what="it writes",
    )
    node.stops = [group.freezer]
    for _ in range(3):
        saved = await node.ask(ops.BackUp)
        assert (saved.error, saved.backup.suspect_reason) == ("", "")
        assert 0 < saved.backup.freeze_duration < 5e9
        assert not is_still(group)
        assert os.listdir(volume.parent) == ["_data"]
        other = Node(tmp_path, "w2")
        there = other.volume("data")
        assert (await other.ask(ops.Restore)).error == ""
        with closing(sqlite3.connect(there / "app.db")) as table:
            assert table.execute("pragma integrity_check").fetchall() == [("ok",)]
        assert (there / "pictures" / "one").read_text() == "old"


async def test_what_cannot_be_stopped_is_saved_and_in_doubt(tmp_path: Path, group: Group) -> None:
    make_repository(tmp_path / "repository", SECRET)
    node = Node(tmp_path)
    volume = node.volume("data")
    group.run(sys.executable, "-c", WRITER, volume / "app.db")
    wait_until((volume / "app.db").exists, what="it writes")
    node.stops = None
    saved = await node.ask(ops.BackUp)
    assert saved.error == ""
    GOLDEN.check("backup without a freeze", saved.backup.suspect_reason.rpartition(": ")[2])


HOLDS = """
import sys, time
from worker.volumes.fs_snapshot import freeze_cgroups
with freeze_cgroups(sys.argv[1:], 60):
    print("still", flush=True)
    time.sleep(60)
"""


def test_programs_go_on_when_the_one_that_stopped_them_is_killed(group: Group) -> None:
    group.run("sleep", "60")
    with subprocess.Popen(
        (sys.executable, "-c", HOLDS, group.freezer), stdout=subprocess.PIPE, start_new_session=True
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"still\n"
        assert is_still(group)
        (guard,) = map(int, Path(f"/proc/{holder.pid}/task/{holder.pid}/children").read_text().split())
        os.kill(guard, signal.SIGTERM)  # as a host that is about to stop tells every process
        os.killpg(holder.pid, signal.SIGKILL)
    wait_until(lambda: not is_still(group), what="they go on")


def test_programs_stand_still_that_start_others_all_the_time(group: Group) -> None:
    group.run("sh", "-c", "while :; do /bin/true; done")
    # Of the moments at which they can be stopped, one in twenty is in the middle of a start.
    for _ in range(100):
        with freeze_cgroups([group.freezer], 5):
            assert is_still(group)


def test_programs_go_on_whose_time_was_over_before_they_were_stopped(group: Group) -> None:
    group.run("sleep", "60")
    with pytest.raises(FreezeTimeout), freeze_cgroups([group.freezer], 0):
        pass
    wait_until(lambda: not is_still(group), what="they go on")


def test_programs_go_on_in_time_and_those_that_a_user_paused_do_not(group: Group) -> None:
    group.run("sleep", "60")
    with pytest.raises(FreezeTimeout), freeze_cgroups([group.freezer], 0.01):
        wait_until(lambda: not is_still(group), what="they go on")
    group.pause()
    wait_until(lambda: is_still(group), what="the user has paused them")
    with freeze_cgroups([group.freezer], 10):
        assert is_still(group)
    assert is_still(group)


def test_nobody_ends_the_standstill_of_somebody_else(group: Group, tmp_path: Path) -> None:
    group.run("sleep", "60")
    top, aside = tmp_path / "top", tmp_path / "aside"
    top.mkdir()
    with freeze_cgroups([group.freezer], 60):
        other = subprocess.Popen(
            (
                *fs_snapshot.build_snapshot_command(
                    str(top), str(aside), f"{aside}.json", 0, [group.freezer]
                ),
                "true",
            )
        )
        wait_until(lambda: group.freezer in _open_files(other.pid), what="the other one waits for it")
        assert is_still(group)
        ended = time.time_ns()
    assert other.wait() == 0
    assert read_manifest(f"{aside}.json").at > ended


def _open_files(pid: int) -> set[str]:
    return {os.path.realpath(link) for link in Path(f"/proc/{pid}/fd").iterdir()}


def test_later_changes_of_a_mapped_file_are_copied_too(tmp_path: Path) -> None:
    top, aside = tmp_path / "top", tmp_path / "aside"
    top.mkdir()
    aside.mkdir()
    (top / "file").write_bytes(bytes(mmap.PAGESIZE))
    copies = ChangeStager(str(top), str(aside), 0)
    with (top / "file").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:3] = b"one"
        written = time.time_ns()
        wait_until(
            lambda: time.time_ns() > written + 3 * fs_snapshot.CTIME_GRANULARITY,
            what="the kernel's clock has gone on",
        )
        copies.sync()
        copies.stage_changes()
        mapped[:3] = b"two"
        changing = copies.stage_changes(deadline=time.monotonic() + 60)
        assert Path(changing.files["file"]).read_bytes()[:3] == b"two"


LOOK = """
touch "$0"/seen
until [ -e "$0"/go ]; do sleep 0.01; done
cat top/new; echo; cat top/old/file; echo; stat -c %h top/new; ls top
"""
WRITTEN: dict[str, tuple[Callable[[Path], object], list[str]]] = {
    "nothing": (lambda _: None, []),
    "a file that was copied": (lambda top: (top / "new").write_text("later"), []),
    "a file that nobody expected": (lambda top: (top / "old" / "file").write_text("later"), ["old/file"]),
    "a new file where files come and go": (lambda top: (top / "journal").write_text("later"), []),
    "a new file elsewhere": (lambda top: (top / "old" / "more").touch(), ["old", "old/more"]),
    "a folder that goes": (lambda top: (top / "old").rename(top.with_name("gone")), ["old"]),
}


@pytest.mark.parametrize("what", WRITTEN)
def test_a_command_sees_the_moment_and_later_changes_of_other_files_are_found(
    what: str, tmp_path: Path, group: Group
) -> None:
    group.run("sleep", "60")
    top, aside = tmp_path / "top", tmp_path / "aside"
    (top / "old").mkdir(parents=True)
    (top / "old" / "file").write_text("old")
    old = (top / "old" / "file").stat().st_ctime_ns
    wait_until(
        lambda: time.time_ns() > old + 3 * fs_snapshot.CTIME_GRANULARITY,
        what="the kernel's clock has gone on",
    )
    since = old + 2 * fs_snapshot.CTIME_GRANULARITY
    (top / "new").write_text("new")
    os.link(top / "new", top / "same")
    (top / "link").symlink_to("nowhere")
    write, found = WRITTEN[what]
    shown = ("sh", "-c", LOOK, tmp_path)
    with subprocess.Popen(
        (
            *fs_snapshot.build_snapshot_command(
                str(top), str(aside), f"{aside}.json", since, [group.freezer]
            ),
            *shown,
        ),
        cwd=tmp_path,
        stdout=subprocess.PIPE,
    ) as view:
        wait_until((tmp_path / "seen").exists, what="the command runs")
        write(top)
        (tmp_path / "go").touch()
        said = view.communicate()[0].decode()
    if not found:
        assert said.split() == ["new", "old", "2", "link", "new", "old", "same"]
    assert sorted(find_inconsistent_paths(str(top), str(aside), read_manifest(f"{aside}.json"))) == found


async def test_a_command_waits_for_its_container_and_for_no_other(group: Group) -> None:
    group.run("sleep", "60")
    standstills = FreezeTracker(SystemClock())
    with standstills.track({"c1": group.freezer, "ended": "/no/such/cgroup.freeze"}):
        with freeze_cgroups([group.freezer], 60):
            await standstills.wait_thawed("c2")
            await standstills.wait_thawed("ended")
            waits = asyncio.ensure_future(standstills.wait_thawed("c1"))
            await asyncio.sleep(0)
            assert not waits.done()
        # During the copy, the container runs.
        await asyncio.wait_for(waits, 5)
    assert not standstills.is_active


def run_snapshot(directory: Path, manifest: Path) -> subprocess.CompletedProcess[str]:
    """List a directory that contains its staging directory, as a mount point does."""
    staging_dir = directory / "work" / "staging"
    prefix = fs_snapshot.build_snapshot_command(str(directory), str(staging_dir), str(manifest), 0, ())
    return subprocess.run((*prefix, "ls", "-A", directory), capture_output=True, text=True, check=False)


@pytest.mark.root
def test_a_snapshot_recreates_the_work_directory_that_a_concurrent_job_removed(tmp_path: Path) -> None:
    (directory := tmp_path / "data").mkdir()
    assert run_snapshot(directory, tmp_path / "manifest").returncode == 0
    assert not read_manifest(str(tmp_path / "manifest")).problem
    assert (directory / "work").stat().st_mode & 0o777 == 0o700


def test_a_snapshot_that_cannot_start_reports_the_cause_in_one_line(tmp_path: Path) -> None:
    result = run_snapshot(tmp_path, tmp_path / "gone" / "manifest")
    (line,) = result.stderr.splitlines()
    assert result.returncode == 1
    assert line.startswith("cannot snapshot the volume")
