"""The manifest of a snapshot archive. Pure."""

import datetime

from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Cluster
from shoal_common.api.states import Role
from shoal_common.api.storage.snapshot_archive import Manifest


def build_manifest(
    snapshot: Snapshot, cluster: Cluster, *, product: str, created_at: datetime.datetime
) -> Manifest:
    """Build the snapshot metadata that `shoal cluster inspect` prints without loading the state."""
    managers = sum(node.spec.role is Role.MANAGER for node in snapshot.nodes.values())
    return Manifest(
        cluster_id=cluster.id,
        created=created_at.isoformat(timespec="seconds").replace("+00:00", "Z"),
        product=product,
        raft_index=snapshot.version,
        feature_level=cluster.feature_level,
        counts={
            "managers": managers,
            "workers": len(snapshot.nodes) - managers,
            "services": len(snapshot.services),
            "tasks": len(snapshot.tasks),
            "networks": len(snapshot.networks),
            "secrets": len(snapshot.secrets),
            "configs": len(snapshot.configs),
        },
        # Without the key (with an external CA, for example), a restore needs an old manager's certificate or
        # a new CA.
        has_ca_key=bool((cluster.root_rotation or cluster.root_ca).key),
    )
