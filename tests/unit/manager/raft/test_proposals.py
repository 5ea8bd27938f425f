"""Batching of Raft proposals."""

import asyncio

from manager.raft.core.effects import Proposed
from manager.raft.core.events import Propose
from manager.raft.proposals import MAX_BATCH_POLLS, MIN_BATCH_SIZE, Proposals
from shoal_common.aio.batch_window import MAX_IDLE_POLLS


def proposals() -> Proposals:
    return Proposals(max_pending=1000, max_bytes=1 << 20, max_payload=1000)


def sent(of: Proposals, *, first: int) -> int:
    """Take what may go and put it into the log from that index on; how many there were."""
    count = 0
    for event in of.take_events():
        assert isinstance(event, Propose)
        of.on_proposed(Proposed(request=event.request, first=first, term=1))
        count += len(event.payloads)
    return count


async def test_single_proposal_is_flushed_immediately() -> None:
    waiting = proposals()
    waiting.enqueue(b"a")
    assert waiting.should_flush
    assert not waiting.is_batching
    assert sent(waiting, first=1) == 1
    waiting.on_applied(1, 1, "done")
    assert not waiting.is_batching
    waiting.enqueue(b"b")
    assert waiting.should_flush


async def test_proposals_are_batched_until_the_inflight_proposal_is_applied() -> None:
    waiting = proposals()
    first = waiting.enqueue(b"a")
    sent(waiting, first=1)
    for payload in (b"b", b"c"):
        waiting.enqueue(payload)
    assert sent(waiting, first=2) == 0
    waiting.on_applied(1, 1, "done")
    assert await first == "done"
    assert sent(waiting, first=2) == 2


async def test_large_enough_batch_does_not_wait_for_inflight_proposals() -> None:
    waiting = proposals()
    waiting.enqueue(b"a")
    sent(waiting, first=1)
    for _ in range(MIN_BATCH_SIZE - 1):
        waiting.enqueue(b"b")
    assert sent(waiting, first=2) == 0
    waiting.enqueue(b"b")
    assert sent(waiting, first=2) == MIN_BATCH_SIZE
    for _ in range(MIN_BATCH_SIZE):
        waiting.enqueue(b"c")
    assert sent(waiting, first=100) == 0  # as many as are on their way, which is one more
    waiting.enqueue(b"c")
    assert sent(waiting, first=100) == MIN_BATCH_SIZE + 1


async def test_batch_is_flushed_after_the_maximum_number_of_polls() -> None:
    waiting = proposals()
    waiting.enqueue(b"a")
    sent(waiting, first=1)
    for _ in range(MAX_BATCH_POLLS):
        waiting.enqueue(b"b")
        assert waiting.is_batching
        assert not waiting.should_flush
        waiting.record_poll()
    assert not waiting.is_batching
    assert sent(waiting, first=2) == MAX_BATCH_POLLS
    waiting.enqueue(b"d")
    assert waiting.is_batching  # the next ones form a new batch
    assert not waiting.should_flush


async def answered(of: Proposals, count: int, *, meanwhile: int) -> None:
    """So many went together and were answered, while others came."""
    for _ in range(count):
        of.enqueue(b"a")
    assert sent(of, first=1) == count
    for _ in range(meanwhile):
        of.enqueue(b"b")
    for index in range(count):
        of.on_applied(1 + index, 1, "done")


async def test_batch_waits_for_the_callers_of_the_previous_batch() -> None:
    waiting = proposals()
    await answered(waiting, 3, meanwhile=1)
    for _ in range(3):
        assert waiting.is_batching
        assert not waiting.should_flush
        waiting.enqueue(b"again")
    assert not waiting.is_batching
    assert sent(waiting, first=4) == 4


async def test_batch_stops_waiting_for_callers_after_idle_polls() -> None:
    waiting = proposals()
    await answered(waiting, 3, meanwhile=0)
    waiting.enqueue(b"again")
    for _ in range(1 + MAX_IDLE_POLLS):  # in the first of them, one came
        assert waiting.is_batching
        waiting.record_poll()
    assert not waiting.is_batching
    assert sent(waiting, first=4) == 1


async def test_proposal_after_an_idle_period_is_flushed_immediately() -> None:
    waiting = proposals()
    await answered(waiting, 3, meanwhile=0)
    while waiting.is_batching:
        waiting.record_poll()
    waiting.enqueue(b"much later")
    assert waiting.should_flush


async def test_failing_inflight_proposals_releases_the_queued_batch() -> None:
    waiting = proposals()
    lost = waiting.enqueue(b"a")
    sent(waiting, first=1)
    waiting.enqueue(b"b")
    waiting.fail_inflight()
    assert isinstance(lost.exception(), Exception)
    assert sent(waiting, first=1) == 1


async def test_rejected_proposals_no_longer_count_as_pending() -> None:
    waiting = proposals()
    refused = [asyncio.ensure_future(waiting.enqueue(b"a")) for _ in range(3)]
    waiting.reject_queued(lambda: RuntimeError("no"))
    assert waiting.pending_count == 0
    assert [type(one.exception()) for one in refused] == [RuntimeError] * 3
