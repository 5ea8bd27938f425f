"""Background loops end with their block, in nesting order; a value's readers see the latest; time is turned
by hand.
"""

import ast
import asyncio
import gc
import tomllib
from collections.abc import Callable, Coroutine
from pathlib import Path
from random import Random
from typing import Any

import pytest

from shoal_common.aio.backoff import Backoff
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import (
    LoopReturned,
    background,
    run_shielded,
    scoped_task,
    wait_all,
    wait_first,
)
from shoal_common.aio.watched_value import WatchedValue, wait_any_change


async def test_loops_end_last_first_when_the_block_ends() -> None:
    ended: list[str] = []

    def loop(name: str) -> Callable[[], Coroutine[Any, Any, None]]:
        async def run() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                ended.append(name)

        return run

    async with background(loop("raft"), loop("store"), loop("api")):
        await asyncio.sleep(0)
    assert ended == ["api", "store", "raft"]


async def test_a_loop_that_fails_ends_the_block_with_its_error() -> None:
    async def fails() -> None:
        raise OSError("disk")

    with pytest.raises(ExceptionGroup) as failed:
        async with background(fails):
            await asyncio.Event().wait()
    assert failed.group_contains(OSError, match="disk")


async def test_a_loop_that_returns_is_a_bug() -> None:
    async def returns() -> None:
        return

    with pytest.raises(ExceptionGroup) as failed:
        async with background(returns):
            await asyncio.Event().wait()
    assert failed.group_contains(LoopReturned)


@pytest.mark.parametrize("body_fails", [False, True])
async def test_a_loop_that_fails_as_it_ends_is_no_cancellation(body_fails: bool) -> None:
    async def fails_late() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            raise OSError("disk")

    async def work() -> None:
        async with background(fails_late):
            await asyncio.sleep(0)
            if body_fails:
                raise ValueError

    with pytest.raises(ExceptionGroup) as failed:
        await work()
    assert [type(one) for one in failed.value.exceptions] == [OSError, *([ValueError] if body_fails else [])]
    task = asyncio.current_task()
    assert task is not None
    assert not task.cancelling()


async def test_first_of_names_the_winner_and_cancels_the_rest() -> None:
    cancelled: list[bool] = []

    async def never() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(True)

    async def soon() -> None:
        await asyncio.sleep(0)

    assert await wait_first(never, soon) == 1
    assert cancelled == [True]


async def test_wait_first_does_not_log_the_error_of_a_canceled_call() -> None:
    async def fail_when_canceled() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            raise OSError("connection lost")

    logged = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context["message"]))
    assert await wait_first(fail_when_canceled, lambda: asyncio.sleep(0)) == 1
    await asyncio.sleep(0)
    gc.collect()
    assert logged == []


async def test_wait_first_outlives_its_calls_and_logs_nothing_if_canceled_during_their_cleanup() -> None:
    cleaning, ended, logged = asyncio.Event(), [], []

    async def clean_up_slowly() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cleaning.set()
            with pytest.raises(asyncio.CancelledError):
                await asyncio.Event().wait()
            ended.append(True)

    async def fail() -> None:
        raise OSError("connection lost")

    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context["message"]))
    caller = asyncio.create_task(wait_first(clean_up_slowly, fail))
    await cleaning.wait()
    caller.cancel()
    await asyncio.wait([caller])
    assert (caller.cancelled(), ended) == (True, [True])
    del caller
    await asyncio.sleep(0)
    gc.collect()
    assert logged == []


async def test_all_of_several_raises_the_error_of_one_and_ends_the_others() -> None:
    ended: list[str] = []

    async def waits() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.append("waits")

    async def fails() -> None:
        raise OSError("disk")

    async def does() -> None:
        ended.append("does")

    await wait_all([])
    await wait_all([does(), does()])
    with pytest.raises(OSError, match="disk"):
        await wait_all([waits(), fails(), fails()])
    assert ended == ["does", "does", "waits"]


async def test_readers_of_a_latest_value_skip_what_they_missed() -> None:
    latest = WatchedValue(0)
    seen: list[int] = []

    async def read() -> None:
        async for value in latest.values():
            seen.append(value)
            if value == 3:
                return

    reading = asyncio.ensure_future(read())
    await asyncio.sleep(0)
    for value in (1, 2, 3):
        latest.set(value)
    await reading
    assert seen == [0, 3]


async def test_a_reader_wakes_only_for_the_values_that_it_waits_for() -> None:
    latest, asked = WatchedValue(0), list[int]()

    def is_large(value: int) -> bool:
        asked.append(value)
        return value > 2

    async with asyncio.TaskGroup() as group:
        reader = group.create_task(latest.wait_until(is_large))
        for value in range(1, 4):
            await asyncio.sleep(0)
            assert not reader.done()
            latest.set(value)
    assert asked == [
        0,
        1,
        2,
        3,
        3,
    ]  # the writer asked for each value, the reader at first and once it was awake
    assert not latest.has_waiters


