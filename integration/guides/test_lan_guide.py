"""The services of docs/guides/lan.md keep their address through updates, drains and power losses.

The LAN is the lab's switch. Only the addresses and the packages from the internet are substituted. The test
has its own cluster, so it can run alone.
"""

import shlex
import shutil
import socket
import struct
import tarfile
import tempfile
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from itertools import count, pairwise
from pathlib import Path

import pytest

from integration.chaos.machines import MachineCluster
from testkit.assertions import mentions
from testkit.commands import output
from testkit.forked_cli import shoal
from testkit.guides import find_block
from testkit.images import busybox_archive, shared_libraries
from testkit.waits import is_listening, scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]
LAN = "10.93.0"
DNS, ENTRY, NAS = f"{LAN}.53", f"{LAN}.80", f"{LAN}.20"
IMAGE = "localhost/lan-servers"
QUESTION = b"\x03nas\x04home\x04arpa\0\0\x01\0\x01"


def localize(code):
    lines = [line for line in code.splitlines(keepends=True) if "apt-get" not in line]
    code = "".join(lines).replace("debian:12-slim", IMAGE)
    return (
        code.replace("192.168.1.1,", f"{LAN}.254,")
        .replace("192.168.1.1 ", f"{LAN}.254 ")
        .replace("192.168.1", LAN)
    )


def build_image(directory):
    """Return a root file system with the machine's own Unbound and keepalived."""
    programs = {name: shutil.which(name) for name in ("unbound", "keepalived")}
    if missing := [name for name, path in programs.items() if path is None]:
        pytest.skip(f"needs {', '.join(missing)}")
    archive = busybox_archive(directory, {name: Path(path) for name, path in programs.items()})
    (directory / "passwd").write_text("root:x:0:0::/:/bin/sh\nunbound:x:100:100::/:/bin/sh\n")
    (directory / "empty").mkdir()
    with tarfile.open(archive, "a", dereference=True) as tar:
        for library in shared_libraries(map(Path, programs.values())):
            tar.add(library)
        tar.add(directory / "passwd", "etc/passwd")
        for name in ("etc/unbound", "run"):
            tar.add(directory / "empty", name)
    return archive


@pytest.fixture(scope="module")
def cluster():
    with tempfile.TemporaryDirectory(prefix="lan-") as name, MachineCluster(Path(name)) as cluster:
        manager = cluster.bring_up(managers=1, workers=2, archive=build_image(Path(name)), image=IMAGE)
        manager.shoal("node", "update", "--availability", "drain", "m1")  # it never loses power
        cluster.client("client")
        cluster.client("witness")
        yield cluster


def run(cluster, directory, command):
    manager = cluster.daemons["m1"]
    arguments = shlex.split(command.replace("\\\n", ""))[1:]
    return output(shoal("-H", manager.url, *arguments, cwd=directory, timeout=600))


def find_node(cluster, service):
    manager = cluster.daemons["m1"]
    return manager.get(f"/nodes/{manager.wait_running(service, 1)[0]['NodeID']}")["Description"]["Hostname"]


def power_on(cluster, name):
    cluster.machines[name].power_on()
    cluster.daemons[name].start()
    manager = cluster.daemons["m1"]
    wait_until(lambda: manager.get(f"/nodes/{name}")["Status"]["State"] == "ready", what=f"{name} is back")


class Resolver:
    """Asks the DNS server ten times a second."""

    def __init__(self, host):
        with host.inside():
            self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.settimeout(0.1)
        self.times, self.answers = [], Counter()
        self.is_done = False

    def run(self):
        for number in count():
            if self.is_done:
                return
            with suppress(OSError):
                self.socket.sendto(struct.pack("!6H", number, 0x100, 1, 0, 0, 0) + QUESTION, (DNS, 53))
                while answer := self.socket.recv(512):
                    if answer.endswith(socket.inet_aton(NAS)):
                        self.times.append(time.monotonic())
                        self.answers[answer[:2]] += 1

    def wait_for_answer(self):
        known = len(self.times)
        wait_until(lambda: len(self.times) > known + 2, what="the DNS server answers")

    @contextmanager
    def through(self, event, *, idle_limit):
        """Check the longest time without an answer, from the start of the block until after its end."""
        self.wait_for_answer()
        first = len(self.times) - 1
        yield
        self.wait_for_answer()
        silence = max(later - earlier for earlier, later in pairwise(self.times[first:]))
        print(f"{event}: {silence:.1f} s without an answer")
        assert silence < scale_for_load(idle_limit), event


