"""Orchestrator controller: the work queue and timers for services and slots.

Driven by manager/loops/leader_loop.py. The stateless reconciliation logic is in plan.py.
"""

import heapq
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import chain

from manager.loops.leader_loop import NEVER, Proposal, StoreDelta, WorkQueue
from manager.orchestrator.context import FeasibilityCheck, HeartbeatCheck, ReconcileKey
from manager.orchestrator.plan import find_affected_keys, list_service_keys, plan
from manager.orchestrator.releases.state import ReleaseState
from manager.orchestrator.resync import Resync
from manager.orchestrator.volatile_state import ClockReading, VolatileState
from manager.queries.lifecycle.drift import is_node_schedulable
from manager.store.snapshot import Snapshot
from shoal_common.aio.clock import Clock
from shoal_common.aio.time_slicing import Steps, iter_batches
from shoal_common.api.ids import Id, IdGenerator
from shoal_common.api.specs import SECOND

REMOVAL_DEBOUNCE, MAX_REMOVAL_DELAY = 0.025, 0.5
"""Seconds to defer stopping the tasks of removed services, measured from the last and the first removal.

Clients remove a stack's services sequentially. Stopping tasks in the meantime would slow down the remaining
removals.
"""

MAX_POLL_INTERVAL = 3.0
"""Seconds within which every rule that waits for something outside the store looks again."""

MIN_CLOCK_STEP = 1.0
"""Seconds by which the wall clock must jump for the timers of schedules to be set again."""

MAX_OBSERVED_PER_PASS = 5_000
"""Tasks that a new leader observes per pass, which takes about 30 ms."""


