"""Level-triggered reconcile loop shared by the leader's controllers.

Store changes and timers only enqueue keys. The controller always plans against the latest snapshot, and
replans after a write conflict.

Changes and timers must enqueue all work, so a periodic resync that finds any has found a fault. The loop
commits the repair, and counts and logs the finding, which fails the simulation.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Protocol, runtime_checkable

from msgspec import Struct

from manager.loops.features import has_old_level
from manager.store.proposer import Proposer
from manager.store.snapshot import Changes, Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.api.changes import Change
from shoal_common.api.errors import ShoalError, StaleSnapshot, TooLarge, Unavailable
from shoal_common.api.objects import Service

log = logging.getLogger(__name__)

RESYNC_INTERVAL = 30.0
"""Seconds between resyncs, which run in batches and recover from missed events."""

MISSED_WORK_MESSAGE = "%s: a resync found %d missed changes, and makes them now (%d such resyncs)"

MAX_KEYS_PER_PASS = 500

CONFLICT_BACKOFF_THRESHOLD = 5
"""Consecutive conflicts before backoff starts. An unavailable Raft log counts as this many conflicts."""

MAX_CONFLICT_BACKOFF = 1.0
"""Seconds. Can be short, because a leader without quorum steps down."""

THROTTLE_THRESHOLD, MIN_THROTTLE_DELAY, MAX_THROTTLE_DELAY = 8, 0.005, 0.02
"""Throttling for bursts of irrelevant changes, such as a client creating 1,000 services per second.

After THROTTLE_THRESHOLD consecutive wakeups that come within MIN_THROTTLE_DELAY seconds and produce no
changes, the loop sleeps between passes. The sleep grows up to MAX_THROTTLE_DELAY. While no task changes, and
so no rollout is held up, wakeups within MAX_THROTTLE_DELAY count too: a replicated write can take that long.
"""

MAX_DEFERRAL, MAX_DEFERRED_ENTRIES = 0.25, 100
"""Seconds and log entries for which the new services that a `DeferringController` declines don't wake it."""

NEVER = float("inf")


class StoreDelta(Struct, frozen=True, gc=False):
    """The previous pass's snapshot and the store changes made since."""

    before: Snapshot
    changes: Changes


class Proposal(Struct, frozen=True, gc=False):
    """The change set produced by one reconcile pass."""

    changes: Sequence[Change]
    on_commit: Callable[[], None] = lambda: None
    """Callback for controller state that must only be updated after the changes are committed."""
    is_missed: bool | None = None
    """Whether a resync has found these changes. If None, it has if nothing else woke the loop."""


class Controller[K](Protocol):
    """A leader-only controller driven by `LeaderLoop`.

    A key identifies a unit of work, such as a task. Queued keys are hints: the controller skips any that need
    no changes. Controllers are recreated for each leadership term, so their state does not survive it.
    """

    name: str

    @property
    def tables(self) -> Collection[str]:
        """Names of the snapshot tables to watch. Changes to other tables do not wake the controller."""
        ...

    def on_change(self, snapshot: Snapshot, delta: StoreDelta | None) -> None:
        """Enqueue the keys affected by a store change.

        If `delta` is None, anything may have changed, and `resync` is called next.
        """
        ...

    def resync(self, snapshot: Snapshot) -> None:
        """Enqueue all keys."""
        ...

    def enqueue(self, keys: Iterable[K]) -> None:
        """Add keys to the work queue."""
        ...

    def dequeue(self, limit: int) -> Sequence[K]:
        """Remove and return up to `limit` keys for this pass. Empty if there is no work."""
        ...

    def plan(self, snapshot: Snapshot, keys: Sequence[K]) -> Proposal: ...

    @property
    def next_deadline(self) -> float:
        """Monotonic time at which the controller needs a pass even without a store change.

        That pass must advance the deadline, or do part of the work that is due.
        """
        ...


