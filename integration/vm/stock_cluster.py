"""`make test-vm`: from a laptop to HTTPS on stock Debian hosts, then an upgrade and reboots under traffic.

The laptop types the README's commands. The first host has Docker, and cloud-init is about to enable ufw on it.
`NIGHTLY=1` adds a second host, which has no engine.
"""

import http.client
import os
import shutil
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from integration.vm.stock_site import ADDRESSES, HOSTNAME, Site, check_node, create_site, wait_until_healthy
from integration.vm.stock_steps import RUNNING, claim, run_on_debian, step
from testkit.images import busybox_archive
from testkit.stock_debian import StockDebian
from testkit.waits import wait_until

NODES = ADDRESSES if os.environ.get("NIGHTLY") else {"one": ADDRESSES["one"]}
REPLICAS = 2
REQUEST_INTERVAL = 0.5
MAX_TRAFFIC_SECONDS = 7200
REMOVE_ENGINE = """\
apt-get purge -y '?installed ?name(^docker)' containerd runc
rm -rf /etc/docker /var/lib/docker
! command -v dockerd && ! command -v containerd
"""
INSTALL_CLOUD_INIT = """\
apt-get update
apt-get install -y --no-install-recommends cloud-init
cat >/etc/cloud/cloud.cfg.d/99-test.cfg <<'END'
datasource_list: [NoCloud]
network: {config: disabled}
cloud_init_modules: []
cloud_config_modules: []
cloud_final_modules: [scripts_user]
END
mkdir -p /var/lib/cloud/seed/nocloud
cd /var/lib/cloud/seed/nocloud
echo 'instance-id: one' >meta-data
cat >user-data <<'END'
#!/bin/sh
until pgrep -f 'cloud-init status --wait'; do sleep 2; done
ufw allow 22/tcp && ufw --force enable
END
"""
"""cloud-init reads only local files, and enables the firewall only after something has begun to wait for it."""
DOCKERFILE = """\
FROM scratch
ADD root.tar /
CMD ["/bin/httpd", "-f", "-h", "/etc"]
"""
COMPOSE_FILE = f"""\
services:
  web:
    build: .
    init: true
    deploy:
      replicas: {REPLICAS}
    x-shoal:
      web: [{HOSTNAME}=80]
      readiness: {{tcp: 80}}
"""


class Request(NamedTuple):
    node: str
    start: float
    end: float
    error: str


@contextmanager
def traffic(site: Site) -> Iterator[list[Request]]:
    """Send requests through every node, each on a new connection and without retries."""
    requests: list[Request] = []
    tls, done, deadline = site.trust_ca(), threading.Event(), time.time() + MAX_TRAFFIC_SECONDS

    def send(node: str) -> None:
        while not done.wait(REQUEST_INTERVAL) and (start := time.time()) < deadline:
            error = ""
            try:
                site.fetch(node, tls)
            except (OSError, http.client.HTTPException) as failure:
                error = repr(failure)
            requests.append(Request(node, start, time.time(), error))

    threads = [threading.Thread(target=send, args=(node,)) for node in NODES]
    for thread in threads:
        thread.start()
    try:
        yield requests
    finally:
        done.set()
        for thread in threads:
            thread.join()


def check_requests(requests: list[Request]) -> None:
    counts = Counter(request.node for request in requests)
    claim("every node received requests", held=counts.keys() == NODES.keys())
    failures = [
        f"{time.strftime('%T', time.gmtime(request.start))} {request.node}: {request.error}"
        for request in requests
        if request.error
    ]
    claim(f"none of {len(requests)} requests failed", held=not failures, shown="\n".join(failures))
    print(f"    {len(requests)} requests, none failed")


def create_cluster(site: Site) -> None:
    acme = ("--acme-email", "me@example.org", "--acme-server", site.ca.url, "--acme-root", str(site.ca.root))
    output = site.shoal("cluster", "create", f"root@{NODES['one']}", "--open-firewall", *acme)
    site.shoal("swarm", "update", "--dispatcher-heartbeat", "10s")  # for an emulated CPU
    claim("the command waited for cloud-init", held="Waiting for cloud-init" in output)
    site.hosts["one"].wait_for_boot()
    rules = site.hosts["one"].run("ufw status")
    claim("the firewall that cloud-init enabled allows WireGuard", held="7946/udp" in rules, shown=rules)
    check_node(site, "one")


