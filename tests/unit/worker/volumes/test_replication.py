"""A second copy is the volume as it was at one moment, and the last one stays until the next is complete."""

import asyncio
import os
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from shoal_common.aio.byte_stream import ByteStream
from shoal_common.aio.json_lines import JsonLineReader, encode_json_line
from shoal_common.api.errors import Conflict
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.volume_transfer import CopyProgress, OperationResult, Proceed, VolumeInfo
from testkit.assertions import GoldenTable, raises_code
from testkit.tool_versions import each_rsync
from testkit.waits import wait_until
from tests.unit.worker.volumes.backup.test_handler import Node, small_disk
from tests.unit.worker.volumes.test_fs_snapshot import WRITER, Group, group
from tests.unit.worker.volumes.test_rsync import content
from worker.interfaces import VolumeUser

GOLDEN = GoldenTable("volume_orders")

__all__ = ["each_rsync", "group"]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("each_rsync"),
    pytest.mark.skipif(shutil.which("rsync") is None, reason="needs rsync (apt-get install rsync)"),
]


async def copied(
    source: Node,
    target: Node,
    *,
    breaks_off: bool = False,
    operations=(ops.SendSnapshot, ops.ReceiveStaged),
    **fields,
) -> CopyProgress:
    """Copy once, as a manager between the two would have it done. Return what the source says."""

    async def carry(heard: ByteStream, said: ByteStream) -> None:
        while data := await heard.read():
            if breaks_off:
                return
            await said.send(data)
        said.write_eof()

    give, take = (does(name="data", **fields) for does in operations)
    async with target.open(take) as here, source.open(give) as there:
        ways = [asyncio.ensure_future(carry(*way)) for way in ((there, here), (here, there))]
        async with source.open(ops.WatchProgress(name="data")) as progress:
            reader = JsonLineReader(progress)
            while (last := await reader.read_message(CopyProgress)) is not None and not last.ended:
                if breaks_off and any(way.done() for way in ways):
                    break
        for way in ways:
            way.cancel()
    assert last is not None
    return last


async def use(target: Node, since: int = 0) -> str:
    """Have the copy replace the last one. Return the error, if any."""
    async with target.open(ops.CommitStaged(name="data", since=since)) as there:
        await there.send(encode_json_line(Proceed()))
        done = await JsonLineReader(there).read_message(OperationResult)
    assert done is not None
    return done.error


async def test_a_database_that_is_written_to_goes_on_with_any_copy(tmp_path: Path, group: Group) -> None:
    home, other = Node(tmp_path), Node(tmp_path, "w2")
    volume, copy = home.volume("data"), other.volume("data")
    (volume / "old").write_text("old")
    group.run(sys.executable, "-c", WRITER, volume / "app.db")
    wait_until(
        lambda: (volume / "app.db").exists() and (volume / "app.db").stat().st_size > 100_000,
        what="it writes",
    )
    home.stops = [group.freezer]
    rows = 0
    for _ in range(3):
        progress = await copied(home, other)
        assert (progress.error, progress.suspect_reason) == ("", "")
        assert 0 < progress.freeze_duration < 5e9
        old = (copy / "old").stat().st_ino if rows else 0
        assert await use(other, progress.since) == ""
        assert sorted(os.listdir(copy.parent)) == ["_data"]
        assert old in (0, (copy / "old").stat().st_ino), "an unchanged file is not written again"
        with closing(sqlite3.connect(copy / "app.db")) as table:
            assert table.execute("pragma integrity_check").fetchall() == [("ok",)]
            (after,) = table.execute("select max(id) from rows").fetchone()
        assert after > rows
        rows = after
    assert os.listdir(volume.parent) == ["_data"]


async def test_the_last_copy_stays_whole_whatever_happens_to_the_next_one(tmp_path: Path) -> None:
    home, other = Node(tmp_path), Node(tmp_path, "w2")
    volume, copy = home.volume("data"), other.volume("data")
    (volume / "file").write_text("first")
    await copied(home, other)
    assert (copy / "file").exists() is False, "the copy was not complete yet"
    assert await use(other) == ""
    (volume / "file").write_text("second")
    (volume / "large").write_bytes(os.urandom(3_000_000))
    await copied(home, other, breaks_off=True)
    assert await use(other) != ""
    assert [path.read_text() for path in copy.iterdir()] == ["first"]

    await copied(home, other)
    other.using = [VolumeUser(name="db.1")]
    assert "volume data is in use by container db.1" in await use(other)
    assert [path.read_text() for path in copy.iterdir()] == ["first"]
    other.using = []
    await copied(home, other)
    assert await use(other) == ""
    assert sorted(path.name for path in copy.iterdir()) == ["file", "large"]

    home.using = [VolumeUser(name="db.1")]
    last = ops.SendSnapshot(name="data", require_idle=True)
    with raises_code(Conflict, "in_use", kind="volume", name="data", users=["db.1"]):
        await home.open(last).__aenter__()


