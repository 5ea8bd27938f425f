"""Work that hangs blocks neither its caller nor the work after it."""

import threading

import pytest

from node_agent.snapshots.blocking_runner import JOB_TIMEOUT, BlockingRunner
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background


async def test_what_it_returns_and_what_it_raises_is_had() -> None:
    errands = BlockingRunner(ManualClock())
    assert await errands.run(lambda: 7) == 7
    with pytest.raises(ZeroDivisionError):
        await errands.run(lambda: 1 // 0)


async def test_one_that_hangs_is_given_up_and_no_other_is_begun_beside_it() -> None:
    clock, answers, failures, begun = ManualClock(), threading.Event(), [], []
    errands = BlockingRunner(clock)

    def hang() -> None:
        begun.append(1)
        answers.wait()

    async def ask() -> None:
        for _ in range(2):
            try:
                await errands.run(hang)
            except TimeoutError as silent:
                failures.append(str(silent))
        await clock.sleep(9999)

    async with background(ask):
        await clock.advance(JOB_TIMEOUT - 1)
        assert failures == []
        await clock.advance(2)
        assert len(failures) == 2
        assert all(failures), "each timeout has a message"
    answers.set()
    while True:
        try:
            assert await errands.run(lambda: "again") == "again"
        except TimeoutError:
            await clock.advance(0)
        else:
            break
    assert begun == [1]
