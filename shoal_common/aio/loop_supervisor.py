"""Supervision of the leader's and the node's loops: crash handling and stall detection.

Critical loops are required to run tasks safely. If one of the leader's exits or stalls, the manager steps
down so that another can take over. If one of the node's exits, its error ends the component that started it.
All other loops are restarted with backoff and reported, because tasks do not depend on them and the next
leader or daemon would hit the same error.

A leader's pass takes milliseconds, or one proposal or RPC round trip, so a pass that spans many polls is
considered stalled. An unavailable Raft log does not cause a stall: the leader steps down within about a
second.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from random import Random
from typing import Any, Protocol

from msgspec import Struct

from shoal_common.aio.backoff import Backoff
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.aio.supervise import LoopReturned, background, wait_first
from shoal_common.api.reports import LOOP_FAILURE
from shoal_common.api.truncate import truncate_message

log = logging.getLogger(__name__)

STALL_POLL_INTERVAL = 1.0
"""Seconds between stall checks."""
STALL_THRESHOLD = 15
"""Number of polls that must observe the same pass to declare a stall."""
INITIAL_RESTART_DELAY, MAX_RESTART_DELAY = 1.0, 60.0
"""Bounds of the restart backoff, in seconds."""
HEALTHY_UPTIME = 60.0
"""Uptime, in seconds, after which a restarted loop is considered healthy."""
_Run = Callable[[], Coroutine[Any, Any, None]]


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


class Critical(Struct, frozen=True):
    """A loop of the node whose failure ends its component."""

    run: _Run


class Auxiliary(Struct, frozen=True):
    """A loop of the node that is restarted with backoff, so `run` must work again after an error."""

    run: _Run
    name: str
    impact: str
    """User-facing description of what breaks while the loop is down."""


NodeLoop = Critical | Auxiliary


# -- supervision ---------------------------------------------------------------------------------------------
class LoopStuck(RuntimeError):
    """Raised when a loop stalls in the middle of a pass."""

    def __init__(self, name: str, seconds: float) -> None:
        super().__init__(f"the {name} has been stuck in a reconcile pass for {seconds:.0f} s")
        self.name, self.seconds = name, seconds


class Supervisor:
    """Runs the loops of a node, or of each leadership term, and tracks their failures."""

    def __init__(
        self,
        clock: Clock,
        rng: Random,
        *,
        template: str = LOOP_FAILURE,
        on_change: Callable[[tuple[str, ...]], None] = lambda _: None,
        is_sending: Callable[[], bool] = bool,
    ) -> None:
        """`on_change` receives the messages of the failing loops, which are formatted with `template`.

        No pass counts as stalled while `is_sending` returns True.
        """
        self._is_sending = is_sending
        self._clock = clock
        self._rng = rng
        self._template = template
        self._on_change = on_change
        self._failures: dict[str, str] = {}
        self._watched: dict[asyncio.Event, StallDetector] = {}
        """The stall detector of each running loop, keyed by the event that signals its stall."""

    @property
    def failing_loops(self) -> dict[str, str]:
        """Error messages for `shoal status`, keyed by the name of each unhealthy loop."""
        return dict(self._failures)

    def start(self, *loops: NodeLoop) -> AbstractAsyncContextManager[None]:
        """Run a node's loops for the duration of a block, and stop them in reverse order."""
        return background(
            *(
                loop.run
                if isinstance(loop, Critical)
                else partial(self._run_with_restarts, loop.name, loop.impact, loop.run)
                for loop in loops
            )
        )

    async def run(
        self, loops: Sequence[CriticalLoop | RestartableLoop], *, step_down: Callable[[Exception], None]
    ) -> None:
        """Run the loops until canceled. Raises ExceptionGroup if a critical loop exits or stalls.

        `step_down` is called without waiting for the other loops, because a stalled loop may never exit.
        """
        async with asyncio.TaskGroup() as group:
            group.create_task(self._poll_stall_detectors(), name="stall detection")
            for supervised in loops:
                detector = supervised.loop.stall_detector
                bodies = supervised.loop.run, partial(self._watch_for_stall, detector)
                # Only critical loop failures propagate to the group and cancel the other loops.
                if isinstance(supervised, CriticalLoop):
                    coroutine = _run_once(detector.name, bodies, step_down)
                else:
                    coroutine = self._run_with_restarts(detector.name, supervised.impact, *bodies)
                group.create_task(coroutine, name=detector.name)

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
            if self._is_sending():
                continue  # a proposal may be waiting behind large entries
            for stalled, stall_detector in self._watched.items():
                if stall_detector.poll() >= STALL_THRESHOLD:
                    stalled.set()

    async def _run_with_restarts(self, name: str, impact: str, *bodies: _Run) -> None:
        """Run a loop, restarting it with backoff after each failure."""
        backoff = Backoff(first=INITIAL_RESTART_DELAY, cap=MAX_RESTART_DELAY, rng=self._rng)

        def report(error: Exception) -> None:
            reason = truncate_message(_format_root_cause(error), max_length=500)
            message = self._template.format(name=name, impact=impact, reason=reason)
            log.error("%s; restarting after backoff", message, exc_info=error)
            self._set_failure(name, message)

        async def clear_when_healthy() -> None:
            await self._clock.sleep(HEALTHY_UPTIME)
            self._set_failure(name, "")
            # A failure after a healthy run is not part of the same crash loop.
            backoff.reset()
            await asyncio.Event().wait()

        attempt = bodies
        try:
            while True:
                with suppress(Exception):  # already logged by `report`
                    await _run_once(name, attempt, report)
                await self._clock.sleep(backoff.next())
                attempt = (*bodies, clear_when_healthy)
        finally:
            # Failures do not carry over to the next term or membership.
            self._set_failure(name, "")

    def _set_failure(self, name: str, message: str) -> None:
        if message:
            self._failures[name] = message
        elif self._failures.pop(name, None) is None:
            return
        try:
            self._on_change(tuple(self._failures.values()))
        except Exception:  # The failing loop may be the one that publishes problems.
            log.exception("cannot report the state of the %s", name)


async def _run_once(name: str, bodies: Sequence[_Run], on_failure: Callable[[Exception], None]) -> None:
    """Run the parts of a loop until one raises or returns. Call `on_failure` immediately, then raise."""

    async def run_forever(body: _Run) -> None:
        try:
            await body()
            raise LoopReturned(name)
        except Exception as error:
            on_failure(error)
            # Already reported above, because a stalled loop may never let the error propagate.
            raise

    await wait_first(*(partial(run_forever, body) for body in bodies))


def _format_root_cause(error: Exception) -> str:
    """Format the first leaf exception, because an ExceptionGroup's message only gives a count."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return f"{type(error).__name__}: {error}"
