"""An auxiliary loop of a node is restarted and reported, and only a critical one ends its component."""

import asyncio
from pathlib import Path
from random import Random

import pytest

import node_agent
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.loop_supervisor import HEALTHY_UPTIME, Auxiliary, Critical, Supervisor
from shoal_common.api.errors import Unavailable
from shoal_common.api.reports import NODE_LOOP_FAILURE
from testkit.assertions import mentions

NESTED_LOOPS = {
    "engine_setup/containerd.py": 2,
    "host_tools/purge/managed_engine.py": 1,
    "membership/swarm_node.py": 1,
    "membership/wireguard.py": 2,
    "membership/worker_component.py": 1,
    "network_attachments/controller.py": 1,
}
"""Calls of `background` that run the engine, the manager, the mesh, or the parts of one supervised loop."""


async def fail() -> None:
    raise ValueError("a defect")


@pytest.mark.parametrize(
    "error", [AttributeError("x"), OSError("x"), Unavailable("x", code="no_leader"), None]
)
async def test_auxiliary_loop_is_restarted_and_reported_until_it_is_healthy(error) -> None:
    clock, reports, starts = ManualClock(), [], []
    supervisor = Supervisor(clock, Random(0), template=NODE_LOOP_FAILURE, on_change=reports.append)

    async def run() -> None:
        starts.append(clock.monotonic())
        if len(starts) > 1:
            await asyncio.Event().wait()
        if error:
            raise error

    async with supervisor.start(Auxiliary(run, "meter", "nothing is measured")):
        await clock.advance(5)
        assert starts[1] > starts[0]
        [[message]] = reports
        assert mentions(message, "meter", "nothing is measured")
        await clock.advance(HEALTHY_UPTIME)
        assert reports[1:] == [()]


async def test_critical_loop_ends_its_block() -> None:
    with pytest.raises(ExceptionGroup):
        async with Supervisor(ManualClock(), Random(0)).start(Critical(fail)):
            await asyncio.Event().wait()


async def test_failure_to_report_does_not_end_the_block() -> None:
    clock = ManualClock()
    supervisor = Supervisor(clock, Random(0), on_change=lambda _: 1 / 0)
    async with supervisor.start(Auxiliary(fail, "inventory", "nothing is reported")):
        await clock.advance(5)
        assert list(supervisor.failing_loops) == ["inventory"]
    assert not supervisor.failing_loops


async def test_loop_that_fails_while_it_stops_is_not_restarted() -> None:
    clock, starts = ManualClock(), []

    async def run() -> None:
        starts.append(clock.monotonic())
        try:
            await asyncio.Event().wait()
        finally:
            await fail()

    async with Supervisor(clock, Random(0)).start(Auxiliary(run, "meter", "nothing is measured")):
        await clock.advance(1)
    await clock.advance(5)
    assert len(starts) == 1


def test_daemon_starts_no_unclassified_loop() -> None:
    root = Path(node_agent.__file__).parent
    calls = {
        str(path.relative_to(root)): path.read_text().count(" background(") for path in root.rglob("*.py")
    }
    assert {name: count for name, count in calls.items() if count} == NESTED_LOOPS, "use Supervisor.start"
