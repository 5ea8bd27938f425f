"""Ends the pause after a rejection when the self-check sees something that the CA has not rejected yet.

The observations are kept in memory. A new leader takes its first one as rejected, so it never retries early
without having seen a change itself.
"""

import asyncio
import logging
from collections.abc import Collection, Hashable
from contextlib import suppress

from manager.store.proposer import Proposer
from manager.store.store import Store
from manager.web.certificates.challenges import get_account_thumbprint
from manager.web.certificates.plan import BACKOFF_SCHEDULES, get_pause, with_early_retry
from manager.web.certificates.preflight import PreflightCheck, ValidationBlocked
from shoal_common.aio.clock import Clock
from shoal_common.api.changes import Put
from shoal_common.api.errors import ShoalError
from shoal_common.api.ingress.certificates import AcmeFailureKind

log = logging.getLogger(__name__)

CHECK_INTERVAL, IDLE_CHECK_INTERVAL = 30.0, 600.0
"""Seconds between self-checks, and between those of a name that has been rejected for more than a day."""


class PauseWatcher:
    def __init__(self, store: Store, proposer: Proposer, clock: Clock, preflight: PreflightCheck) -> None:
        self._store, self._proposer, self._clock, self._preflight = store, proposer, clock, preflight
        self._names: Collection[str] = ()
        self._watched: set[str] = set()
        self._tried: dict[str, set[Hashable]] = {}
        """By name, what the self-check saw before each order since the last certificate."""

    def record_order(self, name: str, observation: Hashable) -> None:
        self._tried.setdefault(name, set()).add(observation)

    def forget(self, name: str) -> None:
        self._tried.pop(name, None)

    def watch(self, names: Collection[str], group: asyncio.TaskGroup) -> None:
        """Watch those of the managed names that are paused. The self-check doesn't apply to a wildcard."""
        self._names = names
        self._tried = {name: tried for name, tried in self._tried.items() if name in names}
        snapshot, at = self._store.snapshot, self._clock.wall()
        for name in names:
            if name not in self._watched and not name.startswith("*.") and get_pause(snapshot, name, at):
                self._watched.add(name)
                group.create_task(self._watch(name), name=f"pause of {name}")

    async def _watch(self, name: str) -> None:
        try:
            while name in self._names and (
                attempt := get_pause(self._store.snapshot, name, self._clock.wall())
            ):
                try:
                    await self._check(name)
                except Exception:
                    log.exception("cannot check whether %s has changed", name)
                is_idle = attempt.rejections > len(BACKOFF_SCHEDULES[AcmeFailureKind.REFUSED])
                await self._clock.sleep(IDLE_CHECK_INTERVAL if is_idle else CHECK_INTERVAL)
        finally:
            self._watched.discard(name)

    async def _check(self, name: str) -> None:
        snapshot = self._store.snapshot
        try:
            observation = await self._preflight(snapshot, name, get_account_thumbprint(snapshot))
        except ValidationBlocked:
            self._tried.setdefault(name, set())
            return
        tried = self._tried.setdefault(name, {observation})
        if observation in tried:
            return
        certificate = snapshot.certificates[name]
        with suppress(ShoalError):  # the next check tries again
            early = with_early_retry(certificate, self._clock.wall())
            await self._proposer.propose([Put(object=early, base=certificate.version)])
            tried.add(observation)
