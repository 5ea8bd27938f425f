"""A decision that another change overtook is made again, though not without end."""

import pytest

from manager.loops.commit import MAX_COMMIT_ATTEMPTS, commit_with_retry, try_commit
from manager.loops.leader_loop import Proposal
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import Put
from shoal_common.api.errors import StaleSnapshot, TooLarge, Unavailable
from shoal_common.api.objects import Node
from testkit.assertions import mentions, raises_code
from testkit.fakes.memory_proposer import MemoryProposer
from tests.unit.manager.rejecting_proposer import NarrowProposer, RefusingProposer


class Numbering:
    """Decides to give a node the next number, and counts its decisions."""

    def __init__(self) -> None:
        self.store = Store()
        self.proposer = MemoryProposer(self.store, ManualClock())
        self.decisions = 0

    def resolve(self) -> Proposal:
        self.decisions += 1
        node = self.store.snapshot.nodes.get("n", Node(id="n"))
        return Proposal([Put(object=Node(id="n", number=node.number + 1), base=node.version)])


async def test_after_a_conflict_the_latest_snapshot_decides() -> None:
    numbering = Numbering()
    proposer = RefusingProposer(numbering.proposer, StaleSnapshot, MAX_COMMIT_ATTEMPTS - 1)
    await commit_with_retry(numbering.resolve, proposer, conflict_message="too many")
    assert numbering.decisions == MAX_COMMIT_ATTEMPTS
    assert numbering.store.snapshot.nodes["n"].number == 1


async def test_a_conflict_that_never_ends_is_refused_with_the_callers_words() -> None:
    numbering = Numbering()
    proposer = RefusingProposer(numbering.proposer, StaleSnapshot, 10 * MAX_COMMIT_ATTEMPTS)
    with raises_code(Unavailable, "concurrent_update") as caught:
        await commit_with_retry(numbering.resolve, proposer, conflict_message="node n changes too fast")
    assert mentions(str(caught.value), "node n changes too fast")
    assert numbering.decisions == MAX_COMMIT_ATTEMPTS


async def test_a_decision_without_changes_is_not_proposed() -> None:
    nothing = Proposal([])
    proposer = NarrowProposer(Numbering().proposer, most=-1)
    assert await commit_with_retry(lambda: nothing, proposer, conflict_message="") is nothing
    assert await try_commit([], proposer)


@pytest.mark.parametrize("refusal", [StaleSnapshot, Unavailable])
async def test_a_loop_learns_that_its_next_round_has_to_decide_again(refusal: type[Exception]) -> None:
    numbering = Numbering()
    proposer = RefusingProposer(numbering.proposer, refusal, 1)  # type: ignore[arg-type]
    assert not await try_commit(numbering.resolve().changes, proposer)
    assert await try_commit(numbering.resolve().changes, proposer)
    with pytest.raises(TooLarge):
        await try_commit(numbering.resolve().changes, NarrowProposer(numbering.proposer, most=0))
