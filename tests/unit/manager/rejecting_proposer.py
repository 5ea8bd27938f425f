"""Proposers that refuse: the first few sets, as one whose store changed meanwhile, or whose log takes none
just now; and large ones.
"""

from collections.abc import Sequence

from shoal_common.api.changes import Change
from shoal_common.api.errors import ShoalError, TooLarge
from testkit.fakes.memory_proposer import MemoryProposer


class RefusingProposer:
    def __init__(self, behind: MemoryProposer, refusal: type[ShoalError], times: int) -> None:
        self._behind = behind
        self._refusal = refusal
        self.left = times

    async def propose(self, changes: Sequence[Change]) -> int:
        if self.left:
            self.left -= 1
            raise self._refusal("not now")
        return await self._behind.propose(changes)


class NarrowProposer:
    """Its entries hold so many changes."""

    def __init__(self, behind: MemoryProposer, most: int) -> None:
        self._behind = behind
        self._most = most

    async def propose(self, changes: Sequence[Change]) -> int:
        if len(changes) > self._most:
            raise TooLarge(f"{len(changes)} changes")
        return await self._behind.propose(changes)