@contextmanager
def resolving(host):
    resolver = Resolver(host)
    thread = threading.Thread(target=resolver.run)
    thread.start()
    try:
        yield resolver
    finally:
        resolver.is_done = True
        thread.join()
        resolver.socket.close()


def test_dns_server_keeps_its_address(cluster, tmp_path):
    manager, hosts, service = cluster.daemons["m1"], cluster.lab.hosts, "dns_unbound"
    file, up = tmp_path / "compose.yaml", find_block("lan.md", "shoal up -d").code
    file.write_text(localize(find_block("lan.md", "name: dns").code))
    # The witness sends its queries to every port of the switch, so that each task with the address answers.
    hosts["witness"].run("ip", "neigh", "add", DNS, "lladdr", "ff:ff:ff:ff:ff:ff", "dev", "eth0")
    with resolving(hosts["client"]) as client, resolving(hosts["witness"]) as witness:
        run(cluster, tmp_path, up)
        with resolving(hosts[find_node(cluster, service)]) as own_host:
            own_host.wait_for_answer()

        with client.through("update", idle_limit=15):
            file.write_text(file.read_text().replace("    command:", "    environment: {A: b}\n    command:"))
            run(cluster, tmp_path, up)

        old = find_node(cluster, service)
        with client.through("drain", idle_limit=15):
            manager.shoal("node", "update", "--availability", "drain", old)
            wait_until(lambda: find_node(cluster, service) != old, what="the task has moved")
        manager.shoal("node", "update", "--availability", "active", old)
        with resolving(hosts[old]) as former_host:
            former_host.wait_for_answer()

        old = find_node(cluster, service)
        with client.through("hung daemon", idle_limit=2):
            cluster.daemons[old].pause()
            wait_until(
                lambda: mentions(manager.shoal("service", "why", service), DNS, "02:42:0a:5d:00:35"),
                what="the replacement waits",
            )
        with client.through("power loss after the hang", idle_limit=10):
            cluster.machines[old].power_off()
        with client.through("return", idle_limit=2):
            power_on(cluster, old)

        old = find_node(cluster, service)
        with client.through("power loss", idle_limit=30):
            cluster.machines[old].power_off()
        run(cluster, tmp_path, "shoal down")
        run(cluster, tmp_path, up)
        with client.through("return after down and up", idle_limit=2):
            power_on(cluster, old)
            manager.shoal("node", "update", "--availability", "drain", old)
            manager.shoal("node", "update", "--availability", "active", old)

        # The returned host still has the removed network.
        other = find_node(cluster, service)
        with client.through("drain to the returned host", idle_limit=15):
            manager.shoal("node", "update", "--availability", "drain", other)
            wait_until(lambda: find_node(cluster, service) == old, what="the task has moved")
        manager.shoal("node", "update", "--availability", "active", other)
        run(cluster, tmp_path, "shoal down")
    assert set(witness.answers.values()) == {1}


def test_shared_network_and_entry_address(cluster, tmp_path):
    manager, hosts = cluster.daemons["m1"], cluster.lab.hosts
    run(cluster, tmp_path, localize(find_block("lan.md", "--scope swarm").code))
    assert manager.get("/networks/lan")["Driver"] == "macvlan"
    (tmp_path / "compose.yaml").write_text(localize(find_block("lan.md", "name: entry").code))
    run(cluster, tmp_path, "shoal up -d")
    run(
        cluster, tmp_path, f"shoal service create --name web --mode global -p 8080:80 --init {IMAGE} httpd -f"
    )

    def find_holder():
        (name,) = (
            name for name in ("w1", "w2") if name in hosts and ENTRY in hosts[name].run("ip", "address")
        )
        with hosts["client"].inside():
            return is_listening((ENTRY, 8080)) and name

    first = wait_until(find_holder, what="one node serves the entry address")
    manager.shoal("node", "update", "--availability", "drain", first)
    wait_until(lambda: find_holder() not in (False, first), what="the drain has moved the address")
    manager.shoal("node", "update", "--availability", "active", first)
    manager.wait_running("entry_keepalived", 2)
    manager.wait_running("web", 2)
    cluster.machines[find_holder()].power_off()
    start = time.monotonic()
    wait_until(lambda: find_holder() == first, what="the power loss has moved the address")
    print(f"power loss: the entry address served again after {time.monotonic() - start:.1f} s")
