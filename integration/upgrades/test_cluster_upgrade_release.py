"""`shoal cluster upgrade` takes a cluster that the client of 1.1.0 set up to this version.

The nodes run Docker or containerd, and one uses the userspace proxy. The tests run in order, each on the
previous result. They judge by what a visitor of the application sees, and by the processes on the hosts.
"""

import re
import shutil
from contextlib import contextmanager
from functools import partial

import pytest

from integration.installation import test_provision
from integration.installation.test_provision import says
from integration.upgrades.test_cluster_upgrade_from import RELEASES, extract_commit
from testkit.cloud_lab import Cloud
from testkit.commands import run
from testkit.containerd_rig import needs_containerd
from testkit.images import busybox_archive
from testkit.netlab import Lab
from testkit.traffic import HOST_NAME, Traffic
from testkit.waits import wait_until

pytestmark = [*test_provision.pytestmark, needs_containerd]
DOCKERFILE = """\
FROM scratch
ADD root.tar /
COPY index.html /www/
COPY relay /www/cgi-bin/
COPY start /bin/
ENV PATH=/bin
CMD ["/bin/sh", "/bin/start"]
"""
START = """\
trap 'exit 0' TERM
hostname >/www/name
httpd -h /www
while true; do echo $((line += 1)); sleep 1; done
"""
RELAY = """\
#!/bin/sh
peer=$(wget -qO- http://web/name) || exec printf 'Status: 502 Bad Gateway\\r\\n\\r\\n'
body="$(hostname) $peer"
printf 'Content-Length: %d\\r\\nConnection: close\\r\\n\\r\\n%s' ${#body} "$body"
"""
"""Calls a replica through DNS, the VIP and the encrypted network, and responds with the names of both."""
COMPOSE_FILE = f"""\
services:
  web:
    build: .
    ports: ["8000:80"]
    deploy: {{mode: global, placement: {{constraints: [node.hostname != w2]}}}}
    x-shoal: {{web: [{HOST_NAME}=80]}}
networks:
  default:
    driver: overlay
    driver_opts: {{encrypted: "true"}}
"""
OLD_DNS, OLD_CRYPT, OLD_PROXY = "data_plane.dns", "data_plane.crypt", "data_plane.userspace"
OLD_LOGS, OLD_CONSOLE = "containerd_node.engine.logs", "console.hosted"
DNS, CRYPT = "worker.data_plane.dns", "worker.data_plane.crypt"
LOGS, CONSOLE, HAPROXY = "worker.engines.containerd.logs", "shoal.console.hosted", "haproxy"
OLD_HELPERS = {
    "m1": {OLD_DNS, OLD_CRYPT, HAPROXY, OLD_CONSOLE},
    "m2": {OLD_DNS, OLD_CRYPT, HAPROXY, OLD_CONSOLE},
    "m3": {OLD_DNS, OLD_CRYPT, HAPROXY, OLD_CONSOLE, OLD_LOGS},
    "w1": {OLD_DNS, OLD_CRYPT, HAPROXY, OLD_LOGS},
    "w2": {OLD_PROXY, HAPROXY},
}
REPLACEMENTS = {OLD_DNS: DNS, OLD_CONSOLE: CONSOLE}
"""The other Python helpers cannot hand over their traffic, so a new daemon adopts them."""


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    with Lab("release") as lab:
        cloud = Cloud(lab, tmp_path_factory.mktemp("release"), zones=1)
        try:
            yield cloud
        finally:
            cloud.destroy_servers()


def install_release(cloud, version):
    """Install a release's client on the laptop, and return a function that runs it."""
    source = extract_commit(RELEASES[version], cloud.directory / "old-source")
    venv = cloud.directory / "old-venv"
    run(("/usr/bin/python3", "-m", "venv", str(venv)), timeout=600)
    options = ("--no-compile", "-c", str(source / "constraints.txt"), "-f", str(cloud.directory / "wheels"))
    run((str(venv / "bin/pip"), "install", *options, str(source)), timeout=900)
    return partial(cloud.shoal, program=str(venv / "bin/shoal"))


