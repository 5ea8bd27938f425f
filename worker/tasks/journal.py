"""Append-only journal of task assignments and task state, used to resume after a daemon restart.

The journal is a single file of checksummed entries, compacted when it grows to several times the size of its
live data. It holds no secrets or credentials. Each entry is written immediately, so killing the daemon loses
nothing, and is fsynced in a thread shortly afterward.

A torn tail after a power failure is ignored. The containers have stopped too in that case, and their labels
supply the missing state.
"""

import asyncio
import logging
import os
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.values import Value
from shoal_common.system.fsync import fsync_paths
from worker.tasks.record import TaskRecord

JOURNAL_FORMAT_VERSION = 1
"""A daemon can read this format version and all earlier ones."""
_FRAME_HEADER_BYTES = 8
"""Length and checksum that precede each entry."""
_FSYNC_INTERVAL = 0.2
"""In seconds."""
_RETRY_DELAY = 10.0
"""Seconds before retrying a failed write."""
_COMPACTION_SLACK_BYTES = 1 << 20
"""The file is never compacted below this size."""
_log = logging.getLogger(__name__)


class JournalUnreadable(ShoalError):
    """The journal was written by a newer version of Shoal."""

    code = "unsupported_format_version"


class JournalHeader(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag=1, tag_field="t"):
    """The first entry, which identifies the node. Later headers update `recovery` and `version`."""

    format: int
    node_id: Id
    cluster_id: Id
    recovery: int = 0
    """The latest `Assignments.recovery` received."""
    version: int = 0
    """The latest assignment version received."""


class TaskAssigned(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag=2, tag_field="t"):
    """A task was assigned, or its assignment changed."""

    task: AssignedTask


class TaskRecordUpdated(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag=3, tag_field="t"):
    """The node's record of a task changed."""

    record: TaskRecord = msgspec.field(name="known")


class TaskDeleted(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag=4, tag_field="t"):
    """A task was fully removed from this node."""

    task_id: Id


class NetworkUsed(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag=5, tag_field="t"):
    """A network is in use by a task on this node."""

    network: OverlayNetwork


class NetworkUnused(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag=6, tag_field="t"):
    """A network is no longer used by any task on this node."""

    network_id: Id


JournalEntry = JournalHeader | TaskAssigned | TaskRecordUpdated | TaskDeleted | NetworkUsed | NetworkUnused
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(JournalEntry).decode


class JournalState(Value, frozen=True, kw_only=True):
    """The state loaded from the journal at startup."""

    tasks: Mapping[Id, AssignedTask] = {}
    records: Mapping[Id, TaskRecord] = msgspec.field(default={}, name="Known")
    networks: Mapping[Id, OverlayNetwork] = {}


