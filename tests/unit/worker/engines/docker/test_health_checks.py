"""A container with a health check is checked at its interval until it ends, where no timer of systemd does
that.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.health_checks import PodmanHealthChecker
from worker.engines.docker.responses import EngineDown, EngineResponse

SECOND = 1_000_000_000


class Asked(EngineClient):
    """Notes who was asked about, and answers what a test wants."""

    def __init__(self) -> None:
        super().__init__(parse_engine_address("unix:///nowhere"))
        self.paths: list[str] = []
        self.status = 200

    async def request(self, method: str, path: str, **_: object) -> EngineResponse:  # type: ignore[override]
        self.paths.append(path)
        if not self.status:
            raise EngineDown("here", "gone")
        return EngineResponse(status=self.status, headers=None, body=b"")  # type: ignore[arg-type]


def shown(health: str = "starting", *, running: bool = True) -> dict[str, object]:
    state = {"Running": running, "Health": {"Status": health}}
    return {"Id": "c1", "State": state, "Config": {"Healthcheck": {"Interval": 5 * SECOND}}}


@asynccontextmanager
async def checking(link: Asked, clock: ManualClock) -> AsyncIterator[PodmanHealthChecker]:
    checks = PodmanHealthChecker(link, clock)
    async with background(checks.run):
        await asyncio.sleep(0)
        yield checks


async def test_it_is_checked_at_its_interval_until_it_has_ended_and_again_after_a_start() -> None:
    link, clock = Asked(), ManualClock()
    async with checking(link, clock) as checks:
        for _ in range(2):
            checks.monitor(shown())  # each look at it comes by here
        await clock.advance(4.9)
        assert not link.paths
        await clock.advance(0.1)
        assert link.paths == ["/v4.0.0/libpod/containers/c1/healthcheck"]
        link.status = 0  # the engine is away: the container may well run on
        await clock.advance(5)
        link.status = 409
        await clock.advance(5)
        assert len(link.paths) == 3
        await clock.advance(5)
        assert len(link.paths) == 3
        checks.monitor(shown())
        await clock.advance(5)
        assert len(link.paths) == 4


async def test_what_does_not_run_or_has_no_check_is_left_alone() -> None:
    link, clock = Asked(), ManualClock()
    async with checking(link, clock) as checks:
        checks.monitor(shown(running=False))
        checks.monitor(shown(""))
        await clock.advance(60)
    assert not link.paths
