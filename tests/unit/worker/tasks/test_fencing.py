"""A node never reports a fence timeout that it does not enforce, whatever hangs."""

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from node_agent.fencing.process import find_expired
from shoal_common.aio.supervise import background
from shoal_common.api.services.exit_reasons import NODE_DISCONNECTED
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import SECOND
from shoal_common.api.states import TaskState
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Daemon, Stage
from worker.tasks.fencing import Leases
from worker.tasks.lifecycle import stop_grace_period

KEEPS = assigned("t1")
STOPS = replace(KEEPS, on_disconnect="stop")
TIMEOUT = 15 * SECOND + STOPS.drain_timeout + stop_grace_period(STOPS)


class Host(Stage):
    """A node with a watchdog that outlives its daemons, and a leader that can be cut off."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.watchdog = self
        self.leases: Leases | None = None
        self.is_connected = True
        self.is_broken = False

    def read(self) -> Leases | None:
        return self.leases

    def enforce(self, leases: Leases) -> bool:
        if self.is_broken:
            raise OSError("no space left")
        self.leases = leases
        return True

    async def watch(self) -> None:
        while True:
            for container_id in find_expired(*(self.leases or (0, {})), self.clock.monotonic()):
                if any(each.id == container_id and each.running for each in self.engine.containers()):
                    self.engine.exit(container_id, 137)
            await self.clock.sleep(0.5)

    @asynccontextmanager
    async def start(self):
        daemon = Daemon(self)

        async def confirm() -> None:
            while True:
                async for message in daemon.reporter.messages():
                    if not self.is_connected:
                        break
                    self.told += [(each.task_id, each.status) for each in message.statuses]
                    daemon.reporter.acknowledge(message.sequence)
                await self.clock.sleep(1)

        # The session stays open, as it does until a keepalive fails: only the lease stops the task.
        daemon.worker.set_connected(leader=True)
        async with background(daemon.worker.run, confirm):
            await self.clock.advance(0.01)
            yield daemon

    def runs(self, task_id: str = "t1") -> bool:
        container = self.engine.container_of(task_id)
        return container is not None and container.running


@pytest.fixture
async def host(tmp_path: Path):
    host = Host(tmp_path)
    watching = asyncio.create_task(host.watch())
    yield host
    watching.cancel()


async def test_a_task_is_killed_within_its_reported_timeout_although_the_engine_hangs(host: Host) -> None:
    async with host.start() as daemon:
        await daemon.complete(STOPS, assigned("t2", slot=2), settle=2 * TIMEOUT / SECOND)
        assert host.runs()
        assert (host.last("t1").fence_timeout, host.last("t2").fence_timeout) == (TIMEOUT, 0)
        host.engine.hold()
        host.is_connected = False
        await host.clock.advance(TIMEOUT / SECOND + 0.5)
        assert (host.runs(), host.runs("t2")) == (False, True)
        host.engine.go_on()
        host.is_connected = True
        await host.clock.advance(3)
        assert (host.last("t1").state, host.last("t1").err) == (TaskState.FAILED, NODE_DISCONNECTED)
        assert host.leases.timeouts == {}


async def test_a_daemon_that_keeps_crashing_does_not_renew_the_lease(host: Host) -> None:
    async with host.start() as daemon:
        await daemon.complete(STOPS)
    host.is_connected = False
    for _ in range(TIMEOUT // (5 * SECOND) + 1):
        async with host.start():
            await host.clock.advance(5)
    assert not host.runs()


@pytest.mark.parametrize("looser", [KEEPS, replace(STOPS, drain_timeout=600 * SECOND)])
@pytest.mark.parametrize("is_confirmed", [True, False])
async def test_lease_is_relaxed_only_after_the_leader_acknowledges_the_new_timeout(
    host: Host, looser, is_confirmed
) -> None:
    async with host.start() as daemon:
        await daemon.complete(STOPS)
        host.is_connected = is_confirmed
        await daemon.step(looser, settle=3)
        assert (host.last("t1").fence_timeout != TIMEOUT) is is_confirmed
    host.is_connected = False
    async with host.start():
        await host.clock.advance(TIMEOUT / SECOND)
    assert host.runs() is is_confirmed


async def test_a_running_task_gets_a_lease_when_its_service_gets_the_option(host: Host) -> None:
    async with host.start() as daemon:
        await daemon.complete(KEEPS, settle=100)
        assert host.leases is None
        await daemon.step(replace(STOPS, pre_stop=(Hook(args=("flush",)),)), settle=3)
        assert host.runs()
        assert host.last("t1").fence_timeout == TIMEOUT + stop_grace_period(STOPS)


async def test_a_sidecar_inherits_the_lease_of_its_main_task(host: Host) -> None:
    async with host.start() as daemon:
        await daemon.complete(STOPS, replace(assigned("t2", slot=2), main_task_id="t1"), settle=3)
        assert host.last("t2").fence_timeout == TIMEOUT


async def test_a_task_does_not_start_without_a_lease(host: Host) -> None:
    async with host.start() as daemon:
        await daemon.complete(settle=20)
        host.is_connected = False
        await daemon.step(STOPS, settle=3)
        assert not host.runs()
        host.is_connected = True
        await host.clock.advance(3)
        assert host.runs()

        host.is_broken = True
        await daemon.step(replace(assigned("t2", slot=2), on_disconnect="stop"), settle=2)
        assert host.last("t2").state is TaskState.FAILED
        assert "no space left" in host.last("t2").err
        assert host.last("t1").fence_timeout == 0


@pytest.mark.parametrize("comes_back", [True, False])
async def test_an_announced_restart_extends_the_lease_until_the_next_start(host: Host, comes_back) -> None:
    async with host.start() as daemon:
        await daemon.complete(STOPS)
        daemon.worker.fencing.extend(until=host.clock.monotonic() + 60)
    host.is_connected = False
    if comes_back:  # The leader may have seen its greeting, and no longer waits for it.
        async with host.start():
            await host.clock.advance(1)
    await host.clock.advance(TIMEOUT / SECOND + 1)
    assert host.runs() is not comes_back
    await host.clock.advance(60)
    assert not host.runs()
