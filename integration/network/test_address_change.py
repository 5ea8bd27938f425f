"""A worker follows its host to a new address, and tasks leave a node that can't do so."""

import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.netlab import Host, engine_skip_reason
from testkit.waits import wait_until

IMAGE = "localhost/busybox"
CREATE = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
SERVE = (IMAGE, "nc", "-ll", "-p", "80", "-e", "echo", "hello")


@pytest.fixture
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with Cluster("moved", tmp_path_factory.mktemp("moved")) as running:
        yield running


def start(cluster: Cluster, archive: Path, *names: str, wireguard: bool = False) -> list[Daemon]:
    """Start a swarm whose first node is the manager. The workers' addresses are detected."""
    daemons = [cluster.add(name).start(wait=False) for name in names]
    for daemon in daemons:
        daemon.wait_ready()
        daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
    cluster.init_by_cli(daemons[0], *(["--wireguard"] if wireguard else []))
    for daemon in daemons[1:]:
        token = daemons[0].get("/swarm")["JoinTokens"]["Worker"]
        daemon.shoal("swarm", "join", "--listen-addr", daemon.address, "--token", token, daemons[0].address)
    return daemons


def is_served(client: Host, node: Daemon, port: int) -> bool:
    with client.inside():
        connection = socket.socket()
    with connection:
        connection.settimeout(1)
        return connection.connect_ex((node.address, port)) == 0 and connection.recv(16) == b"hello\n"


def can_call(node: Daemon, service: str) -> bool:
    """Return True if the node's task reaches the service over their network."""
    (container,) = (container for _, container, _ in node.task_containers())
    return "hello" in node.engine("exec", container, "sh", "-c", f"sleep 1 | timeout 1 nc {service} 80; true")


def list_nodes(manager: Daemon, service: str) -> list[str]:
    names = {node["ID"]: node["Description"]["Hostname"] for node in manager.get("/nodes")}
    return sorted(names[task["NodeID"]] for task in manager.tasks(service))


@pytest.mark.parametrize(
    ("wireguard", "restart", "network"),
    [
        (False, False, ()),
        pytest.param(False, True, (), marks=pytest.mark.soak),
        pytest.param(False, False, ("--opt", "encrypted"), marks=pytest.mark.soak),
        pytest.param(True, False, (), marks=pytest.mark.soak),
        pytest.param(True, True, (), marks=pytest.mark.soak),
    ],
)
def test_a_worker_with_a_new_address_serves_again_without_a_command(
    cluster: Cluster, archive: Path, network: tuple[str, ...], *, wireguard: bool, restart: bool
) -> None:
    manager, worker, other = start(cluster, archive, "m1", "w1", "w2", wireguard=wireguard)
    client = cluster.client()
    manager.shoal("network", "create", "--driver", "overlay", *network, "net")
    on = ("--network", "net", "--constraint")
    manager.shoal(*CREATE, "--name", "movable", "--replicas", "2", *on, "node.hostname!=w2", *SERVE)
    manager.wait_running("movable", 2)
    manager.shoal(*CREATE, "--name", "web", *on, "node.hostname==w1", "-p", "8081:80", *SERVE)
    manager.shoal(*CREATE, "--name", "caller", *on, "node.hostname==w2", IMAGE, "sleep", "1d")

    def serves() -> bool:
        return all(is_served(client, node, 8081) for node in (manager, other)) and can_call(other, "web")

    wait_until(serves, what="the service answers")
    containers = worker.running()
    if restart:
        worker.kill()
    worker.host.move("10.99.0.77/24")
    moved_at = time.monotonic()
    if restart:
        worker.start()

    wait_until(serves, what="the service answers again")
    print(f"the worker served again after {time.monotonic() - moved_at:.1f} s")
    wait_until(lambda: not manager.get("/shoal/status")["Troubles"], what="status is clean")
    assert worker.running() == containers

    def advertises_only_the_new_address() -> bool:
        node = manager.shoal("node", "inspect", "w1")
        return worker.address in node and '"10.99.0.2' not in node

    wait_until(advertises_only_the_new_address, what="the node has its new address")


@pytest.mark.soak
def test_tasks_leave_a_worker_that_cannot_follow(cluster: Cluster, archive: Path) -> None:
    manager, worker = start(cluster, archive, "m1", "w1")
    client = cluster.client()
    manager.shoal(*CREATE, "--name", "web", "--replicas", "2", "-p", "8081:80", *SERVE)
    manager.shoal(*CREATE, "--name", "tied", "--constraint", "node.hostname==w1", IMAGE, "sleep", "1d")
    manager.wait_running("web", 2)
    assert list_nodes(manager, "web") == ["m1", "w1"]
    (tied,) = manager.wait_running("tied", 1)

    # The new address is on another interface, although the packets still leave through the old one.
    worker.host.run("ip", "addr", "del", f"{worker.address}/24", "dev", "eth0")
    worker.host.run("ip", "addr", "add", "10.99.0.77/32", "dev", "lo")
    worker.host.run("ip", "route", "add", "10.99.0.0/24", "dev", "eth0", "src", "10.99.0.77")

    wait_until(lambda: list_nodes(manager, "web") == ["m1", "m1"], what="the replica moves")
    wait_until(lambda: all(is_served(client, manager, 8081) for _ in range(10)), what="the service answers")
    manager.shoal(*CREATE, "--name", "new", "--replicas", "3", IMAGE, "sleep", "1d")
    manager.wait_running("new", 3)
    assert list_nodes(manager, "new") == ["m1"] * 3
    assert [task["ID"] for task in manager.tasks("tied")] == [tied["ID"]]
    assert "w1 has lost its address" in manager.shoal("service", "why", "tied")
    assert "shoald rejoin --advertise-addr" in str(manager.get("/shoal/status")["Troubles"])
