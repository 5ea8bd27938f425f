"""Callers' proposals, gathered into few batches."""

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


async def test_a_lone_proposal_goes_at_once() -> None:
    waiting = proposals()
    waiting.enqueue(b"a")
    assert waiting.should_flush
    assert not waiting.is_batching
    assert sent(waiting, first=1) == 1
    waiting.on_applied(1, 1, "done")
    assert not waiting.is_batching
    waiting.enqueue(b"b")
    assert waiting.should_flush


async def test_while_one_is_on_its_way_others_gather_until_it_is_applied() -> None:
    waiting = proposals()
    first = waiting.enqueue(b"a")
    sent(waiting, first=1)
    for payload in (b"b", b"c"):
        waiting.enqueue(payload)
    assert sent(waiting, first=2) == 0
    waiting.on_applied(1, 1, "done")
    assert await first == "done"
    assert sent(waiting, first=2) == 2


async def test_enough_of_them_do_not_wait() -> None:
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


async def test_what_gathers_goes_after_some_moments_in_any_case() -> None:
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


async def test_who_was_answered_together_goes_together_again() -> None:
    waiting = proposals()
    await answered(waiting, 3, meanwhile=1)
    for _ in range(3):
        assert waiting.is_batching
        assert not waiting.should_flush
        waiting.enqueue(b"again")
    assert not waiting.is_batching
    assert sent(waiting, first=4) == 4


async def test_nobody_is_waited_for_who_does_not_come() -> None:
    waiting = proposals()
    await answered(waiting, 3, meanwhile=0)
    waiting.enqueue(b"again")
    for _ in range(1 + MAX_IDLE_POLLS):  # in the first of them, one came
        assert waiting.is_batching
        waiting.record_poll()
    assert not waiting.is_batching
    assert sent(waiting, first=4) == 1


async def test_once_nobody_came_the_next_goes_at_once() -> None:
    waiting = proposals()
    await answered(waiting, 3, meanwhile=0)
    while waiting.is_batching:
        waiting.record_poll()
    waiting.enqueue(b"much later")
    assert waiting.should_flush


async def test_when_leadership_is_lost_nothing_is_held_back_for_what_was_on_its_way() -> None:
    waiting = proposals()
    lost = waiting.enqueue(b"a")
    sent(waiting, first=1)
    waiting.enqueue(b"b")
    waiting.fail_inflight()
    assert isinstance(lost.exception(), Exception)
    assert sent(waiting, first=1) == 1


async def test_what_is_refused_makes_room_again() -> None:
    waiting = proposals()
    refused = [asyncio.ensure_future(waiting.enqueue(b"a")) for _ in range(3)]
    waiting.reject_queued(lambda: RuntimeError("no"))
    assert waiting.pending_count == 0
    assert [type(one.exception()) for one in refused] == [RuntimeError] * 3
