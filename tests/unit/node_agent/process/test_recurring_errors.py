"""An exception that a loop logs again and again becomes a node problem, until it stops."""

import logging

from node_agent.process.recurring_errors import QUIET_PERIOD, RECURRENCE_THRESHOLD, RecurringErrorHandler
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background


def fail(task: str, logger: str = "worker.worker") -> None:
    try:
        raise ExceptionGroup("in a task group", [ValueError("password=hunter2")])
    except ExceptionGroup:
        logging.getLogger(logger).exception("task %s failed", task)


async def test_a_recurring_error_is_reported_until_it_stops() -> None:
    clock, reports = ManualClock(), []
    async with background(RecurringErrorHandler(clock, reports.append).run):
        for number in range(RECURRENCE_THRESHOLD):
            await clock.advance(60)
            assert reports[-1] == ""
            fail(f"web.{number}")
        await clock.advance(5)
        assert "task web.0 failed (ValueError)" in reports[-1]
        assert "hunter2" not in reports[-1]
        await clock.advance(QUIET_PERIOD)
        assert reports[-1] == ""


async def test_rare_errors_and_errors_with_their_own_entry_are_not_reported() -> None:
    clock, reports = ManualClock(), []
    async with background(RecurringErrorHandler(clock, reports.append).run):
        for _ in range(2 * RECURRENCE_THRESHOLD):
            await clock.advance(QUIET_PERIOD + 5)
            fail("web.1")
            for _ in range(RECURRENCE_THRESHOLD):
                fail("web.1", logger="shoal_common.aio.loop_supervisor")
                logging.getLogger("worker").error("the disk is full")
    assert set(reports) == {""}
