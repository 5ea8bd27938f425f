"""Stores a manager's event history, so that it survives restarts.

The file is a series of length-prefixed records, each with the events since the previous one. Events repeat
labels and error messages from the Raft log, so the records are encrypted with its key. The file is rewritten
from memory when it has doubled, which bounds its size. Appends are not synced: after a power failure, a torn
record is dropped, and its events are derived again while Raft replays its log. The file's modification time
is renewed even without events, so that the next start can tell when the manager went down.
"""

import asyncio
import logging
import os
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from manager.raft.encryption import DecryptionError, RecordCipher
from manager.store.store import Store
from node_agent.docker_api.resources.events.event_log import EventLog, SavedEvents
from node_agent.docker_api.resources.events.event_merge import Event
from node_agent.state.durable import write_file
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.loop_supervisor import Auxiliary, Supervisor
from shoal_common.aio.supervise import run_shielded

log = logging.getLogger(__name__)

SAVE_INTERVAL = 5.0
MIN_REWRITE_SIZE = 256 << 10
MAX_VALUE_LENGTH = 500
MAX_ATTRIBUTE_BYTES = 4096
"""Limit for one stored event. Labels can be much larger."""
_ESSENTIAL_ATTRIBUTES = ("name", "index", "reason")
_RECORD_KIND = b"events"
_LENGTH_SIZE = 4


class EventJournal:
    def __init__(self, events: EventLog, path: Path, cipher: RecordCipher, clock: Clock) -> None:
        self._events, self._path, self._cipher, self._clock = events, path, cipher, clock
        self._saved_sequence = self._saved_index = 0
        self._size = self._max_size = 0
        """The next write replaces the file unless its size is below the maximum."""

    @asynccontextmanager
    async def record(self, store: Store, supervisor: Supervisor) -> AsyncIterator[None]:
        """Restore the history, and record the store's events for the duration of the block."""
        parts, stopped_at = await asyncio.to_thread(self._read)
        self._events.restore(parts, stopped_at=stopped_at, now=self._clock.wall())
        try:
            async with supervisor.start(
                Auxiliary(
                    lambda: self._events.watch_store(store.watch_all(), self._clock.wall),
                    "event recorder",
                    "cluster events are missing",
                ),
                Auxiliary(self._save_periodically, "event journal", "events are not saved"),
            ):
                yield
        finally:
            await run_shielded(self.save())

    async def _save_periodically(self) -> None:
        while True:
            await self._clock.sleep(align_interval(self._clock.monotonic(), SAVE_INTERVAL))
            await run_shielded(self.save())

    async def save(self) -> None:
        """Write the new events. After a failure, the next call writes all of them."""
        should_rewrite = self._size >= self._max_size
        saved, sequence = self._events.export(0 if should_rewrite else self._saved_sequence)
        if (sequence, saved.index) != (self._saved_sequence, self._saved_index):
            try:
                await asyncio.to_thread(self._rewrite if should_rewrite else self._append, saved)
            except OSError as error:
                self._max_size = 0
                log.warning("cannot save the event history: %s", error)
            else:
                self._saved_sequence, self._saved_index = sequence, saved.index
        with suppress(OSError):  # the next write reports a broken disk
            await asyncio.to_thread(os.utime, self._path, ns=(self._clock.wall(),) * 2)

    def _rewrite(self, saved: SavedEvents) -> None:
        record = self._encode(saved, 0)
        write_file(self._path, record)
        self._size, self._max_size = len(record), max(MIN_REWRITE_SIZE, 2 * len(record))

    def _append(self, saved: SavedEvents) -> None:
        with self._path.open("r+b") as file:
            file.seek(self._size)
            self._size += file.write(self._encode(saved, self._size))

    def _encode(self, saved: SavedEvents, offset: int) -> bytes:
        content = msgspec.msgpack.encode(replace(saved, events=tuple(map(_limit_size, saved.events))))
        record = self._cipher.encrypt(_RECORD_KIND, (offset, 0, 0), zlib.compress(content, 1))
        return len(record).to_bytes(_LENGTH_SIZE) + record

    def _read(self) -> tuple[list[SavedEvents], int]:
        """Return the records before the first unreadable one, and the time of the last `save`."""
        parts, offset, saved_at = list[SavedEvents](), 0, 0
        try:
            content, saved_at = self._path.read_bytes(), self._path.stat().st_mtime_ns
            while offset < len(content):
                start = offset + _LENGTH_SIZE
                end = start + int.from_bytes(content[offset:start])
                record = self._cipher.decrypt(_RECORD_KIND, (offset, 0, 0), content[start:end])
                parts.append(msgspec.msgpack.decode(zlib.decompress(record), type=SavedEvents))
                offset = end
        except FileNotFoundError:
            pass
        except (OSError, DecryptionError, msgspec.MsgspecError) as error:
            log.warning("ignoring the event history in %s from byte %d: %r", self._path, offset, error)
        return parts, saved_at


def _limit_size(event: Event) -> Event:
    """Truncate long attributes, and drop the longest ones until the event fits."""
    attributes, remaining = {}, MAX_ATTRIBUTE_BYTES
    for name, value in sorted(
        event.actor.attributes.items(),
        key=lambda item: (item[0] not in _ESSENTIAL_ATTRIBUTES, len(item[0]) + len(item[1])),
    ):
        text = value if len(value) <= MAX_VALUE_LENGTH else value[: MAX_VALUE_LENGTH - 1] + "…"
        remaining -= len(name.encode()) + len(text.encode()) + 4
        if remaining < 0:
            break
        attributes[name] = text
    return replace(event, actor=replace(event.actor, attributes=attributes))
