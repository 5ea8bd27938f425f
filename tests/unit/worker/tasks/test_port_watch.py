"""A task without a probe is ready only once it listens on its required ports."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.api.extensions import Readiness
from cluster.api.specs import PortConfig
from cluster.api.states import TaskState
from testkit.assertions import mentions
from testkit.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.tasks.port_watch import LISTEN_TIMEOUT

PUBLISHED = assigned(connected=True, listens=(80, 443))
ROUTED = replace(PUBLISHED, required_ports=(80,))


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path)


@pytest.mark.parametrize("health", ["", "healthy"])
async def test_required_port_is_awaited_without_timeout(stage: Stage, health: str) -> None:
    stage.engine.behave = lambda _: ContainerBehavior(has_health=bool(health))
    async with stage.daemon() as daemon:
        daemon.sandbox.ports["t1"] = frozenset({443})
        await daemon.complete(ROUTED)
        stage.engine.health(stage.engine.container_of("t1").id, health)
        await stage.clock.advance(4 * LISTEN_TIMEOUT)
        status = stage.last("t1")
        assert (status.state, status.ready, status.open_ports) == (TaskState.RUNNING, False, ())
        assert mentions(status.err, 80, "refused")

        daemon.sandbox.ports["t1"] = frozenset({80})
        await stage.clock.advance(1.1)
        status = stage.last("t1")
        assert (status.ready, status.err, status.open_ports) == (True, "", (80,))


@pytest.mark.parametrize("readiness", [None, Readiness(test=("TCP", "80"))])
@pytest.mark.parametrize("is_accepted", [True, False])
async def test_route_needs_a_process_that_accepts(
    stage: Stage, readiness: Readiness | None, is_accepted: bool
) -> None:
    async with stage.daemon() as daemon:
        daemon.sandbox.ports["t1"] = frozenset({80})
        daemon.sandbox.answers[80] = b""
        daemon.sandbox.unaccepted_ports = set() if is_accepted else {80}
        await daemon.complete(replace(ROUTED, route_ports=(80,), readiness=readiness))
        await stage.clock.advance(2 * LISTEN_TIMEOUT)
        assert (stage.last("t1").ready, not stage.last("t1").err) == (is_accepted, is_accepted)


async def test_task_with_only_unused_ports_becomes_ready_and_is_reported(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        daemon.sandbox.ports["t1"] = frozenset()
        await daemon.complete(PUBLISHED)
        await stage.clock.advance(LISTEN_TIMEOUT + 1)
        assert stage.last("t1").ready
        assert stage.last("t1").port_mismatch.all_closed


async def test_host_port_is_recorded_once_it_opens(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        daemon.sandbox.ports["t1"] = frozenset()
        await daemon.complete(replace(assigned(), host_ports=(PortConfig(target_port=80),)))
        assert stage.last("t1").ready
        daemon.sandbox.ports["t1"] = frozenset({80, 9000})
        await stage.clock.advance(5)
        assert stage.last("t1").open_ports == (80,)


@pytest.mark.parametrize("was_ready", [True, False])
async def test_daemon_restart_preserves_readiness(stage: Stage, was_ready: bool) -> None:
    for task in (PUBLISHED if was_ready else ROUTED, ROUTED):
        async with stage.daemon() as daemon:
            daemon.sandbox.ports["t1"] = frozenset()
            await daemon.complete(task)
            await stage.clock.advance(2 * LISTEN_TIMEOUT)
            assert stage.last("t1").ready is was_ready
