"""`shoal cluster upgrade` on three managers and a worker, each with its own installation.

Each new version is the laptop's installation with edited files. The tests run in order, each on the previous
result, and all of them verify that no container was restarted.
"""

import json
import os
import re
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.metadata import distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from integration.installation.test_provision import pytestmark, says
from shoal.client.provision.wheel import build_wheel
from shoal_common.api.features import FEATURE_LEVEL
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.laptop import Laptop
from testkit.netlab import Lab
from testkit.ssh_host import SshHost
from testkit.waits import wait_until

__all__ = ["pytestmark"]
ADDRESSES = {"m1": "10.99.0.1", "m2": "10.99.0.2", "m3": "10.99.0.3", "w1": "10.99.0.4"}
LEFTOVERS = "ls -d /opt/.shoal-upgrade /etc/systemd/system/shoal-upgrade.service 2>&- || true"


class Site:
    def __init__(self, shoal, servers):
        self.shoal, self.servers = shoal, servers
        self.packages = next(shoal.venv.glob("lib/*/site-packages"))

    def collect(self, script):
        with ThreadPoolExecutor() as pool:
            outputs = pool.map(lambda server: server.run(script), self.servers.values())
            return dict(zip(self.servers, outputs, strict=True))

    def list_builds(self):
        return self.collect("cat /opt/shoal/lib/shoal-build-id")

    def list_daemons(self):
        return self.collect("cat /run/unit.pid")

    def list_containers(self):
        return self.collect("shoal inspect -f '{{.Id}} {{.State.StartedAt}}' $(shoal ps -aq) | sort")

    def get(self, path):
        return self.servers["m1"].run(f"curl -sS --unix-socket /run/shoal/shoal.sock http://shoal{path}")

    def get_feature_level(self):
        return int(float(re.search(r"^shoal_feature_level (.*)", self.get("/metrics"), re.MULTILINE)[1]))

    def plan(self):
        """Return the role of each node, in order. On a busy machine, any manager may have become the leader."""
        return dict(
            re.findall(r"(\w+) \((leader|manager|worker)\)", self.shoal("cluster", "upgrade", "--dry-run"))
        )

    def edit(self, pattern, old, new):
        path = next(self.packages.glob(pattern))
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new, 1))

    @contextmanager
    def edited(self, pattern, old, new):
        self.edit(pattern, old, new)
        try:
            yield
        finally:
            self.edit(pattern, new, old)


def create_venv(venv, wheel):
    """Install the wheel, with dependencies copied from this environment, which is much faster than pip."""
    run((sys.executable, "-m", "venv", "--without-pip", str(venv)), timeout=600)
    packages, names, copied = next(venv.glob("lib/*/site-packages")), ["pip", "shoal", "immutables"], set()
    for name in names:
        installed = distribution(name)
        if installed.name in copied:
            continue
        copied.add(installed.name)
        requirements = map(Requirement, installed.requires or ())
        names += (
            item.name for item in requirements if not item.marker or item.marker.evaluate({"extra": ""})
        )
        for top in {file.parts[0] for file in installed.files if name != "shoal"} - {"..", "__pycache__"}:
            run(("cp", "-a", str(installed.locate_file(top)), str(packages)), timeout=600)
    pip = (str(venv / "bin/python"), "-m", "pip", "install", "--no-index", "--no-compile", str(wheel))
    run(pip, timeout=600)
    run((str(venv / "bin/python"), "-P", "-c", "import node_agent.daemon, shoal.cli.main"), timeout=600)


