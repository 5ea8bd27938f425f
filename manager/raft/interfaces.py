"""Interfaces that the Raft driver depends on: state machine, storage and transport."""

from collections.abc import Iterator, Sequence
from typing import Protocol

from manager.raft.core.configuration import MemberId
from manager.raft.core.entries import Entry, HardState, SnapshotMeta, StoredState


class Capture(Protocol):
    """An immutable point-in-time view of the state machine."""

    def chunks(self) -> Iterator[bytes]:
        """Yield the encoded state in chunks of at most 1 MiB, each a few milliseconds to encode or decode."""
        ...


class Restoration(Protocol):
    """A snapshot restore in progress. Has no effect until `finish` is called."""

    def feed(self, chunk: bytes) -> None:
        """Decode the next chunk, which takes a few milliseconds."""
        ...

    def finish(self) -> None:
        """Replace the state machine's state with the restored state."""
        ...


class StateMachine(Protocol):
    """The replicated state machine. Must be deterministic. Called only from the event loop."""

    def apply(self, index: int, payload: bytes) -> object:
        """Apply the committed entry at `index`. The result is returned to the local proposer, if any."""
        ...

    def capture(self) -> Capture:
        """Return a view of the current state in constant time."""
        ...

    def begin_restore(self) -> Restoration:
        """Start restoring the state from a snapshot."""
        ...


class Transport(Protocol):
    """Best-effort delivery of frames to peers.

    Frames are ordered within a connection, and dropped if the connection fails or the queue is full.
    """

    def send(self, to: MemberId, address: str, frames: Sequence[bytes]) -> None: ...

    def send_bulk(self, to: MemberId, address: str, frames: Sequence[bytes]) -> None:
        """Like `send`, but on a second connection, so that the frames do not delay those of `send`."""


class SnapshotSink(Protocol):
    """A snapshot being written. Has no effect until it is saved or installed."""

    @property
    def snapshot(self) -> SnapshotMeta: ...

    def add(self, chunk: bytes) -> None: ...

    def discard(self) -> None:
        """Delete the incomplete snapshot."""
        ...


class SnapshotReader(Protocol):
    """A saved snapshot. Remains readable after a newer snapshot replaces it."""

    @property
    def snapshot(self) -> SnapshotMeta: ...

    @property
    def count(self) -> int: ...

    def read(self, number: int) -> bytes: ...

    def close(self) -> None: ...


class Storage(Protocol):
    """A member's durable storage. Writes block, and are called from one thread at a time."""

    def load(self) -> StoredState: ...

    def write(self, hard: HardState | None, entries: Sequence[Entry], commit: int) -> None:
        """Stage data for the next `sync`. `entries` replace the log from their first index onward."""
        ...

    def sync(self) -> None:
        """Atomically persist all staged data. After `StorageFull`, it stays staged for the next call."""
        ...

    def begin_snapshot(self, snapshot: SnapshotMeta) -> SnapshotSink: ...

    def save_snapshot(self, sink: SnapshotSink, keep_from: int) -> None:
        """Make the snapshot current and compact the log before `keep_from`."""
        ...

    def install_snapshot(self, sink: SnapshotSink, hard: HardState | None) -> None:
        """Atomically make the snapshot current and discard the entire log."""
        ...

    def open_snapshot(self) -> SnapshotReader | None: ...

    def close(self) -> None: ...
