"""A running swarm leaves its WireGuard tunnel and makes another one. A host that is off delays neither."""

import json
import shutil
import sys
from collections.abc import Iterator
from functools import partial
from ipaddress import IPv4Address, IPv4Network

import pytest

from testkit.cluster_rig import Daemon
from testkit.doctor import assert_doctor_is_clean
from testkit.multi_site_rig import MultiSiteRig
from testkit.netlab import run_parallel
from testkit.waits import engine_start_lock, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


@pytest.fixture
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Daemon, Daemon]]:
    """A manager and a worker in a swarm with a tunnel."""
    if shutil.which("wireguard-go") is None:
        pytest.skip("needs wireguard-go, as not every kernel has WireGuard")
    with MultiSiteRig("move", tmp_path_factory.mktemp("move")) as there:
        manager, worker = there.public("m1", "203.0.113.1/24"), there.public("w1", "203.0.113.2/24")
        with engine_start_lock():
            run_parallel(Daemon.start, (manager, worker))
        manager.shoal("swarm", "init", "--wireguard", "--wireguard-subnet", "198.18.16.0/20")
        assert address(manager).startswith("198.18.16.")
        token = manager.shoal("swarm", "join-token", "-q", "worker").strip()
        worker.shoal("swarm", "join", "--token", token, "203.0.113.1:2377")
        yield manager, worker


def address(daemon: Daemon) -> str:
    """Return the address that the node advertises to the others, which may be in the mesh."""
    metadata = json.loads((daemon.folder / "data/swarm/node.json").read_text())
    return str(metadata["advertise_addr"].rpartition(":")[0])


def state(manager: Daemon, name: str) -> str:
    return str(manager.get(f"/nodes/{name}")["Status"]["State"])


def move(manager: Daemon, *, into_tunnel: bool) -> None:
    """Move the swarm into a tunnel or out of it, once the last move is over."""

    def accepted() -> bool:
        # Fails while the manager starts or the previous change is in progress.
        manager.shoal("swarm", "update", f"--wireguard={str(into_tunnel).lower()}")
        return True

    wait_until(accepted, what="the last move is over")
    wait_until(lambda: (address(manager) != manager.address) is into_tunnel, what="the manager has moved")


def test_a_host_that_was_off_enters_the_tunnel_that_the_swarm_has_made_meanwhile(
    hosts: tuple[Daemon, Daemon],
) -> None:
    manager, worker = hosts
    former = IPv4Network(f"{address(worker)}/20", strict=False)
    manager.set_down_after("3s")
    worker.kill()
    wait_until(lambda: state(manager, "w1") == "down", what="the manager misses the worker")
    manager.set_down_after()
    move(manager, into_tunnel=False)
    move(manager, into_tunnel=True)
    worker.start()
    wait_until(lambda: state(manager, "w1") == "ready", what="the worker is back")
    assert IPv4Address(address(worker)) not in former
    wait_until(lambda: not manager.get("/shoal/status")["Troubles"], what="all is well")
    assert str(former) not in worker.host.run("ip", "route")
    assert_doctor_is_clean(worker)


@pytest.mark.soak
def test_port_that_is_in_use_is_reported_and_can_be_changed(hosts: tuple[Daemon, Daemon], tmp_path) -> None:
    manager, worker = hosts

    def problems() -> str:
        return str(manager.get("/nodes/w1")["Status"].get("Message", ""))

    def change_port(name: str, port: int) -> None:
        manager.shoal("node", "update", "--wireguard-port", str(port), name)

    def has_port(daemon: Daemon, port: int) -> bool:
        endpoints = manager.get(f"/nodes/{daemon.name}")["Shoal"]["WireGuard"]["Endpoints"]
        return endpoints == [f"{daemon.address}:{port}"]

    move(manager, into_tunnel=False)
    wait_until(lambda: "WireGuard" not in manager.get("/nodes/w1").get("Shoal", {}), what="the mesh is gone")
    wait_until(lambda: "shoal_wg" not in worker.host.run("ip", "link"), what="the port is free")
    vpn = "import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('', 7946))\nwhile 1: s.recv(1)"
    worker.host.start(sys.executable, "-c", vpn, log=tmp_path / "vpn.log")
    wait_until(lambda: ":7946" in worker.host.run("ss", "-uln"), what="the port is in use")
    manager.shoal("swarm", "update", "--wireguard")
    wait_until(lambda: "7946/udp is in use" in problems(), what="the report")
    worker.kill()
    worker.start()
    manager.shoal("swarm", "update", "--wireguard=false")
    wait_until(lambda: not manager.get("/shoal/status")["Troubles"], what="the problem ends")
    assert "shoal_wg" not in worker.host.run("ip", "link")

    # The migration does not wait for a node that is down.
    manager.set_down_after("3s")
    worker.kill()
    wait_until(lambda: state(manager, "w1") == "down", what="the manager misses the worker")
    manager.set_down_after()
    move(manager, into_tunnel=True)
    worker.start()
    wait_until(lambda: "7946/udp is in use" in problems(), what="the report")
    change_port("w1", 51821)
    wait_until(lambda: address(worker) != worker.address, what="the worker has moved")
    wait_until(
        lambda: not manager.get("/shoal/status")["Troubles"] and has_port(worker, 51821), what="health"
    )

    change_port("w1", 7946)
    wait_until(lambda: "stays on 51821/udp" in problems(), what="the node keeps its port")
    for daemon in hosts:
        change_port(daemon.name, 51822)
        wait_until(partial(has_port, daemon, 51822), what=f"{daemon.name} has moved")
        assert ":51822" in daemon.host.run("ss", "-uln")
        wait_until(lambda: worker.host.run("busybox", "ping", "-c1", "-W2", address(manager)), what="a reply")
    wait_until(lambda: not manager.get("/shoal/status")["Troubles"], what="health")
