"""Commits node updates from the dispatcher to the store.

Hundreds of nodes may connect, disconnect or report concurrently, so one node's failure must not affect the
others.
"""

import logging

from manager.dispatcher.nodes import describe_node_transitions
from manager.store.proposer import Proposer
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.api.changes import Change
from shoal_common.api.errors import StaleSnapshot, TooLarge, Unavailable

RETRY_DELAY = 0.1

log = logging.getLogger(__name__)


class StoreWriter:
    def __init__(self, store: Store, proposer: Proposer, clock: Clock) -> None:
        self._store = store
        self._proposer = proposer
        self._clock = clock

    async def write(self, changes: list[Change]) -> bool:
        """Commit the changes. Return False if the caller must recompute them and retry."""
        if not changes:
            return True
        before = self._store.snapshot
        try:
            await self._proposer.propose(changes)
        except StaleSnapshot:
            return False
        except Unavailable as error:
            log.debug("cannot commit node updates, will retry: %s", error)
            # Quorum is lost or the proposal queue is full, so back off before the retry.
            await self._clock.sleep(RETRY_DELAY)
            return False
        except TooLarge as error:
            return await self._split_and_write(changes, error)
        for line in describe_node_transitions(before, changes):
            log.info("%s", line)
        return True

    async def _split_and_write(self, changes: list[Change], error: TooLarge) -> bool:
        """Split an oversized batch in two and commit each half.

        A single change that exceeds the log entry size limit is dropped.
        """
        if len(changes) == 1:
            log.warning("dropped oversized node update: %s", error)
            return True
        # One oversized node description must not block the updates of other nodes.
        half = len(changes) // 2
        is_first_half_done = await self.write(changes[:half])
        return await self.write(changes[half:]) and is_first_half_done
