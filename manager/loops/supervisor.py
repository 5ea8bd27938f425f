"""Supervision of the leader's control loops: crash handling and stall detection.

Critical loops are required to start and replace tasks. If one exits or stalls, the manager steps down so that
another can take over. All other loops are restarted with backoff, because tasks do not depend on them and the
next leader would hit the same error.

A pass normally takes milliseconds, or one proposal or RPC round trip, so a pass that spans many polls is
considered stalled. An unavailable Raft log does not cause a stall: the leader steps down within about a
second.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Protocol

from msgspec import Struct

from shoal_common.aio.backoff import Backoff
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.aio.supervise import LoopReturned, wait_first
from shoal_common.api.reports import LOOP_FAILURE
from shoal_common.rpc.transfers import TRANSFERS

log = logging.getLogger(__name__)

STALL_POLL_INTERVAL = 1.0
"""Seconds between stall checks."""
STALL_THRESHOLD = 15
"""Number of polls that must observe the same pass to declare a stall."""
INITIAL_RESTART_DELAY, MAX_RESTART_DELAY = 1.0, 60.0
"""Bounds of the restart backoff, in seconds."""
HEALTHY_UPTIME = 60.0
"""Uptime, in seconds, after which a restarted loop is considered healthy."""


# -- loop types ----------------------------------------------------------------------------------------------
class Loop(Protocol):
    """A control loop that runs while this manager is the leader.

    `run` never returns. It may be called again after an error, and must then resume from the stored state.
    """

    @property
    def stall_detector(self) -> StallDetector: ...

    async def run(self) -> None: ...


class CriticalLoop(Struct, frozen=True):
    """A loop whose failure makes the leader step down."""

    loop: Loop
    impact: str
    """Description of what breaks while the loop is down."""


class RestartableLoop(Struct, frozen=True):
    """A loop that is restarted with backoff when it fails."""

    loop: Loop
    impact: str
    """User-facing description of what breaks while the loop is down."""


# -- supervision ---------------------------------------------------------------------------------------------
class LoopStuck(RuntimeError):
    """Raised when a loop stalls in the middle of a pass."""

    def __init__(self, name: str, seconds: float) -> None:
        super().__init__(f"the {name} has been stuck in a reconcile pass for {seconds:.0f} s")
        self.name, self.seconds = name, seconds


class _Failure(Struct):
    message: str
    expires_at: float = float("inf")
    """Monotonic time at which the loop is considered healthy again."""


class Supervisor:
    """Runs the control loops for each leadership term and tracks their failures."""

    def __init__(self, clock: Clock, rng: Random) -> None:
        self._clock = clock
        self._rng = rng
        self._failures: dict[str, _Failure] = {}
        self._watched: dict[asyncio.Event, StallDetector] = {}
        """The stall detector of each running loop, keyed by the event that signals its stall."""

    @property
    def failing_loops(self) -> dict[str, str]:
        """Error messages for `shoal status`, keyed by the name of each unhealthy loop."""
        now = self._clock.monotonic()
        return {name: failure.message for name, failure in self._failures.items() if now < failure.expires_at}

    async def run(
        self, loops: Sequence[CriticalLoop | RestartableLoop], *, step_down: Callable[[Exception], None]
    ) -> None:
        """Run the loops until canceled. Raises ExceptionGroup if a critical loop exits or stalls.

        `step_down` is called without waiting for the other loops, because a stalled loop may never exit.
        """
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._poll_stall_detectors(), name="stall detection")
                for supervised in loops:
                    # Only critical loop failures propagate to the group and cancel the other loops.
                    if isinstance(supervised, CriticalLoop):
                        coroutine = self._run_once(supervised.loop, step_down)
                    else:
                        coroutine = self._run_with_restarts(supervised)
                    group.create_task(coroutine, name=supervised.loop.stall_detector.name)
        finally:
            # Failures do not carry over to the next term.
            self._failures.clear()

    async def _run_once(self, loop: Loop, on_failure: Callable[[Exception], None]) -> None:
        """Run a loop until it raises, returns or stalls. Call `on_failure` immediately, then raise."""

        async def run_forever(body: Callable[[], Coroutine[Any, Any, None]]) -> None:
            try:
                await body()
                raise LoopReturned(loop.stall_detector.name)
            except Exception as error:
                on_failure(error)
                # Already reported above, because a stalled loop may never let the error propagate.
                raise

        await wait_first(
            partial(run_forever, loop.run),
            partial(run_forever, partial(self._watch_for_stall, loop.stall_detector)),
        )

    async def _watch_for_stall(self, stall_detector: StallDetector) -> None:
        """Raise LoopStuck if a pass does not finish in time."""
        stalled = asyncio.Event()
        self._watched[stalled] = stall_detector
        try:
            await stalled.wait()
        finally:
            del self._watched[stalled]
        raise LoopStuck(stall_detector.name, STALL_THRESHOLD * STALL_POLL_INTERVAL)

    async def _poll_stall_detectors(self) -> None:
        """Poll all loops on one timer, so that an idle leader does not wake once for each of them."""
        while True:
            await self._clock.sleep(align_interval(self._clock.monotonic(), STALL_POLL_INTERVAL))
            if TRANSFERS.is_sending():
                continue  # a proposal may be waiting behind large entries
            for stalled, stall_detector in self._watched.items():
                if stall_detector.poll() >= STALL_THRESHOLD:
                    stalled.set()

    async def _run_with_restarts(self, restartable: RestartableLoop) -> None:
        """Run a loop, restarting it with backoff after each failure."""
        name = restartable.loop.stall_detector.name
        backoff = Backoff(first=INITIAL_RESTART_DELAY, cap=MAX_RESTART_DELAY, rng=self._rng)

        def report(error: Exception) -> None:
            message = LOOP_FAILURE.format(
                name=name, impact=restartable.impact, reason=_format_root_cause(error)
            )
            self._failures[name] = _Failure(message)
            log.error("%s; restarting after backoff", message, exc_info=error)

        while True:
            started_at = self._clock.monotonic()
            with suppress(Exception):  # already logged by `report`
                await self._run_once(restartable.loop, report)
            # A failure after a healthy run is not part of the same crash loop.
            if self._clock.monotonic() - started_at >= HEALTHY_UPTIME:
                backoff.reset()
            await self._clock.sleep(backoff.next())
            self._failures[name].expires_at = self._clock.monotonic() + HEALTHY_UPTIME


def _format_root_cause(error: Exception) -> str:
    """Format the first leaf exception, because an ExceptionGroup's message only gives a count."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__}: {error}"
