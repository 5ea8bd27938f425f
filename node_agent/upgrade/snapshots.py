"""Keeps the snapshot that a manager takes before an upgrade."""

import asyncio
import datetime

from manager.store.frames import encode as snapshot_frames
from manager.store.manifest import build_manifest
from manager.store.snapshot import Snapshot
from node_agent.snapshots.files import SnapshotDirectory
from node_agent.state.copies import UPGRADE_SNAPSHOT_PREFIX
from node_agent.upgrade.storage import UpgradeStorage
from shoal_common.api.errors import Internal
from shoal_common.api.storage.snapshot_archive import encode_archive
from shoal_common.api.storage.snapshot_settings import SNAPSHOT_KEY_LABEL, SnapshotSettings
from shoal_common.version import VERSION

KEPT_SNAPSHOTS = 3
"""More than one, so that starting again after a cancellation keeps the state from before the first start."""


class ManagerUpgradeStorage(UpgradeStorage):
    """Implements the API's `UpgradeStorage`."""

    async def save_snapshot(self, snapshot: Snapshot) -> str:
        """Save a snapshot, encrypted like the automatic ones, and return its path."""
        assert snapshot.cluster is not None
        at = datetime.datetime.fromtimestamp(self._clock.wall() / 1e9, datetime.UTC)
        manifest = build_manifest(snapshot, snapshot.cluster, product=VERSION, created_at=at)
        settings = SnapshotSettings(
            every=0, keep=KEPT_SNAPSHOTS, key=snapshot.settings.get(SNAPSHOT_KEY_LABEL, "")
        )
        files = SnapshotDirectory(self.directory, UPGRADE_SNAPSHOT_PREFIX)
        chunks = encode_archive(manifest, snapshot_frames(snapshot))
        try:
            return str(await asyncio.to_thread(files.add, chunks, settings, at=at))
        except (OSError, ValueError) as error:
            raise Internal(f"cannot save a snapshot: {error}", code="upgrade_storage_failed") from error
