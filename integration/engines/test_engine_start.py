"""Which engine a node takes: found, started, refused, claimed; and images from a registry that wants to know
who asks.
"""

import asyncio
import base64
import json
import os
import re
import resource
import shutil
import signal
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from shoal_common.aio.clock import SystemClock
from testkit.netlab import Host, Lab
from testkit.registry import PASSWORD, USER, serve_registry
from testkit.waits import WAIT_TIMEOUT
from testkit.worker_rig import IMAGE, DockerdRig, dockerd, unmount_below
from worker.engines.discovery import EngineConfig, EngineInSwarmMode, open_engine
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.engine import DockerEngine, EngineAddressIsShoal
from worker.engines.docker.images import DockerImages
from worker.engines.image_pulls import ImagePuller
from worker.engines.launcher import EngineLauncher, EngineMissing
from worker.engines.lock import EngineInUse
from worker.interfaces import EngineError, EngineUnavailable, NoSuchImage

pytestmark = [pytest.mark.engine, pytest.mark.root]
CLOCK = SystemClock()


@pytest.fixture(scope="module")
def rig() -> Iterator[DockerdRig]:
    """Started by a process with a higher priority, as shoald under systemd has."""
    own = os.getpriority(os.PRIO_PROCESS, 0)
    os.setpriority(os.PRIO_PROCESS, 0, -5)
    try:
        with dockerd("wk-start", settings={"live-restore": False}) as machine:
            os.setpriority(os.PRIO_PROCESS, 0, own)
            yield machine
    finally:
        os.setpriority(os.PRIO_PROCESS, 0, own)


@pytest.fixture
def folder() -> Iterator[Path]:
    """Short, as a socket's path may have 107 bytes only."""
    made = Path(tempfile.mkdtemp(prefix="shoal-st-"))
    yield made
    unmount_below(made)
    shutil.rmtree(made, ignore_errors=True)


def config(folder: Path, **more: object) -> EngineConfig:
    fields: dict[str, object] = {
        "state": folder / "state",
        "runtime": folder / "run",
        "default_sockets": (str(folder / "none.sock"),),
        "lock_dir": folder / "claims",
        "command": ("no-such-dockerd",),
    }
    return EngineConfig(**(fields | more))  # type: ignore[arg-type]


async def version_of(opened: EngineConfig) -> str:
    async with open_engine(opened, clock=CLOCK, rng=Random(1)) as engine:
        return (await engine.info()).version


async def test_a_running_engine_is_found_at_its_usual_place(rig: DockerdRig, folder: Path) -> None:
    socket = rig.address.removeprefix("unix://")
    assert await version_of(config(folder, default_sockets=(str(folder / "none.sock"), socket)))


async def test_docker_host_comes_first(rig: DockerdRig, folder: Path) -> None:
    assert await version_of(config(folder, environ={"DOCKER_HOST": rig.address}))


async def test_what_auto_found_it_keeps_as_the_tasks_live_there(rig: DockerdRig, folder: Path) -> None:
    await version_of(config(folder, environ={"DOCKER_HOST": rig.address}))
    assert await version_of(config(folder))  # although nothing points there any more


async def test_our_own_socket_is_not_taken_for_an_engines(rig: DockerdRig, folder: Path) -> None:
    with pytest.raises(EngineMissing):
        await version_of(
            config(
                folder, environ={"DOCKER_HOST": rig.address}, own_socket=rig.address.removeprefix("unix://")
            )
        )


async def test_without_an_engine_it_says_what_to_install(folder: Path) -> None:
    with pytest.raises(EngineMissing, match=r"apt-get install docker\.io"):
        await version_of(config(folder))


async def test_two_daemons_on_one_engine_are_refused(rig: DockerdRig, folder: Path) -> None:
    async with open_engine(config(folder, engine=rig.address), clock=CLOCK, rng=Random(1)):
        with pytest.raises(EngineInUse, match=r"another shoald.*\b\d+\b.*--engine"):
            await version_of(config(folder, engine=rig.address, state=folder / "other"))
    assert await version_of(config(folder, engine=rig.address, state=folder / "other"))  # given back


async def test_an_engine_in_swarm_mode_is_refused_with_the_way_out(rig: DockerdRig, folder: Path) -> None:
    await asyncio.to_thread(rig.docker, "swarm", "init", "--advertise-addr", "127.0.0.1")
    try:
        with pytest.raises(EngineInSwarmMode, match="docker swarm leave --force"):
            await version_of(config(folder, engine=rig.address))
    finally:
        await asyncio.to_thread(rig.docker, "swarm", "leave", "--force")


async def test_a_named_engine_that_is_down_is_waited_for(rig: DockerdRig, folder: Path) -> None:
    socket = folder / "late.sock"
    async with open_engine(config(folder, engine=f"unix://{socket}"), clock=CLOCK, rng=Random(1)) as engine:
        with pytest.raises(EngineUnavailable, match=re.escape(str(socket))):
            await engine.info()
        socket.symlink_to(rig.address.removeprefix("unix://"))
        assert (await engine.info()).cpus


