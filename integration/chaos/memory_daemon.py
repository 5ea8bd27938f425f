"""Runs a measured `shoald` whose containers, images and networks exist only in memory, for `bench.resources.leaks`.

Everything else is real, including the kernel datapath. An idle engine serves the remaining engine requests,
such as volume lists. A container's arguments select its behavior: `fail` exits at once, `crash` exits after
`CRASH_AFTER` seconds, and `log` prints a line.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Any

from msgspec.structs import replace

from integration.chaos import measured_daemon
from manager.raft.core import state
from node_agent.config import Config
from node_agent.engine_setup import factory
from node_agent.engine_setup.components import EngineComponents
from node_agent.engine_setup.factory import open_engine_components
from shoal_common.aio.clock import Clock
from testkit.fakes.memory_engine import ContainerBehavior, MemoryEngine
from testkit.fakes.memory_images import MemoryImageStore
from testkit.fakes.memory_networks import MemoryNetworks
from worker.interfaces import ContainerPlan, LocalImage, Process

IMAGE = "localhost/app:1"
CRASH_AFTER = 12.0
"""Long enough to avoid the backoff of a crash loop."""
_PID_LIMIT = 1 << 22
_LOG_LINE = Random(0).randbytes(128 * 1024)
"""Large and incompressible, so that the retained logs soon reach their size limit."""


def _choose_behavior(plan: ContainerPlan) -> ContainerBehavior:
    arguments = plan.spec.args
    return ContainerBehavior(
        exits_with=1 if "fail" in arguments else None, says=(_LOG_LINE,) if "log" in arguments else ()
    )


class _Engine(MemoryEngine):
    """Keeps no record of past calls, which would look like a leak."""

    def __init__(self, clock: Clock, networks: MemoryNetworks) -> None:
        super().__init__(clock, images=[IMAGE], behave=_choose_behavior)
        self._networks = networks
        # The data plane enters the namespace of a container's PID, so no real process may have that PID.
        self._count = _PID_LIMIT
        self._exits: dict[int, asyncio.Event] = {}

    async def start(self, container_id: str) -> None:
        await super().start(container_id)
        for history in (self.calls, self.inspected, self._networks.connected):
            history.clear()
        if pid := self._get(container_id).state.pid:
            self._exits[pid] = asyncio.Event()
        if "crash" in self.plan_of(container_id).spec.args:
            asyncio.get_running_loop().call_later(CRASH_AFTER, self._crash, container_id, pid)

    def _crash(self, container_id: str, pid: int) -> None:
        if pid in self._exits:
            self.exit(container_id, 1)

    def exit(self, container_id: str, code: int, *, oom: bool = False) -> None:
        if exited := self._exits.pop(self._get(container_id).state.pid, None):
            exited.set()
        super().exit(container_id, code, oom=oom)

    async def wait_exit(self, process: Process) -> None:
        """Unlike the base class, wake only for this process."""
        if exited := self._exits.get(process.pid):
            await exited.wait()


@asynccontextmanager
async def _open_components(config: Config, **options: Any) -> AsyncIterator[EngineComponents]:
    image, networks = LocalImage(id=f"sha256:{'1' * 64}", layers=(f"sha256:{'2' * 64}",)), MemoryNetworks()
    async with open_engine_components(config, **options) as real:
        yield replace(
            real,
            engine=_Engine(options["clock"], networks),
            images=MemoryImageStore(image, names={IMAGE: image.id}),
            networks=networks,
        )


class _SlowElections(state.Settings, frozen=True, kw_only=True, gc=False):
    """The workload saturates the machine, and an election would free what the leader has accumulated."""

    election_ticks: int = 200


def main() -> None:
    vars(state).update(Settings=_SlowElections)
    vars(factory).update(open_engine_components=_open_components)
    measured_daemon.main()


if __name__ == "__main__":
    main()
