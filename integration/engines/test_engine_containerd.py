"""containerd keeps the promises of the engine port, as dockerd and the fake do."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.specs import SECOND, ContainerSpec, HealthConfig, Limits, Mount, Resources
from testkit.assertions import mentions
from testkit.containerd_rig import (
    IMAGE,
    Containerd,
    generate_id,
    isolated_containerd,
    load_image,
    needs_containerd,
)
from testkit.engines.engine_conformance import (
    LABELS,
    EngineConformance,
    assert_canceled_exec_leaves_no_processes,
    read_logs,
    shell_container_spec,
    start_container,
    state_of,
    wait_down,
)
from testkit.fakes.memory_engine import ContainerBehavior
from testkit.images import saved_image
from testkit.waits import eventually, wait_until
from worker.engines.containerd.client import ContainerdClient, ObjectNotFound
from worker.engines.containerd.engine import ContainerdConfig, ContainerdEngine
from worker.engines.containerd.image_store import ContainerdImageStore
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.messages import (
    CREATE_SANDBOX,
    LIST_SANDBOXES,
    STAT_SNAPSHOT,
    CreateSandboxRequest,
    ListRequest,
    Runtime,
    Sandbox,
    SnapshotRef,
)
from worker.engines.containerd.orphans import OrphanReaper
from worker.engines.containerd.run_records import RunRecord, RunRecordStore
from worker.engines.containerd.tasks import Stdio, TaskService
from worker.engines.containerd.transfer import TransferService
from worker.interfaces import TASK_LABEL, ContainerPlan, ContainerState, EngineUnavailable, LocalImage

pytestmark = [pytest.mark.engine, pytest.mark.root, needs_containerd]


class ContainerdRig:
    image = IMAGE

    def __init__(self, containerd: Containerd) -> None:
        self.containerd = containerd
        folder = containerd.folder
        self.config = ContainerdConfig(
            socket=containerd.socket,
            state=folder / "shoal",
            runtime=folder / "run",
            namespace=containerd.namespace,
            shims=4,
        )
        self.engine = ContainerdEngine(self.config, clock=SystemClock(), generate_id=generate_id)

    def spec_for(self, behaviour: ContainerBehavior) -> ContainerSpec:
        return shell_container_spec(behaviour, IMAGE)

    async def restart_from_outside(self, container_id: str) -> None:
        """As `ctr task kill`, `delete` and `start` do."""
        link = ContainerdClient(self.containerd.socket, namespace=self.containerd.namespace)
        runs = RunRecordStore(self.containerd.folder / "others")
        tasks = TaskService(
            link, runs, OrphanReaper(self.containerd.runc, self.containerd.namespace), SystemClock()
        )
        await tasks.stop(container_id, signal.SIGKILL, grace=5)
        await self.engine.inspect(
            container_id
        )  # the engine deletes what has ended, and is to be done with it
        await tasks.start(container_id, Stdio())
        await link.close()

    async def answers(self) -> bool:
        try:
            await self.engine.ping()
        except EngineUnavailable:
            return False
        return True

    def suspend(self) -> None:
        self.containerd.signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.containerd.signal(signal.SIGCONT)

    def kill(self, container: ContainerState) -> None:
        os.kill(container.pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def containerd() -> Iterator[Containerd]:
    with isolated_containerd() as one:
        asyncio.run(load_image(one))
        yield one


@pytest.fixture
async def rig(containerd: Containerd) -> AsyncIterator[ContainerdRig]:
    rig = ContainerdRig(containerd)
    async with background(rig.engine.run):
        yield rig
        for state in await rig.engine.list(LABELS):
            await rig.engine.remove(state.id)
    await rig.engine.stop_log_recorder()
    await rig.engine.close()


class TestContainerd(EngineConformance):
    """The same suite as the fake's."""


async def test_commands_that_hang_leave_nothing_behind(rig: ContainerdRig) -> None:
    await assert_canceled_exec_leaves_no_processes(rig.engine, IMAGE)


def plan(script: str, **more: object) -> ContainerPlan:
    spec = ContainerSpec(image=IMAGE, args=("sh", "-c", script), **more)  # type: ignore[arg-type]
    return ContainerPlan(name="web.1.x1", labels={**LABELS, TASK_LABEL: "x1"}, spec=spec, resources=None)


