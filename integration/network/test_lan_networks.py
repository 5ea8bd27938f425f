"""A task on a macvlan network is a device on the lab's switch, and keeps the rest of Shoal."""

import pytest

from testkit.assertions import fails_with, mentions
from testkit.doctor import assert_doctor_is_clean
from testkit.engine_choice import skip_without_dockerd
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
ADDRESS, MAC, PORT = "10.98.0.53", "02:00:00:00:53:53", 18053
SERVER = 'mkdir /tmp/cgi-bin; cd /tmp; printf "#!/bin/sh\\necho\\necho \\$REMOTE_ADDR" >cgi-bin/peer; chmod +x cgi-bin/peer; exec httpd -f -p 0.0.0.0:80'


@pytest.fixture
def lan(cluster, manager):
    """Docker's recipe, with a config-only network. Yields a device on the LAN, which is also its router."""
    skip_without_dockerd()
    pool = ("--subnet", "10.98.0.0/24", "--gateway", "10.98.0.254", "--ip-range", "10.98.0.64/30")
    manager.docker("network", "create", "--config-only", *pool, "-o", "parent=eth0", "lan-config")
    manager.docker(
        "network", "create", "-d", "macvlan", "--scope", "swarm", "--config-from", "lan-config", "lan"
    )
    manager.docker("network", "create", "-d", "overlay", "lan-back")
    yield cluster.lab.host("router", "10.98.0.254/24")
    manager.remove_services()
    manager.docker("network", "rm", "lan", "lan-back", "lan-config")
    cluster.lab.remove("router")


def create(manager, name, *flags):
    common = ("-d", "--name", name, "--network", "lan", "--stop-grace-period", "0s", "--no-resolve-image")
    manager.shoal("service", "create", *common, *flags, "shoal-lab", "sh", "-c", SERVER)


def fetch(host, address):
    return host.run(
        "busybox", "timeout", "10", "busybox", "wget", "-qO-", f"http://{address}/cgi-bin/peer"
    ).strip()


def test_task_waits_for_its_address_and_is_reached_every_way(cluster, manager, lan):
    node = cluster.daemons["w1"]
    # Only another macvlan interface can see this holder, because it has the same parent as the task.
    device = cluster.lab.host("printer", "10.98.0.253/24")
    node.host.run("ip", "link", "add", "vm", "link", "eth0", "address", "02:00:00:00:00:77", "netns", device.name, "type", "macvlan", "mode", "bridge")  # fmt: skip
    device.run("sh", "-c", f"ip link del eth0; ip address add {ADDRESS}/24 dev vm; ip link set vm up")
    here = ("--constraint", "node.hostname==w1", "--network", "lan-back")
    try:
        create(
            manager, "fixed", *here, f"--network-ip=lan={ADDRESS}", "--mac-address", MAC, "-p", f"{PORT}:80"
        )
        create(
            manager, "many", "--replicas", "2", "--constraint", "node.role==worker", "--network", "lan-back"
        )
        wait_until(
            lambda: mentions(manager.shoal("service", "why", "fixed"), ADDRESS, "02:00:00:00:00:77"),
            what="the task waits for the device",
        )
    finally:
        cluster.lab.remove("printer")
    (task,) = manager.wait_running("fixed", 1)
    others = manager.wait_running("many", 2)

    def inside(command):
        return node.engine(
            "exec", task["Status"]["ContainerStatus"]["ContainerID"], "sh", "-c", command
        ).strip()

    assert (
        wait_until(lambda: inside("netstat -ltn | grep :80") and fetch(lan, ADDRESS), what="it answers")
        == lan.address
    )
    assert MAC in lan.run("ip", "neigh", "show", ADDRESS)
    if int(node.engine("version", "-f", "{{.Server.Version}}").partition(".")[0]) >= 28:
        assert ADDRESS in inside("ip address show eth0")
    assert inside("hostname -i").split()[0] == ADDRESS
    assert lan.address in inside("ip route get 192.0.2.1")
    assert fetch(node.host, ADDRESS)
    assert inside(f"wget -qO- http://{node.address}:{PORT}/cgi-bin/peer")
    for entry in (node, manager):
        wait_until(
            lambda entry=entry: (
                lan.run("sh", "-c", f"busybox nc -w 2 {entry.address} {PORT} </dev/null; echo $?").strip()
                == "0"
            ),
            what="the port is open",
        )
        assert fetch(lan, f"{entry.address}:{PORT}") == lan.address
    assert wait_until(lambda: inside("wget -qO- http://many/cgi-bin/peer"), what="the name resolves")
    addresses = {each["Addresses"][0] for other in others for each in other["NetworksAttachments"]}
    assert {"10.98.0.64/24", "10.98.0.65/24"} < addresses
    assert_doctor_is_clean(node)

    with fails_with("fixed", "one replica"):
        manager.shoal("service", "scale", "-d", "fixed=2")
    with fails_with("macvlan"):
        manager.docker("run", "--rm", "--network", "lan", "shoal-lab", "true")
    manager.remove_services()
    wait_until(lambda: "macvlan" not in node.engine("network", "ls"), what="the engine's network is gone")
    assert ADDRESS not in node.host.run("ip", "route")