def deploy(site: Site) -> None:
    app = site.shoal.directory / "app"
    shutil.copy(busybox_archive(site.shoal.directory), app / "root.tar")
    (app / "Dockerfile").write_text(DOCKERFILE)
    (app / "compose.yaml").write_text(COMPOSE_FILE)
    site.shoal("up", "-d")
    wait_for_https(site, "one")


def wait_for_https(site: Site, node: str) -> None:
    tls = site.trust_ca()
    wait_until(lambda: site.fetch(node, tls), what=f"{node} serves HTTPS", seconds=600, every=1)


def add_node(site: Site) -> None:
    site.shoal("node", "add", f"root@{NODES['two']}")
    check_node(site, "two")
    live_restore = site.hosts["two"].run("docker info --format '{{.LiveRestoreEnabled}}'")
    claim("Docker was installed with live-restore", held=live_restore == "true")
    wait_for_https(site, "two")
    site.shoal("service", "rebalance", "app_web")
    wait_for_balance(site)


def wait_for_balance(site: Site) -> None:
    wait_until(
        lambda: {len(tasks.split()) for tasks in site.collect(RUNNING).values()} == {REPLICAS // len(NODES)},
        what="the replicas are spread evenly",
        seconds=600,
        every=5,
    )


def upgrade(site: Site) -> None:
    """The new version is the client's installation with an edited file."""
    with next(site.shoal.venv.glob("lib/*/site-packages/shoal_common/version.py")).open("a") as file:
        file.write("# Another build.\n")
    tasks, daemons = site.collect(RUNNING), site.collect("systemctl show --value -p MainPID shoald")
    old_builds = site.collect("cat /opt/shoal/lib/shoal-build-id")
    with traffic(site) as requests:
        site.shoal("cluster", "upgrade", "--timeout", "30m")
    for script, before in (
        ("cat /opt/shoal/lib/shoal-build-id", old_builds),
        ("systemctl show --value -p MainPID shoald", daemons),
    ):
        after = site.collect(script)
        claim("every node runs the new build", held=all(after[node] != before[node] for node in NODES))
    claim("no container restarted", held=site.collect(RUNNING) == tasks)
    check_requests(requests)


def reboot(site: Site) -> None:
    """A node is down from the start of its shutdown until the command reports it as rebooted.

    The tasks of an only node have nowhere to go, so its site is down from the start of the command.
    """
    back_at, started_at = {}, time.time()
    with traffic(site) as requests, site.shoal.start("node", "reboot", "--all", "--yes") as process:
        for line in process.stdout or ():
            print(line, end="", flush=True)
            if line.endswith(": rebooted\n"):
                back_at[line.partition(":")[0]] = time.time()
        claim("the command succeeded", held=process.wait() == 0 and back_at.keys() == NODES.keys())
        wait_for_balance(site)
        time.sleep(10 * REQUEST_INTERVAL)  # visitors keep coming after the command has ended
    shutdowns = site.collect("journalctl --boot -1 --output short-unix --grep 'System is rebooting'")
    down_at = {node: float(line.split()[0]) for node, line in shutdowns.items()}
    if len(NODES) == 1:
        down_at = dict.fromkeys(NODES, started_at)
    check_requests(
        [item for item in requests if item.end < down_at[item.node] or item.start > back_at[item.node]]
    )
    wait_until_healthy(site)


def run_steps(suite: str, directory: Path) -> None:
    def prepare(name: str, host: StockDebian) -> None:
        host.prepare(INSTALL_CLOUD_INIT if name == "one" else REMOVE_ENGINE)

    with create_site(suite, directory, NODES, prepare) as site:
        if "two" in NODES:
            site.hosts["two"].wait_for_boot()
        for title, action in (
            ("shoal cluster create", create_cluster),
            ("shoal up", deploy),
            *([("shoal node add", add_node)] if "two" in NODES else []),
            ("shoal cluster upgrade", upgrade),
            ("shoal node reboot --all", reboot),
        ):
            with step(title):
                action(site)


if __name__ == "__main__":
    sys.exit(run_on_debian(run_steps))