async def test_a_container_over_its_memory_limit_is_seen_to_be_out_of_memory(rig: ContainerdRig) -> None:
    """Also when that ends it at once, and the shim is too late to see why."""
    limits = Resources(limits=Limits(memory_bytes=16 << 20))
    container_id = await rig.engine.create(
        replace(plan("exec dd if=/dev/zero of=/dev/null bs=64M count=1"), resources=limits)
    )
    await rig.engine.start(container_id)
    state = await wait_down(rig, container_id)
    assert (state.oom_killed, state.exit_code) == (True, 137)


async def test_health_is_checked_and_what_the_probe_said_is_shown(rig: ContainerdRig) -> None:
    check = HealthConfig(
        test=("CMD-SHELL", "until test -e /asked; do sleep 0.1; done; echo no answer; exit 1"),
        interval=SECOND // 5,
        retries=2,
        timeout=SECOND * 60,
    )
    container_id = await rig.engine.create(plan("sleep 600", healthcheck=check))
    await rig.engine.start(container_id)

    async def unhealthy() -> bool:
        return (await state_of(rig, container_id)).health == "unhealthy"

    state = await state_of(rig, container_id)
    assert state.health == "starting"
    Path(f"/proc/{state.pid}/root/asked").touch()
    await eventually(unhealthy, what="it is unhealthy")
    assert (await state_of(rig, container_id)).health_log == "no answer"


async def test_tasks_of_a_shim_that_died_are_told_to_have_ended(rig: ContainerdRig) -> None:
    await asyncio.to_thread(wait_until, lambda: len(rig.containerd.shims()) == 2, what="both shims are there")
    ids = [await start_container(rig, f"t{number}") for number in range(4)]
    before = [await state_of(rig, one) for one in ids]
    shims = rig.containerd.shims()
    assert len(shims) == 2
    os.kill(min(shims.values()), signal.SIGKILL)
    down = [await wait_down(rig, one) for one in ids if await ends(rig, one)]
    assert [state.exit_code for state in down] == [137, 137]
    assert all(mentions(state.error, "shim") for state in down)
    assert all(state.started_at in {one.started_at for one in before} for state in down)
    ids.append(await start_container(rig, "t9"))
    assert (await state_of(rig, ids[-1])).running


async def ends(rig: ContainerdRig, container_id: str) -> bool:
    """Those of the other shim go on: their process is there after the first have gone."""

    async def two_left() -> bool:
        return sum(state.running for state in await rig.engine.list(LABELS)) == 2

    await eventually(two_left, what="two have ended")
    return not (await state_of(rig, container_id)).running


async def test_what_a_killed_daemon_left_half_made_goes(rig: ContainerdRig) -> None:
    whole = await start_container(rig, "t1")
    link = ContainerdClient(rig.containerd.socket, namespace=rig.containerd.namespace)
    half = generate_id()
    await link.call(
        CREATE_SANDBOX,
        CreateSandboxRequest(sandbox=Sandbox(id=half, runtime=Runtime(name="io.containerd.runc.v2"))),
    )
    runs = RunRecordStore(rig.config.state / "containers")
    runs.record_start(half, RunRecord())
    tasks = TaskService(
        link, runs, OrphanReaper(rig.containerd.runc, rig.containerd.namespace), SystemClock()
    )
    image = await rig.engine.images.find(IMAGE)
    assert image is not None
    await tasks.prepare_rootfs(half, (await rig.engine.images.load_content(image)).chain_id)
    after = ContainerdRig(rig.containerd)
    async with background(after.engine.run), aclosing(after.engine.events()) as events:
        await anext(events)
        assert half not in {one.id for one in (await link.call(LIST_SANDBOXES, ListRequest())).sandboxes}
        assert not runs.container_dir(half).exists()
        with pytest.raises(ObjectNotFound):
            await link.call(STAT_SNAPSHOT, SnapshotRef(snapshotter="overlayfs", key=half))
        assert (await state_of(after, whole)).running
    await after.engine.close()
    await link.close()


