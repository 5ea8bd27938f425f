"""Conformance tests for the engine interface, run against both the simulated engine and the real ones.

An `EngineRig` provides the engine and builds container specs for a given behavior.
"""

import asyncio
import re
from contextlib import aclosing
from pathlib import Path
from typing import Protocol

import pytest
from msgspec.structs import replace

from shoal_common.api.assignment import LogRange
from shoal_common.api.specs import ContainerSpec, DriverConfig, Mount, VolumeOptions
from testkit.fakes.memory_engine import ContainerBehavior
from testkit.waits import WAIT_TIMEOUT
from worker.engines.cgroups import find_cgroup_dir, list_cgroup_pids
from worker.interfaces import (
    CLUSTER_LABEL,
    SUBSCRIBED_EVENT,
    TASK_LABEL,
    ContainerPlan,
    ContainerState,
    Engine,
    EngineError,
    EngineEvent,
    LogLine,
    NoSuchImage,
    RemovedExternally,
)

EXECUTABLE_NOT_FOUND = "executable file .*not found"
"""Matches the errors of both runc and crun, which includes the executable's name."""
LABELS = {CLUSTER_LABEL: "contract"}
OUT_OF_MEMORY = "sleep 1; dd if=/dev/zero of=/dev/null bs=64M count=1; sleep 1; exit 137"
"""Shell script that exceeds the container's memory limit.

It sleeps before and after: an engine starts watching for OOM events shortly after the container starts, and
receives the exit and OOM events from different sources. On a loaded machine, an immediate exit would not be
reported as an OOM kill.
"""


class EngineRig(Protocol):
    engine: Engine
    image: str

    def spec_for(self, behaviour: ContainerBehavior) -> ContainerSpec:
        """Return a container spec with the given behavior."""
        ...

    async def restart_from_outside(self, container_id: str) -> None: ...

    def suspend(self) -> None:
        """Suspend the engine to simulate a hang."""
        ...

    def resume(self) -> None: ...

    def kill(self, container: ContainerState) -> None:
        """Kill the container's process, regardless of the engine's state."""
        ...


def shell_container_spec(behaviour: ContainerBehavior, image: str) -> ContainerSpec:
    """Return a container spec that implements the behavior as a shell script."""
    if behaviour.start_error:
        return ContainerSpec(image=image, args=("nosuch",))
    script = "trap '' TERM; " if behaviour.ignores_term else "trap 'exit 143' TERM; "
    script += "".join(f"echo {line.decode().strip()}; " for line in behaviour.says)
    script += (
        "while :; do sleep 0.1; done" if behaviour.exits_with is None else f"exit {behaviour.exits_with}"
    )
    return ContainerSpec(image=image, args=("sh", "-c", script))


def plan(
    rig: EngineRig, task_id: str, behaviour: ContainerBehavior | None = None, *, name: str = ""
) -> ContainerPlan:
    spec = rig.spec_for(behaviour or ContainerBehavior())
    return ContainerPlan(name=name or f"web.1.{task_id}", labels={**LABELS, TASK_LABEL: task_id}, spec=spec)


async def start_container(rig: EngineRig, task_id: str, behaviour: ContainerBehavior | None = None) -> str:
    container_id = await rig.engine.create(plan(rig, task_id, behaviour))
    await rig.engine.start(container_id)
    return container_id


async def state_of(rig: EngineRig, container_id: str) -> ContainerState:
    state = await rig.engine.inspect(container_id)
    assert state is not None
    return state


