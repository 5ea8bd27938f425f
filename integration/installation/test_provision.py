"""From a laptop to HTTPS: `shoal cluster create`, `shoal up` and `shoal node add` against real SSH servers.

The laptop installs the wheel with only the dependencies of macOS, and its Python lacks the Linux-only calls.
The servers get a real installation and a real daemon. The tests run in order, each on the previous result.
"""

import os
import shutil
import signal
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from shoal.client.provision.wheel import HOST_FILES, HOST_FILES_DIR
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.inventory.examples import example
from testkit.laptop import Laptop, install_client
from testkit.netlab import Lab, engine_skip_reason, terminate_process
from testkit.pebble import pebble
from testkit.pseudo_terminal import Terminal
from testkit.ssh_host import PASSWORD_USER, SUDO_USER, SshHost
from testkit.sshd import limit_ssh, reset_ssh_limit
from testkit.waits import wait_until

_MISSING = [name for name in ("/usr/sbin/sshd", "sudo", "haproxy", "restic") if not shutil.which(name)]
_SKIP = engine_skip_reason() or (f"needs {', '.join(_MISSING)}" if _MISSING else "")
pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.soak,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(bool(_SKIP), reason=_SKIP or "never"),
]
ONE, TWO, LAPTOP = "10.99.0.1", "10.99.0.2", "10.99.0.9"
TRACES = (
    "ls -d /opt/shoal /var/cache/shoal-install /etc/systemd/system/shoald.* /run/systemctl.log 2>&- || true"
)


def says(output, *terms):
    return mentions(output.replace("\n", " "), *terms)


def run_on_narrow_terminal(laptop, *args):
    """Return the output of a command, which must succeed and fit 80 columns."""
    with Terminal(("sh", "-c", 'stty cols 80; exec "$@"', "sh", *laptop.build_command(*args))) as terminal:
        assert terminal.exit_code() == 0, terminal.shown
    print(terminal.shown)
    assert max(map(len, terminal.shown.splitlines())) <= 80
    return "\n".join(terminal.shown.splitlines())


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("provision")
    venv, wheels = install_client(directory)
    key = directory / "key"
    run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)))
    with Lab("provision") as lab:
        laptop = Laptop(lab.host("laptop", f"{LAPTOP}/24"), directory, venv, key)
        laptop.trust(ONE, TWO, host_key=Path(f"{key}.pub").read_text())
        laptop.add_alias("second", TWO)
        servers = []
        try:
            for number, (name, address) in enumerate((("one", ONE), ("two", TWO))):
                host = lab.host(name, f"{address}/24")
                limit_ssh(host)
                # A second interface, so that the daemon could not choose an address by itself.
                host.run("ip", "link", "add", "backup", "up", "type", "bridge")
                host.run("ip", "address", "add", f"10.98.{number}.1/24", "dev", "backup")
                servers.append(SshHost(host, name, directory / name, wheels=wheels, key=key))
            with pebble(laptop.host, [server.host for server in servers], directory / "ca") as ca:
                acme = (
                    "--acme-email",
                    "me@example.org",
                    "--acme-server",
                    ca.url,
                    "--acme-root",
                    str(ca.root),
                )
                yield SimpleNamespace(shoal=laptop, one=servers[0], two=servers[1], ca=ca, acme=acme)
        finally:
            for server in servers:
                server.power_off()


@pytest.fixture(autouse=True)
def _reset_ssh_limit(site):
    for server in (site.one, site.two):
        reset_ssh_limit(server.host)


def test_the_client_loads_without_the_daemons_dependencies(site):
    script = """
import importlib, importlib.util, pkgutil, select, sys
assert sys.platform == "darwin" and not hasattr(select, "epoll")
assert not any(map(importlib.util.find_spec, ("lmdb", "uvloop", "immutables", "cryptography")))
for package in ("shoal", "stack_specs"):
    for module in pkgutil.walk_packages(importlib.import_module(package).__path__, package + "."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
"""
    site.shoal("-c", script, program="python")
    assert says(site.shoal("doctor", status=1), "only on Linux")


