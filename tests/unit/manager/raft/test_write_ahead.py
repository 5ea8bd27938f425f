"""The write-ahead file in front of LMDB: crash recovery, torn writes and corruption detection."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from manager.raft.core.configuration import MemberId
from manager.raft.core.entries import Command, Entry, HardState, SnapshotMeta
from manager.raft.encryption import RecordCipher
from manager.raft.interfaces import Storage
from manager.raft.storage import LmdbStorage
from manager.raft.write_ahead import WAL_SIZE, WriteAheadFile
from shoal_common.system.raft_storage import StorageCorrupted
from testkit.assertions import mentions, raises_code
from testkit.fakes.memory_raft import MemoryStorage
from tests.soak import seeds

KEY = bytes(range(32))


def opened(path: Path) -> LmdbStorage:
    return LmdbStorage(path, key=KEY, cluster="c")


def entries(first: int, last: int, *, term: int = 1, size: int = 10) -> list[Entry]:
    return [
        Command(index=index, term=term, payload=bytes([index % 251]) * size)
        for index in range(first, last + 1)
    ]


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[LmdbStorage]:
    """Its first batch is in LMDB, the next three are ahead of it."""
    found = opened(tmp_path / "raft")
    for number in range(4):
        found.write(HardState(term=1), entries(number * 2 + 1, number * 2 + 2), 0)
        found.sync()
    yield found
    found.close()


def left_by(storage: LmdbStorage, name: str) -> Path:
    """Its files, as a crash leaves them."""
    return shutil.copytree(storage.path, storage.path.with_name(name))


def end_of(written: bytes) -> int:
    return len(written.rstrip(b"\0"))


def test_small_batch_does_not_modify_the_lmdb_file(storage: LmdbStorage) -> None:
    before = (storage.path / "log" / "data.mdb").read_bytes()
    storage.write(None, entries(9, 10), 0)
    storage.sync()
    assert (storage.path / "log" / "data.mdb").read_bytes() == before


def test_torn_write_is_discarded(storage: LmdbStorage) -> None:
    old = (storage.path / "log" / "write-ahead").read_bytes()
    before = end_of(old)
    storage.write(HardState(term=5), entries(9, 9, size=5000), 0)
    storage.sync()
    written = (storage.path / "log" / "write-ahead").read_bytes()
    end = end_of(written) - 16
    for place in range(before + 5, end, 197):
        path = left_by(storage, f"cut-{place}")
        kept = (written[:place], old[place:]) if place % 2 else (old[:place], written[place:end], old[end:])
        (path / "log" / "write-ahead").write_bytes(b"".join(kept))
        again = opened(path)
        assert (again.load().hard.term, list(again.load().entries)) == (1, entries(1, 8))
        again.write(HardState(term=2), entries(9, 9, term=2), 0)
        again.sync()
        assert list(opened(left_by(again, f"again-{place}")).load().entries) == entries(1, 8) + entries(
            9, 9, term=2
        )
        again.close()


def test_bit_flip_in_a_synced_record_is_reported_as_corruption(storage: LmdbStorage) -> None:
    written = (storage.path / "log" / "write-ahead").read_bytes()
    marked = 16  # the place of the next record, which holds nothing yet
    for place in range(0, end_of(written) - marked, 7):
        path = left_by(storage, f"flipped-{place}")
        (path / "log" / "write-ahead").write_bytes(
            written[:place] + bytes([written[place] ^ 1]) + written[place + 1 :]
        )
        with pytest.raises(StorageCorrupted, match="write-ahead"):
            opened(path)


def test_zeroed_records_are_reported_as_corruption(storage: LmdbStorage) -> None:
    """As when a disk returns zeros for a page."""
    for number in range(9, 60):
        storage.write(None, entries(number, number), 0)
        storage.sync()
    written = (storage.path / "log" / "write-ahead").read_bytes()
    end = end_of(written)
    for first, last in ((0, end // 2), (end // 3, end // 2), (0, end - 200)):
        path = left_by(storage, f"zeros-{first}-{last}")
        (path / "log" / "write-ahead").write_bytes(written[:first] + bytes(last - first) + written[last:])
        with pytest.raises(StorageCorrupted, match="write-ahead"):
            opened(path)


@pytest.mark.parametrize(
    "content", [bytes(WAL_SIZE), b"\xff" * WAL_SIZE, Random(1).randbytes(WAL_SIZE)], ids=range(3)
)
def test_an_overwritten_file_is_rejected(storage: LmdbStorage, content: bytes) -> None:
    path = left_by(storage, "overwritten")
    (path / "log" / "write-ahead").write_bytes(content)
    with pytest.raises(StorageCorrupted, match="overwritten"):
        opened(path)


def test_a_file_without_records_is_accepted(tmp_path: Path) -> None:
    storage = opened(tmp_path / "raft")
    storage.write(HardState(term=1), entries(1, 2), 0)
    storage.sync()
    storage.close()
    storage = opened(tmp_path / "raft")
    assert list(storage.load().entries) == entries(1, 2)
    storage.close()


def test_an_unused_file_of_an_older_version_is_accepted_unless_it_was_overwritten(tmp_path: Path) -> None:
    file = tmp_path / "log" / "write-ahead"
    file.parent.mkdir()
    wal = WriteAheadFile(tmp_path, RecordCipher(KEY, "c"))
    file.write_bytes(Random(1).randbytes(WAL_SIZE))
    with pytest.raises(StorageCorrupted, match="overwritten"):
        wal.read(1, expected_size=WAL_SIZE, has_header=False)
    file.write_bytes(bytes(WAL_SIZE))
    assert wal.read(1, expected_size=WAL_SIZE, has_header=False) == []
    wal.open()
    wal.close()
    assert wal.read(1, expected_size=WAL_SIZE) == []


@pytest.mark.parametrize("left", [None, 0, 100, WAL_SIZE - 1])
def test_missing_or_truncated_file_is_reported_as_corruption(storage: LmdbStorage, left: int | None) -> None:
    path = left_by(storage, "left")
    file = path / "log" / "write-ahead"
    if left is None:
        file.unlink()
    else:
        os.truncate(file, left)
    with raises_code(StorageCorrupted, "raft_storage_corrupted") as caught:
        opened(path)
    assert mentions(str(caught.value), left or 0, WAL_SIZE)


def test_append_rejects_records_that_do_not_fit_until_the_file_is_reused(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    ahead = WriteAheadFile(tmp_path, RecordCipher(KEY, "c"))
    ahead.open()
    assert not ahead.append(1, bytes(WAL_SIZE))
    assert ahead.append(1, b"first")
    assert ahead.append(1, bytes(WAL_SIZE // 2))
    assert not ahead.append(1, bytes(WAL_SIZE // 2))
    assert ahead.append(2, bytes(WAL_SIZE // 2))
    ahead.close()
    assert [
        len(record)
        for record in WriteAheadFile(tmp_path, RecordCipher(KEY, "c")).read(2, expected_size=WAL_SIZE)
    ] == [WAL_SIZE // 2]
    assert WriteAheadFile(tmp_path, RecordCipher(KEY, "c")).read(1, expected_size=WAL_SIZE) == []


def act(storage: Storage, seed: int) -> None:
    """One thing that a member does with its disk, the same for each storage in the same state."""
    rng = Random(seed)
    stored = storage.load()
    last = stored.base_index + len(stored.entries)
    term = stored.hard.term + rng.randrange(2)
    if rng.random() < 0.1 and last > stored.snapshot.index:
        sink = storage.begin_snapshot(
            SnapshotMeta(index=rng.randint(stored.snapshot.index + 1, last), term=1)
        )
        sink.add(b"state")
        storage.save_snapshot(sink, max(stored.base_index + 1, last - rng.randrange(9)))
    elif rng.random() < 0.03:
        sink = storage.begin_snapshot(SnapshotMeta(index=last + 5, term=term))
        sink.add(b"from the leader")
        storage.install_snapshot(sink, HardState(term=term))
    else:
        first = rng.randint(max(stored.commit, stored.base_index) + 1, last + 1)
        size = rng.choice((10, 1000, 200_000))
        storage.write(
            HardState(term=term, vote=MemberId("a")),
            entries(first, first + rng.randrange(4), term=term, size=size),
            first - 1,
        )
        storage.sync()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(6, quick=2))
def test_storage_matches_the_in_memory_model_after_random_writes_and_crashes(
    tmp_path: Path, seed: int
) -> None:
    rng = Random(seed)
    disk, model = opened(tmp_path / "0"), MemoryStorage()
    for number in range(1, 120):
        act(disk, number * 1000 + seed)
        act(model, number * 1000 + seed)
        if rng.random() < 0.2:
            old, disk = disk, opened(left_by(disk, str(number)))
            old.close()
            shutil.rmtree(old.path)
        assert disk.load() == model.load()
    disk.close()
