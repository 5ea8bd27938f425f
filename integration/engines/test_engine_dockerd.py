"""A real dockerd keeps the promises of the engine port, and what only a real one can show."""

import asyncio
import hashlib
import os
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from shoal_common.aio.clock import SystemClock
from shoal_common.api.assignment import LogRange
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    HealthConfig,
    Limits,
    Mount,
    PortConfig,
    Resources,
    TmpfsOptions,
    Ulimit,
    VolumeOptions,
)
from testkit.engines.engine_conformance import (
    LABELS,
    OUT_OF_MEMORY,
    EngineConformance,
    assert_canceled_exec_leaves_no_processes,
    read_logs,
    shell_container_spec,
    state_of,
    wait_down,
)
from testkit.engines.image_conformance import ImageStoreConformance
from testkit.fakes.memory_engine import ContainerBehavior
from testkit.waits import WAIT_TIMEOUT, eventually
from testkit.worker_rig import IMAGE, DockerdRig, dockerd
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.commands import ExecRunner
from worker.engines.docker.engine import DockerEngine
from worker.engines.docker.image_store import DockerImageStore
from worker.engines.docker.versions import Unsupported
from worker.interfaces import (
    TASK_LABEL,
    ContainerPlan,
    ContainerState,
    EngineError,
    EngineNetwork,
    EngineUnavailable,
    ExecResult,
    LocalImage,
    RemovedExternally,
    SandboxPlan,
)

pytestmark = [pytest.mark.engine, pytest.mark.root]