@pytest.fixture(scope="module")
def old_client(cloud):
    return install_release(cloud, "1.1.0")


def release(cloud, client, text):
    (cloud.directory / "app/index.html").write_text(text)
    client("up", "-d", "--build")


def visit(cloud):
    """Return the pages that the hostname and the published port serve on all nodes."""
    return {
        cloud.shoal.fetch("-H", f"Host: {HOST_NAME}", f"{server.address}:{port}")
        for server in cloud.servers.values()
        for port in (80, 8000)
    }


def list_containers(cloud):
    """Return the first process of each container, which has the PID 1 in its own namespace."""
    script = r"grep -lsP '^NSpid:\t\d+\t1$' /proc/[0-9]*/status || true"
    return {name: server.run(script).split() for name, server in cloud.servers.items()}


def list_builds(cloud):
    return {name: server.run("cat /opt/shoal/lib/shoal-build-id") for name, server in cloud.servers.items()}


def list_helpers(server):
    """Return the PIDs of HAProxy and of Shoal's Python helpers, by module."""
    helpers = {}
    pattern = r"^ *(\d+) (?:/opt/shoal/bin/python -P -m (\S+)|\S*haproxy )"
    for pid, module in re.findall(pattern, server.run("ps -eww -o pid=,args="), re.MULTILINE):
        helpers.setdefault(module or HAPROXY, []).append(pid)
    return helpers


def wait_for_helpers(server, modules):
    """Wait until exactly one process runs for each of the modules, and none for another. Return their PIDs."""
    helpers = {}

    def has_settled():
        helpers.clear()
        helpers.update(list_helpers(server))
        if {module: len(pids) for module, pids in helpers.items()} != dict.fromkeys(modules, 1):
            raise LookupError(helpers)
        return True

    wait_until(has_settled, what=f"only {sorted(modules)} run", every=0.5)
    return {module: pid for module, (pid,) in helpers.items()}


def wait_for_upgraded_helpers(cloud, name):
    modules = {REPLACEMENTS.get(module, module) for module in OLD_HELPERS[name]}
    return wait_for_helpers(cloud.servers[name], modules)


def assert_complete_log(server):
    def read():
        return [int(line) for line in server.run("shoal logs $(shoal ps -q)").split()]

    count = len(read())
    wait_until(lambda: len(read()) > count, what="the log grows", every=1)
    lines = read()
    assert lines == list(range(1, len(lines) + 1))


@contextmanager
def undisturbed_application(cloud):
    """Send requests through every node. None may fail, and no container may restart or lose output."""
    containers, addresses = list_containers(cloud), [server.address for server in cloud.servers.values()]
    replicas = [name for name, processes in containers.items() if processes]
    load = partial(Traffic, cloud.shoal.host, addresses, one_shot_clients=1, pause=0.3)
    with (
        load(port=8000, target="/cgi-bin/relay", keep_alive_clients=0) as published,
        load(port=80, target="/", keep_alive_clients=1) as ingress,
    ):
        yield
    print(f"{len(published.samples)} relayed requests, {len(ingress.samples)} through HTTP ingress")
    for traffic in (published, ingress):
        assert traffic.failures == []
        assert {sample.via for sample in traffic.samples} == set(addresses)
    assert {sample.body for sample in ingress.samples} == {"two"}
    calls = {tuple(sample.body.split()) for sample in published.samples}
    assert len({caller for caller, callee in calls if caller != callee}) == len(replicas)
    assert list_containers(cloud) == containers
    for name in replicas:
        assert_complete_log(cloud.servers[name])


@contextmanager
def failing_self_test(server):
    """Make a new daemon's request to its own HTTP ingress fail. Visitors are not affected."""
    rule = "ip daddr 127.0.0.1 tcp dport 80 reject with tcp reset"
    server.run(f"nft 'table ip fault {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}'")
    try:
        yield
    finally:
        server.run("nft delete table ip fault")