async def test_what_has_arrived_is_not_believed_if_it_may_have_changed_since(tmp_path: Path) -> None:
    """A program may write to a mapped file without changing its time."""
    home, other = Node(tmp_path), Node(tmp_path, "w2")
    volume, copy = home.volume("data"), other.volume("data")
    (volume / "mapped").write_text("first")
    time = (volume / "mapped").stat().st_mtime_ns
    await copied(home, other)
    (volume / "mapped").write_text("later")
    os.utime(volume / "mapped", ns=(time, time))
    await copied(home, other)
    assert await use(other) == ""
    assert (copy / "mapped").read_text() == "later"


async def test_a_copy_without_room_leaves_the_disk_to_others(tmp_path: Path) -> None:
    home, other = Node(tmp_path), Node(tmp_path, "w2")
    volume, place = home.volume("data"), other.volume("data").parent
    with small_disk(place, "size=8m"):
        copy = other.volume("data")
        for number in range(40):
            (volume / str(number)).write_bytes(os.urandom(100_000))
        first = await copied(home, other)
        assert await use(other) == ""
        free = shutil.disk_usage(place).free
        assert (await home.ask(ops.Inspect, VolumeInfo, store=None, copied_at=first.at)).changed_size == 0

        for number in range(50):
            (volume / str(number)).write_bytes(os.urandom(100_000))
        os.link(volume / "0", volume / "same")
        looked = await home.ask(ops.Inspect, VolumeInfo, store=None, copied_at=first.at)
        assert 5_000_000 <= looked.changed_size < 5_250_000
        await copied(home, other)
        assert await use(other) != ""
        assert shutil.disk_usage(place).free == free
        assert len(os.listdir(copy)) == 40

        arrived = place / "._data.shoal" / "new"
        arrived.mkdir(parents=True)
        os.link(copy / "0", arrived / "0")
        (arrived / "1").write_bytes(bytes(1_000_000))
        prepared = await other.ask(ops.Prepare, VolumeInfo, store=None)
        assert free - 100_000 < prepared.free <= free, "what has arrived is used again"


async def test_what_cannot_be_stopped_makes_no_copy(tmp_path: Path, group: Group) -> None:
    home, other = Node(tmp_path), Node(tmp_path, "w2")
    volume, _ = home.volume("data"), other.volume("data")
    group.run(sys.executable, "-c", WRITER, volume / "app.db")
    wait_until((volume / "app.db").exists, what="it writes")
    home.stops = None
    progress = await copied(home, other)
    GOLDEN.check("replica without a freeze", progress.suspect_reason.rpartition(": ")[2])
    assert not progress.is_retryable


async def test_replica_has_exact_contents_and_holes(tmp_path):
    home, other = Node(tmp_path), Node(tmp_path, "w2")
    volume, copy = home.volume("data"), other.volume("data")
    for ending in (b"AAAA", bytes(4)):
        with (volume / "disk").open("wb") as disk:
            disk.seek(10_000_000)
            disk.write(b"pending=" + ending)
        assert await use(other, (await copied(home, other)).since) == ""
        assert (copy / "disk").read_bytes() == (volume / "disk").read_bytes()
        assert (copy / "disk").stat().st_blocks * 512 < 1_000_000


async def test_each_move_repairs_a_damaged_file_with_the_right_size_and_time(tmp_path):
    home, other = Node(tmp_path), Node(tmp_path, "w2")
    volume, copy = home.volume("data"), other.volume("data")
    (volume / "state").write_bytes(b"pending=\0\0")
    for _ in range(2):
        (copy / "state").write_bytes(b"pending=AA")
        shutil.copystat(volume / "state", copy / "state")
        assert not (await other.ask(ops.Prepare, VolumeInfo, store=None)).problem
        assert not (await copied(home, other, operations=(ops.Send, ops.Receive))).error
        assert content(copy) == content(volume)


@pytest.mark.parametrize("uses_checksums", [True, False])
async def test_checksums_repair_a_reused_copy_and_still_share_its_intact_files(tmp_path, uses_checksums):
    home, other = Node(tmp_path), Node(tmp_path, "w2")
    volume, copy = home.volume("data"), other.volume("data")
    for name, stale in (("damaged", b"pending=AA"), ("intact", b"pending=\0\0")):
        (volume / name).write_bytes(b"pending=\0\0")
        (copy / name).write_bytes(stale)
        shutil.copystat(volume / name, copy / name)
    inode = (copy / "intact").stat().st_ino
    assert await use(other, (await copied(home, other, uses_checksums=uses_checksums)).since) == ""
    assert ((copy / "damaged").read_bytes() == (volume / "damaged").read_bytes()) is uses_checksums
    assert (copy / "intact").stat().st_ino == inode
