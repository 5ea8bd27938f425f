"""An essential loop that fails, returns or hangs costs the leadership at once. Any other one starts again, and
is named until it works.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random

import pytest

from manager.allocator.controller import Allocator
from manager.loops.leader_loop import LeaderLoop
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.loop_supervisor import (
    HEALTHY_UPTIME,
    MAX_RESTART_DELAY,
    STALL_THRESHOLD,
    CriticalLoop,
    LoopStuck,
    RestartableLoop,
    Supervisor,
)
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.aio.supervise import LoopReturned
from shoal_common.api.changes import Put
from shoal_common.api.objects import Node
from testkit.assertions import mentions
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster


class Scripted:
    """A loop that does what a test says, each time it starts."""

    def __init__(
        self, *runs: Callable[[StallDetector], Awaitable[None]], name: str = "scripted loop"
    ) -> None:
        self.stall_detector = StallDetector(name)
        self.starts = 0
        self._runs = runs

    async def run(self) -> None:
        self.starts += 1
        await self._runs[min(self.starts, len(self._runs)) - 1](self.stall_detector)


async def work(_: StallDetector) -> None:
    await asyncio.Event().wait()


async def hang(rounds: StallDetector) -> None:
    with rounds.track_pass():
        await asyncio.Event().wait()


async def fail(_: StallDetector) -> None:
    raise ValueError("a defect")


async def end(_: StallDetector) -> None:
    return


class Term:
    """A leader's loops on a clock that the test turns."""

    def __init__(self, *loops: CriticalLoop | RestartableLoop) -> None:
        self.clock = ManualClock()
        self.supervisor = Supervisor(self.clock, Random(0))
        self.given_up: list[Exception] = []
        self.task = asyncio.ensure_future(self.supervisor.run(loops, step_down=self.given_up.append))

    async def end(self) -> None:
        self.task.cancel()
        with suppress(asyncio.CancelledError):
            await self.task


# -- essential loops -----------------------------------------------------------------------------------------
async def test_an_essential_loop_that_hangs_costs_the_leadership() -> None:
    term = Term(CriticalLoop(Scripted(hang, name="scheduler"), "no task gets a node"))
    await term.clock.advance(STALL_THRESHOLD - 1)
    assert not term.given_up
    await term.clock.advance(1)
    [cause] = term.given_up
    assert isinstance(cause, LoopStuck)
    assert mentions(str(cause), "scheduler", STALL_THRESHOLD)
    with pytest.raises(ExceptionGroup) as failed:
        await term.task
    assert failed.group_contains(LoopStuck)


@pytest.mark.parametrize(("run", "error"), [(fail, ValueError), (end, LoopReturned)])
async def test_an_essential_loop_that_ends_costs_the_leadership(
    run: Callable[[StallDetector], Awaitable[None]], error: type[Exception]
) -> None:
    term = Term(CriticalLoop(Scripted(run), ""), CriticalLoop(Scripted(work), ""))
    with pytest.raises(ExceptionGroup):
        await term.task
    assert [type(why) for why in term.given_up] == [error]


async def test_leadership_is_given_up_before_a_loop_that_cannot_be_cancelled_has_ended() -> None:
    may_end = asyncio.Event()

    async def resist(_: StallDetector) -> None:
        while not may_end.is_set():
            with suppress(asyncio.CancelledError):
                await may_end.wait()

    term = Term(CriticalLoop(Scripted(resist), ""), CriticalLoop(Scripted(fail), ""))
    await term.clock.advance(1)
    assert (str(term.given_up[0]), term.task.done()) == ("a defect", False)
    may_end.set()
    with pytest.raises(ExceptionGroup):
        await term.task


async def test_a_loop_may_wait_for_work_and_its_short_rounds_are_told_apart() -> None:
    loop = Scripted(work)
    term = Term(CriticalLoop(loop, ""))
    for _ in range(3 * STALL_THRESHOLD):
        with loop.stall_detector.track_pass():
            await term.clock.advance(1)
    await term.clock.advance(1000)
    assert not term.given_up
    await term.end()


async def test_a_stage_whose_proposal_is_never_answered_hangs() -> None:
    store, clock = Store(), ManualClock()
    await MemoryProposer(store, clock).propose([Put(object=new_cluster()), Put(object=Node(id="n"))])

    class Silent:
        async def propose(self, changes: object) -> int:
            await asyncio.Event().wait()
            return 0

    term = Term(CriticalLoop(LeaderLoop(Allocator(), store, Silent(), clock), ""))
    await term.clock.advance(STALL_THRESHOLD)
    [cause] = term.given_up
    assert isinstance(cause, LoopStuck)
    assert mentions(str(cause), "allocator", STALL_THRESHOLD)
    with pytest.raises(ExceptionGroup):
        await term.task


# -- other loops ---------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("run", "terms"),
    [
        (fail, ("ValueError: a defect",)),
        (hang, ("LoopStuck", STALL_THRESHOLD)),
    ],
)
async def test_another_loop_starts_again_and_is_named_until_it_works(
    run: Callable[[StallDetector], Awaitable[None]], terms
) -> None:
    loop = Scripted(run, work, name="autoscaler")
    term = Term(RestartableLoop(loop, "services are not scaled"), CriticalLoop(Scripted(work), ""))
    await term.clock.advance(STALL_THRESHOLD)
    assert list(term.supervisor.failing_loops) == ["autoscaler"]
    assert mentions(
        term.supervisor.failing_loops["autoscaler"], "autoscaler", "services are not scaled", *terms
    )
    await term.clock.advance(1)
    assert loop.starts == 2
    assert term.supervisor.failing_loops, "it may fail again"
    await term.clock.advance(HEALTHY_UPTIME)
    assert term.supervisor.failing_loops == {}
    assert not term.given_up
    await term.end()


async def test_a_loop_that_always_fails_starts_less_and_less_often_and_stays_named() -> None:
    loop = Scripted(fail)
    term = Term(RestartableLoop(loop, ""))
    await term.clock.advance(1000)
    starts = loop.starts
    await term.clock.advance(10 * MAX_RESTART_DELAY)
    assert 10 <= loop.starts - starts <= 20
    assert term.supervisor.failing_loops
    await term.end()
    assert term.supervisor.failing_loops == {}, "another leader has its own loops"
