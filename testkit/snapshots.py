"""Test helpers that build store snapshots with the store's real `apply` function."""

from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Change, ChangeSet, Put
from shoal_common.api.objects import Object


def apply_changes(snapshot: Snapshot, *changes: Change, at: int = 1) -> Snapshot:
    """Apply `changes` with timestamp `at` and return the next snapshot. Fails if the store rejects them."""
    next_snapshot, rejection = apply_change_set(
        snapshot, snapshot.version + 1, ChangeSet(at=at, changes=changes)
    )
    if rejection is not None:
        raise AssertionError(f"the store refuses these changes: {rejection}")
    return next_snapshot


def snapshot_with(*objects: Object, at: int = 1) -> Snapshot:
    """Return a snapshot that contains only `objects`."""
    return apply_changes(EMPTY_SNAPSHOT, *(Put(object=obj) for obj in objects), at=at)
