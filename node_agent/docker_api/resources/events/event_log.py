"""Buffer of recent swarm events, for replay and for gap-free list-then-watch.

Each manager derives events from its own replica of the store (`swarm_events`) and tags them with the store
index. List responses carry the same index, so a client can resume from a list.

`export` and `restore` carry the buffer across a restart. Restored events can be replayed by time, but a watch
cannot resume across the restart.
"""

from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from heapq import merge
from itertools import takewhile
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct

from node_agent.docker_api.resources.events.event_merge import Event, LogPosition
from node_agent.docker_api.resources.events.incidents import PROBLEM, IncidentArchive, classify
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import Expired
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind
lazy from manager.store.snapshot import Snapshot
lazy from node_agent.docker_api.resources.events.swarm_events import derive_events

MAX_EVENTS = 1_000
MAX_TASK_EVENTS = 4_000
"""Task events have a separate buffer, so that their volume does not evict other events."""
MAX_PROBLEM_EVENTS = 2_000
MAX_OUTAGES = 50
_OTHER = "other"
_FOUNDING_PERIOD = 60 * SECOND
"""A history that starts this soon after the cluster was created counts as complete."""


class LoggedEvent(NamedTuple):
    """An event and its position in the log."""

    sequence: int
    """Increases monotonically, even when this node switches to another store."""
    version: int
    """Store index of the change."""
    event: Event


class EvictionMark(NamedTuple):
    """Position of the newest evicted or missed event. All later events are retained."""

    sequence: int
    version: int


class SavedEvents(Struct, frozen=True, kw_only=True):
    """Some of a log's events, and the log's state after the last of them."""

    events: tuple[Event, ...] = ()
    index: int = 0
    changed_at: int = 0
    """Time of the store change at `index`."""
    started_at: int = 0
    """When this manager began to record."""
    missing_until: Mapping[str, int] = {}
    """Time of the newest evicted or missed event, by buffer."""
    incidents_missing_until: int | None = None
    """See `IncidentArchive.missing_until`. Releases before 2.0 had no archive."""
    outages: tuple[tuple[int, int], ...] = ()


