"""Clusters on a private network with a subnet per zone, where hosts reach other zones by their default route."""

import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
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
    return node.host.run("busybox", "ping", "-c1", "-W5", address)


def deploy(node, archive):
    node.import_image("shoal-lab", archive, "ENV PATH=/bin")
    node.shoal("network", "create", "-d", "overlay", "app")
    flags = ("-d", "--no-resolve-image", "--network", "app", "-p", "8080:80")
    node.shoal("service", "create", "--name", "web", *flags, "shoal-lab", "httpd", "-f", "-h", "/etc")
    node.wait_running("web", 1)


def test_new_cluster_still_reaches_the_other_zones(zones, archive):
    node = zones.daemons["m1"].start()
    node.shoal("swarm", "init", "--advertise-addr", node.address)
    deploy(node, archive)
    assert mentions(node.host.run("ip", "route"), "shoal_link")
    for address in NEIGHBORS:
        assert ping(node, address)


@pytest.mark.soak
@pytest.mark.skipif(not shutil.which("/usr/sbin/sshd"), reason="needs sshd")
def test_node_add_explains_an_address_inside_a_cluster_subnet(zones, archive, tmp_path):
    node = zones.daemons["m1"].start()
    node.shoal("swarm", "init", "--advertise-addr", node.address, "--default-addr-pool", "10.0.0.0/8")
    deploy(node, archive)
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
        assert mentions(add(NEIGHBORS[0], 1), NEIGHBORS[0], "10.0.16.0/20", "--ingress")
        assert mentions(add(NEIGHBORS[1], 1), NEIGHBORS[1], "10.0.32.0/24", "app")

        node.shoal("service", "update", "-d", "--publish-rm", "80", "web")
        wait_until(lambda: node.shoal("network", "rm", "ingress", stdin=b"y\n"), what="the port is released")
        node.shoal(
            "network", "create", "--driver", "overlay", "--ingress", "--subnet", "10.72.0.0/20", "ingress"
        )
        node.shoal("service", "update", "-d", "--publish-add", "8080:80", "web")
        url = f"http://{node.address}:8080/hostname"
        wait_until(
            lambda: zones.lab.hosts["z0"].run("curl", "-sfm5", url), what="the zone reaches the service"
        )
        add(NEIGHBORS[0], 0)

        node.remove_services()
        node.shoal("network", "rm", "app")
        wait_until(lambda: ping(node, NEIGHBORS[1]), what="the route is removed")
        add(NEIGHBORS[1], 0)
