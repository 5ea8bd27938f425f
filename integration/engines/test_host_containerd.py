"""A managed dockerd with the containerd image store, on a host whose own Docker uses a containerd service."""

import asyncio
import os
import re
import shutil
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.cluster_rig import Daemon
from testkit.commands import run
from testkit.containerd_rig import IMAGE as HOST_IMAGE
from testkit.containerd_rig import Containerd, isolated_containerd, load_image
from testkit.engine_choice import skip_without_dockerd
from testkit.images import FOREVER
from testkit.leftovers import find_processes
from testkit.netlab import Host, Lab
from testkit.waits import wait_until
from worker.engines.private_containerd import HOST_CONTAINERD_SOCKET

pytestmark = pytest.mark.engine
IMAGE = "localhost/node:1"


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    """A host with its own /run/containerd."""
    skip_without_dockerd()
    if "--feature" not in run(("dockerd", "--help")):
        pytest.skip("needs Docker 28: `make engines` unpacks it")
    with Lab("host-cd") as lab:
        host = lab.host("one", "10.93.3.1/24")
        script = 'mkdir -p "$0" && mount -t tmpfs none "$0" && echo ready && exec sleep infinity'
        unshare = ("unshare", "--mount", "--propagation=slave", "sh", "-c", script)
        holder = host.start(*unshare, str(HOST_CONTAINERD_SOCKET.parent), log=tmp_path / "log")
        wait_until(lambda: "ready" in (tmp_path / "log").read_text(), what="the directory is mounted")
        enter = ("nsenter", f"--target={holder.pid}", "--mount", "--net")
        monkeypatch.setattr(host, "command", lambda *command: (*enter, *command))
        yield host


@pytest.fixture
def service(host: Host) -> Iterator[Containerd]:
    with isolated_containerd(host.command(), namespace="moby") as containerd:
        asyncio.run(load_image(containerd))
        # The import leaves a temporary index. Collect it now, so that it does not vanish during a test.
        containerd.ctr("leases", "create", "--id=collect")
        containerd.ctr("leases", "delete", "--sync", "collect")
        host.run("ln", "-s", str(containerd.socket), str(HOST_CONTAINERD_SOCKET))
        yield containerd


@pytest.fixture
def node(host: Host, service: Containerd) -> Iterator[Daemon]:
    daemon = Daemon(host, "one", Path(tempfile.mkdtemp(prefix="hc-")))
    daemon.forks = False
    if "28-containerd" not in shutil.which("dockerd"):  # which has the flag
        daemon.flags = ("--engine-option", 'features={"containerd-snapshotter": true}')
    yield daemon
    daemon.destroy()


def start_container(node: Daemon, archive: Path) -> None:
    node.import_image(IMAGE, archive)
    node.docker("run", "--detach", "--name=app", "--network=none", IMAGE, *FOREVER)
    node.docker("exec", "app", "sh", "-c", "echo kept > /tmp/data")


def wait_for_container(node: Daemon) -> None:
    wait_until(lambda: "kept" in node.docker("exec", "app", "cat", "/tmp/data"), what="the container answers")


def restart_engine(node: Daemon) -> None:
    node.stop()
    os.kill(node.engine_pid, signal.SIGTERM)
    wait_until(lambda: not node.engine_pid, what="dockerd has stopped")
    node.start()


def purge(node: Daemon, *flags: str) -> str:
    runtime = node.folder / "run"
    places = ("-H", node.url, f"--exec-root={runtime}", f"--pidfile={runtime / 'shoald.pid'}")
    node.stop()
    return node.offline(*places, *node.flags, "--engine=dockerd", "purge", "--yes", *flags)


def test_new_node_leaves_the_hosts_containerd_unchanged(node: Daemon, service: Containerd, archive: Path):
    def list_contents() -> list[str]:
        return [service.ctr(kind, "ls", "-q") for kind in ("namespaces", "images", "containers", "content")]

    before = list_contents()
    start_container(node.start(), archive)
    node.shoal("image", "prune", "--all", "--force")
    assert list_contents() == before

    purge(node, "--engine-data")
    wait_until(lambda: not find_processes(node.folder), what="the engine's processes have ended")
    assert list_contents() == before


@pytest.mark.soak
def test_existing_node_keeps_its_data_in_the_hosts_containerd(node: Daemon, archive: Path):
    start_container(node.start("--engine-option", f"containerd={HOST_CONTAINERD_SOCKET}"), archive)
    restart_engine(node)
    wait_for_container(node)
    assert {IMAGE, HOST_IMAGE} == set(node.docker("images", "--format={{.Repository}}:{{.Tag}}").split())
    node.docker("rm", "--force", "app")


@pytest.mark.soak
def test_data_survives_a_new_containerd_service_crashes_and_a_purge(
    node: Daemon, archive: Path, tmp_path: Path
):
    node.host.run("mv", str(HOST_CONTAINERD_SOCKET), f"{HOST_CONTAINERD_SOCKET}.later")
    start_container(node.start(), archive)
    node.host.run("mv", f"{HOST_CONTAINERD_SOCKET}.later", str(HOST_CONTAINERD_SOCKET))
    restart_engine(node)
    wait_for_container(node)

    node.stop()
    node.start()
    os.kill(int((node.folder / "run/engine/containerd.pid").read_text()), signal.SIGKILL)
    wait_for_container(node)
    node.kill_engine()
    wait_for_container(node)

    node.docker("stop", "app")
    (advice,) = re.findall("Start it with `(.*)`", purge(node))
    url = f"unix://{node.folder}/manual.sock"
    flags = f"-H {url} --pidfile={node.folder}/manual.pid --exec-root={node.folder}/manual"
    node.host.start(
        "sh", "-c", f"{advice} {flags} --feature containerd-snapshotter=true", log=tmp_path / "manual"
    )
    wait_until(lambda: run(("docker", "-H", url, "image", "inspect", IMAGE)), what="the image is there")
