"""A folder arrives whole on the other side, with real rsync, and a copy that breaks off says so."""

import asyncio
import os
import re
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.aio.json_lines import encode_json_line
from shoal_common.aio.memory_stream import MemoryStream, memory_stream_pair
from shoal_common.api.errors import Unavailable
from shoal_common.api.storage.volume_transfer import SenderGreeting
from testkit.privileges import privilege_skip_reason
from testkit.tool_versions import each_rsync
from worker.interfaces import CopyOptions, EngineError
from worker.subprocesses import check_installed
from worker.volumes.rsync import RsyncCopier, build_receiver_command, extract_rsync_error, parse_capabilities

__all__ = ["each_rsync"]
HOW = CopyOptions(is_urgent=True, has_small_blocks=True)


def needs_rsync(test):
    """Run the test with each version of rsync."""
    skip = pytest.mark.skipif(shutil.which("rsync") is None, reason="needs rsync (apt-get install rsync)")
    return skip(pytest.mark.usefixtures("each_rsync")(test))


def nothing(*_: int) -> None:
    """Progress that is not read."""


async def copied(source: Path, target: Path, *earlier: Path) -> list[tuple[int, int]]:
    """Copy once. Return the progress."""
    how = replace(HOW, is_new=bool(earlier))
    here, there = memory_stream_pair(1 << 20)
    told: list[tuple[int, int]] = []

    async def receive() -> None:
        try:
            await RsyncCopier().receive(str(target), there, how, basis_dirs=[*map(str, earlier)])
        finally:
            there.write_eof()

    async with asyncio.TaskGroup() as group:
        group.create_task(receive())
        group.create_task(
            RsyncCopier().send(str(source), here, lambda done, sent: told.append((done, sent)), how)
        )
    return told


def content(folder: Path) -> dict[str, object]:
    """Everything that a program could notice. rsync does not always set the times of links."""
    found: dict[str, object] = {}
    for path in sorted(folder.rglob("*")):
        seen = path.lstat()
        data = os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else b""
        attributes = {
            name: os.getxattr(path, name, follow_symlinks=False)
            for name in os.listxattr(path, follow_symlinks=False)
        }
        time = 0 if path.is_symlink() else seen.st_mtime_ns
        found[str(path.relative_to(folder))] = (
            seen.st_mode,
            seen.st_uid,
            seen.st_gid,
            seen.st_nlink,
            time,
            data,
            attributes,
        )
    return found


@needs_rsync
async def test_a_folder_is_the_same_after_each_pass(tmp_path: Path) -> None:
    source, target = tmp_path / "it's one folder", tmp_path / "other"
    source.mkdir()
    target.mkdir()
    (source / "table").write_bytes(os.urandom(3_000_000))
    (source / "with\nline and ü").write_text("x")
    (source / "link").symlink_to("/nowhere")
    os.link(source / "table", source / "same table")
    (source / "folder").mkdir(mode=0o700)
    (source / "folder" / "empty").touch(mode=0o640)
    if not privilege_skip_reason():
        os.chown(source / "folder" / "empty", 12345, 54321)
        os.setxattr(source / "table", "trusted.shoal", b"1")
    told = await copied(source, target)
    assert content(target) == content(source)
    assert told[-1][0] >= 3_000_000
    with (source / "table").open("r+b") as table:
        table.seek(1_000_000)
        table.write(b"changed")
    (source / "with\nline and ü").unlink()
    os.utime(source / "table", ns=(0, 10**18))
    told = await copied(source, target)
    assert content(target) == content(source)
    assert told[-1][1] < 100_000, "only what has changed is sent"


@needs_rsync
async def test_a_new_copy_leaves_the_earlier_one_as_it_was(tmp_path: Path) -> None:
    source, first, second = tmp_path / "source", tmp_path / "first", tmp_path / "second"
    for folder in (source, first, second):
        folder.mkdir()
    (source / "table").write_bytes(os.urandom(3_000_000))
    (source / "old").write_bytes(os.urandom(3_000_000))
    (source / "read only").write_text("x")
    await copied(source, first)
    before = content(first)
    with (source / "table").open("r+b") as table:
        table.write(b"changed")
    (source / "read only").chmod(0o400)
    told = await copied(source, second, first)
    assert told[-1][1] < 100_000, "only what has changed is sent"
    assert (second / "old").stat().st_ino == (first / "old").stat().st_ino, "and takes room"
    (second / "old").unlink()
    assert content(first) == before
    shutil.rmtree(first)
    (source / "old").unlink()
    assert content(second) == content(source)


