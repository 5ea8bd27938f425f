"""`make test-vm`: the life of one stock Debian host with systemd, from an older version to removal.

It follows docs/guides/install.md, docs/guides/upgrade.md and docs/reference/daemon.md. Tests in network
namespaces have no systemd and no AppArmor, and they run on the Python of this machine.
"""

import sys
import urllib.request
from pathlib import Path
from typing import Any

from integration.vm.stock_networks import (
    ENCRYPTED,
    PLAIN,
    WIREGUARD,
    ask,
    check_traffic,
    join_second_node,
    remove_second_node,
)
from integration.vm.stock_steps import (
    RUNNING,
    check_haproxy_service,
    claim,
    copy_working_tree,
    run_on_debian,
    step,
)
from shoal_common.version import VERSION
from testkit import releases
from testkit.cluster_rig import REPOSITORY
from testkit.commands import run
from testkit.deb_package import build_deb
from testkit.images import busybox_archive
from testkit.stock_debian import StockDebian
from testkit.waits import wait_until

PORT = 8080
OLD_COMMIT = releases.RELEASES[releases.PREVIOUS_RELEASE]
SETTINGS = '{"live-restore": true}'
"""Of the engine, as `shoal doctor` advises: the case in which only Shoal ends tasks when the host stops.
"""
WEB = """
docker import --change 'ENV PATH=/bin' /root/image.tar localhost/stock >/dev/null
shoal service create --quiet --no-resolve-image --name web --replicas 2 --publish 8080:80 localhost/stock \
    sh -c 'mkdir -p /www && echo served >/www/index.html && exec httpd -f -h /www'
"""
STACK = """
set -e
printf 's3cret' | shoal secret create key -
shoal node update --label-add disk=fast stock
echo level=info >settings
cat >stack.yml <<'END'
services:
  store:
    image: localhost/stock
    command: sleep 100000
    secrets: [key]
    configs: [settings]
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.labels.disk == fast]}}
volumes: {data: {labels: {io.shoal.sticky: "true"}}}
secrets: {key: {external: true}}
configs: {settings: {file: settings}}
END
shoal stack deploy --detach=false --resolve-image never -c stack.yml shop
shoal exec shop_store.1 sh -c 'echo saved >/data/record'
"""
UPGRADE = """
set -e
shoal cluster snapshot save before.snap
cd /root/shoal
packaging/install.sh && systemctl restart shoald
until shoal node ls | grep Ready; do sleep 1; done
"""
DATABASE = """
mkdir -p /srv/db
shoal service create --quiet --no-resolve-image --name db --mount type=bind,src=/srv/db,dst=/data \
    --stop-signal SIGUSR1 --stop-grace-period 60s localhost/stock \
    sh -c 'trap "sleep 3; echo saved >>/data/log; exit 0" USR1; echo started >>/data/log; while :; do sleep 0.2; done'
"""
FIREWALL = """
set -e
for port in 22/tcp 2377/tcp 7946/tcp 4789/udp 4790/udp 7946/udp; do ufw allow $port; done
ufw --force enable
ufw reload
shoal service ls
"""
PACKAGE = """
set -e
DEBIAN_FRONTEND=noninteractive apt-get install -y /root/shoal.deb </dev/null
systemctl is-enabled shoald.service shoald.socket
systemctl restart shoald
shoal info
dpkg --verify shoal
rm -rf /opt/shoal /opt/shoal-python
systemctl restart shoald
shoal info
readlink -f "$(command -v shoald)"
"""
OWN_HAPROXY = """
set -e
systemctl enable --now haproxy
/var/lib/dpkg/info/shoal.preinst install
/var/lib/dpkg/info/shoal.postinst triggered shoal-new-haproxy
"""
"""Repeats only the package's HAProxy steps, because a whole installation takes an emulated CPU minutes."""
NEW_LIBRARY = """
set -e
file=$(ls /usr/lib/*/libm.so.6); cp "$file" "$file.new"; mv "$file.new" "$file"
needrestart -l -r a </dev/null 2>&1
"""
LEFT = """
nft list tables | grep -i shoal
ip -o link | grep -e shoal -e ': sb-'
docker ps --all --quiet; docker network ls --quiet --filter name=shoal
ls -d /opt/shoal* /var/lib/shoal /run/shoal /etc/systemd/system/shoald* /usr/local/bin/shoal* 2>/dev/null
ctr --address /run/containerd/containerd.sock namespaces ls --quiet | grep shoal
true
"""


