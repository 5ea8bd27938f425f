"""Adapters between Raft and the store: a Raft-backed proposer, and the store as Raft's state machine.

This is the only coupling between the two. The store is unaware of Raft, and Raft treats entries as opaque
bytes.
"""

import asyncio
from collections.abc import Iterator, Sequence

from msgspec import Struct

from manager.raft.driver import Raft
from manager.raft.errors import NotLeader, ProposalLost
from manager.raft.interfaces import Capture
from manager.store.apply import ChangeRejection
from manager.store.staging import split_change_set
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.api.changes import Change, ChangeSet
from shoal_common.api.errors import FailedPrecondition, NoLeader, StaleSnapshot
from shoal_common.api.features import FEATURE_LEVEL


class ApplyResult(Struct, frozen=True, gc=False):
    """The result of applying a log entry."""

    index: int
    refusal: ChangeRejection | None


class UnsupportedFeatureLevel(FailedPrecondition):
    """The cluster's feature level is too high: applying newer entries could make the state diverge."""

    code = "node_too_old"

    def __init__(self, cluster_level: int, local_level: int) -> None:
        super().__init__(
            f"this version of shoald supports feature level {local_level}, but the swarm is at level "
            f"{cluster_level} and cannot be downgraded. Install the same version as the other managers",
            level=local_level,
            required_level=cluster_level,
        )


class StoreMachine:
    """Exposes the store as a Raft `StateMachine`.

    Raises UnsupportedFeatureLevel if the cluster's feature level exceeds `level`.
    """

    def __init__(self, store: Store, *, level: int = FEATURE_LEVEL) -> None:
        self._store = store
        self._level = level

    def apply(self, index: int, payload: bytes) -> ApplyResult:
        """Apply a committed entry. A rejected entry is a no-op on every manager."""
        refusal = self._store.apply(index, payload)
        _check_feature_level(self._store, self._level)
        return ApplyResult(index, refusal)

    def capture(self) -> Capture:
        return _StoreCapture(self._store.capture())

    def begin_restore(self) -> _StoreRestoration:
        return _StoreRestoration(self._store, self._level)


def _check_feature_level(store: Store, level: int) -> None:
    """Raise UnsupportedFeatureLevel if the cluster's feature level exceeds `level`.

    Stopping is safer than applying entries that this version might misinterpret.
    """
    if (cluster_level := store.snapshot.feature_level) > level:
        raise UnsupportedFeatureLevel(cluster_level, level)


class _StoreCapture:
    """An immutable store snapshot, which can be written out while the store changes."""

    def __init__(self, frames: Iterator[bytes]) -> None:
        self._frames = frames

    def chunks(self) -> Iterator[bytes]:
        return self._frames


class _StoreRestoration:
    """Restores a snapshot, replacing the store's contents only after the last chunk."""

    def __init__(self, store: Store, level: int) -> None:
        self._store = store
        self._level = level
        self._restoration = store.begin_restore()

    def feed(self, chunk: bytes) -> None:
        self._restoration.feed(chunk)

    def finish(self) -> None:
        self._store.finish_restore(self._restoration)
        _check_feature_level(self._store, self._level)


class RaftProposer:
    """Proposes store changes through Raft. See manager.store.proposer for the interface."""

    def __init__(self, raft: Raft, store: Store, clock: Clock) -> None:
        self._raft = raft
        self._store = store
        self._staging_lock = asyncio.Lock()
        """The store stages only one large change set at a time."""
        self._clock = clock

    async def propose(self, changes: Sequence[Change]) -> int:
        """Commit the changes and return their log index once they are applied locally.

        Raises StaleSnapshot on a conflicting update, or NoLeader if the outcome is unknown.
        """
        entry = ChangeSet(at=self._clock.wall(), changes=tuple(changes))
        *chunks, last = split_change_set(entry)
        if not chunks:
            return await self._commit(last)
        async with self._staging_lock:
            for chunk in chunks:
                await self._commit(chunk)
            return await self._commit(last)

    async def _commit(self, payload: bytes) -> int:
        try:
            result = await self._raft.propose(payload)
        except (NotLeader, ProposalLost) as error:
            raise NoLeader(str(error)) from error
        if not isinstance(result, ApplyResult):
            raise TypeError(f"unexpected result from the state machine: {result!r}")
        if result.refusal is not None:
            raise StaleSnapshot(str(result.refusal))
        return result.index