class Orchestrator:
    name = "orchestrator"
    tables = ("services", "tasks", "nodes", "volumes", "deployments")

    def __init__(
        self,
        clock: Clock,
        generate_id: IdGenerator,
        find_infeasible_nodes: FeasibilityCheck = lambda *_: (),
        has_heartbeat: HeartbeatCheck = lambda *_: True,
        releases: ReleaseState | None = None,
    ) -> None:
        self._has_heartbeat = has_heartbeat
        self._clock = clock
        self._generate_id = generate_id
        self._find_infeasible_nodes = find_infeasible_nodes
        self._volatile = VolatileState(leader_since=clock.monotonic())
        self._releases = releases or ReleaseState()
        self._backlog: deque[Steps[None]] = deque()
        """Unfinished updates of the volatile state, oldest first. Planning waits for them."""
        self._queue = WorkQueue[ReconcileKey]()
        self._resync = Resync()
        self._is_resyncing = False
        """True if only a resync asked for the keys of the current pass."""
        self._timers: list[tuple[float, int, ReconcileKey]] = []
        """Min-heap of (deadline, sequence number, key). The sequence number keeps ties in FIFO order."""
        self._timer_sequence = 0
        self._deadlines: dict[ReconcileKey, float] = {}
        """Earliest timer per key. Later timers are ignored."""
        self._removed: dict[ReconcileKey, None] = {}
        """Recently removed services whose task cleanup is deferred."""
        self._first_removal_at = self._removal_deadline = NEVER
        self._clock_offset = clock.wall() / SECOND - clock.monotonic()

    def on_change(self, snapshot: Snapshot, delta: StoreDelta | None) -> None:
        """Update the volatile state and enqueue the affected services and slots.

        After a leader change, `delta` is None and all objects are observed, which can take several passes.
        """
        timestamp = self._read_clocks()
        self._volatile.tables.advance(snapshot)
        self._backlog.append(self._observe(snapshot, delta, timestamp))
        self._advance_backlog()
        if self._notice_clock_step(timestamp) or delta is None:
            self.enqueue(list_service_keys(snapshot))
        if delta is None:
            return
        keys = find_affected_keys(snapshot, delta.before, delta.changes)
        self._debounce_removals(
            [key for key in keys if key in delta.before.services and key not in snapshot.services], timestamp
        )
        self.enqueue(key for key in keys if key not in self._removed)

    def _notice_clock_step(self, timestamp: ClockReading) -> bool:
        """Return True once after the wall clock has jumped, which the monotonic timers don't follow."""
        previous, self._clock_offset = self._clock_offset, timestamp.wall / SECOND - timestamp.monotonic
        return abs(self._clock_offset - previous) >= MIN_CLOCK_STEP

    def _observe(self, snapshot: Snapshot, delta: StoreDelta | None, timestamp: ClockReading) -> Steps[None]:
        if delta is None:
            self._volatile.prune_tasks(snapshot)
            # Grouped by service, because each batch counts the ready tasks of its updating services.
            for batch in iter_batches(chain.from_iterable(snapshot.indexes.by_service.values())):
                self._volatile.observe_tasks(snapshot, batch, timestamp)
                yield len(batch)
            # Nodes may have joined just before the election.
            self._volatile.record_node_joined(snapshot)
            self._volatile.observe_services(snapshot, snapshot.services, timestamp)
            return
        self._volatile.observe_tasks(snapshot, delta.changes.tasks, timestamp)
        if any(_became_schedulable(node_id, delta.before, snapshot) for node_id in delta.changes.nodes):
            self._volatile.record_node_joined(snapshot)
        self._volatile.observe_services(snapshot, delta.changes.services, timestamp)

    def _advance_backlog(self) -> None:
        visited = 0
        while self._backlog:
            for count in self._backlog[0]:
                visited += count
                if visited >= MAX_OBSERVED_PER_PASS:
                    return
            self._backlog.popleft()

    def _debounce_removals(self, removed: Sequence[ReconcileKey], timestamp: ClockReading) -> None:
        """Briefly defer the cleanup of removed services, in case the rest of a stack follows."""
        if removed:
            self._first_removal_at = min(self._first_removal_at, timestamp.monotonic)
            self._removal_deadline = min(
                timestamp.monotonic + REMOVAL_DEBOUNCE, self._first_removal_at + MAX_REMOVAL_DELAY
            )
            self._removed.update(dict.fromkeys(removed))

    def resync(self, snapshot: Snapshot) -> None:
        self._volatile.prune(snapshot)
        self._releases.prune(snapshot)
        services = self._resync.select_services(snapshot)
        self._volatile.tables.resync(services)
        self._resync.queue.add(services)

    def enqueue(self, keys: Iterable[ReconcileKey]) -> None:
        self._queue.add(keys)

    def dequeue(self, limit: int) -> list[ReconcileKey]:
        if self._backlog:
            return []
        self._enqueue_expired()
        keys = self._queue.pop_batch(limit)
        self._is_resyncing = False
        return keys or self._dequeue_resync(limit)

    def _dequeue_resync(self, limit: int) -> list[ReconcileKey]:
        """A service whose timer is near may be polling. What a resync finds before a poll wasn't missed."""
        if not (keys := self._resync.queue.pop_batch(limit)):
            return []
        soon = self._clock.monotonic() + MAX_POLL_INTERVAL
        polling = (key for key, deadline in self._deadlines.items() if deadline <= soon)
        waiting = {key if isinstance(key, str) else key[0] for key in (*polling, *self._removed)}
        self.enqueue(key for key in keys if key in waiting)
        unprompted = [key for key in keys if key not in waiting]
        # A move's stop that polls for heartbeats is granted by the pass of any service.
        self._is_resyncing = bool(unprompted) and not self._volatile.confirming_since
        return unprompted or self._queue.pop_batch(limit)

    def plan(self, snapshot: Snapshot, keys: Sequence[ReconcileKey]) -> Proposal:
        result = plan(
            snapshot,
            timestamp=self._read_clocks(),
            volatile=self._volatile,
            generate_id=self._generate_id,
            keys=keys,
            releases=self._releases,
            find_infeasible_nodes=self._find_infeasible_nodes,
            has_heartbeat=self._has_heartbeat,
        )
        for deadline, key in result.timers:
            self._set_timer(deadline, key)
        is_unprompted = self._is_resyncing and not result.changes
        (self._resync.queue if is_unprompted else self._queue).add(result.deferred)
        finished = [key for key in keys if isinstance(key, str) and key not in result.deferred]
        # Wait for the commit, because a rejected proposal is replanned with the same keys.
        return Proposal(result.changes, lambda: self._volatile.mark_reconciled(finished), self._is_resyncing)

    @property
    def next_deadline(self) -> float:
        if self._backlog:
            return self._clock.monotonic()
        return min(self._removal_deadline, self._timers[0][0] if self._timers else NEVER)

    def _set_timer(self, deadline: float, key: ReconcileKey) -> None:
        """Schedule a key for reconciliation, unless it already has an earlier timer."""
        if deadline < self._deadlines.get(key, NEVER):
            self._deadlines[key] = deadline
            self._timer_sequence += 1
            heapq.heappush(self._timers, (deadline, self._timer_sequence, key))

    def _enqueue_expired(self) -> None:
        """Enqueue the keys whose timer or removal delay has expired."""
        if self._removal_deadline <= self._clock.monotonic():
            self.enqueue(self._removed)
            self._removed.clear()
            self._first_removal_at = self._removal_deadline = NEVER
        while self._timers and self._timers[0][0] <= self._clock.monotonic():
            deadline, _, key = heapq.heappop(self._timers)
            if self._deadlines.get(key) == deadline:
                del self._deadlines[key]
                self._queue.add([key])

    def _read_clocks(self) -> ClockReading:
        """Read the monotonic clock (for delays) and the wall clock (for schedules and stored timestamps)."""
        return ClockReading(monotonic=self._clock.monotonic(), wall=self._clock.wall())


def _became_schedulable(node_id: Id, before: Snapshot, snapshot: Snapshot) -> bool:
    """Return True if the node is schedulable in `snapshot` but was not in `before`."""
    node, previous = snapshot.nodes.get(node_id), before.nodes.get(node_id)
    if node is None or not is_node_schedulable(node):
        return False
    return previous is None or not is_node_schedulable(previous)