def install(debian: StockDebian, scratch: Path) -> None:
    """Install OLD_COMMIT, and copy the working tree to /root/shoal.

    This happens before the first boot, because it takes ten minutes on an emulated CPU.
    """
    archive = busybox_archive(scratch)
    with debian.files() as root:
        copy_working_tree(root)
        run(("cp", str(archive), str(root / "root/image.tar")))
        run(("cp", str(build_deb(scratch)), str(root / "root/shoal.deb")))
        (root / "etc/docker").mkdir(exist_ok=True)
        (root / "etc/docker/daemon.json").write_text(SETTINGS)
        run(
            ("git", "-C", str(REPOSITORY), "archive", "--prefix=old/", "-o", f"{scratch}/old.tar", OLD_COMMIT)
        )
        run(("tar", "-C", str(root / "root"), "-xf", f"{scratch}/old.tar"))
    debian.prepare("apt-get update; apt-get install -y --no-install-recommends needrestart")
    debian.prepare("/root/old/packaging/install.sh")


def served(debian: StockDebian) -> bool:
    """Whether the published port answers from outside of the machine."""
    address, port = debian.address(PORT)
    with urllib.request.urlopen(f"http://{address}:{port}/", timeout=20) as answer:
        return bool(answer.read() == b"served\n")


def wait_served(debian: StockDebian) -> None:
    wait_until(lambda: served(debian), what="the published port answers from outside", seconds=300, every=1)


def tunnel_of(debian: StockDebian) -> str:
    """Return the kind of the interface that has the node's address, if it is that of the tunnel."""
    address = ask(debian, "GET", "/nodes/self")["Status"]["Addr"]
    shown = debian.run("ip -details address show dev shoal_wg 2>/dev/null; true")
    return "wireguard" if f"inet {address}/" in shown and " wireguard " in shown else ""


def move(debian: StockDebian, *, into: str) -> None:
    """Move the swarm into a tunnel of this kind, or out of it."""
    wanted = "true" if into else "false"
    # It is refused while the last move is under way.
    debian.run(f"until shoal swarm update --wireguard={wanted}; do sleep 1; done", timeout=300)

    def has_moved() -> bool:
        # The manager restarts at its other address, and then leads again.
        return tunnel_of(debian) == into and bool(ask(debian, "GET", "/shoal/status")["Leader"])

    wait_until(has_moved, what="the swarm has moved", seconds=300, every=1)


def into_tunnel_and_out(debian: StockDebian, tasks: str) -> None:
    with step("a second node, and traffic to it on a plain network and on an encrypted one"):
        join_second_node(debian)
        check_traffic(debian, PLAIN, ENCRYPTED)
    with step("into a tunnel by the kernel's WireGuard, traffic through it, and out of it: the same"):
        move(debian, into="wireguard")
        check_traffic(debian, WIREGUARD)
        move(debian, into="")
        remove_second_node(debian)
        wait_served(debian)
        claim("the same tasks run", held=debian.run(RUNNING) == tasks)


def read_specs(debian: StockDebian) -> dict[str, Any]:
    paths = ("/nodes", "/services", "/secrets", "/configs")
    specs = {item["ID"]: item["Spec"] for path in paths for item in ask(debian, "GET", path)}
    return specs | {"tokens": ask(debian, "GET", "/swarm")["JoinTokens"]}


def upgrade(debian: StockDebian) -> None:
    debian.run(STACK)
    tasks, specs = debian.run(RUNNING), read_specs(debian)
    debian.run(UPGRADE, timeout=3600)
    wait_served(debian)
    version = ask(debian, "GET", "/version")["Components"][-1]["Version"]
    claim("the new version runs", held=version == VERSION, shown=version)
    claim("the same tasks run", held=debian.run(RUNNING) == tasks)
    after = read_specs(debian)
    claim("every object is unchanged", held=after == specs, shown=f"{specs} became {after}")
    debian.run("shoal service update --quiet --force --no-resolve-image shop_store")
    files = debian.run("shoal exec shop_store.1 cat /data/record /settings /run/secrets/key")
    claim("a new task has the old data", held=files.split() == ["saved", "level=info", "s3cret"], shown=files)
    debian.run("shoal stack rm --detach=false shop")