async def test_an_address_that_leads_back_to_shoal_is_seen(folder: Path) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        body = json.dumps({"ApiVersion": "1.51", "Components": [{"Name": "Shoal"}]}).encode()
        writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
        await writer.drain()
        writer.close()

    server = await asyncio.start_unix_server(answer, str(folder / "s.sock"))
    engine = DockerEngine(parse_engine_address(f"unix://{folder}/s.sock"), clock=CLOCK)
    try:
        with pytest.raises(EngineAddressIsShoal, match="Unset DOCKER_HOST"):
            await engine.info()
    finally:
        engine.close()
        server.close()


# -- an engine of our own ------------------------------------------------------------------------------------
@pytest.fixture
def host() -> Iterator[Host]:
    with Lab("wk-own") as lab:
        yield lab.host("own", "10.93.2.1/24")


async def test_an_engine_of_our_own_is_started_found_again_and_started_again_when_it_dies(
    host: Host, folder: Path
) -> None:
    own = config(folder, command=host.command("dockerd"))
    launcher = EngineLauncher(
        state=own.state, runtime=own.runtime, clock=CLOCK, rng=Random(1), command=own.command
    )
    try:
        async with open_engine(own, clock=CLOCK, rng=Random(1)) as engine:
            assert (await engine.info()).version
            first = int(launcher.pidfile.read_text())
            assert os.getsid(first) == first  # in its own session: no signal to ours reaches it
        os.kill(first, 0)  # it outlives the daemon
        async with open_engine(own, clock=CLOCK, rng=Random(1)) as engine:
            assert int(launcher.pidfile.read_text()) == first
            os.kill(first, signal.SIGKILL)
            async with asyncio.timeout(WAIT_TIMEOUT):
                while True:
                    try:
                        assert (await engine.info()).version
                        break
                    except EngineError:
                        await asyncio.sleep(0.1)
            assert int(launcher.pidfile.read_text()) != first
    finally:
        await launcher.stop()


def test_a_container_has_neither_our_priority_nor_our_open_files(rig: DockerdRig) -> None:
    assert rig.docker("run", "--rm", IMAGE, "cat", "/proc/self/stat").split()[18] == "0"
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    limits = [
        rig.docker("run", "--rm", *asked, IMAGE, "sh", "-c", "ulimit -Sn; ulimit -Hn")
        for asked in ([], ["--ulimit", "nofile=70:80"])
    ]
    assert limits == [f"1024\n{min(most, 524_288) if most > 0 else 524_288}", "70\n80"]


# -- a registry ----------------------------------------------------------------------------------------------
@pytest.fixture(scope="module")
def registry(rig: DockerdRig) -> Iterator[str]:
    """A registry in the engine's namespace, with the single image `private/app:1`."""
    place = rig.folder / "registry"
    with serve_registry([rig.host], place) as address:
        image = f"{address}/private/app:1"
        rig.docker("tag", IMAGE, image)
        rig.docker("--config", str(place), "login", "-u", USER, "-p", PASSWORD, address)
        rig.docker("--config", str(place), "push", image)
        yield address


def credentials(password: str, server: str) -> str:
    fields = {"username": USER, "password": password, "serveraddress": server}
    return base64.urlsafe_b64encode(json.dumps(fields).encode()).decode()


async def test_a_private_image_is_pulled_with_the_credentials_of_its_service(
    rig: DockerdRig, registry: str
) -> None:
    image = f"{registry}/private/app:1"
    await asyncio.to_thread(rig.docker, "rmi", image)
    engine = DockerEngine(parse_engine_address(rig.address), clock=CLOCK)
    try:
        with pytest.raises(NoSuchImage, match=f"Registry denied access: {image}: .*access denied"):
            await engine.pull(image, registry_auth="")
        with pytest.raises(NoSuchImage, match=r"(?i)registry denied access.*(unauthorized|incorrect user)"):
            await engine.pull(image, registry_auth=credentials("wrong", registry))
        await engine.pull(image, registry_auth=credentials(PASSWORD, registry))
        await engine.pull(
            image, registry_auth=""
        )  # it is here now: who may not ask the registry may still run it
    finally:
        engine.close()


async def test_a_registry_that_never_answers_keeps_no_image_that_is_here_from_running(
    rig: DockerdRig,
) -> None:
    with rig.host.inside():
        silent = socket.create_server(("127.0.0.1", 0))
    with silent:
        image = f"127.0.0.1:{silent.getsockname()[1]}/app:1"
        await asyncio.to_thread(rig.docker, "tag", IMAGE, image)
        link = EngineClient(parse_engine_address(rig.address))
        try:
            images = ImagePuller(DockerImages(link), CLOCK, response_timeout=0.5)
            await images.ensure(image, registry_auth="")
            silent.setblocking(False)
            silent.accept()[0].close()  # the engine did ask the registry
        finally:
            link.close()


async def test_tasks_that_want_the_same_image_share_one_pull(rig: DockerdRig, registry: str) -> None:
    image = f"{registry}/private/app:1"
    await asyncio.to_thread(rig.docker, "rmi", "-f", image)
    engine = DockerEngine(parse_engine_address(rig.address), clock=CLOCK)
    since = rig.docker("info", "-f", "{{.SystemTime}}")
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(10):
                group.create_task(engine.pull(image, registry_auth=credentials(PASSWORD, registry)))
        until = rig.docker("info", "-f", "{{.SystemTime}}")
        events = rig.docker(
            "events", "--since", since, "--until", until, "--filter", "event=pull", "--format", "{{.ID}}"
        )
        assert events.splitlines() == [image]
    finally:
        engine.close()