@contextmanager
def rejected_upgrade(cloud, name):
    """Run an upgrade that halts at a node. The block runs once the new daemon there has its DNS server."""
    server = cloud.servers[name]
    with failing_self_test(server), cloud.shoal.start("cluster", "upgrade") as process:
        try:
            wait_until(
                lambda: DNS in list_helpers(server) or process.poll() is not None,
                what="the new daemon starts its helpers",
                seconds=900,
                every=1,
            )
            assert process.poll() is None, process.stdout.read()
            yield
            output = process.communicate()[0]
        finally:
            process.kill()
    print(output)
    assert process.returncode == 1
    assert says(output, "halted", name, "HTTP ingress", "restored")


def purge(cloud, name):
    server = cloud.servers[name]
    print(server.run("shoald purge --yes --engine-data"))
    assert re.findall(r".*(?:/opt/shoal|haproxy|httpd).*", server.run("ps -eww -o pid=,args=")) == []


def test_the_previous_release_sets_up_a_cluster(cloud, old_client):
    app = cloud.directory / "app"
    shutil.copy(busybox_archive(cloud.directory), app / "root.tar")
    files = {"Dockerfile": DOCKERFILE, "compose.yaml": COMPOSE_FILE, "start": START, "relay": RELAY}
    for name, text in files.items():
        (app / name).write_text(text)
    (app / "relay").chmod(0o755)
    cloud.open_port(8000)
    m1, m2, m3, w1, w2 = map(cloud.rent, OLD_HELPERS)
    for server in (m3, w1):
        cloud.replace_docker_with_containerd(server)
    cloud.deny_kernel_networking(w2)
    # On a private network, WireGuard stays off. The userspace proxy could not use it.
    old_client("cluster", "create", f"root@{m1.address}", "--advertise-addr", "10.0.0.11")
    # The test machine may be busy.
    old_client("swarm", "update", "--dispatcher-heartbeat", "20s", "--console", "console.test")
    for server, *flags in ((m2, "--manager"), (m3, "--manager"), (w1,), (w2,)):
        old_client("node", "add", f"root@{server.address}", *flags)
    for text in ("one", "two"):
        release(cloud, old_client, text)
    wait_until(lambda: visit(cloud) == {"two"}, what="every node serves the release", every=1)
    wait_until(
        lambda: [len(processes) for processes in list_containers(cloud).values()] == [1, 1, 1, 1, 0],
        what="the first release has stopped",
        every=1,
    )
    for name, server in cloud.servers.items():
        wait_for_helpers(server, OLD_HELPERS[name])
    assert says(old_client("cluster", "upgrade"), "No node")


def test_a_rejected_manager_on_docker_returns_to_the_previous_release(cloud, old_client):
    # On a busy machine, any manager may have become the leader.
    name = re.search(r"(\w+) \(manager\)", cloud.shoal("cluster", "upgrade", "--dry-run"))[1]
    server, builds = cloud.servers[name], list_builds(cloud)
    before = wait_for_helpers(server, OLD_HELPERS[name])
    with undisturbed_application(cloud):
        with rejected_upgrade(cloud, name):
            wait_for_upgraded_helpers(cloud, name)
        after = wait_for_helpers(server, OLD_HELPERS[name])
    assert after[OLD_CRYPT] == before[OLD_CRYPT]
    assert list_builds(cloud) == builds
    # A client uploads its own build, so the old one can end this upgrade but not continue it.
    assert says(old_client("cluster", "upgrade", status=1), "halted", "--cancel")
    old_client("cluster", "upgrade", "--cancel")


def test_the_managers_are_upgraded_and_a_rejected_worker_on_containerd_returns(cloud, old_client):
    builds = list_builds(cloud)
    before = {name: wait_for_helpers(server, OLD_HELPERS[name]) for name, server in cloud.servers.items()}
    with undisturbed_application(cloud):
        with rejected_upgrade(cloud, "w1"):
            assert says(old_client("cluster", "upgrade", "--dry-run", status=1), "running", "--cancel")
        after = {name: wait_for_upgraded_helpers(cloud, name) for name in ("m1", "m2", "m3")}
        after["w1"] = wait_for_helpers(cloud.servers["w1"], OLD_HELPERS["w1"])
    for name, helpers in after.items():
        assert all(helpers.get(module) == before[name].get(module) for module in (OLD_CRYPT, OLD_LOGS))
    assert [name for name, build in list_builds(cloud).items() if build == builds[name]] == ["w1", "w2"]


