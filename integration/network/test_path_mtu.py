"""A path that silently drops large packets is reported, and the printed remedy repairs it."""

import shlex
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.doctor import assert_doctor_is_clean, doctor_problems
from testkit.netlab import engine_skip_reason
from testkit.waits import wait_until

IMAGE = "localhost/busybox"
PORT = 8070
SIZE = 50_000
ECHO = ("nc", "-ll", "-p", "7", "-e", "cat")
CREATE = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
pytestmark = pytest.mark.soak


@pytest.fixture
def cluster(archive: Path, tmp_path_factory: pytest.TempPathFactory, *, wireguard: bool) -> Iterator[Cluster]:
    """A manager with the service `client`, and a worker with the service `echo`."""
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with Cluster("mtu", tmp_path_factory.mktemp("mtu")) as running:
        manager, worker = running.add("m1").start(), running.add("w1").start()
        manager.shoal(
            "swarm", "init", f"--wireguard={wireguard}".lower(), "--advertise-addr", manager.address
        )
        running.join(worker, manager, "worker")
        for daemon in (manager, worker):
            daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
        manager.shoal("network", "create", "--driver", "overlay", "net")
        on = ("--network", "net", "--constraint")
        manager.shoal(*CREATE, "--name", "echo", *on, "node.hostname==w1", "-p", f"{PORT}:7", IMAGE, *ECHO)
        manager.shoal(*CREATE, "--name", "client", *on, "node.hostname==m1", IMAGE, "sleep", "1d")
        manager.wait_running("echo", 1)
        manager.wait_running("client", 1)
        yield running


def drop_larger_than(limit: int, *daemons: Daemon) -> None:
    """Make the link between the hosts drop large packets, without an ICMP error."""
    first, second = daemons
    for daemon, other in ((first, second), (second, first)):
        # Segmentation offload would hide the real packet sizes from the rule.
        daemon.host.run("ip", "link", "set", "eth0", "gso_max_segs", "1")
        daemon.host.run(
            "nft",
            "add table netdev narrow; "
            "add chain netdev narrow in { type filter hook ingress device eth0 priority 0; }; "
            f"add rule netdev narrow in ip saddr {other.address} ip length > {limit} drop",
        )


def can_upload(client, address: str) -> bool:
    with client.inside():
        connection = socket.socket()
    with connection:
        connection.settimeout(3)
        try:
            connection.connect((address, PORT))
            connection.sendall(bytes(SIZE))
            return len(connection.makefile("rb").read(SIZE)) == SIZE
        except OSError:
            return False


def tasks_can_upload(manager: Daemon, service: str) -> bool:
    (task,) = manager.wait_running("client", 1)
    script = f"(head -c {SIZE} /dev/zero; sleep 2) | timeout 5 nc {service} 7 | wc -c"
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    return int(manager.engine("exec", container, "sh", "-c", script)) == SIZE


@pytest.mark.parametrize(("wireguard", "limit"), [(True, 1380), (True, 1280), (False, 1380)])
def test_the_remedy_for_a_black_hole_works(cluster: Cluster, limit: int, *, wireguard: bool) -> None:
    manager, worker = cluster.daemons.values()
    client = cluster.client()
    wait_until(lambda: can_upload(client, manager.address), what="the upload works on a healthy path")
    drop_larger_than(limit, manager, worker)
    assert not can_upload(client, manager.address)

    (problem,) = wait_until(lambda: manager.problems("path_mtu_too_low"), what="status reports the path")
    (cure,) = (found["Cure"] for found in doctor_problems(manager) if "full-size" in found["Text"])
    command = shlex.split(cure.rpartition(": ")[2] if wireguard else cure.split("`")[1])
    if wireguard:
        assert shlex.split(problem["Cure"]["Command"]) == command
        manager.shoal(*command[1:])
    else:
        manager.host.run(*command)
        worker.host.run(*command)

    wait_until(lambda: can_upload(client, manager.address), what="the upload works again")
    wait_until(lambda: tasks_can_upload(manager, "echo"), what="running tasks exchange large packets")
    wait_until(lambda: not manager.get("/shoal/status")["Troubles"], what="status is clean")
    worker.stop()
    worker.start()
    if wireguard:
        # IPv6 needs more than the mesh carries now.
        manager.shoal("network", "create", "--driver", "overlay", "--ipv6", "six")
        manager.shoal(
            *CREATE, "--name", "six", "--network", "six", "--constraint", "node.hostname==w1", IMAGE, *ECHO
        )
        manager.shoal("service", "update", "--network-add", "six", "client")
        wait_until(lambda: tasks_can_upload(manager, "six"), what="tasks with IPv6 exchange large packets")
        assert_doctor_is_clean(manager, worker)
    wait_until(lambda: can_upload(client, manager.address), what="the setting survives a restart")