class EventLog:
    """Records the events of a store. Implements `SwarmEvents`."""

    def __init__(self) -> None:
        self._buffers = {name: deque[LoggedEvent]() for name in (_OTHER, Kind.TASK.value, PROBLEM)}
        self._missing_until: dict[str, int] = {}
        self._position = LogPosition(0, 0)
        """The latest change that is recorded. It is ahead of `index` while Raft replays its log."""
        self._started_at = self._cluster_created_at = 0
        self._last_sequence = WatchedValue(0)
        self._evicted = EvictionMark(0, 0)
        self._restored_sequence = 0
        self.archive = IncidentArchive()
        self.outages: tuple[tuple[int, int], ...] = ()
        """The start and end of the latest periods in which this manager was down."""
        self.index = 0
        """Store index up to which the log is complete."""

    async def watch_store(
        self, snapshots: AsyncIterator[Snapshot], get_time: Callable[[], int] = int
    ) -> None:
        """Derive events from consecutive store snapshots.

        No snapshot may be skipped: a client may have listed a change that was later reverted. `get_time`
        dates a gap whose snapshot has no time of its own.
        """
        previous: Snapshot | None = None
        async for snapshot in snapshots:
            self._cluster_created_at = snapshot.cluster.created_at if snapshot.cluster else 0
            # A recovered cluster can reuse an index, but only at a later time.
            if snapshot.version <= self._position.version and snapshot.changed_at <= self._position.time:
                self._mark_gap(snapshot.version)
            else:
                if previous is None or not snapshot.directly_follows(previous):
                    self._mark_gap(snapshot.version)
                    for name in (_OTHER, Kind.TASK.value):
                        self._mark_missing(name, snapshot.changed_at or get_time())
                    self.archive.missing_until = self._missing_until[_OTHER]
                if previous is not None:
                    self._append(snapshot.version, derive_events(previous, snapshot))
                self.index = snapshot.version
                self._position = LogPosition(snapshot.version, max(snapshot.changed_at, self._position.time))
            previous = snapshot

    def _mark_gap(self, index: int) -> None:
        """Record a discontinuity that clients cannot resume across.

        This happens after a restart, on joining another swarm, and when a Raft snapshot is installed.
        """
        # Consume a sequence number, so that all existing readers detect the gap.
        self._evicted = EvictionMark(self._last_sequence.value + 1, index)
        self.index = index
        self._last_sequence.set(self._evicted.sequence)

    def _mark_missing(self, buffer: str, until: int) -> None:
        self._missing_until[buffer] = max(until, self._missing_until.get(buffer, 0))

    def _append(self, index: int, events: Iterable[Event]) -> None:
        """Append the events of one Raft log entry, evicting the oldest ones."""
        sequence = self._last_sequence.value
        capacities = {_OTHER: MAX_EVENTS, Kind.TASK.value: MAX_TASK_EVENTS, PROBLEM: MAX_PROBLEM_EVENTS}
        for event in events:
            sequence += 1
            name = self._select_buffer(event.type)
            buffer = self._buffers[name]
            buffer.append(LoggedEvent(sequence, index, event))
            if len(buffer) > capacities[name]:
                oldest = buffer.popleft()
                self._mark_missing(name, oldest.event.time_nano)
                self.archive.add(oldest.sequence, oldest.event)
                if oldest.version:
                    # The log is complete only after the latest eviction from any buffer.
                    self._evicted = max(self._evicted, EvictionMark(oldest.sequence, oldest.version))
        if sequence > self._last_sequence.value:
            self._last_sequence.set(sequence)

    def _select_buffer(self, event_type: str) -> str:
        return event_type if event_type in self._buffers else _OTHER

    def add_problem_events(self, events: Iterable[Event]) -> None:
        self._append(0, events)

    def list_problem_events(self) -> list[Event]:
        return [entry.event for entry in self._buffers[PROBLEM]]

    def get_complete_since(self, types: Collection[str]) -> int:
        """Return the time up to which events of these types (default: all) may be missing, or 0."""
        names = set(map(self._select_buffer, types or self._buffers))
        times = [self._missing_until.get(name, 0) for name in names]
        return max(*times, self.get_problems_since() if PROBLEM in names else 0)

    def get_problems_since(self) -> int:
        """Unlike other events, the problems from before this manager's start aren't in the Raft log."""
        return self._started_at if self._started_at > self._cluster_created_at + _FOUNDING_PERIOD else 0

    def list_incidents(self) -> list[Event]:
        """Return the events that belong on the timeline, including the archived ones, oldest first."""
        return [event for event in self._list_retained(0) if classify(event)]

    def _list_retained(self, after: int) -> list[Event]:
        events = {sequence: event for sequence, event in self.archive.items() if sequence > after}
        events |= {entry.sequence: entry.event for entry in self._buffered_after(after)}
        return [events[sequence] for sequence in sorted(events)]

    def wake(self) -> None:
        """Wake the watchers, so that they recheck state other than events."""
        self._last_sequence.set(self._last_sequence.value)

    def _buffered_after(self, sequence: int) -> list[LoggedEvent]:
        """Return the buffered events after `sequence`, in order."""
        entries: list[LoggedEvent] = []
        for buffer in self._buffers.values():
            entries += takewhile(lambda entry: entry.sequence > sequence, reversed(buffer))
        return sorted(entries)

    async def stream_since(self, time_nano: int) -> AsyncGenerator[Event]:
        """Yield the buffered events after `time_nano`, then new events indefinitely."""
        last_sequence = self._last_sequence.value
        changes = [entry.event for entry in self._buffered_after(0) if entry.event.type != PROBLEM]
        # A manager that catches up records changes after problems that began later.
        for event in merge(changes, self.list_problem_events(), key=attrgetter("time_nano")):
            if event.time_nano > time_nano:
                yield event
        while True:
            # Read the revision first, so that events that arrive while yielding are not missed.
            revision = self._last_sequence.revision
            new_entries = self._buffered_after(max(last_sequence, self._restored_sequence))
            last_sequence = self._last_sequence.value
            for entry in new_entries:
                yield entry.event
            if self._last_sequence.revision == revision:
                await self._last_sequence.wait_change(revision)

    # -- persistence -----------------------------------------------------------------------------------------
    def export(self, after: int) -> tuple[SavedEvents, int]:
        """Return the events after a sequence number, and the number to pass to the next call."""
        saved = SavedEvents(
            # Restoring the last events that the archive dropped makes it drop them again, and note the gap.
            events=(*(() if after else self.archive.trimmed.values()), *self._list_retained(after)),
            index=self._position.version,
            changed_at=self._position.time,
            started_at=self._started_at,
            missing_until=dict(self._missing_until),
            incidents_missing_until=self.archive.missing_until,
            outages=self.outages,
        )
        return saved, self._last_sequence.value

    def restore(self, parts: Sequence[SavedEvents], *, stopped_at: int, now: int) -> None:
        """Replace the log's contents with consecutive results of `export`."""
        last = parts[-1] if parts else SavedEvents(started_at=now)
        self._position, self._started_at = LogPosition(last.index, last.changed_at), last.started_at
        self._missing_until = dict(last.missing_until)
        self.archive, self.outages = IncidentArchive(), last.outages
        if last.incidents_missing_until is not None:  # releases before 2.0 didn't record when they stopped
            self.outages = (*last.outages, (min(stopped_at, now), now))[-MAX_OUTAGES:]
        # The events of earlier releases don't tell crashes from other ends of tasks.
        self.archive.missing_until = (
            last.changed_at if last.incidents_missing_until is None else last.incidents_missing_until
        )
        for buffer in self._buffers.values():
            buffer.clear()
        self._append(0, (event for part in parts for event in part.events))
        self._mark_gap(0)
        self._restored_sequence = self._last_sequence.value

    # -- gap-free resume -------------------------------------------------------------------------------------
    def find_sequence(self, index: int) -> int:
        """Return the sequence number that corresponds to a store index.

        Raises Expired if any later event has been evicted.
        """
        if index < self._evicted.version:
            raise Expired(
                f"events after index {index} have expired: only events after index {self._evicted.version} "
                "are available. Repeat the list request",
                code="events_expired",
                index=index,
                oldest_index=self._evicted.version,
            )
        for entry in self._buffered_after(self._evicted.sequence):
            if entry.version > index:
                return entry.sequence - 1
        return self._last_sequence.value

    def get_events_after(self, sequence: int) -> list[LoggedEvent] | None:
        """Return the events after `sequence`, or None if any of them were evicted."""
        return None if sequence < self._evicted.sequence else self._buffered_after(sequence)

    @property
    def revision(self) -> int:
        """The log's current revision. Read it before `get_events_after`, then pass it to `wait_change`."""
        return self._last_sequence.revision

    async def wait_change(self, revision: int, timeout: AbstractAsyncContextManager[object]) -> None:
        """Wait until the log changes after `revision`, or until `timeout` expires."""
        await self._last_sequence.wait_change_within(timeout, revision)