def test_the_previous_release_adopts_and_purges_new_helpers(cloud):
    w1 = cloud.servers["w1"]
    old = wait_for_helpers(w1, OLD_HELPERS["w1"])
    with rejected_upgrade(cloud, "w1"):
        w1.run(f"kill -9 {old[OLD_CRYPT]} {old[OLD_LOGS]}")
        new = wait_for_helpers(w1, {DNS, CRYPT, LOGS, HAPROXY})
    with undisturbed_application(cloud):
        helpers = wait_for_helpers(w1, {OLD_DNS, CRYPT, LOGS, HAPROXY})
        # Only traffic shows that the old daemon's keys and routes reach the new helper.
        for _ in range(50):
            cloud.shoal.fetch(f"{w1.address}:8000/cgi-bin/relay")
        assert_complete_log(w1)
    assert (helpers[CRYPT], helpers[LOGS]) == (new[CRYPT], new[LOGS])
    purge(cloud, "w1")
    cloud.shoal("node", "rm", "--force", "w1")
    cloud.shoal("cluster", "upgrade", "--cancel")


def test_a_worker_that_the_old_client_adds_later_is_upgraded_with_the_rest(cloud, old_client):
    w1, w2 = cloud.servers["w1"], cloud.servers["w2"]
    old_client("node", "add", f"root@{w1.address}")
    wait_for_helpers(w1, OLD_HELPERS["w1"])
    wait_until(lambda: "1" in w1.run("shoal ps -q | xargs -r shoal logs"), what="w1 runs a replica", every=1)
    wait_until(lambda: visit(cloud) == {"two"}, what="every node serves the release", every=1)
    proxy = list_helpers(w2)[OLD_PROXY]
    with undisturbed_application(cloud):
        assert says(cloud.shoal("cluster", "upgrade"), "w1: upgraded", "w2: upgraded", "complete")
        for name in cloud.servers:
            wait_for_upgraded_helpers(cloud, name)
    assert list_helpers(w2)[OLD_PROXY] == proxy
    assert len(set(list_builds(cloud).values())) == 1
    # Python would import a leftover directory as a namespace package.
    script = "cd /opt/shoal/lib/*/site-packages; find . -name __pycache__ -prune -o -type d -empty -print"
    assert w1.run(f"{script}; ls -d cli/*.py cluster data_plane node_agent/api 2>&- || true") == "cli/main.py"


def test_the_old_client_cannot_downgrade_the_cluster(cloud, old_client):
    builds = list_builds(cloud)
    for flags in (("--dry-run",), ()):
        assert says(old_client("cluster", "upgrade", *flags, status=1), "newer version", "Upgrade the client")
    # It would reinstall a host whose modules its script cannot import.
    assert says(old_client("node", "add", f"root@{cloud.servers['w1'].address}"), "keeps its version")
    assert list_builds(cloud) == builds


def test_an_unchanged_project_restarts_nothing_with_either_client(cloud, old_client):
    containers = list_containers(cloud)
    for client in (cloud.shoal, old_client):
        client("up", "-d")
        assert list_containers(cloud) == containers


def test_a_revision_from_before_the_upgrade_is_restored(cloud):
    release(cloud, cloud.shoal, "three")
    wait_until(lambda: visit(cloud) == {"three"}, what="every node serves the release", seconds=10)
    cloud.shoal("stack", "rollback", "--to", "1", "app")
    wait_until(lambda: visit(cloud) == {"one"}, what="every node serves the first release", seconds=10)


@pytest.mark.parametrize(
    ("name", "has_crashed"), [("w2", False), ("w1", False), ("m1", False), ("m2", True), ("m3", True)]
)
def test_a_purge_leaves_no_helper_of_either_version(cloud, name, has_crashed):
    wait_for_upgraded_helpers(cloud, name)
    if has_crashed:
        cloud.servers[name].run("kill -9 $(cat /run/unit.pid)")
    purge(cloud, name)
