"""A sidecar starts after its main task, shares its namespaces, and stops with it."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.assignment import AssignedTask
from shoal_common.api.services.exit_reasons import MAIN_TASK_EXITED
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import ContainerSpec
from shoal_common.api.states import TaskState
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.interfaces import ContainerPlan, EngineNetwork, SandboxPlan
from worker.tasks.sidecars import MainState, MainTask, with_shared_namespaces

MAIN = assigned("vpn")


def companion(**more: object) -> AssignedTask:
    return replace(assigned("fetch"), main_task_id="vpn", shared_namespaces=("network",), **more)


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path)


def runs(stage: Stage, task_id: str) -> bool:
    container = stage.engine.container_of(task_id)
    return container is not None and container.running


async def test_sidecar_waits_for_its_main_task_to_start(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(companion(), replace(MAIN, desired_state=TaskState.READY))
        assert stage.engine.container_of("fetch") is None
        await daemon.complete(companion(), MAIN)
        assert runs(stage, "vpn")
        assert runs(stage, "fetch")


async def test_sidecar_fails_when_its_main_task_exits(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(MAIN, companion())
        main = stage.engine.container_of("vpn")
        assert main is not None
        stage.engine.exit(main.id, 1)
        await stage.clock.advance(10)
        assert not runs(stage, "fetch")
        assert (stage.last("fetch").state, stage.last("fetch").err) == (TaskState.FAILED, MAIN_TASK_EXITED)


async def test_sidecar_does_not_start_after_its_main_task_has_exited(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(MAIN, companion(desired_state=TaskState.READY))
        main = stage.engine.container_of("vpn")
        assert main is not None
        stage.engine.exit(main.id, 1)
        await stage.clock.advance(10)
        await daemon.complete(MAIN, companion())
        assert not runs(stage, "fetch")


async def test_sidecar_container_is_not_created_without_its_main_task(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(companion())
        await stage.clock.advance(60)
        assert stage.engine.container_of("fetch") is None


async def test_sidecar_keeps_running_across_a_daemon_restart(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(MAIN, companion())
    async with stage.daemon() as daemon:
        await stage.clock.advance(5)
        assert runs(stage, "fetch")
        await daemon.complete(MAIN, companion())
        assert runs(stage, "fetch")
        assert stage.last("fetch").state is TaskState.RUNNING


def test_sidecar_joins_only_the_shared_namespaces() -> None:
    own = SandboxPlan(networks=(EngineNetwork(name="none"),))
    plan = ContainerPlan(name="fetch.1", labels={}, spec=ContainerSpec(image="app"), sandbox=own)
    binds = (("/run/vpn/resolv.conf", "/etc/resolv.conf"),)
    main = MainTask(state=MainState.RUNNING, container_id="c7", sandbox=SandboxPlan(binds=binds))
    in_network = with_shared_namespaces(plan, main, ("network",))
    assert in_network.sandbox == SandboxPlan(networks=(EngineNetwork(name="container:c7"),), binds=binds)
    assert in_network.run is None
    beside_processes = with_shared_namespaces(plan, main, ("pid", "ipc"))
    assert beside_processes.sandbox == own
    assert beside_processes.run == RunOptions(pid="container:c7", ipc="container:c7")


def test_debugger_of_a_sidecar_joins_the_network_of_its_main_task() -> None:
    """On containerd, only the container that created a network namespace has a name for it."""
    plan = ContainerPlan(name="debug.1", labels={}, spec=ContainerSpec(image="app"), sandbox=SandboxPlan())
    sidecar = MainTask(state=MainState.RUNNING, container_id="side", network_owner_id="main")
    joined = with_shared_namespaces(plan, sidecar, ("network", "pid"))
    assert joined.sandbox.networks == (EngineNetwork(name="container:main"),)
    assert joined.run == RunOptions(pid="container:side")
