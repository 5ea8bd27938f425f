"""Read barriers on followers: a slow leader delays reads, but does not make them fail."""

import asyncio

from manager.raft.barriers import ReadBarriers
from manager.raft.core.events import ReadIndex
from manager.raft.core.state import Settings
from tests.sim.raft_cluster import cluster
from tests.sim.virtual_time import run

PATIENCE = Settings().election_ticks


def barriers() -> ReadBarriers:
    return ReadBarriers(first_request_id=0, retry_ticks=PATIENCE)


def wait_long(asked: ReadBarriers) -> list[ReadIndex]:
    """No answer for longer than one is expected to take."""
    for _ in range(PATIENCE + 1):
        asked.tick()
    return asked.take_requests()


async def test_late_reply_completes_a_read_that_was_retried() -> None:
    asked = barriers()
    waiter = asked.enqueue()
    assert asked.take_requests() == [ReadIndex(request=1)]
    assert wait_long(asked) == [ReadIndex(request=2)]
    asked.on_read_ready(1, 7, applied=7)
    assert waiter.result() == 7


async def test_retry_completes_a_read_whose_first_request_was_lost() -> None:
    asked = barriers()
    waiter = asked.enqueue()
    asked.take_requests()
    wait_long(asked)
    asked.on_read_ready(2, 8, applied=8)
    assert waiter.result() == 8


async def test_confirmed_or_canceled_read_is_not_retried() -> None:
    asked = barriers()
    answered, given_up = asked.enqueue(), asked.enqueue()
    asked.take_requests()
    wait_long(asked)
    asked.on_read_ready(2, 8, applied=0)  # it waits for the entry by now, no more for the leader
    assert wait_long(asked) == []
    asked.on_applied(8)
    assert answered.result() == given_up.result() == 8
    given_up = asked.enqueue()
    asked.take_requests()
    given_up.cancel()
    assert wait_long(asked) == []


async def test_leader_change_retries_reads_and_ignores_earlier_replies() -> None:
    asked = barriers()
    waiter = asked.enqueue()
    asked.take_requests()
    wait_long(asked)
    asked.retry_all()
    assert asked.take_requests() == [ReadIndex(request=3)]
    asked.on_read_ready(1, 1, applied=9)
    asked.on_read_ready(2, 2, applied=9)
    assert not waiter.done()
    asked.on_read_ready(3, 9, applied=9)
    assert waiter.result() == 9


def test_follower_read_completes_when_latency_exceeds_the_retry_timeout() -> None:
    """The way there and back takes longer than a question is waited for: each would be given up just before
    its answer.
    """

    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            follower = next(node for node in group.nodes.values() if node is not leader)
            await leader.raft.propose(b"x")
            loop = asyncio.get_running_loop()
            answer = follower.raft.receive
            group.network.listen(
                follower.address, lambda sender, frame: loop.call_later(1.0, answer, sender, frame) and None
            )
            await asyncio.sleep(2.0)
            began = loop.time()
            await follower.raft.read_barrier()
            assert loop.time() - began < 1.5
            assert follower.ledger.entries == [b"x"]

    run(main())
