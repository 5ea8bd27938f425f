"""Short-lived records of objects removed in the console, for undo.

The records are stored on the server, so undo is available in every signed-in browser and survives navigation
and reloads.
"""

import asyncio
from collections.abc import AsyncGenerator, Mapping
from typing import Any

from shoal.console.api_client import DaemonClient
from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue

UNDO_TTL = 30.0
"""Seconds for which a removal can be undone."""
MAX_UNDO_ENTRIES = 20
"""The oldest entries are evicted first."""


class UndoStore:
    """Recent removals, keyed by ID."""

    def __init__(self, clock: Clock, id_offset: int = 0) -> None:
        """`id_offset` avoids ID collisions if a client also has entries from another server."""
        self._clock = clock
        self._entries = WatchedValue[Mapping[int, tuple[float, Any]]]({})
        """Each entry's expiry time, and the payload that the frontend needs to restore it."""
        self._last_id = id_offset

    def add(self, payload: Any) -> int:
        self._last_id += 1
        entries = [
            *self._get_unexpired().items(),
            (self._last_id, (self._clock.monotonic() + UNDO_TTL, payload)),
        ]
        self._entries.set(dict(entries[-MAX_UNDO_ENTRIES:]))
        return self._last_id

    def extend_ttl(self, entry_id: int) -> None:
        """Reset an entry's TTL, in case the browser closes while it is restoring the object."""
        entries = self._get_unexpired()
        if entry_id in entries:
            entries[entry_id] = (self._clock.monotonic() + UNDO_TTL, entries[entry_id][1])
            self._entries.set(entries)

    def discard(self, entry_id: int) -> None:
        """Drop an entry after its object has been restored."""
        entries = self._get_unexpired()
        entries.pop(entry_id, None)
        self._entries.set(entries)

    def _get_unexpired(self) -> dict[int, tuple[float, Any]]:
        now = self._clock.monotonic()
        return {
            entry_id: (expires_at, payload)
            for entry_id, (expires_at, payload) in self._entries.value.items()
            if expires_at > now
        }

    async def watch(self, _: DaemonClient, __: Mapping[str, Any]) -> AsyncGenerator[list[Any]]:
        """`/live` channel that yields the unexpired entries, initially and after each change."""
        while True:
            revision, now = self._entries.revision, self._clock.monotonic()
            removals = [
                {"id": entry_id, "left": expires_at - now, **payload}
                for entry_id, (expires_at, payload) in self._get_unexpired().items()
            ]
            yield [removals]
            # Do not wait if the entries changed while the previous list was being sent.
            if self._entries.revision == revision:
                await self._entries.wait_change(revision)
            await asyncio.sleep(0)