async def test_another_daemon_finds_all_as_it_is(rig: ContainerdRig) -> None:
    running, ended = (
        await start_container(rig, "t1"),
        await start_container(rig, "t2", ContainerBehavior(exits_with=4)),
    )
    await wait_down(rig, ended)
    shown = sorted(await rig.engine.list(LABELS), key=lambda state: state.id)
    after = ContainerdRig(rig.containerd)
    async with background(after.engine.run):
        assert sorted(await after.engine.list(LABELS), key=lambda state: state.id) == shown
        await after.engine.stop(running, grace=60, signal="KILL")
        assert (await state_of(after, running)).exit_code == 137
    await after.engine.close()


async def test_a_volume_begins_with_what_the_image_has_and_goes_on_with_the_next_container(
    rig: ContainerdRig,
) -> None:
    async def say(script: str) -> list[bytes]:
        volume = Mount(type="volume", source="kept", target="/etc")
        container_id = await rig.engine.create(
            plan(script, mounts=(volume, Mount(type="volume", target="/tmp")))
        )
        await rig.engine.start(container_id)
        await wait_down(rig, container_id)
        return [line.line for line in await read_logs(rig, container_id)]

    assert await say("ls /etc/passwd; stat -c %a /tmp; touch /etc/more /tmp/more") == [
        b"/etc/passwd\n",
        b"1777\n",
    ]
    assert await say("ls /etc/more; ls /tmp") == [b"/etc/more\n"]


async def test_what_is_built_on_the_dockerd_beside_it_can_be_run(rig: ContainerdRig, tmp_path: Path) -> None:
    """Another namespace's images stand for dockerd's."""
    link = ContainerdClient(rig.containerd.socket, namespace=f"{rig.containerd.namespace}-beside")
    transfers = TransferService(link, generate_name=generate_id, snapshotter="overlayfs")
    images = ImageService(link, generate_name=generate_id, snapshotter="overlayfs", mount_dir=tmp_path)

    async def archive(file: Path) -> AsyncIterator[bytes]:
        yield file.read_bytes()

    rig.engine.registries.docker = ContainerdImageStore(images, transfers, generate_name=generate_id)
    for made, on_top in (("2026-01-01T00:00:00Z", None), ("2026-01-02T00:00:00Z", Path(__file__))):
        await transfers.load(
            archive(saved_image(tmp_path, "built:1", {"Cmd": ["true"]}, on_top=on_top, created=made)),
            prefix="x",
        )
        await rig.engine.pull("built:1", registry_auth="")
        there, here = (
            await rig.engine.registries.docker.find("built:1"),
            await rig.engine.image_store.find("built:1"),
        )
        assert there is not None
        assert here == replace(there, origin=here.origin)  # each namespace has its own names
        assert here.origin.repo_digests == (f"docker.io/library/built@{here.id}",)
    await link.close()


async def test_a_prune_by_containerds_client_spares_what_is_used(rig: ContainerdRig) -> None:
    """docs/reference/engines.md gives the command."""
    if "prune" not in rig.containerd.ctr("images", "--help"):
        pytest.skip("this ctr is older than the containerd")
    container_id = await start_container(rig, "t1")
    await rig.engine.image_store.tag(LocalImage(id=await image_id(rig)), "unused:1")
    rig.containerd.ctr("images", "prune", "--all")
    assert await rig.engine.image_store.find("unused:1") is None
    assert await rig.engine.image_store.find(IMAGE) is not None
    assert (await state_of(rig, container_id)).running


async def image_id(rig: ContainerdRig) -> str:
    image = await rig.engine.image_store.find(IMAGE)
    assert image is not None
    return image.id


async def test_after_a_reboot_what_ran_has_ended_and_new_tasks_run(containerd: Containerd) -> None:
    before = ContainerdRig(containerd)
    async with background(before.engine.run):
        container_id, never = await start_container(before, "t1"), await before.engine.create(plan("true"))
    await before.engine.stop_log_recorder()
    await before.engine.close()
    containerd.reboot()
    rig = ContainerdRig(containerd)
    async with background(rig.engine.run):
        await eventually(rig.answers, what="containerd answers")
        ended = await state_of(rig, container_id)
        assert (ended.running, ended.created_only, ended.exit_code) == (False, False, 255)
        assert (await state_of(rig, never)).created_only
        assert (await state_of(rig, await start_container(rig, "t2"))).running
        for state in await rig.engine.list(LABELS):
            await rig.engine.remove(state.id)
    await rig.engine.stop_log_recorder()
    await rig.engine.close()