@needs_rsync
async def test_a_file_in_use_can_be_distrusted_without_another_time(tmp_path: Path) -> None:
    source, first, second = tmp_path / "source", tmp_path / "first", tmp_path / "second"
    for folder in (source, first, second):
        folder.mkdir()
    (source / "mapped").write_text("a")
    time = (source / "mapped").stat().st_mtime_ns
    await copied(source, first)
    await RsyncCopier().nudge_mtimes(str(first), time / 1e9 - 1)
    assert (first / "mapped").stat().st_mtime_ns == time + 1
    (source / "mapped").write_text("b")
    os.utime(source / "mapped", ns=(time, time))
    await copied(source, second, first)
    assert (second / "mapped").read_text() == "b"


@needs_rsync
async def test_files_that_are_removed_meanwhile_are_no_error(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    (source / "a first file").write_bytes(os.urandom(20_000_000))
    (source / "log").write_text("goes")
    here, there = memory_stream_pair(1 << 16)

    async def receive() -> None:
        await RsyncCopier().receive(str(target), there, HOW)
        there.write_eof()

    async with asyncio.TaskGroup() as group:
        group.create_task(receive())
        group.create_task(
            RsyncCopier().send(str(source), here, lambda *_: (source / "log").unlink(missing_ok=True), HOW)
        )
    assert [path.name for path in target.iterdir()] == ["a first file"]


@pytest.mark.slow
@needs_rsync
async def test_a_sparse_file_stays_sparse_and_new_holes_overwrite_old_data(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    with (source / "disk").open("wb") as disk:
        disk.truncate(100_000_000)
        disk.seek(50_000_000)
        disk.write(os.urandom(1_000_000))
    await copied(source, target)
    assert (target / "disk").stat().st_blocks * 512 < 3_000_000
    with (source / "disk").open("r+b") as disk:
        disk.seek(50_200_000)
        disk.write(bytes(500_000))
        disk.truncate(60_000_000)
    await copied(source, target)
    assert (target / "disk").read_bytes() == (source / "disk").read_bytes()


@needs_rsync
@pytest.mark.parametrize("hole", [0, 20_000_000])
async def test_zeros_replace_old_data_and_holes_stay(tmp_path, hole):
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    page = os.urandom(8192)
    changes = {
        "end": page[:-3] + bytes(3),
        "all": bytes(8192),
        "shorter": b"a" + bytes(99),
        "longer": bytes(9000),
    }
    for name in changes:
        (source / name).write_bytes(page)
    await copied(source, target)
    for name, data in changes.items():
        (source / name).write_bytes(data)
        os.utime(source / name, (1, 1))
    with (source / "new").open("wb") as file:
        file.truncate(hole)
    await copied(source, target)
    assert content(target) == content(source)
    assert (target / "new").stat().st_blocks * 512 < 1_000_000


@needs_rsync
async def test_large_file_needs_no_second_copy(tmp_path):
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    (source / "table").write_bytes(os.urandom(2_000_000))
    await copied(source, target)
    with (source / "table").open("ab") as table:
        table.write(b"row")
    with (target / "table").open("rb") as original:
        await copied(source, target)
        assert original.read() == (source / "table").read_bytes()


@needs_rsync
async def test_file_that_is_no_longer_a_hard_link_changes_alone(tmp_path):
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    (source / "checkpoint").write_text("old")
    os.link(source / "checkpoint", source / "current")
    await copied(source, target)
    (source / "current").unlink()
    (source / "current").write_text("newer")
    await copied(source, target)
    assert content(target) == content(source)


@needs_rsync
async def test_a_change_that_does_not_show_in_size_and_time_is_found(tmp_path: Path) -> None:
    """A program may write to a mapped file, or twice in a tick of the kernel, while the file is copied."""
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    for name, seconds in (("old", 1000), ("new", 2000)):
        (source / name).write_text("a")
        os.utime(source / name, (seconds, seconds))
    await copied(source, target)
    for name, seconds in (("old", 1000), ("new", 2000)):
        (source / name).write_text("b")
        os.utime(source / name, (seconds, seconds))
    await RsyncCopier().invalidate_mtimes(str(target), 1500)
    await copied(source, target)
    assert ((target / "old").read_text(), (target / "new").read_text()) == ("a", "b")
    assert (target / "new").stat().st_mtime == 2000


@needs_rsync
async def test_a_folder_that_cannot_be_written_says_why(tmp_path: Path) -> None:
    (tmp_path / "source").mkdir()
    (tmp_path / "source" / "file").touch()
    (tmp_path / "target").touch()
    here, there = memory_stream_pair()

    async def receive() -> None:
        with pytest.raises(EngineError, match="destination must be a directory"):
            await RsyncCopier().receive(str(tmp_path / "target"), there, HOW)
        there.write_eof()

    async with asyncio.TaskGroup() as group:
        group.create_task(receive())
        with pytest.raises(EngineError, match="exit code 3"):
            await RsyncCopier().send(str(tmp_path / "source"), here, nothing, HOW)


@needs_rsync
async def test_a_copy_whose_other_side_leaves_ends_with_an_error(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    (source / "file").write_bytes(bytes(10_000_000))
    here, there = memory_stream_pair(1 << 16)
    sending = asyncio.ensure_future(RsyncCopier().send(str(source), here, nothing, HOW))
    assert b"letters" in await there.read()
    there.close()
    with pytest.raises(EngineError):
        await sending
    with pytest.raises(Unavailable):
        await RsyncCopier().receive(str(target), await _says(b""), HOW)
    with pytest.raises(EngineError):
        await RsyncCopier().receive(
            str(target), await _says(encode_json_line(SenderGreeting(capabilities="LsfxCIvu"))), HOW
        )


async def _says(data: bytes) -> MemoryStream:
    here, there = memory_stream_pair()
    await there.send(data)
    there.write_eof()
    return here


async def test_a_folder_is_looked_at(tmp_path: Path) -> None:
    found = await RsyncCopier().inspect(str(tmp_path))
    assert (found.size < 10_000, found.free > 0, found.is_empty) == (True, True, True)
    (tmp_path / "file").write_bytes(os.urandom(1_000_000))
    os.truncate(tmp_path / "file", 5_000_000)
    found = await RsyncCopier().inspect(str(tmp_path))
    assert (1_000_000 <= found.size < 1_100_000, found.is_empty) == (True, False)
    assert found.apparent_size >= 5_000_000, "with its hole"
    await RsyncCopier().flush(str(tmp_path))
    with pytest.raises(FileNotFoundError):
        await RsyncCopier().inspect(str(tmp_path / "missing"))


def test_the_other_side_only_gives_letters() -> None:
    assert (
        parse_capabilities("peer rsync --server -vlogDtpHAXre.iLsfxCIvu --delete-during . /x") == "iLsfxCIvu"
    )
    assert parse_capabilities("peer rsync --server") == ""
    command = build_receiver_command("/volumes/data", SenderGreeting(capabilities="iL;rm -rf / --x"), HOW)
    assert (command[3:6], command[-2:]) == (
        ("rsync", "--server", "-logDtpHAXre.iLrmrfx"),
        (".", "/volumes/data/"),
    )


def test_a_missing_program_is_said_with_what_installs_it() -> None:
    assert check_installed("rsync", {"rsync": "/usr/bin/rsync"}.get) == ""
    assert "`apt-get install rsync`" in check_installed("rsync", {"apt-get": "/usr/bin/apt-get"}.get)
    assert "`dnf install rsync`" in check_installed("rsync", {"dnf": "/usr/bin/dnf"}.get)
    assert re.fullmatch(r"[^`]*rsync[^`]*", check_installed("rsync", {}.get))


def test_the_first_error_is_the_reason() -> None:
    said = [
        'rsync: [receiver] write failed on "/v/f": No space left on device (28)',
        "rsync error: error in file IO (code 11) at receiver.c(380)",
        "rsync: [sender] write error: Broken pipe (32)",
    ]
    assert extract_rsync_error(said, 11) == said[0]
    assert extract_rsync_error(said[1:2], 11) == said[1]
    assert extract_rsync_error([], 11) == "exit code 11"