def install(server, venv, build_id, archive):
    """Install what `node add` would. The host has no package index, and /opt/wheels has the venv instead."""
    server.run(f"""
        cp -a /opt/wheels /opt/shoal
        sed -i 's|{venv}|/opt/shoal|' /opt/shoal/bin/shoal /opt/shoal/bin/shoald
        echo {build_id} >/opt/shoal/lib/shoal-build-id
        printf '[global]\\nno-index = true\\ncompile = false\\n' >/etc/pip.conf
        sh /opt/shoal/lib/*/site-packages/shoal/client/provision/host_files/packaging/install.sh --units
        mkdir /etc/shoal
        echo '{{"team-hosts": ["unix:///run/team.sock"]}}' >/etc/shoal/daemon.json
        systemctl start shoald
    """)
    server.run("shoal import - localhost/app", archive)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory, wheel = tmp_path_factory.mktemp("upgrade"), build_wheel()
    venv, key = directory / "venv", directory / "key"
    (directory / wheel.filename).write_bytes(wheel.content)
    create_venv(venv, directory / wheel.filename)
    run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)))
    archive = Path(busybox_archive(directory)).read_bytes()
    with Lab("upgrade") as lab:
        shoal, servers = Laptop(lab.host("laptop", "10.99.0.9/24"), directory, venv, key), {}
        shoal.trust(*ADDRESSES.values(), host_key=Path(f"{key}.pub").read_text())
        try:
            for name, address in ADDRESSES.items():
                host = lab.host(name, f"{address}/24")
                servers[name] = SshHost(
                    host, name, directory / name, wheels=venv, key=key, python=sys.base_prefix
                )
            with ThreadPoolExecutor() as pool:
                list(
                    pool.map(lambda server: install(server, venv, wheel.build_id, archive), servers.values())
                )
            m1, address = servers["m1"], ADDRESSES["m1"]
            m1.run(f"shoal swarm init --advertise-addr {address}")
            for name, role in (("m2", "manager"), ("m3", "manager"), ("w1", "worker")):
                token = m1.run(f"shoal swarm join-token -q {role}")
                servers[name].run(
                    f"shoal swarm join --advertise-addr {ADDRESSES[name]} --token {token} {address}"
                )
            shoal("context", "create", "site", "--docker", f"host=ssh://root@{address}")
            shoal("context", "use", "site")
            service = ("--name", "app", "--mode", "global", "--no-resolve-image", "--quiet", "localhost/app")
            shoal("service", "create", *service, "/bin/sleep", "99999")
            site = Site(shoal, servers)
            site.edit("shoal_common/api/features.py", f"= {FEATURE_LEVEL}\n", f"= {FEATURE_LEVEL + 1}\n")
            yield site
        finally:
            for name, server in servers.items():
                (directory / f"{name}.log").write_text(server.run("cat /var/log/shoald.log || true"))
                server.power_off()


@pytest.fixture(autouse=True)
def containers_keep_running(site):
    before, tasks = site.list_containers(), sorted(site.shoal("service", "ps", "-q", "app").split())
    yield
    assert site.list_containers() == before
    assert sorted(site.shoal("service", "ps", "-q", "app").split()) == tasks


def test_a_dry_run_and_rejected_requests_change_nothing(site):
    shoal, m1, daemons = site.shoal, site.servers["m1"], site.list_daemons()
    assert list(site.plan().values()) == ["manager", "manager", "leader", "worker"]
    shoal("swarm", "update", "--autolock=true")
    assert says(shoal("cluster", "upgrade", status=1), "m1", "m2", "m3", "autolock")
    shoal("swarm", "update", "--autolock=false")

    url = f"'http://shoal/shoal/upgrade?version=9&buildID={'a' * 12}&featureLevel=99&sha256={'a' * 64}'"
    post = f"curl -sS -d package {url} --unix-socket"
    assert "package_checksum_mismatch" in m1.run(f"{post} /run/shoal/shoal.sock")
    shoal("team", "create", "shop", "--stack", "shop")
    token = shoal("user", "token", "ann", "--team", "shop", "--role", "lead").strip()
    assert "permission_denied" in m1.run(f"{post} /run/team.sock -H 'Authorization: Bearer {token}'")
    assert says(site.servers["w1"].run("! shoal cluster upgrade 2>&1"), "not a swarm manager")
    assert set(site.collect("ls /var/lib/shoal/upgrade 2>&- || true").values()) == {""}
    assert site.list_daemons() == daemons


def test_a_dependency_that_cannot_be_installed_halts_before_any_restart(site):
    daemons = site.list_daemons()
    with site.edited("shoal-*/METADATA", "Requires-Dist:", "Requires-Dist: shoal-absent\nRequires-Dist:"):
        assert says(site.shoal("cluster", "upgrade", status=1), "halted", "shoal-absent")
    site.shoal("cluster", "upgrade", "--cancel")
    wait_until(lambda: not any(site.collect(LEFTOVERS).values()), what="the copies are removed", seconds=120)
    assert site.list_daemons() == daemons


