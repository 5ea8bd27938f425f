"""`shoal cluster upgrade` brings Python and a compiler to a manager and a worker of the previous release.

The servers have only Debian's Python, and no gcc. uv, apt and pip are real, and read the servers' /opt/wheels.
The tests run in order, each on the previous result, and none may fail a request or restart a container.
"""

import hashlib
import shutil
import sys

import pytest

from integration.installation import test_provision
from integration.installation.test_provision import says
from integration.upgrades.test_cluster_upgrade_previous import (
    DOCKERFILE,
    RELAY,
    START,
    failing_self_test,
    list_builds,
    release,
    undisturbed_application,
    visit,
)
from testkit.certificates import Authority
from testkit.cloud_lab import Cloud
from testkit.cluster_rig import REPOSITORY
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.netlab import Lab
from testkit.releases import PREVIOUS_RELEASE
from testkit.traffic import HOST_NAME
from testkit.waits import wait_until

pytestmark = test_provision.pytestmark
MANAGER = "10.0.0.11"
COMPOSE_FILE = f"""\
services:
  web:
    build: .
    ports: ["8000:80"]
    deploy: {{mode: global}}
    x-shoal: {{web: [{HOST_NAME}=80]}}
"""
REMOVE_COMPILER = """
dpkg --remove --force-depends gcc
rm -rf /etc/apt/sources.list.d /var/lib/apt/lists/*
echo 'deb [trusted=yes] file:/opt/wheels/apt ./' >/etc/apt/sources.list
"""
WEBHOOK = """
import http.server, ssl
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(204)
        self.end_headers()
server, context = http.server.HTTPServer(("", 8443), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/opt/wheels/hook.pem", "/opt/wheels/hook-key.pem")
server.socket = context.wrap_socket(server.socket, server_side=True)
open("/run/listening", "w").close()
server.serve_forever()
"""


def offer_only_the_source_of_immutables(wheels):
    """As a package index does."""
    next(wheels.glob("immutables-*-cp{}{}-*.whl".format(*sys.version_info))).unlink()
    options = ("--no-binary=immutables", "-c", str(REPOSITORY / "constraints.txt"), "-d", str(wheels))
    run((sys.executable, "-m", "pip", "download", *options, "immutables", "setuptools", "wheel"))


def offer_gcc(repository):
    version = run(("dpkg-query", "--show", "--showformat=${Version}", "gcc"))
    run(("env", "-C", str(repository), "apt-get", "download", f"gcc={version}"))
    (package,) = repository.glob("*.deb")
    content = package.read_bytes()
    (repository / "Packages").write_text(
        f"{run(('dpkg-deb', '--field', str(package)))}\nFilename: {package.rename(repository / 'gcc.deb').name}\n"
        f"Size: {len(content)}\nSHA256: {hashlib.sha256(content).hexdigest()}\n"
    )


def set_up_previous_release(cloud):
    app, wheels = cloud.directory / "app", cloud.directory / "wheels"
    old_client = cloud.install_release(PREVIOUS_RELEASE)
    offer_only_the_source_of_immutables(wheels)
    (wheels / "apt").mkdir()
    (wheels / "apt/Packages").touch()
    shutil.copy(busybox_archive(cloud.directory), app / "root.tar")
    files = {"Dockerfile": DOCKERFILE, "start": START, "relay": RELAY, "compose.yaml": COMPOSE_FILE}
    for name, text in files.items():
        (app / name).write_text(text)
    (app / "relay").chmod(0o755)
    cloud.open_port(8000)
    m1, w1 = map(cloud.rent, ("m1", "w1"))
    for server in (m1, w1):
        server.run(REMOVE_COMPILER)
    old_client("cluster", "create", f"root@{m1.address}", "--advertise-addr", MANAGER)
    old_client("node", "add", f"root@{w1.address}")
    release(cloud, old_client, "one")
    wait_until(lambda: visit(cloud) == {"one"}, what="every node serves the release", every=1)
    assert {path.rpartition(".")[0] for path in list_interpreters(cloud)} == {"/usr/bin/python3"}


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    with Lab("python") as lab:
        cloud = Cloud(lab, tmp_path_factory.mktemp("python"), zones=1)
        try:
            set_up_previous_release(cloud)
            yield cloud
        finally:
            cloud.destroy_servers()


