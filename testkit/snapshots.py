"""Test helpers that build store snapshots with the store's real `apply` function."""

from typing import Any

from manager.ca.bootstrap import with_initial_settings
from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Change, ChangeSet, Put
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.objects import Cluster, Object


def new_cluster(**fields: Any) -> Cluster:
    """Return a cluster with the feature level and the settings of `swarm init`, unless `fields` differ."""
    spec = with_initial_settings(fields.pop("spec", ClusterSpec()))
    return Cluster(**{"id": "c", "feature_level": FEATURE_LEVEL, "spec": spec, **fields})


def apply_changes(snapshot: Snapshot, *changes: Change, at: int = 1) -> Snapshot:
    """Apply `changes` with timestamp `at` and return the next snapshot. Fails if the store rejects them."""
    next_snapshot, rejection = apply_change_set(
        snapshot, snapshot.version + 1, ChangeSet(at=at, changes=changes)
    )
    if rejection is not None:
        raise AssertionError(f"the store refuses these changes: {rejection}")
    return next_snapshot


def snapshot_with(*objects: Object, at: int = 1) -> Snapshot:
    """Return a snapshot that contains `objects`, and a new cluster unless one of them is a cluster."""
    if not any(isinstance(obj, Cluster) for obj in objects):
        objects = (new_cluster(), *objects)
    return apply_changes(EMPTY_SNAPSHOT, *(Put(object=obj) for obj in objects), at=at)