class Journal:
    """The task journal, stored as `tasks.journal` in `directory`.

    Requires exclusive access, which the lock on the daemon's state directory guarantees.
    """

    def __init__(self, directory: Path, *, node_id: Id, cluster_id: Id, clock: Clock) -> None:
        self._path = directory / "tasks.journal"
        self._header = JournalHeader(format=JOURNAL_FORMAT_VERSION, node_id=node_id, cluster_id=cluster_id)
        self._clock = clock
        self._live_frames: dict[tuple[str, Id], bytes] = {}
        """The latest encoded entry for each task assignment, task record and network."""
        self._unsynced = WatchedValue(0)
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.restored = self._load(node_id, cluster_id)
        self._fd = -1
        self._size = 0
        self._compact()

    def close(self) -> None:
        """Fsync and close the file."""
        if self._fd >= 0:
            os.fsync(self._fd)
            os.close(self._fd)
            self._fd = -1

    # -- writing ---------------------------------------------------------------------------------------------
    def put_assignment(self, task: AssignedTask) -> None:
        """Persist an assignment without its credentials, which the next session resends."""
        self._put(
            ("task", task.id), TaskAssigned(task=replace(task, registry_auth="", default_log_driver=None))
        )

    def put_record(self, record: TaskRecord) -> None:
        self._put(("known", record.task_id), TaskRecordUpdated(record=record))

    def delete_task(self, task_id: Id) -> None:
        assignment = self._live_frames.pop(("task", task_id), None)
        record = self._live_frames.pop(("known", task_id), None)
        if assignment or record:
            self._append(_encode_frame(TaskDeleted(task_id=task_id)))

    @property
    def recovery(self) -> int:
        """The latest cluster recovery that this node has seen."""
        return self._header.recovery

    @property
    def version(self) -> int:
        """The latest assignment version received."""
        return self._header.version

    def set_assignment_version(self, *, version: int, recovery: int) -> None:
        """Persist the version and recovery of the latest assignments."""
        header = replace(self._header, version=version, recovery=recovery)
        if header != self._header:
            self._header = header
            self._append(_encode_frame(header))

    def set_networks(self, networks: Mapping[Id, OverlayNetwork]) -> None:
        """Persist the networks in use on this node, and delete all others."""
        for network in networks.values():
            self._put(("network", network.network_id), NetworkUsed(network=network))
        for kind, network_id in [*self._live_frames]:
            if kind == "network" and network_id not in networks:
                del self._live_frames[kind, network_id]
                self._append(_encode_frame(NetworkUnused(network_id=network_id)))

    async def run(self) -> None:
        """Fsync in the background until cancelled. After a write error, rewrite the whole file."""
        revision = 0
        while True:
            revision = await self._unsynced.wait_change(revision)
            while self._fd < 0:
                await self._clock.sleep(_RETRY_DELAY)
                if self._fd < 0:  # a write may have recreated the file during the sleep
                    self._compact()
            fd = self._fd
            try:
                await asyncio.to_thread(os.fsync, fd)
            except OSError as error:
                if fd == self._fd:  # ignore errors on a file that has since been replaced
                    self._handle_write_error(error)
            await self._clock.sleep(_FSYNC_INTERVAL)

    def _put(self, key: tuple[str, Id], entry: JournalEntry) -> None:
        """Append an entry unless it equals the latest one for `key`."""
        frame = _encode_frame(entry)
        if self._live_frames.get(key) != frame:
            self._live_frames[key] = frame
            self._append(frame)

    def _append(self, frame: bytes) -> None:
        """Append a frame, or compact the file if it has grown too large."""
        # This runs on every write, so skip the sum for small files.
        if self._size > _COMPACTION_SLACK_BYTES:
            live_bytes = sum(map(len, self._live_frames.values()))
        else:
            live_bytes = self._size
        if self._fd < 0 or self._size > _COMPACTION_SLACK_BYTES + 4 * live_bytes:
            self._compact()
            return
        try:
            _write_all(self._fd, frame)
        except OSError as error:
            self._handle_write_error(error)
        else:
            self._size += len(frame)
            self._unsynced.set(self._size)

    def _compact(self) -> None:
        """Atomically replace the file with one that contains only the live entries."""
        temp_path = self._path.with_suffix(".new")
        content = b"".join([_encode_frame(self._header), *self._live_frames.values()])
        try:
            fd = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_CLOEXEC, 0o600)
            try:
                # Fsync before the rename, or a power failure could leave an empty journal.
                _write_all(fd, content)
                os.fsync(fd)
                temp_path.replace(self._path)
                fsync_paths(self._path.parent)
            except OSError:
                os.close(fd)
                raise
        except OSError as error:
            self._handle_write_error(error)
            return
        if self._fd >= 0:
            os.close(self._fd)
        self._fd, self._size = fd, len(content)

    def _handle_write_error(self, error: OSError) -> None:
        """Log the error and close the file, so that the next write or `run` recreates it.

        Entries appended after a partial write would be unreadable. The error is not raised, because a full
        disk must not stop containers.
        """
        _log.error(
            "cannot write %s: %s; tasks keep running, but their latest state will be lost if the daemon "
            "restarts",
            self._path,
            error,
        )
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = -1
        self._unsynced.set(self._size)

    # -- reading ---------------------------------------------------------------------------------------------
    def _load(self, node_id: Id, cluster_id: Id) -> JournalState:
        """Replay the journal and return its state, or an empty state if it is from a previous membership.

        Raises JournalUnreadable.
        """
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            return JournalState()
        entries = _decode_frames(content)
        header = next(entries, None)
        # Without a valid header, fall back to adopting containers by label.
        if not isinstance(header, JournalHeader):
            return JournalState()
        if header.format > JOURNAL_FORMAT_VERSION:
            raise JournalUnreadable(
                f"cannot read {self._path}: unsupported format version {header.format} (this shoald "
                f"supports up to {JOURNAL_FORMAT_VERSION}). Run the newer shoald, or move the file away to "
                "recover running containers from their labels"
            )
        if (header.node_id, header.cluster_id) != (node_id, cluster_id):
            return JournalState()  # the node has since left and rejoined
        self._replay(header)
        for entry in entries:
            self._replay(entry)
        return self._build_state()

    def _replay(self, entry: JournalEntry) -> None:
        """Apply an entry to the in-memory state."""
        match entry:
            case TaskAssigned(task=task):
                self._live_frames["task", task.id] = _encode_frame(entry)
            case TaskRecordUpdated(record=record):
                self._live_frames["known", record.task_id] = _encode_frame(entry)
            case NetworkUsed(network=network):
                self._live_frames["network", network.network_id] = _encode_frame(entry)
            case TaskDeleted(task_id=removed_id):
                self._live_frames.pop(("task", removed_id), None)
                self._live_frames.pop(("known", removed_id), None)
            case NetworkUnused(network_id=removed_id):
                self._live_frames.pop(("network", removed_id), None)
            case JournalHeader(recovery=recovery, version=version):
                self._header = replace(self._header, recovery=recovery, version=version)

    def _build_state(self) -> JournalState:
        tasks, records, networks = {}, {}, {}
        for frame in self._live_frames.values():
            for entry in _decode_frames(frame):
                if isinstance(entry, TaskAssigned):
                    tasks[entry.task.id] = entry.task
                elif isinstance(entry, TaskRecordUpdated):
                    records[entry.record.task_id] = entry.record
                elif isinstance(entry, NetworkUsed):
                    networks[entry.network.network_id] = entry.network
        return JournalState(tasks=tasks, records=records, networks=networks)