def check_needrestart(debian: StockDebian) -> None:
    show_pid = "systemctl show --value -p MainPID shoald"
    pid = debian.run(show_pid)
    report = debian.run(NEW_LIBRARY)
    claim("the restart is deferred", held="shoald.service" in report.partition("deferred")[2], shown=report)
    claim("the same daemon runs", held=debian.run(show_pid) == pid)


def live(debian: StockDebian) -> None:
    """The steps, each on what the one before left."""
    with step("boot"):
        debian.boot()
    with step(
        f"the first start, `shoal swarm init` and a service with a published port ({debian.accelerator})"
    ):
        debian.run("systemctl enable --now shoald && shoal swarm init && shoal service ls")
        debian.run(
            "shoal swarm update --dispatcher-heartbeat 10s"
        )  # an emulated processor may need seconds for a heartbeat
        debian.run(WEB)
        wait_served(debian)
    tasks = debian.run(RUNNING)
    claim("two tasks run", held=len(tasks.split()) == 2, shown=tasks)
    with step(f"upgrade from {OLD_COMMIT} with install.sh"):
        upgrade(debian)
    with step("`systemctl restart shoald`: the API and the port answer, no task ends"):
        debian.run("systemctl restart shoald && shoal service ls && shoal ps")
        wait_served(debian)
        claim("the same tasks run", held=debian.run(RUNNING) == tasks)
    with step("ufw on and reloaded: the same, and `shoal doctor` and `shoal status` are content"):
        debian.run(FIREWALL)
        wait_served(debian)
        claim("the same tasks run", held=debian.run(RUNNING) == tasks)
        debian.run("shoal doctor && shoal status")
    into_tunnel_and_out(debian, tasks)
    with step("`poweroff`: a database ends by its own signal"):
        debian.run(DATABASE)
        seconds = debian.power_off()
        with debian.files() as root:
            log = (root / "srv/db/log").read_text().split()
        claim("the database has saved its data", held=log == ["started", "saved"], shown=" ".join(log))
        claim(
            "nobody had to be waited for",
            held="Waiting for process" not in debian.console(),
            shown=debian.console()[-1000:],
        )
    print(f"    it was off after {seconds:.0f} s")
    with step("boot again: all is back by itself"):
        debian.boot()
        wait_served(debian)
        wait_until(
            lambda: debian.run("cat /srv/db/log").split()[2:] == ["started"],
            what="the database runs",
            seconds=300,
            every=1,
        )
        debian.run("shoal status")
    with step("purge.sh: nothing is left"):
        debian.run("/root/shoal/packaging/purge.sh --yes")
        left = debian.run(LEFT)
        claim("nothing of Shoal is left", held=not left, shown=left)
    with step("install.sh and a first start once more"):
        debian.run(
            "/root/shoal/packaging/install.sh && systemctl enable --now shoald && shoal info", timeout=3600
        )
    with step("the Debian package takes over from install.sh"):
        program = debian.run(PACKAGE, timeout=3600).splitlines()[-1]
        claim("the package's program is the one", held=program == "/usr/lib/shoal/bin/shoald", shown=program)
        check_haproxy_service(debian, "inactive", "disabled")
    with step("the package keeps an HAProxy service that the host already had"):
        debian.run(OWN_HAPROXY)
        check_haproxy_service(debian, "active", "enabled")
    with step("needrestart skips the daemon after a library update"):
        check_needrestart(debian)
    with step("`poweroff`"):
        debian.power_off()


def run_steps(suite: str, directory: Path) -> None:
    with step(f"create a disk with Debian {suite}"):
        debian = StockDebian(suite, directory, ports=(PORT,))
    try:
        with step("install.sh"):
            install(debian, directory)
        live(debian)
    except BaseException:
        print(debian.read_journal())
        raise
    finally:
        debian.kill()


if __name__ == "__main__":
    sys.exit(run_on_debian(run_steps))