@runtime_checkable
class DeferringController(Protocol):
    """A controller that has nothing to do for most new services, and handles those in batches."""

    def can_defer(self, service: Service) -> bool:
        """Return True if the new service needs no work. Must not raise.

        The controller still gets the change with its next pass, so a mistake costs at most `MAX_DEFERRAL`.
        """
        ...


class TimelessController:
    """A controller that plans from the snapshot alone, so resyncing a snapshot twice would find nothing."""

    next_deadline = NEVER


class WorkQueue[K]:
    """Deduplicating FIFO queue of controller keys."""

    def __init__(self) -> None:
        self._keys: dict[K, None] = {}

    def add(self, keys: Iterable[K]) -> None:
        self._keys.update(dict.fromkeys(keys))

    def pop_batch(self, limit: int) -> list[K]:
        """Remove and return up to `limit` keys."""
        keys = list(islice(self._keys, limit))
        for key in keys:
            del self._keys[key]
        return keys


class LeaderLoop[K]:
    """Runs one controller while this manager is the leader."""

    def __init__(self, controller: Controller[K], store: Store, proposer: Proposer, clock: Clock) -> None:
        self.stall_detector = StallDetector(controller.name)
        self._controller = controller
        self._store = store
        self._proposer = proposer
        self._clock = clock
        self._conflicts = 0
        """Consecutive conflicts. See `CONFLICT_BACKOFF_THRESHOLD`."""
        self._spurious_wakeups = 0
        """Consecutive rapid wakeups that produced no changes."""
        self._batch_size = MAX_KEYS_PER_PASS
        """Keys per pass. Reduced until the next resync if a change set exceeds the log entry size limit."""
        self._next_resync = clock.monotonic()
        self._is_only_resyncing = False
        """Since the loop last had no work, only a resync has happened."""
        self._findings = 0
        self._resynced_version = 0
        self._last_snapshot: Snapshot | None = None
        self._can_defer = controller.can_defer if isinstance(controller, DeferringController) else None

    async def run(self) -> None:
        # Until then a controller could stop a task, but not create its replacement.
        await self._store.latest.wait_until(lambda snapshot: not has_old_level(snapshot))
        # Force a resync, because the controller may have lost keys if the previous run crashed.
        self._last_snapshot, self._is_only_resyncing = None, False
        while True:
            revision = self._store.latest.revision
            with self.stall_detector.track_pass():
                self._dispatch_changes(self._store.snapshot)
                keys = self._controller.dequeue(self._batch_size)
                if keys:
                    await self._reconcile(keys)
            # A store change during the pass may have produced new keys.
            if not keys and revision == self._store.latest.revision:
                await self._wait_for_work()
                is_due = self._clock.monotonic() >= self._next_resync
                self._is_only_resyncing = is_due and self._controller.next_deadline == NEVER

    def _dispatch_changes(self, snapshot: Snapshot) -> None:
        """Notify the controller of store changes since the last pass, and resync if needed."""
        if self._is_only_resyncing and self._has_relevant_change(snapshot):
            self._is_only_resyncing = False
        before, self._last_snapshot = self._last_snapshot, snapshot
        delta = None
        if before is not None:
            changes = snapshot.changes_since(before)
            if changes is not None:  # the store's change history is bounded
                delta = StoreDelta(before, changes)
        self._controller.on_change(snapshot, delta)
        if delta is None or self._clock.monotonic() >= self._next_resync:
            self._next_resync = self._clock.monotonic() + RESYNC_INTERVAL
            self._batch_size = MAX_KEYS_PER_PASS
            is_repeat = delta is not None and snapshot.version == self._resynced_version
            if not (is_repeat and isinstance(self._controller, TimelessController)):
                self._resynced_version = snapshot.version
                self._controller.resync(snapshot)

    async def _reconcile(self, keys: Sequence[K]) -> None:
        """Plan and commit the changes for a batch of keys."""
        proposal = self._controller.plan(self._store.snapshot, keys)
        if proposal.changes:
            self._spurious_wakeups = 0
            if self._is_only_resyncing if proposal.is_missed is None else proposal.is_missed:
                self._findings += 1
                log.warning(MISSED_WORK_MESSAGE, self._controller.name, len(proposal.changes), self._findings)
            self._is_only_resyncing = False
            await self._propose(proposal, keys)
        # Occasional conflicts are normal under write load. Back off if they persist.
        await self._clock.sleep(
            min(MAX_CONFLICT_BACKOFF, 0.01 * max(0, self._conflicts - CONFLICT_BACKOFF_THRESHOLD))
        )

    async def _propose(self, proposal: Proposal, keys: Sequence[K]) -> None:
        """Commit the proposal, or requeue the keys if it is rejected."""
        try:
            await self._proposer.propose(proposal.changes)
        except StaleSnapshot:
            self._conflicts += 1
            self._controller.enqueue(keys)
        except Unavailable:
            # Quorum may be lost, so start backing off immediately.
            self._conflicts += CONFLICT_BACKOFF_THRESHOLD
            self._controller.enqueue(keys)
        except TooLarge as error:
            self._shrink_batch(keys, error)
        else:
            self._conflicts = 0
            proposal.on_commit()

    def _shrink_batch(self, keys: Sequence[K], error: ShoalError) -> None:
        """Requeue a rejected batch with half the batch size.

        A single key is logged and dropped: its changes exceed the entry size limit.
        """
        if len(keys) > 1:
            # Bisect, so that one oversized service does not block the rest.
            self._batch_size = len(keys) // 2
            self._controller.enqueue(keys)
        else:
            log.error("%s: cannot commit changes for %r: %s", self._controller.name, keys[0], error)

    async def _wait_for_work(self) -> None:
        """Block until a watched table changes or a deadline passes."""
        started_at, tasks = self._clock.monotonic(), self._store.snapshot.tasks
        deadline = min(self._next_resync, self._controller.next_deadline)
        with suppress(TimeoutError):
            async with self._clock.timeout(deadline - started_at):
                await self._store.latest.wait_until(self._has_relevant_change)
                if self._can_defer is not None and self._last_snapshot is not None:
                    await self._defer_new_services(self._last_snapshot, self._can_defer)
        window = MAX_THROTTLE_DELAY if self._store.snapshot.tasks is tasks else MIN_THROTTLE_DELAY
        woke_early = self._clock.monotonic() - started_at < window
        self._spurious_wakeups = self._spurious_wakeups + 1 if woke_early else 0
        if self._spurious_wakeups >= THROTTLE_THRESHOLD:
            await self._clock.sleep(
                min(MAX_THROTTLE_DELAY, MIN_THROTTLE_DELAY * (self._spurious_wakeups // THROTTLE_THRESHOLD))
            )

    async def _defer_new_services(self, checked: Snapshot, can_defer: Callable[[Service], bool]) -> None:
        """Wait while the only relevant changes are new services that can be deferred. Raises TimeoutError."""
        last_version = checked.version + MAX_DEFERRED_ENTRIES
        other_tables = [table for table in self._controller.tables if table != "services"]

        def needs_pass(snapshot: Snapshot) -> bool:
            nonlocal checked
            changes = snapshot.changes_since(checked)
            if changes is None or snapshot.version > last_version:
                return True
            for table in other_tables:
                if getattr(snapshot, table) is not getattr(checked, table):
                    return True
            for service_id in changes.services:
                service = snapshot.services.get(service_id)
                if service is None or service_id in checked.services or not can_defer(service):
                    return True
            checked = snapshot
            return False

        if not needs_pass(self._store.snapshot):
            async with self._clock.timeout(MAX_DEFERRAL):
                await self._store.latest.wait_until(needs_pass)

    def _has_relevant_change(self, snapshot: Snapshot) -> bool:
        """Return True if a watched table changed. Snapshots share unchanged tables by identity."""
        before = self._last_snapshot
        if before is None:
            return True
        for table in self._controller.tables:
            if getattr(snapshot, table) is not getattr(before, table):
                return True
        self._last_snapshot = snapshot  # exclude irrelevant changes from the next delta
        return False
