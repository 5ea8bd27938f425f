"""Engine event subscription and liveness monitoring.

The watcher also determines who is behind a stop signal. dockerd stops accepting connections before it stops
its containers. If it still answers after sending the signal, a client requested the signal. If it never
answers again, it was shutting down. The same check tells whether an error is the fault of a task.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from random import Random

from shoal_common.aio.backoff import Backoff
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from worker.interfaces import SUBSCRIBED_EVENT, Engine, EngineError, EngineEvent, EngineUnavailable

PING_INTERVAL, PING_TIMEOUT = 5.0, 10.0
"""In seconds."""
SUBSCRIPTION_TIMEOUT = 1.0
"""Seconds after which a resumed task is inspected although the engine has not listed its containers yet."""
LAST_EVENTS_TIMEOUT = 5.0
"""Seconds for which events are still read from an engine that refuses connections."""
_log = logging.getLogger(__name__)


class EngineWatcher:
    """Subscribes to engine events, and resubscribes with backoff after a failure."""

    def __init__(
        self,
        engine: Engine,
        clock: Clock,
        rng: Random,
        *,
        on_subscribe: Callable[[], Awaitable[int]],
        on_event: Callable[[EngineEvent], None],
    ) -> None:
        """`on_subscribe` runs after each subscription to catch up on missed changes.

        It returns the number of tasks on this node, for logging.
        """
        self._engine = engine
        self._clock = clock
        self._backoff = Backoff(first=0.2, cap=5.0, rng=rng)
        self._on_subscribe = on_subscribe
        self._on_event = on_event
        self.reachable: WatchedValue[bool | None] = WatchedValue(None)
        """Whether the engine is reachable, or None if not yet known. Reported in the node description."""
        self._pending_checks: list[Callable[[bool], None]] = []
        self._check_count = WatchedValue(0)

    def check_stopping(self, on_result: Callable[[bool], None]) -> None:
        """Call `on_result` with False if the engine still answers, or with True if it goes away instead."""
        self._pending_checks.append(on_result)
        self._check_count.set(self._check_count.value + 1)

    async def ensure_not_stopping(self) -> None:
        """Raise EngineUnavailable if the engine is shutting down."""
        result: WatchedValue[bool | None] = WatchedValue(None)
        self.check_stopping(result.set)
        await result.wait_until(lambda is_stopping: is_stopping is not None)
        if result.value:
            raise EngineUnavailable("the engine is shutting down")

    async def wait_for_subscription(self) -> None:
        """Wait briefly for the first attempt to subscribe, whatever its outcome."""
        if self.reachable.value is None:
            timeout = self._clock.timeout(SUBSCRIPTION_TIMEOUT)
            await self.reachable.wait_change_within(timeout, self.reachable.revision)

    async def run(self) -> None:
        """Watch the engine until cancelled."""
        while True:
            try:
                await wait_first(self._watch_events, self._ping_loop)
            except EngineError as error:
                self._record_outage(error)
            await self._clock.sleep(self._backoff.next())

    def _record_outage(self, error: EngineError) -> None:
        # Log only the first failure of an outage.
        if self.reachable.value:
            _log.error(
                "%s; existing containers may still be running, but tasks cannot be started or "
                "stopped until the engine recovers",
                error,
            )
        self._set_reachable(reachable=False)
        self._resolve_checks(len(self._pending_checks), is_stopping=True)

    def _resolve_checks(self, count: int, *, is_stopping: bool) -> None:
        for _ in range(count):
            self._pending_checks.pop(0)(is_stopping)

    async def _watch_events(self) -> None:
        """Dispatch events until the connection is lost."""
        async with aclosing(self._engine.events()) as events:
            async for event in events:
                if event.kind == SUBSCRIBED_EVENT:
                    # Resync only after subscribing, so that no change is missed.
                    task_count = await self._on_subscribe()
                    if not self.reachable.value:
                        _log.info("connected to the engine; tasks on this node: %d", task_count)
                    self._set_reachable(reachable=True)
                    self._backoff.reset()
                else:
                    self._on_event(event)

    async def _ping_loop(self) -> None:
        """Ping the engine periodically and on request, and raise EngineUnavailable on timeout.

        This detects a hung engine, which keeps its connections open but sends nothing.
        """
        while True:
            await wait_first(
                lambda: self._clock.sleep(align_interval(self._clock.monotonic(), PING_INTERVAL)),
                lambda: self._check_count.wait_until(lambda _: bool(self._pending_checks)),
            )
            # The answer says nothing about what happens after the request.
            earlier_checks = len(self._pending_checks)
            try:
                winner = await wait_first(self._engine.ping, lambda: self._clock.sleep(PING_TIMEOUT))
            except EngineUnavailable as error:
                self._record_outage(error)
                # The engine may be about to report the containers that it stops.
                await self._clock.sleep(LAST_EVENTS_TIMEOUT)
                raise
            if winner == 1:
                raise EngineUnavailable(f"the engine did not respond within {PING_TIMEOUT:g} s")
            self._resolve_checks(earlier_checks, is_stopping=False)

    def _set_reachable(self, *, reachable: bool) -> None:
        """Update `reachable`, notifying watchers only if the value changes."""
        if reachable is not self.reachable.value:
            self.reachable.set(reachable)
