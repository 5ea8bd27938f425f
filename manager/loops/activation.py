"""Holds back the controllers that act on the outside world until a restored cluster is activated."""

from manager.store.store import Store
from shoal_common.aio.loop_supervisor import Loop
from shoal_common.aio.stall_detector import StallDetector


class AfterActivation:
    """Runs a loop once the cluster is active. An active cluster never becomes inactive."""

    def __init__(self, loop: Loop, store: Store) -> None:
        self._loop, self._store = loop, store

    @property
    def stall_detector(self) -> StallDetector:
        return self._loop.stall_detector

    async def run(self) -> None:
        await self._store.latest.wait_until(lambda snapshot: not snapshot.is_inactive)
        await self._loop.run()
