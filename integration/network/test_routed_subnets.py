"""Clusters on a private network with a subnet per zone, where hosts reach other zones by their default route."""

import shutil
import socket
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed, run
from testkit.doctor import assert_doctor_is_clean, doctor_problems
from testkit.laptop import Laptop
from testkit.netlab import engine_skip_reason
from testkit.ssh_host import SshHost
from testkit.waits import wait_until

NEIGHBORS = ("10.0.16.14", "10.0.32.50")


@pytest.fixture
def zones(tmp_path_factory):
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with Cluster("zones", tmp_path_factory.mktemp("zones"), network="10.0.0") as cluster:
        hosts = [cluster.add("m1", prefix=20).host]
        hosts += [cluster.lab.host(f"z{index}", f"{address}/20") for index, address in enumerate(NEIGHBORS)]
        router = cluster.lab.host("router", "192.0.2.1/32")
        router.run("sysctl", "net.ipv4.ip_forward=1")
        for host in hosts:
            gateway = f"{host.address.rpartition('.')[0]}.254"
            router.run("ip", "address", "add", f"{gateway}/20", "dev", "eth0")
            host.run("ip", "route", "add", "default", "via", gateway)
        yield cluster


def ping(node, address):
    return run(node.host.command("busybox", "ping", "-c1", "-W5", address))


def deploy(node, archive):
    node.import_image("shoal-lab", archive, "ENV PATH=/bin")
    file = node.folder / "compose.yaml"
    file.write_text(
        "services: {web: {image: shoal-lab, pull_policy: never, init: true, command: httpd -f -h /etc, ports: ['8080:80']}}"
    )
    node.shoal("project", "-p", "app", "-f", str(file), "up", "-d")


def test_new_cluster_still_reaches_the_other_zones(zones, archive):
    node = zones.daemons["m1"].start()
    node.host.run("ip", "route", "add", "10.72.5.0/24", "via", "10.0.0.254", "table", "52")  # as a VPN adds
    node.host.run("ip", "address", "add", "10.56.0.9/32", "dev", "lo")  # the peer of an open connection
    with node.host.inside():
        listener = socket.create_server(("10.56.0.9", 0))
        connection = socket.create_connection(listener.getsockname())
    with listener, connection:
        node.shoal("swarm", "init", "--advertise-addr", node.address)
    assert node.get("/swarm")["DefaultAddrPool"] == ["10.232.0.0/13"]
    deploy(node, archive)
    assert mentions(node.host.run("ip", "route"), "shoal_link")
    for address in NEIGHBORS:
        assert ping(node, address)


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("/usr/sbin/sshd"), reason="needs sshd")
def test_a_conflict_is_explained_and_the_advice_resolves_it(zones, archive, tmp_path):
    node = zones.daemons["m1"].start()
    node.shoal("swarm", "init", "--advertise-addr", node.address, "--default-addr-pool", "10.0.0.0/8")
    deploy(node, archive)
    advice = "shoal swarm update --default-addr-pool 10.72.0.0/13"
    conflicts = [finding for finding in doctor_problems(node) if finding["About"] == "subnets"]
    assert [advice in finding["Cure"] for finding in conflicts] == [True, True]
    assert mentions(" ".join(node.shoal("status").split()), "10.0.16.0/20", "10.0.32.0/24", advice)
    worker = zones.add("w1", prefix=20).start()
    worker.host.run("ip", "route", "add", "default", "via", "10.0.0.254")
    zones.join(worker, node, "worker")
    worker.import_image("shoal-lab", archive, "ENV PATH=/bin")
    key = tmp_path / "key"
    node.host.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key))
    laptop = Laptop(zones.lab.hosts["router"], tmp_path, Path(sys.prefix), key)
    laptop.trust(*NEIGHBORS, host_key=Path(f"{key}.pub").read_text())

    def add(address, status):
        return " ".join(
            laptop("-H", node.url, "node", "add", "--dry-run", f"root@{address}", status=status).splitlines()
        )

    with ExitStack() as stack:
        for name in ("z0", "z1"):
            server = SshHost(zones.lab.hosts[name], name, tmp_path / name, wheels=tmp_path, key=key)
            stack.callback(server.power_off)
        assert mentions(add(NEIGHBORS[0], 1), NEIGHBORS[0], "10.0.16.0/20", advice)
        assert mentions(add(NEIGHBORS[1], 1), NEIGHBORS[1], "10.0.32.0/24", "app_default")

        containers = node.running()
        with pytest.raises(CommandFailed, match="no free /20"):
            node.shoal("swarm", "update", "--default-addr-pool", "10.72.0.0/22")
        node.shoal("swarm", "update", "--default-addr-pool", "10.72.0.0/13")
        url = f"http://{worker.address}:8080/hostname"
        wait_until(
            lambda: run(zones.lab.hosts["z0"].command("curl", "-sfm5", url)),
            what="the zone reaches the service",
        )
        add(NEIGHBORS[0], 0)

        assert node.running() == containers
        node.shoal("project", "-p", "app", "down", "--yes")
        deploy(node, archive)
        wait_until(lambda: ping(node, NEIGHBORS[1]), what="the route is removed")
        add(NEIGHBORS[1], 0)
        wait_until(
            lambda: run(zones.lab.hosts["z1"].command("curl", "-sfm5", url)), what="the project is back"
        )
    assert "private network" not in node.shoal("status")
    assert_doctor_is_clean(node, worker)
