"""Watchdog thread that detects event loop stalls.

A loop that is stuck in synchronous code serves no requests, and timeouts cannot interrupt it. The other
managers elect a new leader, but this node stays down until its daemon restarts. After one election timeout,
the watchdog logs all thread stacks. After a much longer stall, it exits so that the supervisor restarts the
daemon. Containers keep running.
"""

import asyncio
import enum
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress

from node_agent.process.log_setup import log_before_exit
from shoal_common.aio.clock import align_interval

PING_INTERVAL = 0.5
"""Seconds between pings of the event loop."""
CHECK_INTERVAL = 0.1
"""Seconds between checks for a reply."""
DUMP_THRESHOLD = 1.2
"""Stall duration, in seconds, that triggers a stack dump. Equals the maximum election timeout."""
EXIT_THRESHOLD = 15.0
"""Stall duration, in seconds, that triggers an exit.

Well above the stalls caused by a slow disk or swapping, which a restart would not fix.
"""
EXIT_STATUS = 70
"""EX_SOFTWARE from sysexits(3)."""


class StallAction(enum.Enum):
    """Action to take for the current stall duration."""

    WAIT = "wait"
    DUMP_STACKS = "show"
    EXIT = "end"


class StallTimer:
    """Measures how long the event loop has been unresponsive.

    Each check adds at most two intervals. A longer gap means that the watchdog thread was also paused (by
    SIGSTOP, suspend or overload), which is not an event loop stall.
    """

    def __init__(
        self,
        *,
        dump_after: float = DUMP_THRESHOLD,
        exit_after: float = EXIT_THRESHOLD,
        interval: float = CHECK_INTERVAL,
    ) -> None:
        self._dump_after = dump_after
        self._exit_after = exit_after
        self._interval = interval
        self._last_check: float | None = None
        self._heartbeats = -1
        self._has_dumped = False
        self.seconds = 0.0

    def check(self, *, at: float, heartbeats: int) -> StallAction:
        """Update the stall duration and return the action to take. DUMP_STACKS is returned once per stall.

        `heartbeats` is the total number of pings that the loop has replied to.
        """
        elapsed = 0.0
        if self._last_check is not None:
            elapsed = min(at - self._last_check, 2 * self._interval)
        self._last_check = at
        if heartbeats != self._heartbeats:
            self._heartbeats, self.seconds, self._has_dumped = heartbeats, 0.0, False
            return StallAction.WAIT
        self.seconds += elapsed
        if self.seconds >= self._exit_after:
            return StallAction.EXIT
        if self.seconds >= self._dump_after and not self._has_dumped:
            self._has_dumped = True
            return StallAction.DUMP_STACKS
        return StallAction.WAIT


def _exit_process() -> None:
    os._exit(EXIT_STATUS)


class Watchdog:
    """Monitors the event loop on which `run` is called."""

    def __init__(
        self, timer: StallTimer | None = None, *, exit_process: Callable[[], None] = _exit_process
    ) -> None:
        self._timer = timer or StallTimer()
        self._exit = exit_process
        self._stop = threading.Event()

    async def run(self) -> None:
        thread = threading.Thread(
            target=self._watch, args=(asyncio.get_running_loop(),), name="watchdog", daemon=True
        )
        thread.start()
        try:
            await asyncio.Event().wait()
        finally:
            self._stop.set()

    def _watch(self, loop: asyncio.AbstractEventLoop) -> None:
        """Ping the event loop periodically, and poll until it replies."""
        heartbeats = 0
        while not self._stop.wait(align_interval(time.monotonic(), PING_INTERVAL)):
            # Use a new event for each ping, so that a late reply is not mistaken for the next one.
            pong = threading.Event()
            with suppress(RuntimeError):  # the loop has been closed
                loop.call_soon_threadsafe(pong.set)
            self._check_stall(heartbeats)
            while not pong.wait(CHECK_INTERVAL) and not self._stop.is_set():
                self._check_stall(heartbeats)
            heartbeats += 1

    def _check_stall(self, heartbeats: int) -> None:
        """Dump the thread stacks or exit, depending on how long the loop has been stalled."""
        timer = self._timer
        match timer.check(at=time.monotonic(), heartbeats=heartbeats):
            case StallAction.DUMP_STACKS:
                log_before_exit(
                    f"event loop stalled for {timer.seconds:.1f} s, thread stacks:\n{format_thread_stacks()}"
                )
            case StallAction.EXIT:
                log_before_exit(
                    f"event loop stalled for {timer.seconds:.0f} s, exiting so that the supervisor restarts "
                    f"the daemon:\n{format_thread_stacks()}"
                )
                self._exit()
            case StallAction.WAIT:
                pass


def format_thread_stacks() -> str:
    """Return the stacks of all other threads, most recent call last."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    frames = sys._current_frames()  # noqa: SLF001 - there is no public API for this
    return "\n".join(
        f"thread {names.get(ident, ident)}:\n{''.join(traceback.format_stack(frame)).rstrip()}"
        for ident, frame in frames.items()
        if ident != threading.get_ident()
    )
