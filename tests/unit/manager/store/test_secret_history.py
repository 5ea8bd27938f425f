"""Earlier versions of secrets and configs are retained, also in snapshots, until they are pruned."""

import pytest
from msgspec.structs import replace

from manager.store.frames import SnapshotRestorer, encode
from manager.store.secret_history import get_version_data
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Change, PruneDataVersions, Put, Remove
from shoal_common.api.objects import Config, Secret
from shoal_common.api.specs import ConfigSpec, SecretSpec
from shoal_common.api.states import Kind
from testkit.snapshots import apply_changes

FIRST = (
    Secret(id="x", spec=SecretSpec(name="key", data=b"1")),
    Config(id="x", spec=ConfigSpec(name="conf", data=b"1")),
)


def after(snapshot: Snapshot, *changes: Change) -> Snapshot:
    return apply_changes(snapshot, *changes, at=snapshot.version + 1)


def renewed(first: Secret | Config, *data: bytes) -> Snapshot:
    snapshot = after(EMPTY_SNAPSHOT, Put(object=first))
    for one in data:
        file = present(snapshot)
        snapshot = after(
            snapshot, Put(object=replace(file, spec=replace(file.spec, data=one)), base=file.version)
        )
    return snapshot


def present(snapshot: Snapshot) -> Secret | Config:
    return next(iter((*snapshot.secrets.values(), *snapshot.configs.values())))


@pytest.mark.parametrize("first", FIRST, ids=["secret", "config"])
def test_each_version_keeps_its_data_and_timestamp(first: Secret | Config) -> None:
    snapshot = renewed(first, b"2", b"2", b"3")
    file = present(snapshot)
    assert (file.versions.number, file.versions.at) == (3, 4)
    assert [(past.number, past.at) for past in file.versions.earlier] == [(2, 2), (1, 1)]
    assert [get_version_data(snapshot, file, number) for number in (1, 2, 3, 4)] == [b"1", b"2", b"3", None]


@pytest.mark.parametrize("first", FIRST, ids=["secret", "config"])
def test_history_round_trips_through_a_snapshot(first: Secret | Config) -> None:
    snapshot = renewed(first, b"2", b"x" * 400_000, b"4")
    restoration = SnapshotRestorer()
    for frame in encode(snapshot):
        restoration.feed(frame)
    assert restoration.finish().secret_history == snapshot.secret_history


@pytest.mark.parametrize(
    ("first", "kind"), [(FIRST[0], Kind.SECRET), (FIRST[1], Kind.CONFIG)], ids=["secret", "config"]
)
def test_pruning_deletes_versions_and_is_idempotent(first: Secret | Config, kind: Kind) -> None:
    snapshot = renewed(first, b"2", b"3")
    version = present(snapshot).version
    for _ in range(2):
        snapshot = after(snapshot, PruneDataVersions(kind=kind, id="x", numbers=(1,)))
    assert (dict(snapshot.secret_history), present(snapshot).version) == ({("x", 2): b"2"}, version)
    snapshot = after(snapshot, Remove(kind=kind, id="x"))
    assert not after(snapshot, PruneDataVersions(kind=kind, id="x", numbers=(2,))).secret_history