async def assert_canceled_exec_leaves_no_processes(engine: Engine, image: str) -> None:
    """Assert that canceling an exec kills its whole process tree and leaves no zombies.

    Like most applications, the container's PID 1 does not reap orphans.
    """
    spec = ContainerSpec(image=image, args=("sleep", "100000"))
    container_id = await engine.create(
        ContainerPlan(name="web.1.h1", labels={**LABELS, TASK_LABEL: "h1"}, spec=spec)
    )
    await engine.start(container_id)
    state = await engine.inspect(container_id)
    assert state is not None
    cgroup = find_cgroup_dir(state.pid, state.id)
    assert cgroup is not None
    assert list_cgroup_pids(cgroup) == [state.pid]
    for script in (
        "sleep 3333; true",
        "sleep 3333 | sleep 3334; true",
        "sleep 3333 & sleep 3334; true",
        "while ! test -f /no; do sleep 1; done",
    ):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await engine.exec(container_id, ("sh", "-c", script))
        assert [
            (pid, Path(f"/proc/{pid}/cmdline").read_bytes())
            for pid in list_cgroup_pids(cgroup)
            if pid != state.pid
        ] == [], script
    assert (await engine.exec(container_id, ("sh", "-c", "echo fit"))).output == "fit"
    await engine.remove(container_id)


async def wait_down(rig: EngineRig, container_id: str) -> ContainerState:
    """Wait for the container to exit and return its state.

    Each event only triggers an inspect. The first event is LISTENING, so no state change is missed.
    """
    async with asyncio.timeout(WAIT_TIMEOUT), aclosing(rig.engine.events()) as events:
        async for _ in events:
            if not (state := await state_of(rig, container_id)).running:
                return state
    raise AssertionError("unreachable: events have no end")


async def read_logs(
    rig: EngineRig, container_id: str, *, tail: int = -1, since: int = 0, follow: bool = False
) -> list[LogLine]:
    log = rig.engine.logs(container_id, LogRange(follow=follow, tail=tail, since=since))
    return [line async for lines in log for line in lines]


