"""In-memory Raft storage and transport for tests, simulations and single-process clusters.

- `MemoryStorage.crash` discards unsynced writes, like a power failure.
- `MemoryNetwork` delivers frames after a short delay and can isolate members.
"""

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from manager.raft.core.configuration import MemberId
from manager.raft.core.entries import Entry, HardState, SnapshotMeta, StoredState
from manager.raft.errors import StorageFull
from manager.raft.interfaces import SnapshotSink

Receive = Callable[[MemberId, bytes], None]


class MemorySink:
    """A snapshot being written to memory."""

    def __init__(self, snapshot: SnapshotMeta) -> None:
        self.snapshot = snapshot
        self.chunks: list[bytes] = []

    def add(self, chunk: bytes) -> None:
        self.chunks.append(chunk)

    def discard(self) -> None:
        self.chunks = []


class MemoryReader:
    """Reader for a saved snapshot."""

    def __init__(self, snapshot: SnapshotMeta, chunks: tuple[bytes, ...]) -> None:
        self.snapshot = snapshot
        self._chunks = chunks

    @property
    def count(self) -> int:
        return len(self._chunks)

    def read(self, number: int) -> bytes:
        return self._chunks[number]

    def close(self) -> None:
        pass


class MemoryStorage:
    """In-memory Raft storage that keeps durable and unsynced state as separate immutable values."""

    def __init__(self, *, max_entries: int | None = None) -> None:
        self.max_entries = max_entries
        self._durable = StoredState()
        self._chunks: tuple[bytes, ...] | None = None
        self._staged: StoredState | None = None

    def load(self) -> StoredState:
        return self._durable

    def write(self, hard: HardState | None, entries: Sequence[Entry], commit: int) -> None:
        stored = self._staged or self._durable
        if entries:
            retained = stored.entries[: entries[0].index - stored.base_index - 1]
            stored = msgspec.structs.replace(stored, entries=retained + tuple(entries))
        last = stored.base_index + len(stored.entries)
        self._staged = msgspec.structs.replace(
            stored, hard=hard or stored.hard, commit=min(max(stored.commit, commit), last)
        )

    def sync(self) -> None:
        if self._staged is None:
            return
        if self.max_entries is not None and len(self._staged.entries) > self.max_entries:
            raise StorageFull("memory", f"the limit of {self.max_entries} entries is reached")
        self._durable, self._staged = self._staged, None

    def crash(self) -> None:
        """Simulate a power failure."""
        self._staged = None

    def begin_snapshot(self, snapshot: SnapshotMeta) -> MemorySink:
        return MemorySink(snapshot)

    def save_snapshot(self, sink: SnapshotSink, keep_from: int) -> None:
        if not isinstance(sink, MemorySink):
            raise TypeError("a snapshot is saved by the storage that began it")
        stored, snapshot = self._durable, sink.snapshot
        if snapshot.index <= stored.snapshot.index or snapshot.index > stored.base_index + len(
            stored.entries
        ):
            return
        self._chunks = tuple(sink.chunks)
        self._durable = _compact(stored, snapshot, keep_from)
        if self._staged is not None:
            self._staged = _compact(self._staged, snapshot, keep_from)

    def install_snapshot(self, sink: SnapshotSink, hard: HardState | None) -> None:
        if not isinstance(sink, MemorySink):
            raise TypeError("a snapshot is saved by the storage that began it")
        self._chunks = tuple(sink.chunks)
        snapshot = sink.snapshot
        self._durable = StoredState(
            hard=hard or (self._staged or self._durable).hard, snapshot=snapshot, base_index=snapshot.index, base_term=snapshot.term,
            commit=snapshot.index,
        )  # fmt: skip
        self._staged = None

    def open_snapshot(self) -> MemoryReader | None:
        if self._chunks is None:
            return None
        return MemoryReader(self._durable.snapshot, self._chunks)

    def close(self) -> None:
        pass


def _compact(stored: StoredState, snapshot: SnapshotMeta, keep_from: int) -> StoredState:
    base = max(min(keep_from, snapshot.index + 1) - 1, stored.base_index)
    dropped = base - stored.base_index
    base_term = stored.entries[dropped - 1].term if dropped else stored.base_term
    return msgspec.structs.replace(
        stored, snapshot=snapshot, base_index=base, base_term=base_term, entries=stored.entries[dropped:]
    )


class MemoryNetwork:
    """Simulated network between Raft members in one process."""

    def __init__(
        self, *, seconds: float = 0.001, loses: Callable[[MemberId, MemberId, bytes], bool] = lambda *_: False
    ) -> None:
        self._latency = seconds
        self._should_drop = loses
        self._receivers: dict[str, Receive] = {}
        self._isolated: set[MemberId] = set()

    def listen(self, address: str, receive: Receive) -> None:
        self._receivers[address] = receive

    def close(self, address: str) -> None:
        self._receivers.pop(address, None)

    def transport_of(self, member: MemberId) -> MemoryTransport:
        return MemoryTransport(self, member)

    def cut(self, *members: MemberId) -> None:
        """Isolate these members from all others."""
        self._isolated |= set(members)

    def heal(self) -> None:
        self._isolated.clear()

    def carry(self, sender: MemberId, to: MemberId, address: str, frame: bytes) -> None:
        if sender in self._isolated or to in self._isolated or self._should_drop(sender, to, frame):
            return
        asyncio.get_running_loop().call_later(self._latency, self._deliver, sender, to, address, frame)

    def _deliver(self, sender: MemberId, to: MemberId, address: str, frame: bytes) -> None:
        receive = self._receivers.get(address)
        if receive is not None and to not in self._isolated:
            receive(sender, frame)


class MemoryTransport:
    """A member's outbound transport on a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, member_id: MemberId) -> None:
        self._network = network
        self._member_id = member_id

    def send(self, to: MemberId, address: str, frames: Sequence[bytes]) -> None:
        for frame in frames:
            self._network.carry(self._member_id, to, address, frame)

    send_bulk = send
