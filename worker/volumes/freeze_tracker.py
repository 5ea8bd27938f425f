"""Tracks containers that are, or recently were, frozen for a volume snapshot.

Health checks and readiness probes fail during a freeze, and those failures are ignored. Exec is not possible
in a frozen container, so commands wait for the thaw.
"""

import os
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from shoal_common.aio.clock import Clock
from shoal_common.api.specs import SECOND
from worker.volumes.fs_snapshot import is_frozen

THAW_HISTORY_TTL = 3600 * SECOND
"""Much longer than any health check takes."""
_THAW_POLL_INTERVAL = 0.02
"""In seconds. Most freezes last a few tenths of a second."""


class FreezeTracker:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._freeze_counts = Counter[str]()
        """Number of in-progress snapshots that may freeze each container."""
        self._thawed_at: dict[str, int] = {}
        """Time of each container's last thaw, in wall-clock nanoseconds."""
        self._freezers: dict[str, str] = {}
        """The cgroup freezer file of each container that may currently be frozen."""

    @contextmanager
    def track(self, freezers: Mapping[str, str]) -> Iterator[None]:
        """Mark containers as possibly frozen during the block. `freezers` maps their IDs to freezer files."""
        container_ids = freezers.keys()
        self._freeze_counts.update(container_ids)
        self._freezers.update(freezers)
        try:
            yield
        finally:
            now = self._clock.wall()
            self._freeze_counts = self._freeze_counts - Counter(container_ids)
            self._freezers = {
                container_id: freezer
                for container_id, freezer in self._freezers.items()
                if container_id in self._freeze_counts
            }
            recent = {
                container_id: thawed_at
                for container_id, thawed_at in self._thawed_at.items()
                if now - thawed_at < THAW_HISTORY_TTL
            }
            self._thawed_at = {**recent, **dict.fromkeys(container_ids, now)}

    def may_have_been_frozen(self, container_id: str, since: int) -> bool:
        """Return True if the container may have been frozen since the given wall-clock nanosecond time."""
        # The default is -1, because 0 would match every probe with an unknown start time.
        return container_id in self._freeze_counts or since <= self._thawed_at.get(container_id, -1)

    @property
    def is_active(self) -> bool:
        """Whether any container may currently be frozen."""
        return bool(self._freezers)

    async def wait_thawed(self, container_id: str) -> None:
        """Wait until the container is not frozen."""
        while self._is_frozen(container_id):
            await self._clock.sleep(_THAW_POLL_INTERVAL)

    def _is_frozen(self, container_id: str) -> bool:
        freezer = self._freezers.get(container_id, "")
        # The freezer file disappears when the container exits.
        return os.path.exists(freezer) and is_frozen(freezer)
