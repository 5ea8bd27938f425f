"""Shared loop for the leader's lightweight reconcilers.

A reconciler is a pure function from a snapshot to the required changes, such as completing a root CA
rotation. All reconcilers run after store changes and also once per second, because some depend on node
session state. Rejected changes are replanned in the next pass. Work that covers thousands of objects belongs
in a controller instead (`manager/loops/leader_loop.py`).
"""

import logging
from collections.abc import Callable, Sequence

from msgspec import Struct

from manager.loops.commit import try_commit
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.api.changes import Change

log = logging.getLogger(__name__)

DEBOUNCE_DELAY = 0.2
"""Minimum number of seconds between passes."""
POLL_INTERVAL = 1.0


class Reconciler(Struct, frozen=True):
    plan: Callable[[Snapshot], Sequence[Change]]
    log_message: str = ""
    """Optional message to log after the changes are committed."""


class ReconcilerLoop:
    """Runs all reconcilers sequentially."""

    def __init__(
        self, reconcilers: Sequence[Reconciler], store: Store, proposer: Proposer, clock: Clock
    ) -> None:
        self.stall_detector = StallDetector("reconciler loop")
        self._reconcilers = reconcilers
        self._store = store
        self._proposer = proposer
        self._clock = clock

    async def run(self) -> None:
        while True:
            # Read the revision first, so that changes made during the pass are not missed.
            revision = self._store.latest.revision
            with self.stall_detector.track_pass():
                for reconciler in self._reconcilers:
                    await self._reconcile(reconciler)
            finished_at = self._clock.monotonic()
            timeout = self._clock.timeout(align_interval(self._clock.monotonic(), POLL_INTERVAL))
            await self._store.latest.wait_change_within(timeout, revision)
            # Coalesce bursts of changes, such as a large deployment, into one pass.
            await self._clock.sleep(finished_at + DEBOUNCE_DELAY - self._clock.monotonic())

    async def _reconcile(self, reconciler: Reconciler) -> None:
        changes = reconciler.plan(self._store.snapshot)
        committed = await try_commit(changes, self._proposer)
        if changes and committed and reconciler.log_message:
            log.info("%s", reconciler.log_message)
