"""Runs a command against a point-in-time snapshot of a volume that is in use.

Wraps `fs_snapshot` for backups and replication: finds the containers to freeze, and checks afterward whether
the command may have read inconsistent data.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import scoped_task
from shoal_common.kernel.syscalls import memfd_create
from shoal_common.text.escape import escape_control_chars
from worker.interfaces import DirectoryCopier, VolumeStore
from worker.volumes import fs_snapshot
from worker.volumes.freeze_tracker import FreezeTracker

_MAX_PATH_LENGTH = 300
_THAW_POLL_INTERVAL = 0.2
"""In seconds."""

_log = logging.getLogger(__name__)


class SnapshotOutcome(NamedTuple):
    """The result of a snapshot's consistency check."""

    taken_at: int
    """In wall-clock nanoseconds."""
    freeze_duration: float
    """In seconds."""
    suspect_reason: str = ""
    """The reason why some files may be newer than the snapshot, or empty if it is consistent."""
    is_retryable: bool = False
    """Whether a retry may be consistent, because it would stage the files that changed."""


class VolumeSnapshot:
    """A volume snapshot that lasts for the duration of one command."""

    def __init__(
        self,
        directory: str,
        staging_dir: str,
        since: int,
        *,
        manifest_path: str,
        freezers: Mapping[str, str] | None,
        timeouts: Sequence[float],
    ) -> None:
        self._directory = directory
        self._staging_dir = staging_dir
        self._manifest_path = manifest_path
        self._can_freeze = freezers is not None
        freezer_files = tuple((freezers or {}).values())
        self.command_prefix = fs_snapshot.build_snapshot_command(
            directory, staging_dir, manifest_path, since, freezer_files, timeouts=timeouts
        )
        """The argv prefix that runs a command inside the snapshot."""

    async def verify(self) -> SnapshotOutcome:
        """Check whether the command read consistent data. Call after it has exited."""
        manifest = await asyncio.to_thread(fs_snapshot.read_manifest, self._manifest_path)
        if manifest.problem:
            _log.info("no point-in-time snapshot of %s: %s", self._directory, manifest.problem)
        inconsistent_paths = await asyncio.to_thread(
            lambda: [*fs_snapshot.find_inconsistent_paths(self._directory, self._staging_dir, manifest)],
        )
        if not inconsistent_paths:
            return SnapshotOutcome(manifest.at, manifest.stood)
        example = escape_control_chars(inconsistent_paths[0])[:_MAX_PATH_LENGTH]
        suspect_reason = f"{len(inconsistent_paths)} file(s) changed while being read, including {example}"
        reason = manifest.problem if self._can_freeze else "the daemon cannot freeze the volume's containers"
        if reason:
            return SnapshotOutcome(manifest.at, manifest.stood, f"{suspect_reason}: {reason}")
        return SnapshotOutcome(manifest.at, manifest.stood, suspect_reason, is_retryable=True)


class VolumeSnapshotter:
    def __init__(
        self, volumes: VolumeStore, copier: DirectoryCopier, freeze_tracker: FreezeTracker, clock: Clock
    ) -> None:
        self._volumes = volumes
        self._copier = copier
        self._freeze_tracker = freeze_tracker
        self._clock = clock

    @asynccontextmanager
    async def snapshot(
        self,
        name: str,
        directory: str,
        staging_dir: str,
        since: int,
        timeouts: Sequence[float] = fs_snapshot.DEFAULT_FREEZE_TIMEOUTS,
    ) -> AsyncIterator[VolumeSnapshot]:
        """Prepare a snapshot of a volume for one command.

        `staging_dir` must be on the volume's filesystem. Files changed after `since` (wall-clock nanoseconds)
        are expected to change again, and are staged. `timeouts` is the maximum freeze duration of each
        attempt, in seconds.
        """
        # Flush, so that later writes through mmap update file timestamps.
        await self._copier.flush(directory)
        freezers = await self._volumes.find_freezers(name)
        with os.fdopen(memfd_create("snapshot-manifest"), "rb") as manifest:
            path = f"/proc/{os.getpid()}/fd/{manifest.fileno()}"
            async with scoped_task(self._track_freeze(freezers or {}, manifest.fileno())):
                yield VolumeSnapshot(
                    directory, staging_dir, since, manifest_path=path, freezers=freezers, timeouts=timeouts
                )

    async def _track_freeze(self, freezers: Mapping[str, str], manifest_fd: int) -> None:
        """Mark the containers as frozen until the thaw. The command may run for hours after that."""
        with self._freeze_tracker.track(freezers):
            while not os.fstat(manifest_fd).st_size:
                await self._clock.sleep(_THAW_POLL_INTERVAL)
