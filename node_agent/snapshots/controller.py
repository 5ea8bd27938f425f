"""Periodically saves the cluster state on each manager's host, as configured by the cluster labels.

Any manager host that survives a disaster therefore has a copy.
"""

import datetime
import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from typing import Protocol

from manager.store.frames import encode as snapshot_frames
from manager.store.manifest import build_manifest
from manager.store.snapshot import Snapshot
from node_agent.snapshots.blocking_runner import BlockingRunner
from node_agent.snapshots.files import SnapshotDirectory
from node_agent.snapshots.status import SnapshotStatus
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.api.access.root_ca import RootCA, RootRotation
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.storage.snapshot_archive import encode_archive
from shoal_common.api.storage.snapshot_settings import (
    SNAPSHOT_INTERVAL_LABEL,
    SnapshotSettings,
    snapshot_settings_from_labels,
)
from shoal_common.version import VERSION

log = logging.getLogger(__name__)


POLL_INTERVAL = 5.0
RETRY_INTERVAL = 60.0


# -- scheduling ----------------------------------------------------------------------------------------------
def get_snapshot_settings(snapshot: Snapshot) -> SnapshotSettings | None:
    """Return the snapshot settings, or None if snapshots are disabled.

    Invalid labels, which a build before 1.0 may have accepted, also disable them.
    """
    try:
        return snapshot_settings_from_labels(snapshot.settings)
    except ValueError as error:
        log.warning("automatic snapshots are disabled: %s", error)
        return None


def get_locked_settings(snapshot: Snapshot) -> SnapshotSettings | None:
    """With autolock, return the settings even if the schedule is disabled, because its files remain."""
    if snapshot.cluster is None or not snapshot.cluster.spec.encryption_config.auto_lock_managers:
        return None
    try:
        return snapshot_settings_from_labels({**snapshot.settings, SNAPSHOT_INTERVAL_LABEL: "1h"})
    except ValueError:
        return None


def get_root_cas(snapshot: Snapshot) -> tuple[RootCA, RootRotation | None] | None:
    """Return the cluster's root CA and any rotation in progress.

    A rotation invalidates older snapshots, because nodes no longer trust their certificates.
    """
    if snapshot.cluster is None:
        return None
    return snapshot.cluster.root_ca, snapshot.cluster.root_rotation


def get_volume_primaries(snapshot: Snapshot) -> Mapping[str, Id]:
    """Return the primary node of each volume that has data.

    Restoring a snapshot from before a volume move would start tasks on a stale copy.
    """
    return {volume.id: volume.primary_node for volume in snapshot.volumes.values() if volume.has_data}


def next_snapshot_delay(newest: float | None, *, interval: int, at: float) -> float:
    """Return the seconds until the next snapshot.

    Capped at one interval, in case the clock was ahead.
    """
    if newest is None:
        return 0.0
    return min(max(newest + interval - at, 0.0), float(interval))


# -- saving --------------------------------------------------------------------------------------------------


class StateSource(Protocol):
    """Access to the manager's cluster state."""

    def local_snapshot(self) -> Snapshot: ...

    async def read(self) -> Snapshot:
        """Return the state from a linearizable read. Raises ShoalError if there is no quorum."""
        ...


class Runner(Protocol):
    """Runs blocking calls. See `BlockingRunner`."""

    async def run[T](self, work: Callable[[], T]) -> T: ...