def test_a_daemon_that_does_not_come_back_is_restored(site):
    first = next(iter(site.plan()))
    shoal, server, builds, daemons = site.shoal, site.servers[first], site.list_builds(), site.list_daemons()
    crash = "    raise SystemExit('broken build')\n    inherited_sockets ="
    with (
        site.edited("node_agent/daemon.py", "    inherited_sockets =", crash),
        shoal.start("cluster", "upgrade") as process,
    ):
        wait_until(
            lambda: server.run("grep 'broken build' /var/log/shoald.log || true"), what="a crash", seconds=600
        )
        # As after a reboot, systemd starts the interrupted switch again.
        server.run("kill -9 $(cat /run/upgrade.pid); systemctl start shoal-upgrade.service")
        output = process.communicate()[0]
        print(output)
        assert process.returncode == 1
        assert says(output, "halted", first, "restored")
    assert "upgrade_halted" in site.get("/shoal/status")
    assert site.list_builds() == builds
    assert [name for name, pid in site.list_daemons().items() if pid != daemons[name]] == [first]
    assert site.get_feature_level() == FEATURE_LEVEL
    assert says(shoal("cluster", "upgrade", status=1), "halted", "--cancel")
    assert says(shoal("node", "reboot", "--cancel", status=1), "no reboot")
    shoal("cluster", "upgrade", "--cancel")


def test_the_upgrade_continues_without_the_client_and_under_a_new_leader(site):
    shoal, builds = site.shoal, site.list_builds()
    with shoal.start("cluster", "upgrade") as process:
        lines = []
        for line in process.stdout:
            lines.append(line)
            if line.endswith(": upgraded\n"):
                os.killpg(process.pid, signal.SIGINT)
    output = "".join(lines)
    print(output)
    assert says(output, "continues in the background")
    wait_until(lambda: site.list_builds()["w1"] != builds["w1"], what="w1 switches", seconds=600, every=1)
    shoal("cluster", "upgrade")

    progress = json.loads(site.get("/shoal/upgrade"))
    assert (progress["State"], len(progress["Done"]), progress["Done"][-1]) == ("completed", 4, "w1")
    (build,) = set(site.list_builds().values())
    assert says(output, f"build {build}")
    assert site.get_feature_level() == FEATURE_LEVEL + 1
    wait_until(lambda: not any(site.collect(LEFTOVERS).values()), what="the previous version is removed")
    assert says(shoal("cluster", "upgrade"), "No node")
    assert says(shoal("audit"), "cluster upgrade", "sha256:")
    snapshot = re.search(r"/var/lib/shoal/\S+\.snap", output)[0]
    assert says(site.servers["m1"].run(f"shoal cluster snapshot inspect {snapshot}"), str(FEATURE_LEVEL))
    with site.edited(
        "shoal_common/api/features.py", f"= {FEATURE_LEVEL + 1}\n", f"= {FEATURE_LEVEL} # old\n"
    ):
        assert says(shoal("cluster", "upgrade", status=1), "newer version")


def test_a_single_manager_confirms_itself(site):
    shoal, before = site.shoal, site.list_builds()
    shoal("node", "demote", "m2", "m3")
    wait_until(
        lambda: shoal("node", "ls", "--format", "{{.ManagerStatus}}").split() == ["Leader"],
        what="m1",
        seconds=120,
    )
    site.edit("shoal_common/version.py", 'VERSION = "', '# Another build.\nVERSION = "')
    assert says(shoal("cluster", "upgrade"), "fewer than three managers", "m1: upgraded", "complete")
    assert set(site.list_builds().values()).isdisjoint(before.values())


def test_a_skipped_node_fails_the_command_until_it_is_upgraded(site):
    def wait_for_worker(state):
        status = ("node", "inspect", "-f", "{{.Status.State}}", "w1")
        wait_until(lambda: shoal(*status).strip() == state, what=f"w1 is {state}", seconds=120, every=1)

    shoal, worker = site.shoal, site.servers["w1"]
    site.edit("shoal_common/version.py", 'VERSION = "', '# A third build.\nVERSION = "')
    worker.run("kill -STOP $(cat /run/unit.pid)")
    try:
        wait_for_worker("down")
        assert says(shoal("cluster", "upgrade", status=2), "m1: upgraded", "incomplete", "w1")
        assert says(shoal("cluster", "upgrade", status=2), "incomplete", "w1")
    finally:
        worker.run("kill -CONT $(cat /run/unit.pid)")
    wait_for_worker("ready")
    assert says(shoal("cluster", "upgrade"), "w1: upgraded", "complete")