def test_the_wheel_has_every_file_of_the_six_packages_and_no_other_module(site):
    def list_tracked(*paths):
        return run(("git", "-C", str(REPOSITORY), "ls-files", *paths)).splitlines()

    packages = ("manager", "node_agent", "shoal", "shoal_common", "stack_specs", "worker")
    record = next(site.shoal.venv.glob("lib/*/site-packages/shoal-*.dist-info/RECORD"))
    paths = (line.partition(",")[0] for line in record.read_text().splitlines())
    installed = {
        path for path in paths if not path.startswith(("..", "shoal-")) and "__pycache__" not in path
    }
    assert {path for path in installed if path.partition("/")[0] not in packages} == set()
    host_files = (f"{HOST_FILES_DIR}/{path}" for path in list_tracked(*HOST_FILES))
    assert {*list_tracked(*packages), *host_files} - installed == set()
    assert site.shoal("-m", "shoal", "--version", program="python") == site.shoal("--version")


def test_a_dry_run_and_a_rejected_host_change_nothing(site):
    shoal, one = site.shoal, site.one
    dry_run = example("cluster create", 1, {"root@203.0.113.1": f"root@{ONE}"})
    assert says(shoal(*dry_run), "Upload", f"advertise address {ONE}")
    assert says(shoal("cluster", "create", f"{PASSWORD_USER}@{ONE}", status=1), ONE, "sudo", "NOPASSWD")
    one.host.run("ip", "address", "add", "10.99.0.11/24", "dev", "eth0")
    assert says(shoal("cluster", "create", "root@10.99.0.11", status=1), "Host key verification failed")
    one.host.run("ip", "address", "del", "10.99.0.11/24", "dev", "eth0")
    one.run("mkdir -p /var/lib/docker/swarm; echo {} >/var/lib/docker/swarm/docker-state.json")
    assert says(shoal("cluster", "create", f"root@{ONE}", status=1), ONE, "Docker Swarm")
    one.run("rm -r /var/lib/docker")
    assert one.run(TRACES) == ""
    assert shoal("context", "ls", "-q").split() == ["default"]


def test_cluster_create_resumes_after_a_failure_and_an_interruption(site):
    shoal, one = site.shoal, site.one
    create = (*example("cluster create", 2, {"root@203.0.113.1": f"{SUDO_USER}@{ONE}"}), *site.acme)
    one.run("mount -t tmpfs none /opt/wheels")
    assert says(shoal(*create, status=1), ONE, "Install Shoal", "ERROR", "package index")
    one.run("umount /opt/wheels")
    with shoal.start(*create) as process:
        wait_until(
            lambda: one.run("ls -d /opt/shoal/lib/*/site-packages/aio* 2>&- || true"),
            what="pip runs",
            seconds=600,
            every=1,
        )
        os.killpg(process.pid, signal.SIGINT)

    logins = one.log.read_text().count("Accepted publickey")
    output = shoal(*create)
    assert "without prompting" not in output
    # The second login tests the context, and never prompts.
    assert one.log.read_text().count("Accepted publickey") == logins + 2
    assert shoal("context", "show").strip() == ONE
    assert shoal("node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}").split() == ["one", "Leader"]

    build_id = ("-c", "from shoal.client.provision.wheel import build_wheel; print(build_wheel().build_id)")
    assert one.run(f"/opt/shoal/bin/python -c '{build_id[1]}'") == shoal(*build_id, program="python").strip()
    assert one.run("cat /opt/shoal/lib/shoal-build-id") in output
    assert one.run(
        "ls /opt/shoal/lib/*/site-packages/shoal/console/vendor/xterm.mjs /opt/shoal/share/doc/docs/index.md"
    )


def test_repeating_cluster_create_restarts_nothing_and_another_user_is_rejected(site):
    shoal, one = site.shoal, site.one
    before = one.run("cat /run/systemctl.log")
    output = run_on_narrow_terminal(shoal, "cluster", "create", f"{SUDO_USER}@{ONE}", *site.acme)
    assert "keeps its settings" not in output
    assert "live-restore" not in output
    assert says(output.partition("Next steps")[2], "DNS", ONE)
    assert output.endswith("`shoal up -d`.")
    assert says(shoal("cluster", "create", f"root@{ONE}", status=1, config="other"), "already belongs")
    assert one.run("cat /run/systemctl.log") == before


