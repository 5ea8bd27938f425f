"""A change set larger than one Raft entry is applied entirely or not at all."""

import pytest

from manager.raft.core.state import Settings
from manager.store.staging import MAX_CHANGE_SET_BYTES, MAX_ENTRY_BYTES, STAGING_TIMEOUT, split_change_set
from manager.store.store import Store
from shoal_common.api.changes import ChangeSet, Put, encode_entry
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.errors import TooLarge
from shoal_common.api.features import SLOW_STAGING
from shoal_common.api.objects import Config
from shoal_common.api.specs import ConfigSpec
from testkit.snapshots import new_cluster


def config(name, size=900_000, fill=b"x"):
    return Put(object=Config(id=name, spec=ConfigSpec(name=name, data=fill * size)))


def chunks(*changes):
    return split_change_set(ChangeSet(at=1, changes=changes))


def small(name, at=1):
    return encode_entry(ChangeSet(at=at, changes=(config(name, 1),)))


def commit(store, *payloads):
    return [store.apply(store.snapshot.version + 1, payload) for payload in payloads]


LARGE = chunks(config("a"), config("b"), config("c"))


def test_nothing_is_visible_before_the_last_chunk():
    assert max(map(len, LARGE)) <= Settings().max_entry_bytes == MAX_ENTRY_BYTES
    store = Store()
    assert not any(commit(store, *LARGE[:-1], small("between")))
    before = store.snapshot
    assert {*before.configs} == {"between"}
    assert commit(store, LARGE[-1]) == [None]
    assert store.snapshot.changes_since(before).configs == {"a", "b", "c"}
    assert store.snapshot.configs["c"].spec.data == b"x" * 900_000
    assert not store.snapshot.staged


@pytest.mark.parametrize("count", range(1, len(LARGE)))
def test_a_manager_that_restores_a_snapshot_can_finish_the_change_set(count):
    leader, follower = Store(), Store()
    commit(leader, *LARGE[:count])
    follower.restore(leader.capture())
    assert not any(commit(follower, *LARGE[count:]))
    assert {*follower.snapshot.configs} == {"a", "b", "c"}


def test_preconditions_are_checked_with_the_last_chunk():
    store = Store()
    assert commit(store, *LARGE[:-1], small("b"), LARGE[-1])[-1] is not None
    assert {*store.snapshot.configs} == {"b"}
    assert not store.snapshot.staged


def test_chunks_of_different_change_sets_never_mix():
    other = chunks(*(config(name, fill=b"y") for name in "abc"))
    store = Store()
    commit(store, *LARGE[:2], *other[:2])
    assert all(commit(store, *LARGE[2:]))
    assert not store.snapshot.configs
    assert not any(commit(store, *other[2:]))
    assert store.snapshot.configs["a"].spec.data == b"y" * 900_000


def test_each_chunk_extends_the_time_for_a_slow_change_set():
    store = Store()
    cluster = new_cluster(spec=ClusterSpec(), feature_level=SLOW_STAGING)
    commit(store, encode_entry(ChangeSet(at=1, changes=(Put(object=cluster),))))
    assert not any(commit(store, *LARGE[:-1], small("later", at=2 * STAGING_TIMEOUT), LARGE[-1]))


def test_an_abandoned_change_set_expires():
    store = Store()
    commit(store, *LARGE[:-1], small("later", at=STAGING_TIMEOUT + 2))
    assert not store.snapshot.staged
    assert all(commit(store, LARGE[-1]))
    assert {*store.snapshot.configs} == {"later"}


@pytest.mark.parametrize(
    ("sizes", "limit"),
    [
        ([MAX_ENTRY_BYTES], MAX_ENTRY_BYTES),
        ([1_000_000] * 68, MAX_CHANGE_SET_BYTES),
    ],
    ids=["one object", "total"],
)
def test_oversized_change_set_is_rejected_with_the_applicable_limit(sizes, limit):
    with pytest.raises(TooLarge) as error:
        chunks(*(config(f"c{number}", size) for number, size in enumerate(sizes)))
    assert error.value.details["limit"] == limit
