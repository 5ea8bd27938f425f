"""`make test-vm-failover`: a database on NFS outlives its host, on two stock Debian 12 hosts with only Python 3.11.

The first host is the manager, and exports the share with the kernel's server. PostgreSQL runs on the second, until that
loses power. Clients on the laptop write through the first host's published port, so their requests cross WireGuard. The
steps are those of the guide to shared storage.
"""

import shutil
import sys
import time
from pathlib import Path
from typing import NamedTuple

from integration.vm.stock_site import ADDRESSES, Site, check_node, create_site, wait_until_healthy
from integration.vm.stock_steps import RUNNING, claim, run_on_debian, step
from testkit.netlab import Host, run_parallel
from testkit.postgres import HOME, PORT, PostgresClients, postgres_archive
from testkit.stock_debian import StockDebian
from testkit.waits import wait_until
from worker.data_plane.plan.object_names import WIREGUARD_DEVICE

IMAGE = "localhost/postgres:15"
INSTALL_NFS_SERVER = """\
apt-get update
apt-get install -y --no-install-recommends nfs-kernel-server
mkdir -p /export/db
echo '/export/db 198.51.100.0/28(rw,sync,no_root_squash,no_subtree_check)' >/etc/exports
"""
IMPORT_IMAGE = f"""docker import -c 'ENV PATH=/bin' -c 'CMD ["sh", "/start"]' /root/postgres.tar {IMAGE}"""
STACK_FILE = f"""\
services:
  db:
    image: {IMAGE}
    ports: ["{PORT}:{PORT}"]
    stop_signal: SIGINT
    volumes: ["data:/data"]
    healthcheck:  # an emulated CPU takes minutes to create the database
      test: {HOME}/bin/pg_isready -h 127.0.0.1 -U postgres -t 60
      interval: 20s
      timeout: 2m
      start_period: 15m
    x-shoal:
      on_disconnect: stop
volumes:
  data:
    driver_opts:
      type: nfs
      o: addr={ADDRESSES["one"]},nfsvers=4.1,hard
      device: ":/export/db"
"""


class Visitor(NamedTuple):
    host: Host
    address: str


def create_cluster(site: Site) -> None:
    run_parallel(StockDebian.wait_for_boot, site.hosts.values())
    versions = site.collect("python3 --version")
    claim("the hosts have Python 3.11", held=all(" 3.11." in version for version in versions.values()))
    site.shoal("cluster", "create", f"root@{ADDRESSES['one']}")
    site.shoal("swarm", "update", "--dispatcher-heartbeat", "10s")  # for an emulated CPU
    site.shoal("node", "add", f"root@{ADDRESSES['two']}")
    for name in site.hosts:
        check_node(site, name)


def deploy(site: Site) -> PostgresClients:
    run_parallel(lambda host: host.run(IMPORT_IMAGE), site.hosts.values())
    (site.shoal.directory / "app/stack.yml").write_text(STACK_FILE)
    site.shoal("node", "update", "--availability", "pause", "two")
    site.shoal("stack", "deploy", "--detach=false", "--resolve-image", "never", "-c", "stack.yml", "shop")
    site.shoal("node", "update", "--availability", "active", "two")
    return PostgresClients(Visitor(site.shoal.host, ADDRESSES["one"]))


def check_database(site: Site, clients: PostgresClients, node: str) -> None:
    """Check that only `node` runs the database, on the share, and that it accepts writes and has lost none."""
    count = len(clients.acknowledged)
    wait_until(
        lambda: len(clients.acknowledged) > count + 50, what="the database accepts writes", seconds=900
    )
    claim("no acknowledged row is lost", held=not clients.lost())
    host = site.hosts[node]
    claim(f"{node} runs the database", held=len(host.run(RUNNING).split()) == 1)
    claim("its volume is on NFS", held="shop_data" in host.run("findmnt --types nfs4"))
    print(f"    {len(clients.acknowledged)} rows, none lost")


def move_to_worker(site: Site, clients: PostgresClients) -> None:
    def count_received() -> int:
        return int(site.hosts["two"].run(f"cat /sys/class/net/{WIREGUARD_DEVICE}/statistics/rx_packets"))

    site.shoal("node", "update", "--availability", "drain", "--detach=false", "one")
    site.shoal("node", "update", "--availability", "active", "one")
    packets = count_received()
    check_database(site, clients, "two")
    claim("the first host has stopped its task", held=not site.hosts["one"].run(RUNNING))
    claim("the writes cross WireGuard", held=count_received() > packets + 50)


def cut_power(site: Site, clients: PostgresClients) -> None:
    site.hosts["two"].kill()
    lost_at = time.monotonic()
    check_database(site, clients, "one")
    resumed_at = next(moment for moment in clients.times if moment > lost_at + 1)
    print(f"    writes resumed after {resumed_at - lost_at:.0f} s")


def restore_power(site: Site, clients: PostgresClients) -> None:
    site.hosts["two"].boot()
    wait_until(
        lambda: site.shoal("node", "inspect", "--format", "{{.Status.State}}", "two").strip() == "ready",
        what="the second host is back",
        seconds=600,
        every=10,
    )
    wait_until_healthy(site)
    check_database(site, clients, "one")
    mounts = site.hosts["two"].run("cat /proc/mounts")
    claim("the second host has not started its old task", held=not site.hosts["two"].run(RUNNING))
    claim("the second host has not mounted the share", held="shop_data" not in mounts)


def run_steps(suite: str, directory: Path) -> None:
    archive = postgres_archive(directory)

    def prepare(name: str, host: StockDebian) -> None:
        with host.files() as root:
            shutil.copy(archive, root / "root/postgres.tar")
        if name == "one":
            host.prepare(INSTALL_NFS_SERVER)

    with create_site(suite, directory, ADDRESSES, prepare) as site:
        with step("shoal cluster create, and shoal node add"):
            create_cluster(site)
        with step("shoal stack deploy"):
            clients = deploy(site)
        with clients.writers(2):
            for title, action in (
                ("drain the first host", move_to_worker),
                ("the second host loses power", cut_power),
                ("the second host returns", restore_power),
            ):
                with step(title):
                    action(site, clients)


if __name__ == "__main__":
    sys.exit(run_on_debian(run_steps, suite="bookworm"))