def test_up_and_service_create_give_https_without_another_step(site):
    shoal, app = site.shoal, site.shoal.directory / "app"
    for name in ("app", "site"):
        site.ca.point(f"{name}.example.org", ONE)
    shutil.copy(busybox_archive(shoal.directory), app / "root.tar")
    (app / "Dockerfile").write_text('FROM scratch\nADD root.tar /\nCMD ["/bin/httpd", "-f", "-h", "/etc"]\n')
    (app / "compose.yaml").write_text("services: {web: {build: ., x-shoal: {web: [app.example.org=80]}}}\n")
    shoal("up", "-d")
    shoal("import", "root.tar", "localhost/site")
    web = ("--name", "site", "--no-resolve-image", "--quiet", "--web", "site.example.org=80")
    shoal("service", "create", *web, "localhost/site", "/bin/httpd", "-f", "-h", "/etc")
    for name in ("app", "site"):
        request = (
            "--cacert",
            str(site.ca.issuer()),
            "--connect-to",
            f"::{ONE}:",
            f"https://{name}.example.org/hostname",
        )
        wait_until(partial(shoal.fetch, *request), what=f"{name} is served over HTTPS", seconds=120, every=1)


def test_the_console_runs_on_the_laptop(site):
    with site.shoal.start("console", "--no-browser") as process:
        try:
            url = next(word for line in process.stdout for word in line.split() if word.startswith("http://"))
            assert "<title>Shoal</title>" in site.shoal.fetch(url)
        finally:
            terminate_process(process)


def test_node_add_names_a_blocked_port_before_it_installs_anything(site):
    rules = "table ip blocked { chain in { type filter hook input priority 0; tcp dport 7946 drop; }; }"
    site.one.host.run("nft", rules)
    try:
        assert says(site.shoal("node", "add", "second", status=1), "second", f"{ONE} port 7946/tcp")
    finally:
        site.one.host.run("nft", "delete table ip blocked")
    assert site.two.run(TRACES) == ""


def test_node_add_joins_a_worker_without_exposing_the_token(site):
    shoal, two = site.shoal, site.two
    output = shoal(*example("node add", 1, {"root@203.0.113.2": "second"}))
    assert says(output, f"advertise address {TWO}", "two", "ready as a worker")
    token = shoal("swarm", "join-token", "-q", "worker").strip()
    assert token not in output + (shoal.directory / "ssh.log").read_text() + two.run(
        "cat /var/log/shoal*.log"
    )
    output = run_on_narrow_terminal(shoal, "node", "add", "second")
    assert not any(word in output for word in ("Upload", "live-restore", "tuning"))
    assert says(output.partition("is ready as")[2], "DNS", TWO)
    assert says(shoal("node", "add", "second", "--manager", status=1), "shoal node promote")


def test_node_add_leaves_a_member_of_another_cluster_alone_and_adds_it_as_a_manager_later(site):
    shoal, two = site.shoal, site.two
    two.run("shoal swarm leave")
    shoal("node", "rm", "--force", "two")
    two.run(f"shoal swarm init --advertise-addr {TWO}")
    assert says(shoal("node", "add", "second", status=1), "another cluster")
    two.run("systemctl stop shoald")
    assert says(shoal("node", "add", "second", status=1), "/var/lib/shoal", "systemctl start shoald")
    two.run("systemctl start shoald </dev/null; shoal swarm leave --force")
    # Another build of the same version is replaced.
    two.run(
        "echo old >/opt/shoal/lib/shoal-build-id; echo '#' >>$(ls /opt/shoal/lib/*/site-packages/shoal/cli/version.py)"
    )
    add = example("node add", 2, {"root@203.0.113.2": f"{SUDO_USER}@second"})
    assert says(shoal(*add), "ready as a manager")
    assert f"ssh://{SUDO_USER}@second" in shoal("context", "inspect")
    assert "Leader" in shoal("-H", f"ssh://{SUDO_USER}@second", "node", "ls")
    assert two.run("tail -n 1 /opt/shoal/lib/*/site-packages/shoal/cli/version.py") != "#"
    assert sorted(shoal("node", "ls", "--format", "{{.ManagerStatus}}").split()) == ["Leader", "Reachable"]
