"""Commits the leader's decisions with optimistic concurrency control.

A decision is computed from a snapshot, and its changes carry the object versions that they are based on. The
store rejects them if a conflicting change was committed first. By then the store has applied that change, so
`commit_with_retry` recomputes the decision immediately. Controllers that retry on their next pass use
`try_commit`.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Protocol

from manager.store.proposer import Proposer
from shoal_common.api.changes import Change
from shoal_common.api.errors import FeatureLevelTooLow, StaleSnapshot, Unavailable

log = logging.getLogger(__name__)

MAX_COMMIT_ATTEMPTS = 20
"""Number of attempts before the caller must back off.

Each conflict means that another change was committed, so the cluster is making progress. Repeated conflicts
mean that the objects change faster than a decision can be committed, and only a delay helps.
"""


class Decision(Protocol):
    @property
    def changes(self) -> Sequence[Change]: ...


async def commit_with_retry[D: Decision](
    decide: Callable[[], D], proposer: Proposer, *, conflict_message: str
) -> D:
    """Call `decide`, commit its changes and return the decision, retrying on conflict.

    `decide` must read the latest snapshot. Raises Unavailable with `conflict_message` after too many
    conflicts.
    """
    for _ in range(MAX_COMMIT_ATTEMPTS):
        decision = decide()
        if not decision.changes:
            return decision
        try:
            await proposer.propose(decision.changes)
        except StaleSnapshot as error:
            log.debug("retrying after write conflict: %s", error)
        else:
            return decision
    raise Unavailable(conflict_message, code="concurrent_update")


async def try_commit(changes: Sequence[Change], proposer: Proposer) -> bool:
    """Attempt one commit. Return False on a conflict or if the cluster cannot accept changes yet."""
    if not changes:
        return True
    try:
        await proposer.propose(changes)
    except (StaleSnapshot, Unavailable, FeatureLevelTooLow) as error:
        log.debug("commit failed, will retry on the next reconcile pass: %s", error)
        return False
    return True
