"""Write interface of the store, implemented by Raft in the daemon and by `memory` in tests and benchmarks."""

from collections.abc import Sequence
from typing import Protocol

from shoal_common.api.changes import Change


class Proposer(Protocol):
    async def propose(self, changes: Sequence[Change]) -> int:
        """Commit the changes atomically, and return the index at which they become visible locally.

        Raises StaleSnapshot if they were computed from an outdated snapshot; the caller should recompute
        them. Raises TooLarge if they do not fit in one log entry. After NoLeader or Unavailable the outcome
        is unknown: the changes may still be committed.
        """
        ...