async def test_a_reader_of_several_values_wakes_when_one_of_them_changes() -> None:
    left, right = WatchedValue(0), WatchedValue(0)
    for changed in (left, right):
        async with asyncio.TaskGroup() as group:
            reader = group.create_task(wait_any_change((left, left.revision), (right, right.revision)))
            await asyncio.sleep(0)
            assert not reader.done()
            changed.set(1)
        assert not left.has_waiters
        assert not right.has_waiters
    await wait_any_change((left, left.revision), (right, 0))  # this one has changed already


async def test_sleepers_wake_in_the_order_of_their_time() -> None:
    clock = ManualClock()
    woken: list[str] = []

    async def sleep(name: str, seconds: float) -> None:
        await clock.sleep(seconds)
        woken.append(name)

    sleeping = [
        asyncio.ensure_future(sleep(name, seconds))
        for name, seconds in (("late", 2.0), ("early", 1.0), ("never", 9.0))
    ]
    await clock.advance(3)
    assert woken == ["early", "late"]
    sleeping[2].cancel()


async def test_a_limited_wait_ends_with_the_news_or_with_the_limit_whichever_comes_first() -> None:
    clock, latest = ManualClock(), WatchedValue(0)
    waiting = asyncio.ensure_future(latest.wait_change_within(clock.timeout(5.0), latest.revision))
    await clock.advance(4.9)
    assert not waiting.done()
    await clock.advance(0.2)
    assert waiting.done()
    waiting = asyncio.ensure_future(latest.wait_change_within(clock.timeout(5.0), latest.revision))
    await clock.advance(1.0)
    latest.set(1)
    await waiting
    await clock.advance(9.0)  # a limit whose block has ended interrupts nothing
    await latest.wait_change_within(clock.timeout(-1.0), latest.revision)  # one that is over already


def test_backoff_doubles_to_its_cap_and_starts_again_after_a_success() -> None:
    backoff = Backoff(first=1, cap=4, rng=Random(1))
    delays = [backoff.next() for _ in range(5)]
    assert all(
        low <= delay <= high
        for delay, low, high in zip(delays, (0.5, 1, 2, 2, 2), (1, 2, 4, 4, 4), strict=True)
    )
    backoff.reset()
    assert backoff.next() <= 1


async def test_a_cancellation_that_comes_while_a_block_ends_with_an_error_is_not_forgotten() -> None:
    """A task that opens its session again after every error could otherwise not be ended."""
    ending, may_end = asyncio.Event(), asyncio.Event()

    async def lingers() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ending.set()
            await may_end.wait()

    async def tries() -> None:
        try:
            async with background(lingers):
                await asyncio.sleep(0)
                raise OSError("the connection broke")
        except* OSError:
            pass

    trying = asyncio.create_task(tries())
    await ending.wait()
    trying.cancel()
    await asyncio.sleep(0)
    may_end.set()
    await asyncio.wait([trying])
    assert trying.cancelled()


async def test_what_must_not_stop_half_way_hears_of_a_cancellation_after_its_end() -> None:
    go_on, done = asyncio.Event(), list[str]()

    async def work() -> None:
        await go_on.wait()
        done.append("all")

    running = asyncio.ensure_future(run_shielded(work()))
    for _ in range(2):  # some are cancelled more than once
        await asyncio.sleep(0)
        running.cancel()
    await asyncio.sleep(0)
    assert not running.done()
    go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert done == ["all"]


async def test_what_is_not_cancelled_gives_its_result_or_its_error() -> None:
    async def answer() -> int:
        return 3

    async def fail() -> None:
        raise ValueError

    assert await run_shielded(answer()) == 3
    with pytest.raises(ValueError):
        await run_shielded(fail())


async def test_a_call_beside_a_block_gives_its_result_there_or_is_cancelled_with_it() -> None:
    ended = list[str]()

    async def answer() -> int:
        return 3

    async def never() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append("cleaned up")

    async with scoped_task(answer()) as answered:
        assert await answered == 3
    async with scoped_task(never()):
        await asyncio.sleep(0)
    assert ended == ["cleaned up"]


async def test_an_error_of_a_call_beside_a_block_is_raised_where_it_is_awaited() -> None:
    async def fail() -> None:
        raise ValueError("of the call")

    with pytest.raises(ValueError, match="of the call"):
        async with scoped_task(fail()) as failing:
            await failing
    async with scoped_task(fail()):
        await asyncio.sleep(0)  # the result is not read


def test_nothing_waits_in_the_handler_of_a_group_of_errors() -> None:
    """Python puts a cancellation that arrives there into a group, so the end of a daemon would look like a
    defect.
    """
    tree = Path(__file__).parents[4]
    packages = tomllib.loads((tree / "pyproject.toml").read_text())["tool"]["importlinter"]["root_packages"]
    waiting = []
    for path in (path for package in packages for path in (tree / package).rglob("*.py")):
        source = path.read_text()
        if "except*" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.TryStar):
                inside = [inner for handler in node.handlers for inner in ast.walk(handler)]
                waiting += [
                    f"{path}:{inner.lineno}"
                    for inner in inside
                    if isinstance(inner, ast.Await | ast.AsyncWith | ast.AsyncFor)
                ]
    assert waiting == []
