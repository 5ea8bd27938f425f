"""The promise: a snapshot goes where the user says: into a device, a pipe, a link's target, and over a
regular file once it is whole.
"""

import io
import os
import stat
import threading
from pathlib import Path

import pytest

from shoal.cli.commands.cluster.cluster import copy_and_verify_snapshot, format_snapshot_warning, inspect
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.util.files import open_output_file, read_file
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.storage import snapshot_archive
from stack_specs.syntax.limits import MAX_FILE_BYTES
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
MANIFEST = snapshot_archive.Manifest("c1", "2026-01-01T00:00:00Z", "0.1.0", 7, 2, {"services": 1})
WHOLE = b"".join(snapshot_archive.encode_archive(MANIFEST, [b"frame" * 50, b"x" * 300]))


class Answer:
    """A body in pieces of so many bytes."""

    def __init__(self, body: bytes, size: int) -> None:
        self._body, self._size = body, size

    def read1(self) -> bytes:
        piece, self._body = self._body[: self._size], self._body[self._size :]
        return piece


@pytest.mark.parametrize("size", [1, 7, 100000])
def test_a_snapshot_is_checked_while_it_is_written(tmp_path: Path, size: int) -> None:
    with (tmp_path / "out").open("wb") as file:
        assert copy_and_verify_snapshot(Answer(WHOLE, size), file) == MANIFEST
    assert (tmp_path / "out").read_bytes() == WHOLE
    with (tmp_path / "cut").open("wb") as file, GOLDEN.raises(InvalidArgument, "snapshot: truncated"):
        copy_and_verify_snapshot(Answer(WHOLE[:-1], size), file)


def test_a_regular_file_is_replaced_when_all_is_well_and_otherwise_stays(tmp_path: Path) -> None:
    file = tmp_path / "kept"
    file.write_bytes(b"old")
    before = file.stat().st_ino
    with pytest.raises(InvalidArgument), open_output_file(str(file)) as out:
        copy_and_verify_snapshot(Answer(WHOLE[:-1], 10), out)
    assert (file.read_bytes(), file.stat().st_ino, os.listdir(tmp_path)) == (b"old", before, ["kept"])
    with open_output_file(str(file)) as out:
        out.write(b"new")
    assert (file.read_bytes(), stat.S_IMODE(file.stat().st_mode), os.listdir(tmp_path)) == (
        b"new",
        0o600,
        ["kept"],
    )


@pytest.mark.parametrize("there", [True, False])
def test_a_link_is_followed(tmp_path: Path, there: bool) -> None:
    (tmp_path / "deep").mkdir()
    real, link = tmp_path / "deep" / "real", tmp_path / "latest"
    if there:
        real.write_bytes(b"old")
    link.symlink_to("deep/real")
    with open_output_file(str(link)) as out:
        out.write(b"new")
    assert link.is_symlink()
    assert real.read_bytes() == b"new"


@pytest.fixture
def device(tmp_path: Path) -> Path:
    """A node of our own that takes everything, as /dev/null does."""
    path = tmp_path / "null"
    try:
        os.mknod(path, 0o666 | stat.S_IFCHR, os.makedev(1, 3))
        path.open("wb").close()
    except PermissionError:
        pytest.skip("needs root to make a device node")
    return path


def test_a_device_is_written_into(device: Path) -> None:
    with open_output_file(str(device)) as out:
        out.write(b"gone")
    assert stat.S_ISCHR(device.stat().st_mode)


def test_a_fifo_gives_its_reader_everything(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    read: list[bytes] = []
    reader = threading.Thread(target=lambda: read.append(pipe.read_bytes()))
    reader.start()
    with open_output_file(str(pipe)) as out:
        out.write(WHOLE)
    reader.join()
    assert read == [WHOLE]
    assert stat.S_ISFIFO(pipe.stat().st_mode)


def test_a_terminal_is_refused() -> None:
    ours, theirs = os.openpty()
    try:
        with pytest.raises(CliError, match="terminal"), open_output_file(os.ttyname(theirs)):
            pass
    finally:
        os.close(ours)
        os.close(theirs)


def test_a_snapshot_is_looked_at_from_a_pipe_as_from_a_file(tmp_path: Path) -> None:
    (tmp_path / "snap").write_bytes(b"".join(snapshot_archive.encode_archive(MANIFEST, [])))
    said = []
    for name in (str(tmp_path / "snap"), "-"):
        out = io.StringIO()
        stdin = io.BytesIO((tmp_path / "snap").read_bytes())
        inspect.run(
            Session(host=None, tls=None, env={}, config_dir="/", out=out, stdin=stdin), "inspect", [name]
        )
        said.append(out.getvalue())
    assert said[0] == said[1]
    assert "Raft index: 7\n" in said[0]


def test_a_snapshot_without_the_cas_key_says_so_when_it_is_saved_and_looked_at(tmp_path: Path) -> None:
    """Once all managers are gone it would be too late to hear of that."""
    body = b"".join(snapshot_archive.encode_archive(MANIFEST._replace(has_ca_key=False), []))
    (tmp_path / "snap").write_bytes(body)
    out = io.StringIO()
    inspect.run(
        Session(host=None, tls=None, env={}, config_dir="/", out=out), "inspect", [str(tmp_path / "snap")]
    )
    GOLDEN.check(
        "snapshot inspect: external CA", [line for line in out.getvalue().splitlines() if "CA" in line]
    )
    with (tmp_path / "out").open("wb") as file:
        GOLDEN.check(
            "snapshot save: external CA",
            format_snapshot_warning(copy_and_verify_snapshot(Answer(body, 100), file)),
        )


def test_option_file_is_not_read_beyond_the_size_limit(tmp_path: Path) -> None:
    path = tmp_path / "large.env"
    path.write_bytes(bytes(MAX_FILE_BYTES))
    assert len(read_file(str(path))) == MAX_FILE_BYTES
    os.truncate(path, 1 << 40)  # sparse, and too large for memory
    with pytest.raises(CliError, match=r"large\.env: file exceeds the size limit"):
        read_file(str(path))