def read_journal_header(directory: Path) -> JournalHeader | None:
    """Return the journal's latest header, or None. Safe to call while a `Journal` is open."""
    try:
        content = (directory / "tasks.journal").read_bytes()
    except OSError:
        return None
    headers = [entry for entry in _decode_frames(content) if isinstance(entry, JournalHeader)]
    return headers[-1] if headers else None


def read_last_recovery(directory: Path) -> int:
    """Return the latest cluster recovery in the journal, or 0. Safe to call while a `Journal` is open."""
    header = read_journal_header(directory)
    return header.recovery if header is not None else 0


def _encode_frame(entry: JournalEntry) -> bytes:
    """Encode an entry as length, CRC-32 and body."""
    body = _encode(entry)
    return len(body).to_bytes(4, "big") + zlib.crc32(body).to_bytes(4, "big") + body


def _decode_frames(content: bytes) -> Iterator[JournalEntry]:
    """Yield entries, stopping at the first corrupt one."""
    offset = 0
    while offset + _FRAME_HEADER_BYTES <= len(content):
        length = int.from_bytes(content[offset : offset + 4], "big")
        body = content[offset + _FRAME_HEADER_BYTES : offset + _FRAME_HEADER_BYTES + length]
        if len(body) < length or zlib.crc32(body) != int.from_bytes(
            content[offset + 4 : offset + _FRAME_HEADER_BYTES], "big"
        ):
            break
        try:
            yield _decode(body)
        except msgspec.DecodeError as error:
            _log.error("cannot decode journal record, ignoring the rest of the journal: %s", error)
            break
        offset += _FRAME_HEADER_BYTES + length


def _write_all(fd: int, content: bytes) -> None:
    """Write all of `content`, retrying the short writes that a nearly full disk causes. Raises OSError."""
    remaining = memoryview(content)
    while remaining:
        remaining = remaining[os.write(fd, remaining) :]
