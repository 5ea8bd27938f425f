"""The Raft storage contract for LMDB and its in-memory fake, and the behavior of LMDB storage on disk."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from manager.raft.core.configuration import Configuration, Member, MemberId
from manager.raft.core.entries import Command, ConfigurationEntry, Entry, HardState, SnapshotMeta
from manager.raft.errors import StorageFull, WrongKey
from manager.raft.interfaces import Storage
from manager.raft.snapshot_files import FileSink
from manager.raft.storage import LmdbStorage
from shoal_common.system.raft_storage import StorageCorrupted
from testkit.assertions import mentions, raises_code
from testkit.fakes.memory_raft import MemoryStorage

KEY = bytes(range(32))
MEMBERS = Configuration(members=(Member(id=MemberId("a"), address="a:1"),))


def entries(first: int, last: int, *, term: int = 1) -> list[Entry]:
    return [
        Command(index=index, term=term, payload=b"payload %d" % index) for index in range(first, last + 1)
    ]


class Disk:
    """A storage and the means to end its process at once."""

    def __init__(self, storage: Storage, crashed: Callable[[Storage], Storage]) -> None:
        self.storage = storage
        self._crashed = crashed

    def crash(self) -> Storage:
        self.storage = self._crashed(self.storage)
        return self.storage


def crashed_memory(storage: Storage) -> Storage:
    assert isinstance(storage, MemoryStorage)
    storage.crash()
    return storage


def crashed_disk(storage: Storage) -> LmdbStorage:
    """What its files say at this moment."""
    assert isinstance(storage, LmdbStorage)
    left = storage.path.with_name(f"{storage.path.name}-left")
    shutil.copytree(storage.path, left)
    storage.close()
    return LmdbStorage(left, key=KEY, cluster="c")


def reopened(storage: Storage) -> LmdbStorage:
    assert isinstance(storage, LmdbStorage)
    storage.close()
    return LmdbStorage(storage.path, key=KEY, cluster="c")


@pytest.fixture(params=["memory", "killed", "closed"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    if request.param == "memory":
        yield Disk(MemoryStorage(), crashed_memory)
        return
    opened = Disk(
        LmdbStorage(tmp_path / "raft", key=KEY, cluster="c"),
        crashed_disk if request.param == "killed" else reopened,
    )
    yield opened
    opened.storage.close()


def test_a_new_storage_is_empty(disk: Disk) -> None:
    assert disk.storage.load().is_empty


def test_only_synced_writes_survive_a_crash(disk: Disk) -> None:
    disk.storage.write(HardState(term=1, vote=MemberId("a")), entries(1, 3), 2)
    disk.storage.sync()
    disk.storage.write(HardState(term=2), entries(4, 5), 4)
    stored = disk.crash().load()
    assert stored.hard == HardState(term=1, vote=MemberId("a"))
    assert list(stored.entries) == entries(1, 3)
    assert stored.commit == 2


def test_configuration_and_command_entries_round_trip(disk: Disk) -> None:
    written: list[Entry] = [ConfigurationEntry(index=1, term=1, configuration=MEMBERS), *entries(2, 2)]
    disk.storage.write(HardState(term=1), written, 1)
    disk.storage.sync()
    assert list(disk.crash().load().entries) == written


def test_overwriting_an_entry_truncates_the_rest_of_the_log(disk: Disk) -> None:
    disk.storage.write(HardState(term=1), entries(1, 9), 3)
    disk.storage.sync()
    disk.storage.write(HardState(term=2), entries(5, 6, term=2), 3)
    disk.storage.sync()
    assert list(disk.crash().load().entries) == entries(1, 4) + entries(5, 6, term=2)


def test_batch_can_overwrite_its_own_unsynced_entries(disk: Disk) -> None:
    disk.storage.write(HardState(term=1), entries(1, 9), 0)
    disk.storage.write(None, entries(3, 4, term=2), 0)
    disk.storage.write(None, entries(5, 5, term=3), 0)
    disk.storage.sync()
    assert list(disk.crash().load().entries) == entries(1, 2) + entries(3, 4, term=2) + entries(5, 5, term=3)


def test_the_commit_hint_never_points_past_the_log(disk: Disk) -> None:
    disk.storage.write(HardState(term=1), entries(1, 2), 7)
    disk.storage.sync()
    assert disk.crash().load().commit == 2


def save(
    storage: Storage, index: int, *, keep_from: int, chunks: tuple[bytes, ...] = (b"one", b"two")
) -> None:
    sink = storage.begin_snapshot(SnapshotMeta(index=index, term=1, configuration=MEMBERS))
    for chunk in chunks:
        sink.add(chunk)
    storage.save_snapshot(sink, keep_from)


def chunks_of(storage: Storage) -> list[bytes]:
    reader = storage.open_snapshot()
    assert reader is not None
    try:
        return [reader.read(number) for number in range(reader.count)]
    finally:
        reader.close()


def test_saving_a_snapshot_compacts_the_log_up_to_the_retained_tail(disk: Disk) -> None:
    disk.storage.write(HardState(term=1), entries(1, 20), 20)
    disk.storage.sync()
    save(disk.storage, 15, keep_from=11)
    stored = disk.crash().load()
    assert (stored.base_index, stored.base_term, stored.snapshot.index, stored.snapshot.configuration) == (
        10,
        1,
        15,
        MEMBERS,
    )
    assert list(stored.entries) == entries(11, 20)
    assert chunks_of(disk.storage) == [b"one", b"two"]


def test_unsaved_snapshot_is_discarded_after_a_crash(disk: Disk) -> None:
    disk.storage.write(HardState(term=1), entries(1, 5), 5)
    disk.storage.sync()
    disk.storage.begin_snapshot(SnapshotMeta(index=5, term=1)).add(b"half")
    assert disk.crash().open_snapshot() is None


def test_an_older_snapshot_never_replaces_a_newer_one(disk: Disk) -> None:
    disk.storage.write(HardState(term=1), entries(1, 20), 20)
    disk.storage.sync()
    save(disk.storage, 15, keep_from=10, chunks=(b"newer",))
    save(disk.storage, 12, keep_from=12, chunks=(b"older",))
    assert disk.crash().load().snapshot.index == 15
    assert chunks_of(disk.storage) == [b"newer"]


def test_an_installed_snapshot_replaces_the_whole_log(disk: Disk) -> None:
    disk.storage.write(HardState(term=1), entries(1, 5), 2)
    disk.storage.sync()
    sink = disk.storage.begin_snapshot(SnapshotMeta(index=90, term=4, configuration=MEMBERS))
    sink.add(b"state")
    disk.storage.install_snapshot(sink, HardState(term=4))
    disk.storage.write(None, entries(91, 92, term=4), 91)
    disk.storage.sync()
    stored = disk.crash().load()
    assert (stored.hard.term, stored.base_index, stored.base_term, stored.commit) == (4, 90, 4, 91)
    assert list(stored.entries) == entries(91, 92, term=4)
    assert chunks_of(disk.storage) == [b"state"]


def test_a_reader_keeps_its_snapshot_when_a_newer_one_is_saved(disk: Disk) -> None:
    disk.storage.write(HardState(term=1), entries(1, 20), 20)
    disk.storage.sync()
    save(disk.storage, 5, keep_from=1, chunks=(b"first",))
    reader = disk.storage.open_snapshot()
    save(disk.storage, 10, keep_from=1, chunks=(b"second",))
    assert reader is not None
    assert reader.read(0) == b"first"
    reader.close()


# What only a disk can do


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[LmdbStorage]:
    opened = LmdbStorage(tmp_path / "raft", key=KEY, cluster="c", map_size=1024 * 1024)
    yield opened
    opened.close()


def test_a_full_log_refuses_whole_batches_and_keeps_them_staged(storage: LmdbStorage) -> None:
    storage.write(HardState(term=1), entries(1, 10), 10)
    storage.sync()
    big = [Command(index=index, term=1, payload=bytes(10_000)) for index in range(11, 211)]
    storage.write(None, big, 10)
    with pytest.raises(StorageFull):
        storage.sync()
    assert storage.load().entries[-1].index == 10


def fill(storage: LmdbStorage) -> int:
    """Write until it is full; the last entry that had room. One more is staged then."""
    for index in range(1, 1000):
        storage.write(HardState(term=1), [Command(index=index, term=1, payload=bytes(10_000))], index - 1)
        try:
            storage.sync()
        except StorageFull:
            return index - 1
    raise AssertionError("it is never full")


def test_a_full_log_has_room_again_after_a_snapshot(storage: LmdbStorage) -> None:
    last = fill(storage)
    save(storage, last, keep_from=last)
    storage.sync()
    assert [entry.index for entry in storage.load().entries] == [last, last + 1]


def test_log_and_snapshots_contain_no_plaintext(storage: LmdbStorage) -> None:
    storage.write(HardState(term=1), [Command(index=1, term=1, payload=b"a secret that must not be seen")], 1)
    storage.sync()
    save(storage, 1, keep_from=1, chunks=(b"another secret",))
    written = b"".join(file.read_bytes() for file in storage.path.rglob("*") if file.is_file())
    assert b"secret" not in written


def test_storage_directories_are_accessible_only_to_their_owner(storage: LmdbStorage) -> None:
    assert {
        folder.stat().st_mode & 0o777
        for folder in (storage.path, storage.path / "log", storage.path / "snapshots")
    } == {0o700}


@pytest.mark.parametrize(("key", "cluster"), [(bytes(32), "c"), (KEY, "another")], ids=["key", "cluster"])
def test_wrong_key_or_cluster_is_distinguished_from_corruption(
    tmp_path: Path, key: bytes, cluster: str
) -> None:
    first = LmdbStorage(tmp_path / "raft", key=KEY, cluster="c")
    first.write(HardState(term=1), entries(1, 3), 3)
    first.sync()
    first.close()
    with pytest.raises(WrongKey):
        LmdbStorage(tmp_path / "raft", key=key, cluster=cluster)


def test_unfinished_snapshot_is_removed_on_open(tmp_path: Path) -> None:
    first = LmdbStorage(tmp_path / "raft", key=KEY, cluster="c")
    first.write(HardState(term=1), entries(1, 5), 5)
    first.sync()
    save(first, 3, keep_from=2)
    first.begin_snapshot(SnapshotMeta(index=5, term=1)).add(b"half")
    first.close()
    second = LmdbStorage(tmp_path / "raft", key=KEY, cluster="c")
    assert len(list((tmp_path / "raft" / "snapshots").iterdir())) == 1
    assert chunks_of(second) == [b"one", b"two"]
    second.close()


def test_missing_snapshot_file_is_reported_as_corruption(tmp_path: Path) -> None:
    first = LmdbStorage(tmp_path / "raft", key=KEY, cluster="c")
    first.write(HardState(term=1), entries(1, 5), 5)
    first.sync()
    save(first, 3, keep_from=2)
    for file in (tmp_path / "raft" / "snapshots").iterdir():
        file.unlink()
    with raises_code(StorageCorrupted, "raft_storage_corrupted") as caught:
        first.open_snapshot()
    assert caught.value.path.parent.name == "snapshots"
    assert mentions(str(caught.value), "missing")
    first.close()


def test_truncated_snapshot_is_reported_as_corruption(storage: LmdbStorage) -> None:
    storage.write(HardState(term=1), entries(1, 5), 5)
    storage.sync()
    save(storage, 3, keep_from=2, chunks=(b"1", b"2", b"3"))
    (file,) = (storage.path / "snapshots").iterdir()
    whole = file.read_bytes()
    file.write_bytes(whole[: len(whole) // 3 * 2])
    with pytest.raises(StorageCorrupted):
        storage.open_snapshot()


def test_partially_written_chunk_is_dropped_from_the_installed_snapshot(storage: LmdbStorage) -> None:
    sink = storage.begin_snapshot(SnapshotMeta(index=5, term=1))
    assert isinstance(sink, FileSink)
    sink.add(b"one")
    sink.add(b"two")
    with sink.path.open("ab") as file:
        file.write(b"half of what comes next")
    storage.install_snapshot(sink, HardState(term=1))
    assert chunks_of(storage) == [b"one", b"two"]


def test_already_finished_snapshot_can_be_installed(
    storage: LmdbStorage,
) -> None:
    sink = storage.begin_snapshot(SnapshotMeta(index=5, term=1))
    assert isinstance(sink, FileSink)
    sink.add(b"one")
    sink.finish()
    storage.install_snapshot(sink, HardState(term=1))
    assert chunks_of(storage) == [b"one"]


def test_discarding_a_snapshot_sink_removes_its_file(storage: LmdbStorage) -> None:
    sink = storage.begin_snapshot(SnapshotMeta(index=1, term=1))
    assert isinstance(sink, FileSink)
    sink.discard()
    assert list((storage.path / "snapshots").iterdir()) == []
