"""Stock Debian hosts and a laptop on one switch, for the parts of `make test-vm` that create a cluster over SSH.

The laptop is a network namespace, and also runs the DNS and ACME servers. The addresses count as public, so the cluster
uses the kernel's WireGuard. The hosts download everything as a user's would.
"""

import http.client
import json
import socket
import ssl
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from integration.vm.stock_steps import check_haproxy_service, claim, step
from testkit.laptop import Laptop, install_client
from testkit.netlab import Lab, run_parallel
from testkit.pebble import Pebble, pebble
from testkit.stock_debian import StockDebian
from testkit.waits import wait_until

ADDRESSES = {"one": "198.51.100.1", "two": "198.51.100.2"}
LAPTOP = "198.51.100.9"
HOSTNAME = "app.example.org"
REQUEST_TIMEOUT = 30.0
USE_TEST_DNS = f"""\
device=$(ip -o route get {LAPTOP} | cut -d' ' -f3)
resolvectl dns "$device" {LAPTOP}
resolvectl domain "$device" '~{HOSTNAME.partition(".")[2]}'
resolvectl default-route "$device" false
"""


@dataclass
class Site:
    shoal: Laptop
    ca: Pebble
    hosts: dict[str, StockDebian]

    def collect(self, script: str) -> dict[str, str]:
        return {name: host.run(script) for name, host in self.hosts.items()}

    def fetch(self, node: str, tls: ssl.SSLContext) -> str:
        """Request a page through the node, and return the hostname of the replica that served it."""
        with self.shoal.host.inside():
            plain = socket.create_connection((ADDRESSES[node], 443), REQUEST_TIMEOUT)
        with plain, closing(http.client.HTTPConnection(HOSTNAME)) as connection:
            connection.sock = tls.wrap_socket(plain, server_hostname=HOSTNAME)
            connection.request("GET", "/hostname")
            response = connection.getresponse()
            if response.status != 200:
                raise http.client.HTTPException(f"status {response.status}")
            return response.read().decode().strip()

    def trust_ca(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.ca.issuer())


@contextmanager
def create_site(
    suite: str, directory: Path, names: Iterable[str], prepare: Callable[[str, StockDebian], None]
) -> Iterator[Site]:
    """Power on the named hosts. `prepare` changes each one's disk before that."""
    with ExitStack() as stack:
        lab = stack.enter_context(Lab("vm"))
        hosts = {}
        with step(f"create the disks with Debian {suite}"):
            for name in names:
                (directory / name).mkdir()
                hosts[name] = StockDebian(suite, directory / name)
                stack.callback(hosts[name].kill)
                hosts[name].connect(lab, name, f"{ADDRESSES[name]}/28")
                prepare(name, hosts[name])
        with step("install the client"):
            venv, _ = install_client(directory)
            shoal = Laptop(lab.host("laptop", f"{LAPTOP}/28"), directory, venv, hosts["one"].key)
        ca = stack.enter_context(pebble(shoal.host, (), directory / "ca", serves_neighbors=True))
        ca.point(HOSTNAME, ADDRESSES["one"])
        with step("boot"):
            run_parallel(StockDebian.power_on, hosts.values())
        for name, host in hosts.items():
            host.run(USE_TEST_DNS)
            shoal.trust(ADDRESSES[name], host_key=host.run("cat /etc/ssh/ssh_host_ed25519_key.pub") + "\n")
        try:
            yield Site(shoal, ca, hosts)
        except BaseException:
            for host in hosts.values():
                print(host.read_journal())
            raise


def check_node(site: Site, name: str) -> None:
    (node,) = json.loads(site.shoal("node", "inspect", name))
    claim("the mesh uses the kernel", held=node["Shoal"]["WireGuard"]["Driver"] == "kernel")
    check_haproxy_service(site.hosts[name], "inactive", "disabled")


def wait_until_healthy(site: Site) -> None:
    def is_healthy() -> bool:
        with site.shoal.start("status") as process:
            print(process.communicate()[0], end="", flush=True)
        return process.returncode == 0

    # An emulated machine can freeze for longer than a peer's probe waits.
    wait_until(is_healthy, what="the cluster is healthy", seconds=120, every=5)
