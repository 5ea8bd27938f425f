"""Resyncs each controller at every quiet moment, to find a missed wakeup before a later change hides it.

The product reports what a resync finds, and `tests.sim.world` then fails the run.
"""

from manager.loops.leader_loop import LeaderLoop

QUIET = 0.1
"""Seconds without a change to the controller's tables."""


class ResyncingLoop(LeaderLoop):
    _checked_version = 0

    async def _wait_for_work(self):
        periodic, version = self._next_resync, self._store.snapshot.version
        if version != self._checked_version:
            self._next_resync = min(periodic, self._clock.monotonic() + QUIET)
        await super()._wait_for_work()
        if self._clock.monotonic() >= self._next_resync:
            self._checked_version = version
        else:
            self._next_resync = periodic
