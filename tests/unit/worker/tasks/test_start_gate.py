"""A container with the start-on-attach label starts only when its client releases it."""

import asyncio
from pathlib import Path

from msgspec.structs import replace

from shoal_common.api.services.start_on_attach import START_ON_ATTACH
from shoal_common.api.states import TaskState
from tests.unit.worker.tasks.test_fencing import Host
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.tasks.start_gate import ATTACH_TIMEOUT, ATTACH_TIMEOUT_ERROR


def held(**fields):
    task = replace(assigned("run"), **fields)
    container = replace(task.spec.container, labels={START_ON_ATTACH: "true"})
    return replace(task, spec=replace(task.spec, container_spec=container))


async def test_the_container_starts_after_its_release(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    async with stage.daemon() as daemon:
        await daemon.complete(held())
        assert stage.last("run").state is TaskState.STARTING
        release = asyncio.ensure_future(
            daemon.worker._context.start_gate.release(stage.last("run").container.container_id)
        )
        await stage.clock.advance(1)
        assert await release == ""
        assert stage.last("run").state is TaskState.RUNNING


async def test_the_task_fails_without_a_client(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    async with stage.daemon() as daemon:
        await daemon.complete(held(), settle=ATTACH_TIMEOUT + 1)
        assert (stage.last("run").state, stage.last("run").err) == (TaskState.FAILED, ATTACH_TIMEOUT_ERROR)
        assert "running" not in stage.states("run")


async def test_a_held_task_can_be_stopped(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    async with stage.daemon() as daemon:
        await daemon.complete(held())
        await daemon.complete(held(desired_state=TaskState.SHUTDOWN))
        assert stage.last("run").state is TaskState.SHUTDOWN
        assert not daemon.worker._context.start_gate.is_holding(stage.last("run").container.container_id)


async def test_a_release_waits_for_the_lease_of_a_task_that_stops_on_disconnect(tmp_path: Path) -> None:
    host = Host(tmp_path)
    async with host.start() as daemon:
        await daemon.complete(settle=20)
        host.is_connected = False
        await daemon.step(held(on_disconnect="stop"), settle=1)
        container_id = host.engine.container_of("run").id
        release = asyncio.ensure_future(daemon.worker._context.start_gate.release(container_id))
        await host.clock.advance(1)
        assert not host.runs("run")
        host.is_connected = True
        await host.clock.advance(3)
        assert await release == ""
        assert host.runs("run")
