"""The replicated state machine, which holds the latest snapshot and notifies readers after each entry."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator
from typing import Final

from manager.store import frames
from manager.store.apply import ChangeRejection
from manager.store.frames import SnapshotRestorer
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from manager.store.staging import apply_entry
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.changes import decode_entry

MAX_BUFFERED_SNAPSHOTS = 1_000
"""Maximum number of snapshots buffered for each `Store.watch_all` consumer."""
WATCH_TIME_SLICE = 0.005
"""Seconds that a `Store.watch_all` consumer may run before yielding to the event loop."""


class Store:
    """In-memory cluster state with a single writer (the Raft driver, in log order) and any number of readers.

    Snapshots are immutable, so no locking is needed.
    """

    def __init__(self, snapshot: Snapshot = EMPTY_SNAPSHOT) -> None:
        self.latest: Final = WatchedValue(snapshot)
        """The latest snapshot as a watchable value, for loops that also wait on other events."""
        self._watch_queues: list[deque[Snapshot]] = []
        self._is_notified = True
        """True if readers have been notified of the latest snapshot."""

    @property
    def snapshot(self) -> Snapshot:
        return self.latest.value

    def snapshots(self) -> AsyncIterator[Snapshot]:
        """Yield the current snapshot, then the latest one after each change. Updates may be coalesced."""
        return self.latest.values()

    async def watch_all(self) -> AsyncGenerator[Snapshot]:
        """Yield the current snapshot and every later one, for consumers that report each change.

        The buffer is bounded. A slow consumer misses snapshots, and can detect the gap with
        `Snapshot.directly_follows`.
        """
        queue = deque([self.snapshot], maxlen=MAX_BUFFERED_SNAPSHOTS)
        self._watch_queues.append(queue)
        loop, revision = asyncio.get_running_loop(), 0
        try:
            while True:
                deadline = loop.time() + WATCH_TIME_SLICE
                while queue and loop.time() < deadline:
                    yield queue.popleft()
                if queue:
                    await asyncio.sleep(0)
                else:
                    revision = await self.latest.wait_change(revision)
        finally:
            # Queues with the same content are equal, so `remove` could take another consumer's.
            self._watch_queues = [other for other in self._watch_queues if other is not queue]

    def _publish(self, snapshot: Snapshot) -> None:
        for queue in self._watch_queues:
            queue.append(snapshot)
        self.latest.set_silently(snapshot)
        # Coalesce all entries applied in one event loop iteration into a single wakeup.
        if self._is_notified and self.latest.has_waiters:
            self._is_notified = False
            asyncio.get_running_loop().call_soon(self._notify_readers)

    def _notify_readers(self) -> None:
        """Wake the readers.

        Deferred by one event loop iteration, so that the client that requested the change is served first.
        """
        self._is_notified = True
        self.latest.notify()

    def apply(self, index: int, payload: bytes) -> ChangeRejection | None:
        """Apply one committed entry.

        Raises msgspec.DecodeError if the entry is malformed. The daemon must then stop rather than skip it.
        """
        snapshot, rejection = apply_entry(self.latest.value, index, decode_entry(payload))
        self._publish(snapshot)
        return rejection

    def capture(self) -> Iterator[bytes]:
        """Serialize the current state as frames of about 256 KiB.

        Frames are encoded lazily, but do not reflect later changes.
        """
        return frames.encode(self.latest.value)

    def restore(self, payloads: Iterable[bytes]) -> None:
        """Atomically replace the state with a serialized snapshot.

        Raises CorruptSnapshot, leaving the state unchanged.
        """
        restorer = SnapshotRestorer()
        for payload in payloads:
            restorer.feed(payload)
        self.finish_restore(restorer)

    def begin_restore(self) -> SnapshotRestorer:
        """Start an incremental restore. Feed all frames to the result, then pass it to `finish_restore`."""
        return SnapshotRestorer()

    def finish_restore(self, restorer: SnapshotRestorer) -> None:
        self._publish(restorer.finish())
