"""Runs URL checks when a client asks for them, and remembers their results.

Nothing is replicated, so a result cannot influence a controller, and an idle cluster sends no requests. A
check outlives the request that started it, so that a slow result is there for the next one.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

from manager.web.certificates.preflight import PROBE_TIMEOUT
from manager.web.url_checks.targets import Target
from manager.web.url_checks.verdict import UrlState, Verdict, judge_without_visit
from shoal_common.aio.clock import Clock

log = logging.getLogger(__name__)
CheckUrl = Callable[[Target], Awaitable[Verdict]]

MAX_RUNNING, MAX_RESULTS = 16, 4096
SUCCESS_LIFETIME, OTHER_LIFETIME = 30.0, 2.0
"""Seconds for which a result is returned without a new check."""
MAX_AGE = 600.0
"""Seconds for which a result stands in for a check that has not finished."""
CONFIRMATION_DELAY = 0.5
"""Seconds before a new failure is checked again, because a node may just be applying a change."""
UNFINISHED = Verdict(UrlState.UNVERIFIED, "the check has not finished yet")


class _Result(NamedTuple):
    verdict: Verdict = UNFINISHED
    at: float = -inf
    is_slow: bool = False
    """True if the check timed out without a finding. Waiting for the next one would delay every command."""


class UrlChecker:
    def __init__(self, clock: Clock, check: CheckUrl | None = None) -> None:
        """Without `check`, there are no results."""
        self._clock, self._check = clock, check
        self._results: dict[Target, _Result] = {}
        self._running: dict[Target, tuple[float, asyncio.Event]] = {}
        self._queue = asyncio.Queue[Target]()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(self._refresh(await self._queue.get()))

    async def fetch_verdicts(self, targets: Sequence[Target], patience: float) -> dict[Target, Verdict]:
        """Start the checks that are due, oldest first, and give each `patience` seconds from its start."""
        if self._check is None:
            return {}
        for target in sorted(filter(self._is_due, targets), key=lambda target: self._get(target).at):
            if target not in self._running and len(self._running) < MAX_RUNNING:
                self._running[target] = self._clock.monotonic(), asyncio.Event()
                self._queue.put_nowait(target)
        awaited = [
            self._running[key] for key in targets if key in self._running and not self._get(key).is_slow
        ]
        for started_at, done in awaited:
            with suppress(TimeoutError):
                async with self._clock.timeout(max(0, started_at + patience - self._clock.monotonic())):
                    await done.wait()
        return {target: judge_without_visit(target) or self._get_verdict(target) for target in targets}

    def _get(self, target: Target) -> _Result:
        return self._results.get(target, _Result())

    def _is_due(self, target: Target) -> bool:
        verdict, at, _ = self._get(target)
        lifetime = SUCCESS_LIFETIME if verdict.state is UrlState.REACHABLE else OTHER_LIFETIME
        return judge_without_visit(target) is None and self._clock.monotonic() - at >= lifetime

    def _get_verdict(self, target: Target) -> Verdict:
        verdict, at, is_slow = self._get(target)
        return verdict if is_slow or self._clock.monotonic() - at < MAX_AGE else UNFINISHED

    async def _refresh(self, target: Target) -> None:
        assert self._check is not None
        try:
            verdict = await self._check(target)
            if verdict.state is UrlState.FAILING and verdict != self._get(target).verdict:
                await self._clock.sleep(CONFIRMATION_DELAY)
                verdict = await self._check(target)
        except Exception:
            log.exception("cannot check %s", target.url)
            verdict = Verdict(UrlState.UNVERIFIED, "the check failed with an internal error")
        now, (started_at, done) = self._clock.monotonic(), self._running.pop(target)
        is_inconclusive = verdict.state in (UrlState.UNVERIFIED, UrlState.WAITING)
        self._results.pop(target, None)
        self._results[target] = _Result(verdict, now, is_inconclusive and now - started_at >= PROBE_TIMEOUT)
        if len(self._results) > MAX_RESULTS:
            del self._results[next(iter(self._results))]
        done.set()