def collect(cloud, script):
    return [server.run(script) for server in cloud.servers.values()]


def list_daemons(cloud):
    return collect(cloud, "cat /run/unit.pid")


def list_interpreters(cloud):
    return collect(cloud, "readlink /proc/$(cat /run/unit.pid)/exe")


def test_the_dry_run_announces_python_and_the_compiler(cloud):
    assert says(cloud.shoal("cluster", "upgrade", "--dry-run"), "Python 3.15", "gcc", "libc6")
    assert collect(cloud, "ls -d /opt/shoal-python /usr/bin/gcc 2>&- || true") == ["", ""]


def test_it_halts_before_any_restart_without_the_interpreter(cloud):
    daemons, archive = list_daemons(cloud), cloud.directory / "wheels/python.tar.gz"
    hidden = archive.rename(cloud.directory / archive.name)
    try:
        with undisturbed_application(cloud):
            output = cloud.shoal("cluster", "upgrade", status=1)
    finally:
        hidden.rename(archive)
    assert says(output, "halted", "Python 3.15", "python-install-mirror", "/etc/uv/uv.toml")
    assert list_daemons(cloud) == daemons


def test_it_halts_before_any_restart_without_a_compiler(cloud):
    daemons = list_daemons(cloud)
    with undisturbed_application(cloud):
        assert says(cloud.shoal("cluster", "upgrade", status=1), "halted", "apt-get install gcc libc6-dev")
    assert list_daemons(cloud) == daemons


def test_a_rejected_manager_returns_to_the_previous_python(cloud):
    offer_gcc(cloud.directory / "wheels/apt")
    builds, interpreters = list_builds(cloud), list_interpreters(cloud)
    with undisturbed_application(cloud), failing_self_test(cloud.servers["m1"]):
        assert says(cloud.shoal("cluster", "upgrade", status=1), "halted", "m1", "HTTP ingress", "restored")
    assert (list_builds(cloud), list_interpreters(cloud)) == (builds, interpreters)


def test_the_upgrade_moves_both_nodes_to_the_new_python(cloud):
    with undisturbed_application(cloud):
        assert says(cloud.shoal("cluster", "upgrade"), "w1: upgraded", "complete")
        cloud.shoal("status")
        cloud.shoal("up", "-d")
    assert all(path.startswith("/opt/shoal-python/") for path in list_interpreters(cloud))
    cloud.servers["m1"].run("grep immutables/_map /proc/$(cat /run/unit.pid)/maps")
    assert all(says(output, "Python", "OpenSSL") for output in collect(cloud, "shoal doctor || true"))
    assert "gcc" not in cloud.shoal("cluster", "upgrade", "--dry-run")


def test_the_new_python_trusts_the_authorities_of_the_host(cloud):
    m1 = cloud.servers["m1"]
    Authority(cloud.directory / "wheels").issue("hook", MANAGER)
    m1.run("cat >/run/webhook.py", WEBHOOK.encode())
    m1.run("""
        setsid python3 /run/webhook.py </dev/null >/run/webhook.log 2>&1 &
        timeout 60 sh -c 'until [ -e /run/listening ]; do sleep 0.1; done'
    """)
    cloud.shoal("swarm", "update", "--notify", f"https://{MANAGER}:8443/hook")
    assert "certificate" in cloud.shoal("swarm", "update", "--notify-test", status=1)
    m1.run("""
        mkdir -p /usr/local/share/ca-certificates
        cp /opt/wheels/ca.pem /usr/local/share/ca-certificates/own.crt; update-ca-certificates
    """)
    cloud.shoal("swarm", "update", "--notify-test")
    assert "POST /hook" in m1.run("cat /run/webhook.log")