class DockerRig:
    image = IMAGE

    def __init__(self, rig: DockerdRig) -> None:
        self.rig = rig
        self.engine = DockerEngine(parse_engine_address(rig.address), clock=SystemClock())

    def spec_for(self, behaviour: ContainerBehavior) -> ContainerSpec:
        return shell_container_spec(behaviour, IMAGE)

    async def restart_from_outside(self, container_id: str) -> None:
        await asyncio.to_thread(self.rig.docker, "restart", "-t", "0", container_id)

    def suspend(self) -> None:
        os.kill(self.rig.launcher.find_running_pid(), signal.SIGSTOP)

    def resume(self) -> None:
        os.kill(self.rig.launcher.find_running_pid(), signal.SIGCONT)

    def kill(self, container: ContainerState) -> None:
        os.kill(container.pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def machine() -> Iterator[DockerdRig]:
    with dockerd("wk-engine") as rig:
        yield rig


@pytest.fixture
async def rig(machine: DockerdRig) -> AsyncIterator[DockerRig]:
    docker = DockerRig(machine)
    try:
        yield docker
        for state in await docker.engine.list(LABELS):
            await docker.engine.remove(state.id)
    finally:
        docker.engine.close()


class TestDockerd(EngineConformance):
    """The same suite as the fake's."""


class DockerImages:
    name = "img.invalid/web:2"

    def __init__(self, rig: DockerdRig, link: EngineClient) -> None:
        self._rig = rig
        self.store = DockerImageStore(link)
        rig.docker("rmi", self.name, check=False)
        made = rig.docker("create", "--network", "none", IMAGE, "true")
        rig.docker("cp", __file__, f"{made}:/tmp/layer")
        rig.docker("commit", made, self.name)
        rig.docker("rm", made)

    async def remove(self, image: LocalImage) -> None:
        await asyncio.to_thread(self._rig.docker, "rmi", "-f", image.id)


class TestDockerdImages(ImageStoreConformance):
    """The same suite as the fake's."""

    @pytest.fixture
    async def images(self, machine: DockerdRig) -> AsyncIterator[DockerImages]:
        with closing(EngineClient(parse_engine_address(machine.address))) as link:
            yield DockerImages(machine, link)


async def test_commands_that_hang_leave_nothing_behind(rig: DockerRig) -> None:
    await assert_canceled_exec_leaves_no_processes(rig.engine, IMAGE)


@pytest.fixture
async def commands(rig: DockerRig) -> AsyncIterator[ExecRunner]:
    with closing(EngineClient(rig.engine.address)) as link:
        yield ExecRunner(link, SystemClock())


async def test_a_command_takes_and_gives_any_amount(rig: DockerRig, commands: ExecRunner) -> None:
    """Backups of databases pass through it. If its reader fails, it ends."""
    container_id, _ = await run(rig, "sleep 600", wait=False)
    piece, sizes = os.urandom(1 << 20), list[int]()
    taken = hashlib.sha256()

    async def given() -> AsyncIterator[bytes]:
        for _ in range(30):
            yield piece

    async def take(message: bytes) -> None:
        sizes.append(len(message))
        taken.update(message)

    result = await commands.run(
        container_id, ("sh", "-c", "cat; echo said >&2; exit 3"), stdin=given(), on_stdout=take
    )
    assert result == ExecResult(exit_code=3, output="said")
    assert (sum(sizes), taken.digest()) == (30 << 20, hashlib.sha256(piece * 30).digest())
    assert max(sizes) <= 1 << 20, "it is never held as a whole"
    assert await commands.run(container_id, ("true",), stdin=given()) == ExecResult(exit_code=0)

    async def fail(_: bytes) -> None:
        raise EngineError("the disk is full")

    with pytest.raises(EngineError, match="the disk is full"):
        await commands.run(container_id, ("sh", "-c", "echo begun; exec sleep 1234"), on_stdout=fail)
    assert "sleep 1234" not in await asyncio.to_thread(rig.rig.docker, "top", container_id)

    async def stop(_: bytes) -> None:
        await asyncio.to_thread(rig.rig.docker, "kill", container_id)

    half = await commands.run(container_id, ("sh", "-c", "echo half; exec sleep 1234"), on_stdout=stop)
    assert half.exit_code == 137, "what a container printed before it was stopped is not all"


async def run(rig: DockerRig, script: str, *, wait: bool = True, **more: object) -> tuple[str, list[bytes]]:
    """Run a script to its end; its container and what it printed."""
    fields: dict[str, object] = {"spec": ContainerSpec(image=IMAGE, args=("sh", "-c", script))} | more
    plan = ContainerPlan(name="web.1.x1", labels={**LABELS, TASK_LABEL: "x1"}, **fields)  # type: ignore[arg-type]
    container_id = await rig.engine.create(plan)
    await rig.engine.start(container_id)
    if wait:
        await wait_down(rig, container_id)
    return container_id, [line.line for line in await read_logs(rig, container_id)]


def shell(script: str, **more: object) -> ContainerSpec:
    return ContainerSpec(image=IMAGE, args=("sh", "-c", script), **more)  # type: ignore[arg-type]


# -- what only a real engine can show ------------------------------------------------------------------------
async def test_a_container_over_its_memory_limit_is_seen_to_be_out_of_memory(rig: DockerRig) -> None:
    limits = Resources(limits=Limits(memory_bytes=16 << 20))
    container_id, _ = await run(rig, OUT_OF_MEMORY, resources=limits)
    state = await state_of(rig, container_id)
    assert (state.oom_killed, state.exit_code) == (True, 137)


async def test_health_comes_from_the_engine_with_what_the_probe_said(rig: DockerRig) -> None:
    check = HealthConfig(
        test=("CMD-SHELL", "until test -e /asked; do sleep 0.1; done; echo no answer; exit 1"),
        interval=SECOND // 2,
        retries=1,
        timeout=SECOND * 60,
    )
    container_id, _ = await run(rig, "", spec=shell("sleep 60", healthcheck=check), wait=False)
    state = await state_of(rig, container_id)
    assert state.health == "starting"
    Path(f"/proc/{state.pid}/root/asked").touch()

    async def unhealthy() -> bool:
        return (await state_of(rig, container_id)).health == "unhealthy"

    await eventually(unhealthy, what="it is unhealthy")
    assert (await state_of(rig, container_id)).health_log.strip() == "no answer"


async def test_the_spec_arrives_in_the_container(rig: DockerRig) -> None:
    spec = shell(
        "id -u; id -G; hostname; echo $A; pwd; ulimit -n; cat /proc/sys/net/core/somaxconn; test -w / || "
        "echo sealed; "
        "stat -c %a /t; grep NoNewPrivs /proc/self/status; cat /etc/hosts | grep db",
        env=("A=b c",),
        dir="/tmp",
        user="1000",
        groups=("7",),
        read_only=True,
        init=True,
        ulimits=(Ulimit(name="nofile", soft=100, hard=200),),
        sysctls={"net.core.somaxconn": "99"},
        mounts=(
            Mount(type="tmpfs", target="/t", tmpfs_options=TmpfsOptions(size_bytes=1 << 20, mode=0o700)),
        ),
        hosts=("10.0.0.9 db",),
    )
    _, lines = await run(rig, "", spec=spec, hostname="web-1")
    assert [line.decode().split() for line in lines] == [
        ["1000"],
        ["1000", "7"],
        ["web-1"],
        ["b", "c"],
        ["/tmp"],
        ["100"],
        ["99"],
        ["sealed"],
        ["700"],
        ["NoNewPrivs:", "0"],
        ["10.0.0.9", "db"],
    ]


async def test_two_networks_with_fixed_addresses_are_there_when_it_starts(rig: DockerRig) -> None:
    for number in (1, 2):
        await asyncio.to_thread(
            rig.rig.docker, "network", "create", "--subnet", f"10.77.{number}.0/24", f"net{number}"
        )
    try:
        first = EngineNetwork(name="net1", address="10.77.1.9", mac="02:42:0a:4d:01:09", aliases=("web",))
        sandbox = SandboxPlan(networks=(first, EngineNetwork(name="net2", address="10.77.2.9")))
        container_id, lines = await run(rig, "ip -o addr; ip -o link; sleep 60", sandbox=sandbox, wait=False)
        async with asyncio.timeout(WAIT_TIMEOUT):
            while len(lines) < 6:
                lines = [line.line for line in await read_logs(rig, container_id)]
        shown = b"".join(lines).decode()
        assert "10.77.1.9/24" in shown
        assert "10.77.2.9/24" in shown
        assert "02:42:0a:4d:01:09" in shown
        assert (await state_of(rig, container_id)).addresses == {"net1": "10.77.1.9", "net2": "10.77.2.9"}
        await rig.engine.remove(container_id)
    finally:
        await asyncio.to_thread(rig.rig.docker, "network", "rm", "net1", "net2")


async def test_host_ports_are_published_and_shown(rig: DockerRig) -> None:
    ports = (
        PortConfig(protocol="tcp", target_port=80, published_port=18080, publish_mode="host"),
        PortConfig(protocol="tcp", target_port=81),
    )
    container_id, _ = await run(rig, "sleep 60", host_ports=ports, wait=False)
    published = {port.target_port: port.published_port for port in (await state_of(rig, container_id)).ports}
    assert published[80] == 18080
    assert published[81] >= 1024


async def test_an_image_can_be_given_by_its_id(rig: DockerRig) -> None:
    image_id = (await asyncio.to_thread(rig.rig.docker, "image", "inspect", "-f", "{{.Id}}", IMAGE)).strip()
    for name in (image_id, image_id.removeprefix("sha256:")[:12]):
        await rig.engine.pull(name, registry_auth="")


async def test_a_terminals_log_is_read_as_text(rig: DockerRig) -> None:
    container_id, lines = await run(rig, "", spec=shell("echo one; echo two >&2", tty=True))
    assert lines == [b"one\r\n", b"two\r\n"]
    assert container_id


async def test_stderr_and_long_lines_keep_their_bytes(rig: DockerRig) -> None:
    container_id, _ = await run(rig, "head -c 40000 /dev/zero; echo; echo err >&2")
    lines = await read_logs(rig, container_id)
    assert b"".join(line.line for line in lines if line.source == 1) == b"\0" * 40_000 + b"\n"
    assert [line.line for line in lines if line.source == 2] == [b"err\n"]


async def test_a_missing_bind_source_is_refused_in_the_engines_words(rig: DockerRig) -> None:
    mount = Mount(type="bind", source="/no/such/place", target="/x")
    with pytest.raises(EngineError, match="bind source path does not exist: /no/such/place"):
        await run(rig, "", spec=shell("true", mounts=(mount,)))


async def test_what_this_engine_is_too_old_for_is_refused_not_dropped(rig: DockerRig) -> None:
    if (await rig.engine.info()).api_version >= "1.45":
        pytest.skip("this engine mounts parts of volumes")
    part = Mount(type="volume", source="whole", target="/x", volume_options=VolumeOptions(subpath="part"))
    with pytest.raises(Unsupported, match=r"API.*1\.45"):
        await run(rig, "", spec=shell("true", mounts=(part,)))


async def test_options_of_memory_reach_an_engine_of_any_age(rig: DockerRig) -> None:
    """Without `exec` the kernel refuses to run what is there; 20.10 takes such options as text alone."""
    memory = Mount(
        type="tmpfs",
        target="/x",
        tmpfs_options=TmpfsOptions(size_bytes=8 << 20, mode=0o700, options=(("exec",),)),
    )
    _, said = await run(
        rig, "", spec=shell("cp /bin/busybox /x && /x/busybox stat -c %a /x", mounts=(memory,))
    )
    assert said == [b"700\n"]


async def test_a_hundred_open_streams_do_not_block_a_call(rig: DockerRig) -> None:
    container_id, _ = await run(rig, "echo ready; sleep 600", wait=False)
    connected = [asyncio.Event() for _ in range(120)]

    async def follow(event: asyncio.Event) -> None:
        async for _ in rig.engine.logs(container_id, LogRange(follow=True, tail=-1, since=0)):
            event.set()

    async with asyncio.timeout(WAIT_TIMEOUT), asyncio.TaskGroup() as group:
        readers = [group.create_task(follow(event)) for event in connected]
        for event in connected:
            await event.wait()
        async with asyncio.timeout(WAIT_TIMEOUT):
            assert (await rig.engine.info()).cpus > 0
        await rig.engine.remove(container_id)
    assert all(reader.done() for reader in readers)


async def test_an_engine_that_is_not_there_is_gone_not_refusing(rig: DockerRig) -> None:
    nobody = DockerEngine(parse_engine_address("unix:///no/such.sock"), clock=SystemClock())
    try:
        with pytest.raises(EngineUnavailable, match=r"unix:///no/such\.sock"):
            await nobody.inspect("x")
    finally:
        nobody.close()


async def test_a_network_that_was_pruned_before_the_start_is_told_apart(rig: DockerRig) -> None:
    await asyncio.to_thread(rig.rig.docker, "network", "create", "pruned")
    sandbox = SandboxPlan(networks=(EngineNetwork(name="pruned"),))
    container_id = await rig.engine.create(
        ContainerPlan(
            name="web.1.x1", labels={**LABELS, TASK_LABEL: "x1"}, spec=shell("sleep 60"), sandbox=sandbox
        )
    )
    await asyncio.to_thread(rig.rig.docker, "network", "prune", "-f")
    with pytest.raises(RemovedExternally, match="network pruned not found"):
        await rig.engine.start(container_id)
