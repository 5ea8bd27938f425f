"""Applies committed entries and snapshots to the state machine.

Work is time-sliced so that a long log or a large snapshot does not delay heartbeats.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import assert_never

from manager.raft.core.entries import Command, ConfigurationEntry, Entry, Noop
from manager.raft.core.log import InvariantViolation
from manager.raft.interfaces import SnapshotReader, StateMachine


class SnapshotRestore:
    """Incremental restore of the state machine from a snapshot."""

    def __init__(self, reader: SnapshotReader, machine: StateMachine) -> None:
        self.index = reader.snapshot.index
        self._reader = reader
        self._restoration = machine.begin_restore()
        self._next_chunk = 0
        self.size = 0

    def step(self) -> bool:
        """Feed the next chunk to the state machine. Return True once the restore is complete."""
        if self._next_chunk < self._reader.count:
            chunk = self._reader.read(self._next_chunk)
            self._restoration.feed(chunk)
            self.size += len(chunk)
            self._next_chunk += 1
            return False
        self._restoration.finish()
        self._reader.close()
        return True


class Applier:
    """Queue of committed entries and snapshots waiting to be applied."""

    def __init__(self, machine: StateMachine, *, on_result: Callable[[Entry, object], None]) -> None:
        self._machine = machine
        self._on_result = on_result
        self._queue: deque[Entry | SnapshotRestore] = deque()
        self._pending_restores = 0
        self.applied = 0
        self.entries_since_snapshot = 0
        self.bytes_since_snapshot = 0
        self.snapshot_size = 0
        """The bytes of the last snapshot that was restored or saved."""

    @property
    def is_restoring(self) -> bool:
        """True while a restore is queued or in progress. The state machine still holds its old state."""
        return self._pending_restores > 0

    @property
    def has_backlog(self) -> bool:
        return bool(self._queue)

    def enqueue(self, entries: Sequence[Entry]) -> None:
        self._queue.extend(entries)

    def enqueue_restore(self, reader: SnapshotReader) -> None:
        self._queue.append(SnapshotRestore(reader, self._machine))
        self._pending_restores += 1

    def reset_snapshot_counters(self) -> None:
        self.entries_since_snapshot = self.bytes_since_snapshot = 0

    def apply_until(self, should_stop: Callable[[], bool]) -> None:
        """Apply queued items until the queue is empty or `should_stop` returns True.

        Each entry or snapshot chunk takes a few milliseconds.
        """
        while self._queue:
            item = self._queue[0]
            if not isinstance(item, SnapshotRestore):
                self._queue.popleft()
                self._apply(item)
            elif item.step():
                self._queue.popleft()
                self._pending_restores -= 1
                self.applied, self.snapshot_size = item.index, item.size
                self.reset_snapshot_counters()
            if should_stop():
                return

    def _apply(self, entry: Entry) -> None:
        if entry.index != self.applied + 1:
            # A gap would make this manager's state silently diverge.
            raise InvariantViolation(
                f"cannot apply entry {entry.index} out of order: the last applied entry is {self.applied}"
            )
        result: object = None
        match entry:
            case Command(index=index, payload=payload):
                result = self._machine.apply(index, payload)
                self.bytes_since_snapshot += len(payload)
            case Noop() | ConfigurationEntry():
                pass
            case _:
                assert_never(entry)
        self.applied = entry.index
        self.entries_since_snapshot += 1
        self._on_result(entry, result)
