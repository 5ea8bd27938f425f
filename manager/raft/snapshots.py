"""Snapshot creation and leader-to-follower transfer (paper section 7).

Snapshots are sent in chunks, interleaved with other messages. The receiver acknowledges cumulatively. The
sender keeps a window of chunks in flight and resumes from the last acknowledgment on timeout, so a dropped
connection costs only the in-flight chunks.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine

from manager.raft.applier import Applier
from manager.raft.codec import SnapshotAck, SnapshotChunk, WireMessage
from manager.raft.config import RaftConfig
from manager.raft.core.configuration import MemberId
from manager.raft.core.core import Core
from manager.raft.core.entries import SnapshotMeta
from manager.raft.core.events import Event, SnapshotArrived, SnapshotSaved, SnapshotSent
from manager.raft.errors import StorageFull
from manager.raft.interfaces import Capture, SnapshotReader, SnapshotSink, StateMachine, Storage
from manager.raft.writer import Writer
from shoal_common.rpc.transfers import TRANSFERS

log = logging.getLogger(__name__)


class OutgoingTransfer:
    """A snapshot being sent to one peer. `next_chunk` is the first unacknowledged chunk."""

    def __init__(self) -> None:
        self.next_chunk = 0
        self.ack_received = asyncio.Event()


class IncomingTransfer:
    """A snapshot being received."""

    def __init__(self, first_chunk: SnapshotChunk, sender: MemberId) -> None:
        self.snapshot = first_chunk.snapshot
        self.sender = sender
        self.count = first_chunk.count
        self.next_chunk = 0
        self.chunks: asyncio.Queue[SnapshotChunk] = asyncio.Queue()

    def matches(self, message: SnapshotChunk, sender: MemberId) -> bool:
        return (self.snapshot, self.count, self.sender) == (message.snapshot, message.count, sender)


class SnapshotManager:
    """Creates, sends and receives snapshots in background tasks of the driver's task group.

    At most one save, one incoming transfer and one outgoing transfer per peer run at a time.
    """

    def __init__(
        self,
        config: RaftConfig,
        *,
        core: Core,
        machine: StateMachine,
        applier: Applier,
        storage: Storage,
        writer: Writer,
        send_message: Callable[[MemberId, WireMessage], None],
        post_event: Callable[[Event], None],
    ) -> None:
        self._config = config
        self._core = core
        self._machine = machine
        self._applier = applier
        self._storage = storage
        self._writer = writer
        self._send_message = send_message
        self._post_event = post_event
        self._group: asyncio.TaskGroup | None = None
        self._is_saving = False
        self._outgoing: dict[MemberId, OutgoingTransfer] = {}
        self._incoming: IncomingTransfer | None = None
        self._cancel_receive: Callable[[], object] | None = None
        self._received: dict[SnapshotMeta, SnapshotSink] = {}

    def set_task_group(self, group: asyncio.TaskGroup) -> None:
        """Set the task group for background work. It exists only while the driver runs."""
        self._group = group

    def _spawn(self, coroutine: Coroutine[None, None, None], name: str) -> Callable[[], object]:
        """Start a background task and return its cancel function."""
        if self._group is None:
            raise RuntimeError("Raft member is not running")
        return self._group.create_task(coroutine, name=name).cancel

    # -- saving ----------------------------------------------------------------------------------------------
    def save_if_due(self) -> None:
        """Start a snapshot if the entry or byte threshold is reached (by default 10,000 entries or 64 MiB).

        A small state is saved sooner, once the log has outgrown it, so that a restart has little to replay.
        The state is captured immediately, then encoded and written in the background.
        """
        applier, config = self._applier, self._config
        due = (
            applier.entries_since_snapshot >= config.snapshot_entries
            or applier.bytes_since_snapshot >= config.snapshot_bytes
            or (
                applier.entries_since_snapshot >= config.min_snapshot_entries
                and applier.bytes_since_snapshot >= applier.snapshot_size
            )
        )
        if due and not (self._is_saving or applier.is_restoring):
            self._is_saving = True
            # Capture both in the same iteration so that they refer to the same index.
            capture, snapshot = self._machine.capture(), self._core.snapshot_at(applier.applied)
            applier.reset_snapshot_counters()
            self._spawn(self._save(capture, snapshot), "raft-snapshot")

    async def _save(self, capture: Capture, snapshot: SnapshotMeta) -> None:
        """Write a snapshot chunk by chunk, so that log writes can interleave.

        On a full disk, the snapshot bypasses queued log writes (`frees_space`) because it allows compaction.
        If the snapshot does not fit either, it is discarded and the log is left intact.
        """
        keep_from = max(snapshot.index - self._config.keep_entries + 1, 1)
        try:
            sink = await self._writer.submit(lambda: self._storage.begin_snapshot(snapshot), frees_space=True)
            try:
                self._applier.snapshot_size = 0
                for chunk in capture.chunks():
                    self._applier.snapshot_size += len(chunk)
                    await self._writer.submit(_make_write_job(sink, chunk), frees_space=True)
                    # Encoding a chunk takes milliseconds, so yield to let heartbeats through.
                    await asyncio.sleep(0)
                await self._writer.submit(
                    lambda: self._storage.save_snapshot(sink, keep_from), frees_space=True
                )
            except StorageFull:
                sink.discard()
                raise
        except StorageFull as error:
            log.error("failed to save snapshot at index %d: %s", snapshot.index, error)
        else:
            self._post_event(SnapshotSaved(snapshot=snapshot, keep_from=keep_from))
        finally:
            self._is_saving = False

    # -- sending ---------------------------------------------------------------------------------------------
    def send(self, to: MemberId, snapshot: SnapshotMeta) -> None:
        """Start sending a snapshot to a peer, unless a transfer is already in progress."""
        if to not in self._outgoing:
            transfer = self._outgoing[to] = OutgoingTransfer()
            self._spawn(self._send_snapshot(to, snapshot.index, transfer), f"raft-snapshot-to-{to}")

    async def _send_snapshot(self, to: MemberId, requested_index: int, transfer: OutgoingTransfer) -> None:
        """Send the latest stored snapshot, which may be newer than requested, and report the result to the
        core.
        """
        delivered = False
        try:
            reader = await self._writer.read(self._storage.open_snapshot)
            if reader is not None:
                try:
                    delivered = await self._send_chunks(to, reader, transfer)
                finally:
                    reader.close()
        finally:
            del self._outgoing[to]
        self._post_event(SnapshotSent(to=to, index=requested_index, arrived=delivered))

    async def _send_chunks(self, to: MemberId, reader: SnapshotReader, transfer: OutgoingTransfer) -> bool:
        """Send all chunks through a sliding window, and return True once the peer has acknowledged them.

        Retransmits on timeout. Returns False after too many attempts without progress, or if the term changes
        and this member may no longer be the leader.
        """
        # `sent` counts both in-flight and acknowledged chunks.
        term, sent, stalled_attempts = self._core.state.term, 0, 0
        while transfer.next_chunk < reader.count:
            while sent < min(transfer.next_chunk + self._config.snapshot_window, reader.count):
                await self._send_chunk(to, reader, sent, term)
                sent += 1
            acked_before = transfer.next_chunk
            transfer.ack_received.clear()
            try:
                async with TRANSFERS.stall_timeout(self._config.snapshot_ack_timeout, only_sending=True):
                    await transfer.ack_received.wait()
            except TimeoutError:
                sent = transfer.next_chunk  # treat in-flight chunks as lost
            stalled_attempts = 0 if transfer.next_chunk > acked_before else stalled_attempts + 1
            if stalled_attempts > self._config.snapshot_attempts or self._core.state.term != term:
                return False
            sent = max(sent, transfer.next_chunk)
        return True

    async def _send_chunk(self, to: MemberId, reader: SnapshotReader, number: int, term: int) -> None:
        chunk = await self._writer.read(_make_read_job(reader, number))
        message = SnapshotChunk(
            term=term, snapshot=reader.snapshot, number=number, count=reader.count, chunk=chunk
        )
        self._send_message(to, message)

    def on_ack(self, sender: MemberId, ack: SnapshotAck) -> None:
        """Handle a peer's cumulative chunk acknowledgment."""
        transfer = self._outgoing.get(sender)
        if transfer is not None and ack.number > transfer.next_chunk:
            transfer.next_chunk = ack.number
            transfer.ack_received.set()

    # -- receiving -------------------------------------------------------------------------------------------
    def on_chunk(self, sender: MemberId, message: SnapshotChunk) -> None:
        """Handle an incoming chunk.

        Out-of-order chunks are ignored, because the sender retransmits. The first chunk of a different
        snapshot, or from a different sender, starts a new transfer.
        """
        if message.term < self._core.state.term:
            return
        if message.snapshot.index <= self._core.state.log.commit or message.snapshot in self._received:
            # The snapshot is no longer needed, so acknowledge every chunk.
            self._send_message(sender, SnapshotAck(index=message.snapshot.index, number=message.count))
            return
        if self._incoming is None or not self._incoming.matches(message, sender):
            # A transfer cannot resume across a local restart. Without acknowledgments, the sender starts
            # over.
            if message.number != 0:
                return
            self._start_receiving(message, sender)
        transfer = self._incoming
        if transfer is not None and message.number == transfer.next_chunk:
            transfer.next_chunk += 1
            # The driver must not block on the disk. The sender's window bounds this queue.
            transfer.chunks.put_nowait(message)

    def _start_receiving(self, first_chunk: SnapshotChunk, sender: MemberId) -> None:
        """Start an incoming transfer, canceling any incomplete one."""
        if self._cancel_receive is not None:
            self._cancel_receive()
        transfer = self._incoming = IncomingTransfer(first_chunk, sender)
        self._cancel_receive = self._spawn(self._receive(transfer), f"raft-snapshot-from-{sender}")

    async def _receive(self, transfer: IncomingTransfer) -> None:
        """Write a snapshot to disk and report it to the core. It is installed only if the core claims it."""
        try:
            sink = await self._writer.submit(lambda: self._storage.begin_snapshot(transfer.snapshot))
            try:
                term = await self._write_chunks(transfer, sink)
            except StorageFull, asyncio.CancelledError:
                sink.discard()
                raise
        except StorageFull as error:
            log.error("failed to store received snapshot at index %d: %s", transfer.snapshot.index, error)
            self._incoming = None
            return
        self._incoming = None
        self._received[transfer.snapshot] = sink
        self._post_event(SnapshotArrived(sender=transfer.sender, term=term, snapshot=transfer.snapshot))

    async def _write_chunks(self, transfer: IncomingTransfer, sink: SnapshotSink) -> int:
        """Write and acknowledge each incoming chunk, and return the term of the last one."""
        while True:
            message = await transfer.chunks.get()
            await self._writer.submit(_make_write_job(sink, message.chunk))
            self._send_message(
                transfer.sender, SnapshotAck(index=transfer.snapshot.index, number=message.number + 1)
            )
            if message.number + 1 == transfer.count:
                return message.term

    def claim(self, snapshot: SnapshotMeta) -> SnapshotSink:
        """Take ownership of a received snapshot that the core has decided to install."""
        return self._received.pop(snapshot)

    def discard_unclaimed(self) -> None:
        """Delete received snapshots that the core did not claim while handling `SnapshotArrived`."""
        for sink in self._received.values():
            sink.discard()
        self._received.clear()


def _make_write_job(sink: SnapshotSink, chunk: bytes) -> Callable[[], None]:
    """Return a job that writes a chunk on the writer thread."""
    return lambda: sink.add(chunk)


def _make_read_job(reader: SnapshotReader, number: int) -> Callable[[], bytes]:
    """Return a job that reads a chunk on the reader thread."""
    return lambda: reader.read(number)