class EngineConformance:
    """Engine conformance suite. Subclasses provide a `rig` fixture that cleans up all containers with LABELS."""

    async def test_info_describes_the_engine(self, rig: EngineRig) -> None:
        info = await rig.engine.info()
        assert (info.cpus > 0, info.memory_bytes > 0, info.architecture, info.in_swarm_mode) == (
            True,
            True,
            "x86_64",
            False,
        )
        assert info.id

    async def test_pull_of_local_image_needs_no_registry(self, rig: EngineRig) -> None:
        await rig.engine.pull(rig.image, registry_auth="")

    async def test_pull_of_missing_image_raises_no_such_image(self, rig: EngineRig) -> None:
        with pytest.raises(NoSuchImage, match=r"No such image: nosuch\.invalid/x:1"):
            await rig.engine.pull("nosuch.invalid/x:1", registry_auth="")

    async def test_a_container_is_created_started_stopped_and_removed(self, rig: EngineRig) -> None:
        container_id = await rig.engine.create(plan(rig, "t1"))
        created = await state_of(rig, container_id)
        assert (created.created_only, created.running, created.started_at, created.name) == (
            True,
            False,
            "",
            "web.1.t1",
        )
        await rig.engine.start(container_id)
        running = await state_of(rig, container_id)
        assert (running.running, running.created_only, running.pid > 0, running.started_at != "") == (
            True,
            False,
            True,
            True,
        )
        assert running.labels.items() >= LABELS.items()
        await rig.engine.stop(container_id, grace=5, signal="")
        exited = await state_of(rig, container_id)
        assert (exited.running, exited.created_only, exited.pid) == (False, False, 0)
        await rig.engine.remove(container_id)
        assert await rig.engine.inspect(container_id) is None

    async def test_volume_retains_its_original_options(self, rig: EngineRig) -> None:
        options = {"type": "none", "o": "bind", "device": "/"}
        for task_id, driver_options in (("t1", options), ("t2", {**options, "device": "/tmp"})):
            volume_options = VolumeOptions(driver_config=DriverConfig(options=driver_options))
            container_plan = plan(rig, task_id)
            mounts = (
                Mount(
                    type="volume",
                    source="promised",
                    target="/data",
                    read_only=True,
                    volume_options=volume_options,
                ),
            )
            await rig.engine.create(replace(container_plan, spec=replace(container_plan.spec, mounts=mounts)))
            assert await rig.engine.get_volume_options("promised") == options
        assert await rig.engine.get_volume_options("nobody-made-this") is None

    async def test_process_exit_is_detected_while_engine_hangs(self, rig: EngineRig) -> None:
        container_id = await start_container(rig, "t1")
        running = await state_of(rig, container_id)
        process = rig.engine.find_process(running)
        assert process is not None
        rig.suspend()
        try:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.2):
                    await rig.engine.wait_exit(process)
            rig.kill(running)
            async with asyncio.timeout(WAIT_TIMEOUT):
                await rig.engine.wait_exit(process)
        finally:
            rig.resume()
        assert (await wait_down(rig, container_id)).exit_code == 137
        async with asyncio.timeout(WAIT_TIMEOUT):
            await rig.engine.wait_exit(process)
        assert rig.engine.find_process(await state_of(rig, container_id)) is None

    async def test_start_of_removed_container_raises_distinct_error(self, rig: EngineRig) -> None:
        container_id = await rig.engine.create(plan(rig, "t1"))
        await rig.engine.remove(container_id)
        with pytest.raises(RemovedExternally):
            await rig.engine.start(container_id)

    async def test_running_container_can_be_removed(self, rig: EngineRig) -> None:
        container_id = await start_container(rig, "t1")
        await rig.engine.remove(container_id)
        assert await rig.engine.inspect(container_id) is None

    async def test_stop_and_remove_are_idempotent(self, rig: EngineRig) -> None:
        container_id = await start_container(rig, "t1", ContainerBehavior(exits_with=0))
        await wait_down(rig, container_id)
        await rig.engine.stop(container_id, grace=1, signal="")
        await rig.engine.remove(container_id)
        await rig.engine.stop(container_id, grace=1, signal="")
        await rig.engine.remove(container_id)

    async def test_container_ignoring_sigterm_is_killed_after_grace_period(self, rig: EngineRig) -> None:
        container_id = await start_container(rig, "t1", ContainerBehavior(ignores_term=True))
        await rig.engine.stop(container_id, grace=1, signal="")
        assert (await state_of(rig, container_id)).exit_code == 137

    async def test_exit_code_is_reported(self, rig: EngineRig) -> None:
        container_id = await start_container(rig, "t1", ContainerBehavior(exits_with=7))
        exited = await wait_down(rig, container_id)
        assert (exited.exit_code, exited.created_only, exited.oom_killed) == (7, False, False)

    async def test_failed_start_reports_error_and_stays_created(self, rig: EngineRig) -> None:
        container_id = await rig.engine.create(
            plan(rig, "t1", ContainerBehavior(start_error="executable file not found"))
        )
        with pytest.raises(EngineError, match=EXECUTABLE_NOT_FOUND):
            await rig.engine.start(container_id)
        state = await state_of(rig, container_id)
        assert (state.created_only, bool(re.search(EXECUTABLE_NOT_FOUND, state.error))) == (True, True)

    @pytest.mark.parametrize("code", [0, 3])
    async def test_exec_returns_exit_code_and_output(self, rig: EngineRig, code: int) -> None:
        container_id = await start_container(rig, "t1", ContainerBehavior(answers=code))
        result = await rig.engine.exec(container_id, ("sh", "-c", f"echo not yet; exit {code}"))
        assert (result.exit_code, result.output) == (code, "not yet")

    async def test_exec_runs_as_requested_user(self, rig: EngineRig) -> None:
        container_id = await start_container(rig, "t1", ContainerBehavior(prints="65534"))
        result = await rig.engine.exec(container_id, ("id", "-u"), user="65534")
        assert result.output == "65534"

    async def test_exec_fails_if_container_is_not_running(self, rig: EngineRig) -> None:
        container_id = await rig.engine.create(plan(rig, "t1"))
        with pytest.raises(EngineError):
            await rig.engine.exec(container_id, ("true",))

    async def test_containers_are_found_by_label_running_or_not(self, rig: EngineRig) -> None:
        await rig.engine.create(plan(rig, "t1"))
        await start_container(rig, "t2")
        found = {state.labels[TASK_LABEL]: state for state in await rig.engine.list(LABELS)}
        assert {task_id: (state.running, state.created_only) for task_id, state in found.items()} == {
            "t1": (False, True),
            "t2": (True, False),
        }
        assert [state.name for state in await rig.engine.list({**LABELS, TASK_LABEL: "t2"})] == ["web.1.t2"]
        assert list(await rig.engine.list({CLUSTER_LABEL: "another"})) == []

    async def test_a_leftover_of_the_same_task_is_replaced(self, rig: EngineRig) -> None:
        first = await rig.engine.create(plan(rig, "t1"))
        second = await rig.engine.create(plan(rig, "t1"))
        assert first != second
        assert await rig.engine.inspect(first) is None

    async def test_name_conflict_with_another_task_is_rejected(self, rig: EngineRig) -> None:
        first = await rig.engine.create(plan(rig, "t1"))
        with pytest.raises(EngineError, match="already in use"):
            await rig.engine.create(plan(rig, "t2", name="web.1.t1"))
        assert await rig.engine.inspect(first) is not None

    async def test_external_restart_is_detected(self, rig: EngineRig) -> None:
        container_id = await start_container(rig, "t1")
        before = await state_of(rig, container_id)
        await rig.restart_from_outside(container_id)
        after = await state_of(rig, container_id)
        assert (after.running, after.started_at != before.started_at, after.pid != before.pid) == (
            True,
            True,
            True,
        )

    async def test_events_report_start_and_die_with_labels(self, rig: EngineRig) -> None:
        seen: list[EngineEvent] = []
        container_id = ""
        async with asyncio.timeout(WAIT_TIMEOUT), aclosing(rig.engine.events()) as events:
            async for event in events:
                if event.kind == SUBSCRIBED_EVENT:
                    container_id = await start_container(rig, "t1", ContainerBehavior(exits_with=3))
                elif event.container_id == container_id:
                    seen.append(event)
                    if event.kind == "die":
                        break
        assert [event.kind for event in seen if event.kind in ("start", "die")] == ["start", "die"]
        assert (seen[-1].exit_code, seen[-1].labels[TASK_LABEL]) == (3, "t1")

    async def test_logs_preserve_order_and_timestamps(self, rig: EngineRig) -> None:
        container_id = await start_container(
            rig, "t1", ContainerBehavior(says=(b"one\n", b"two\n", b"three\n"), exits_with=0)
        )
        await wait_down(rig, container_id)
        lines = await read_logs(rig, container_id)
        assert [(line.source, line.line) for line in lines] == [(1, b"one\n"), (1, b"two\n"), (1, b"three\n")]
        times = [line.timestamp for line in lines]
        assert times == sorted(times)
        assert times[0] > 1_600_000_000_000_000_000
        assert [line.line for line in await read_logs(rig, container_id, tail=1)] == [b"three\n"]
        assert [line.line for line in await read_logs(rig, container_id, tail=0)] == []
        assert await read_logs(rig, container_id, since=times[-1] + 10**9) == []
        assert [line async for last in rig.engine.tail_logs(container_id, 9) for line in last] == lines

    async def test_a_followed_log_ends_with_its_container(self, rig: EngineRig) -> None:
        container_id, received = (
            await start_container(rig, "t1", ContainerBehavior(says=(b"one\n",))),
            list[bytes](),
        )
        async with asyncio.timeout(WAIT_TIMEOUT):
            async for lines in rig.engine.logs(container_id, LogRange(follow=True)):
                received += [line.line for line in lines]
                await rig.engine.stop(container_id, grace=1, signal="")
        assert received == [b"one\n"]

    async def test_logs_of_missing_container_raise_error(self, rig: EngineRig) -> None:
        with pytest.raises(EngineError, match="No such container"):
            await read_logs(rig, "f" * 64)
