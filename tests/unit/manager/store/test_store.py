"""The store notifies its watchers, and can be captured and restored on another manager."""

import asyncio

import msgspec
import pytest

from manager.store.frames import MAX_FRAME_BYTES, CorruptSnapshot
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import ChangeSet, Put, RecordRequest, TaskChange, encode_entry
from shoal_common.api.errors import StaleSnapshot
from shoal_common.api.objects import Config, Node, Secret
from shoal_common.api.specs import ConfigSpec, SecretSpec
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster


def secret(number: int, size: int = 0) -> Put:
    return Put(object=Secret(id=f"x{number}", spec=SecretSpec(name=f"name{number}", data=b"d" * size)))


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.fixture
def proposer(store: Store) -> MemoryProposer:
    return MemoryProposer(store, ManualClock())


async def test_watchers_see_the_latest_snapshot_only(store: Store, proposer: MemoryProposer) -> None:
    snapshots = store.snapshots()
    assert (await anext(snapshots)).version == 0
    await proposer.propose([secret(1)])
    await proposer.propose([secret(2)])
    assert (await anext(snapshots)).version == 2
    await snapshots.aclose()


async def test_proposer_resumes_before_watchers(store: Store) -> None:
    heard: list[str] = []
    applied = asyncio.get_running_loop().create_future()

    async def watch() -> None:
        async for snapshot in store.snapshots():
            if snapshot.version:
                heard.append("watcher")
                return

    async def ask() -> None:
        await applied
        heard.append("asker")

    async with asyncio.TaskGroup() as group:
        group.create_task(watch())
        group.create_task(ask())
        await asyncio.sleep(0)
        store.apply(1, encode_entry(ChangeSet(at=5, changes=(secret(1),))))
        applied.set_result(None)
    assert heard == ["asker", "watcher"]


async def test_rejected_change_set_raises_stale_snapshot_and_advances_the_version(
    store: Store, proposer: MemoryProposer
) -> None:
    with pytest.raises(StaleSnapshot, match=r"task t\b"):
        await proposer.propose([secret(1), TaskChange(id="t")])
    assert store.snapshot.version == 1
    assert len(store.snapshot.secrets) == 0
    assert await proposer.propose([secret(1)]) == 2


async def test_restored_store_equals_the_captured_store(store: Store, proposer: MemoryProposer) -> None:
    await proposer.propose(
        [Put(object=new_cluster()), Put(object=Node(id="n")), RecordRequest(request_id="r", object_id="o")]
    )
    await proposer.propose([secret(1, 1000), Put(object=Config(id="k", spec=ConfigSpec(name="k")))])
    other = Store()
    other.restore(store.capture())
    ours, theirs = store.snapshot, other.snapshot
    assert (theirs.version, theirs.cluster, theirs.nodes, theirs.secrets, theirs.configs) == (
        ours.version, ours.cluster, ours.nodes, ours.secrets, ours.configs,
    )  # fmt: skip
    assert theirs.lookup_request("r") == "o"
    assert theirs.requests_seen == ours.requests_seen
    assert theirs.changes_since(Store().snapshot) is None
    payload = encode_entry(ChangeSet(at=5, changes=(secret(2),)))
    assert store.apply(9, payload) is other.apply(9, payload) is None
    assert store.snapshot.secrets == other.snapshot.secrets


async def test_capture_excludes_later_changes_and_has_bounded_frames(
    store: Store, proposer: MemoryProposer
) -> None:
    await proposer.propose([secret(number, 100_000) for number in range(6)])
    frames = store.capture()
    first = next(frames)
    await proposer.propose([secret(7)])
    rest = list(frames)
    assert all(len(frame) <= MAX_FRAME_BYTES for frame in rest)
    assert len(rest) == 4
    other = Store()
    other.restore([first, *rest])
    assert other.snapshot.version == 1
    assert len(other.snapshot.secrets) == 6


async def test_corrupt_capture_is_rejected_and_leaves_the_store_unchanged(
    store: Store, proposer: MemoryProposer
) -> None:
    await proposer.propose([secret(1)])
    whole = list(store.capture())
    before = store.snapshot
    for damaged in (whole[:-1], whole[1:], [whole[0], whole[0]], [*whole, whole[-1]]):
        with pytest.raises(CorruptSnapshot):
            store.restore(damaged)
    with pytest.raises(msgspec.DecodeError):
        store.restore([b"\xc1"])
    assert store.snapshot is before


def test_an_entry_that_cannot_be_read_is_never_skipped(store: Store) -> None:
    with pytest.raises(msgspec.DecodeError):
        store.apply(1, b"\xc1")
    assert store.snapshot.version == 0
