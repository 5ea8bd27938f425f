"""A snapshot is there whole or not at all, for its owner alone, and the last good one stays after any
failure.
"""

import datetime
import errno
from collections.abc import Iterator
from pathlib import Path

import pyrage
import pytest

from node_agent.snapshots.files import SnapshotDirectory
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.storage.snapshot_settings import SnapshotSettings
from shoal_common.formats import age
from testkit.assertions import raises_code

NOON = datetime.datetime(2026, 5, 1, 12, tzinfo=datetime.UTC)
HOUR = datetime.timedelta(hours=1)


def shelf(folder: Path, **wish: object) -> tuple[SnapshotDirectory, SnapshotSettings]:
    wanted = SnapshotSettings(every=3600, directory=str(folder / "saved"), **wish)
    return SnapshotDirectory.for_node(wanted, "cluster-of-ours", "node-1"), wanted


def test_so_many_are_kept_and_none_of_others(tmp_path: Path) -> None:
    mine, wish = shelf(tmp_path, keep=2)
    theirs = SnapshotDirectory.for_node(wish, "cluster-of-ours", "node-2")
    theirs.add([b"theirs"], wish, at=NOON)
    for hour in range(4):
        path = mine.add([b"%d" % hour, b"!"], wish, at=NOON + hour * HOUR)
        assert path.read_bytes() == b"%d!" % hour
        assert path.stat().st_mode & 0o777 == 0o600
    assert [*mine.list_snapshots().values()] == [(NOON + hour * HOUR).timestamp() for hour in (3, 2)]
    assert mine.find_latest_time() == (NOON + 3 * HOUR).timestamp()
    assert len(theirs.list_snapshots()) == 1
    assert mine.path.stat().st_mode & 0o777 == 0o700


def test_one_that_fails_leaves_no_trace_and_takes_none_away(tmp_path: Path) -> None:
    mine, wish = shelf(tmp_path, keep=1)
    good = mine.add([b"good"], wish, at=NOON)

    def full() -> Iterator[bytes]:
        yield b"a part"
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(OSError, match="No space left"):
        mine.add(full(), wish, at=NOON + HOUR)
    assert [one.name for one in mine.path.iterdir()] == [good.name]
    (mine.path / f".{good.name}.part").write_bytes(b"of a daemon that was killed")
    after = mine.add([b"better"], wish, at=NOON + 2 * HOUR)
    assert [*mine.path.iterdir()] == [after]


def test_a_clock_that_was_ahead_takes_nothing_away_from_now(tmp_path: Path) -> None:
    mine, wish = shelf(tmp_path, keep=1)
    mine.add([b"from the future"], wish, at=NOON + 999 * HOUR)
    assert mine.add([b"now"], wish, at=NOON).read_bytes() == b"now"


def test_sealed_for_a_public_key_only_its_owner_reads_it(tmp_path: Path) -> None:
    ours, others = pyrage.x25519.Identity.generate(), pyrage.x25519.Identity.generate()
    mine, wish = shelf(tmp_path, key=f"# ops\n{ours.to_public()}\n")
    pieces = [b"secret " * 1000, b"", b"end"]
    path = mine.add(pieces, wish, at=NOON)
    content = path.read_bytes()
    assert path.name.endswith(".snap.age")
    assert content.startswith(age.MAGIC)
    for name, key in (("ours", ours), ("others", others)):
        (tmp_path / name).write_text(f"\ufeff# created\n{key}\n")  # as Notepad saves it
    assert age.decrypt_with_key_files(content, [tmp_path / "ours"]) == b"".join(pieces)
    with raises_code(InvalidArgument, "decryption_failed"):
        age.decrypt_with_key_files(content, [tmp_path / "others"])
    (tmp_path / "none").write_text("hello")
    with raises_code(InvalidArgument, "invalid_private_key"):
        age.decrypt_with_key_files(content, [tmp_path / "none"])


@pytest.mark.parametrize("key", ["age1x", "ssh-ed25519 AAAA", "hello", "#"])
def test_what_is_no_public_key_is_refused(key: str) -> None:
    with pytest.raises(ValueError, match="public key"):
        age.parse_recipients(key)
