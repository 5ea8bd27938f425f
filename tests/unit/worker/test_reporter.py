"""No status is lost on its way to the manager, and none is told twice without need."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import Statuses
from shoal_common.api.reports import TaskStatus
from shoal_common.api.states import TaskState
from worker.reporter import ACK_TIMEOUT, MAX_BATCH_SIZE, TRANSIENT_STATUS_DELAY, Outbox, StatusReporter

STARTING, RUNNING, FAILED = (
    TaskStatus(state=state) for state in (TaskState.STARTING, TaskState.RUNNING, TaskState.FAILED)
)


def told(message: Statuses | None) -> dict[str, TaskStatus]:
    return {} if message is None else {one.task_id: one.status for one in message.statuses}


@asynccontextmanager
async def listening(reporter: StatusReporter) -> AsyncIterator[list[dict[str, TaskStatus]]]:
    """A session, and what it has sent."""
    sent: list[dict[str, TaskStatus]] = []

    async def session() -> None:
        async for message in reporter.messages():
            sent.append(told(message))

    async with background(session):
        yield sent


def test_of_one_task_only_the_latest_is_told() -> None:
    outbox = Outbox()
    outbox.put("t1", STARTING)
    outbox.put("t1", RUNNING)
    assert told(outbox.next_message()) == {"t1": RUNNING}
    assert outbox.next_message() is None


def test_what_is_not_acknowledged_is_told_again_by_the_next_session() -> None:
    outbox = Outbox()
    outbox.put("t1", RUNNING)
    outbox.put("t2", RUNNING)
    first = outbox.next_message()
    assert first is not None
    outbox.put("t1", FAILED)
    outbox.requeue_in_flight()
    again = outbox.next_message()
    assert told(again) == {"t2": RUNNING, "t1": FAILED}
    assert again is not None
    assert again.sequence > first.sequence


def test_an_acknowledgement_covers_what_was_sent_up_to_it_and_no_later_status() -> None:
    outbox = Outbox()
    outbox.put("t1", STARTING)
    first = outbox.next_message()
    assert first is not None
    outbox.put("t1", RUNNING)
    outbox.acknowledge(first.sequence)
    assert dict(outbox.pending) == {"t1": RUNNING}
    second = outbox.next_message()
    assert second is not None
    outbox.acknowledge(second.sequence)
    assert dict(outbox.pending) == {}


def test_a_late_acknowledgement_of_an_old_session_takes_nothing_that_was_sent_since() -> None:
    outbox = Outbox()
    outbox.put("t1", RUNNING)
    first = outbox.next_message()
    outbox.requeue_in_flight()
    outbox.next_message()
    assert first is not None
    outbox.acknowledge(first.sequence)
    assert dict(outbox.pending) == {"t1": RUNNING}


def test_messages_are_bounded() -> None:
    outbox = Outbox()
    for number in range(MAX_BATCH_SIZE + 1):
        outbox.put(f"t{number}", RUNNING)
    assert [len(told(outbox.next_message())) for _ in range(2)] == [MAX_BATCH_SIZE, 1]


async def test_what_happens_together_travels_together_and_is_sent_again_after_a_while() -> None:
    clock = ManualClock()
    reporter = StatusReporter(clock)
    async with listening(reporter) as sent:
        reporter.report("t1", STARTING)
        await clock.advance(0.001)
        reporter.report("t1", RUNNING)
        reporter.report("t2", RUNNING)
        await clock.advance(0.1)
        assert sent == [{"t1": STARTING}, {"t1": RUNNING, "t2": RUNNING}]
        await clock.advance(ACK_TIMEOUT)
        assert sent[2:] == [{"t1": RUNNING, "t2": RUNNING}]


async def test_progress_waits_for_what_matters_more_but_not_for_long() -> None:
    clock = ManualClock()
    reporter = StatusReporter(clock)
    async with listening(reporter) as sent:
        await clock.advance(0.001)
        reporter.report("t1", STARTING)
        await clock.advance(TRANSIENT_STATUS_DELAY / 2)
        reporter.report("t1", RUNNING)
        await clock.advance(0.001)
        assert sent == [{"t1": RUNNING}]
        reporter.report("t2", STARTING)
        await clock.advance(2 * TRANSIENT_STATUS_DELAY)
        assert sent[1:] == [{"t2": STARTING}]