class SnapshotController:
    """Saves snapshots on this host. Changes to the cluster's snapshot labels take effect immediately."""

    def __init__(
        self,
        node_id: Id,
        state: StateSource,
        *,
        status: SnapshotStatus,
        report: Callable[[str], None],
        clock: Clock,
        runner: Callable[[Clock], Runner] = BlockingRunner,
    ) -> None:
        """`report` is called with a problem message, or with "" when the problem clears.

        `runner` is a factory, called for each new directory.
        """
        self._node_id = node_id
        self._state = state
        self._status = status
        self._on_problem = report
        self._save_problem = self._autolock_problem = ""
        self._clock = clock
        self._make_runner = runner
        self._runner = runner(clock)

    async def run(self) -> None:
        """Save snapshots on schedule until canceled.

        A root CA change or a volume move also triggers a snapshot, because either makes older ones stale.
        """
        settings: SnapshotSettings | None = None
        snapshot = self._state.local_snapshot()
        # Start from the current values, so that a restart does not trigger a snapshot.
        roots, primaries = get_root_cas(snapshot), get_volume_primaries(snapshot)
        due = autolock_due = 0.0
        locked_settings: SnapshotSettings | None = None
        try:
            while True:
                snapshot = self._state.local_snapshot()
                new_settings = get_snapshot_settings(snapshot)
                if new_settings != settings:
                    started_at = self._clock.monotonic()
                    due = started_at + await self._apply_settings(new_settings)
                    settings = new_settings

                previous_roots, roots = roots, get_root_cas(snapshot)
                previous_primaries, primaries = primaries, get_volume_primaries(snapshot)
                has_moved = any(
                    primaries.get(name) != node_id for name, node_id in previous_primaries.items()
                )
                if has_moved or roots != previous_roots:
                    due = self._clock.monotonic()

                if settings is not None and self._clock.monotonic() >= due:
                    is_saved = await self._save_snapshot(settings)
                    delay = settings.every if is_saved else min(RETRY_INTERVAL, settings.every)
                    due = self._clock.monotonic() + delay

                previous_locked, locked_settings = locked_settings, get_locked_settings(snapshot)
                if locked_settings != previous_locked or self._clock.monotonic() >= autolock_due:
                    await self._apply_autolock(locked_settings, snapshot)
                    autolock_due = self._clock.monotonic() + RETRY_INTERVAL if self._autolock_problem else inf
                await self._clock.sleep(align_interval(self._clock.monotonic(), POLL_INTERVAL))
        finally:
            # Clear the reported problem and the age metric.
            self._autolock_problem = ""
            await self._apply_settings(None)

    def _report(self, save_problem: str) -> None:
        self._save_problem = save_problem
        self._on_problem(save_problem or self._autolock_problem)

    async def _apply_autolock(self, settings: SnapshotSettings | None, snapshot: Snapshot) -> None:
        """Encrypt this manager's earlier snapshots, or report them if there is no key.

        The unlock key isn't used, because these snapshots are the way back if it is lost.
        """
        problem = ""
        if settings is not None:
            directory = self._snapshot_directory(settings, snapshot)
            try:
                if await self._runner.run(partial(directory.encrypt_existing, settings.key)):
                    problem = (
                        f"the unencrypted swarm snapshots in {settings.directory} reveal the secrets that "
                        "autolock protects. Encrypt them with `shoal swarm update --snapshot-key KEY`"
                    )
            except (OSError, ValueError) as error:
                problem = f"cannot encrypt the swarm snapshots in {settings.directory}: {error}"
        if problem != self._autolock_problem:
            self._autolock_problem = problem
            self._report(self._save_problem)

    async def _apply_settings(self, settings: SnapshotSettings | None) -> float:
        """Apply new settings, and return the seconds until the next snapshot.

        Creates a new runner, because a call on the previous directory may be hung.
        """
        self._report("")
        self._runner = self._make_runner(self._clock)
        self._status.is_enabled, self._status.newest = settings is not None, None
        if settings is None:
            return 0.0
        with suppress(TimeoutError):  # the next write reports the error
            self._status.newest = await self._runner.run(
                self._snapshot_directory(settings, self._state.local_snapshot()).find_latest_time
            )
        return next_snapshot_delay(self._status.newest, interval=settings.every, at=self._clock.wall() / 1e9)

    async def _save_snapshot(self, settings: SnapshotSettings) -> bool:
        """Save a snapshot and return True on success.

        Requires a leader, so that a manager that is still replaying its log cannot rotate out newer
        snapshots.
        """
        try:
            snapshot = await self._state.read()
        except ShoalError as read_error:
            log.info("skipping snapshot: %s", read_error)
            return False
        if get_snapshot_settings(snapshot) != settings:
            # The settings just changed. `run` applies them on its next iteration.
            return False
        try:
            path = await self._runner.run(partial(self._write, snapshot, settings))
        except (OSError, ValueError) as error:
            if isinstance(error, OSError) and error.errno:
                reason = os.strerror(error.errno)
            else:
                reason = str(error)
            log.error("failed to save a swarm snapshot to %s: %s", settings.directory, reason)
            self._report(
                f"cannot save swarm snapshots to {settings.directory}: {reason}. Fix the error, or choose "
                "another directory for all managers with `shoal swarm update --snapshot-to DIRECTORY`"
            )
            return False
        log.info("saved a swarm snapshot at index %d to %s", snapshot.version, path)
        self._status.newest = self._clock.wall() / 1e9
        self._report("")
        return True

    def _write(self, snapshot: Snapshot, settings: SnapshotSettings) -> object:
        assert snapshot.cluster is not None
        at = datetime.datetime.fromtimestamp(self._clock.wall() / 1e9, datetime.UTC)
        manifest = build_manifest(snapshot, snapshot.cluster, product=VERSION, created_at=at)
        return self._snapshot_directory(settings, snapshot).add(
            encode_archive(manifest, snapshot_frames(snapshot)), settings, at=at
        )

    def _snapshot_directory(self, settings: SnapshotSettings, snapshot: Snapshot) -> SnapshotDirectory:
        return SnapshotDirectory.for_node(settings, snapshot.cluster_id, self._node_id)
