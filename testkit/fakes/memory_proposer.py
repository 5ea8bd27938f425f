"""Proposer that bypasses Raft and commits immediately.

Entries are still encoded and split, so changes that are too large or cannot be serialized fail as they would with Raft.
"""

from collections.abc import Sequence

from manager.store.staging import split_change_set
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.api.changes import Change, ChangeSet
from shoal_common.api.errors import StaleSnapshot


class MemoryProposer:
    """Single-manager, in-memory fake of the Raft proposer."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock

    async def propose(self, changes: Sequence[Change]) -> int:
        entry = ChangeSet(at=self._clock.wall(), changes=tuple(changes))
        for payload in split_change_set(entry):
            if rejection := self._store.apply(self._store.snapshot.version + 1, payload):
                raise StaleSnapshot(rejection.text)
        return self._store.snapshot.version
