"""The effects of flags that no test of a larger feature passes. See tests/unit/test_flag_coverage.py."""

import os
import re
import socket
import ssl
import subprocess
import sys
import time
from contextlib import closing
from datetime import datetime
from http.client import HTTPConnection, HTTPSConnection
from urllib.parse import urlsplit

import pytest
from cryptography import x509

from integration.storage.test_backup_repositories import serve_sftp
from node_agent.state.directory import StateDirectory
from testkit.certificates import Authority
from testkit.cluster_rig import Cluster
from testkit.commands import output
from testkit.forked_cli import shoal
from testkit.forked_daemon import run_forked
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE = "localhost/flags"
SECOND_ADDRESS = "10.188.0.77"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, archive):
    with Cluster("flags", tmp_path_factory.mktemp("flags"), network="10.188.0") as cluster:
        manager = cluster.add("m1")
        manager.host.run("ip", "address", "add", f"{SECOND_ADDRESS}/24", "dev", "eth0")
        manager.flags = (
            *("--engine-root", str(manager.folder / "disk"), "--webhook-addr", "127.0.0.1:9100"),
            *("--swarm-default-advertise-addr", SECOND_ADDRESS),
        )
        manager.start().import_image(IMAGE, archive, "ENV PATH=/bin")
        manager.enter("init", cli=manager.shoal)
        yield cluster


def start_client(manager, *arguments):
    command = (sys.executable, "-m", "shoal.cli.main", "-H", manager.url, *arguments)
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)


def create(manager, name, *flags, script="sleep 1000"):
    quick = ("--detach", "--no-resolve-image", "--stop-grace-period=0s")
    manager.shoal("service", "create", *quick, "--name", name, *flags, IMAGE, "sh", "-c", script)


def test_daemon_uses_the_given_addresses_and_engine_root(manager):
    assert manager.get("/info")["Swarm"]["NodeAddr"] == SECOND_ADDRESS
    assert manager.get("/info")["DockerRootDir"].startswith(str(manager.folder / "disk"))
    with manager.host.inside():
        connection = HTTPConnection("127.0.0.1", 9100)
        connection.request("POST", "/stacks/shop")
    assert b"signature" in connection.getresponse().read()
    connection.close()


def test_container_id_is_written_and_signals_are_kept_from_the_container(manager, tmp_path):
    script = "trap 'echo signalled' TERM; echo ready; while :; do sleep 0.2; done"
    container = manager.shoal(
        "container", "create", "--cidfile", str(tmp_path / "id"), IMAGE, "sh", "-c", script
    )
    assert (tmp_path / "id").read_text() == container
    with start_client(manager, "container", "start", "--attach", "--sig-proxy=false", container) as client:
        assert client.stdout.readline() == "ready\n"
        client.terminate()
        client.wait(120)
    assert manager.shoal("container", "logs", container) == "ready"
    manager.shoal("container", "rm", "--force", container)


@pytest.mark.usefixtures("tidy")
def test_task_is_signalled_after_a_reload_and_its_logs_can_be_filtered(manager):
    manager.shoal("config", "create", "motd", "-", stdin=b"old\n")
    script = "trap 'cat /motd' HUP; echo one; echo ERROR two; while :; do sleep 0.2; done"
    create(
        manager,
        "shop_web",
        "--config=motd",
        "--label=com.docker.stack.namespace=shop",
        script=script,
    )
    (task,) = manager.wait_running("shop_web", 1)
    wait_until(lambda: "two" in manager.shoal("service", "logs", "shop_web"), what="the handler is installed")
    manager.shoal("config", "update", "--in-place", "--signal", "SIGHUP", "motd", "-", stdin=b"new\n")
    wait_until(lambda: "new" in manager.shoal("task", "logs", task["ID"]), what="the task reloads")
    for logs in (("stack", "logs", "shop"), ("task", "logs", task["ID"])):
        assert manager.shoal(*logs, "--raw", "--tail", "1") == "new"
        assert manager.shoal(*logs, "--raw", "--grep", "one") == "one"
        assert manager.shoal(*logs, "--until", "1h") == ""
        assert task["NodeID"][:12] in manager.shoal(*logs, "--no-resolve")
        assert task["ID"][:12] not in manager.shoal(*logs, "--no-task-ids")


@pytest.mark.usefixtures("tidy")
def test_checks_are_removed(manager):
    create(manager, "db", "--replicas=0", "--stateful", "--primary-tcp=5433")
    assert "5433" in manager.shoal("service", "inspect", "--pretty", "db")
    manager.shoal("service", "update", "--detach", "--no-primary", "db")
    assert "5433" not in manager.shoal("service", "inspect", "--pretty", "db")


def test_credentials_expire_when_asked(manager, tmp_path):
    manager.shoal("team", "create", "blog", "--stack", "blog")
    token = manager.shoal("user", "token", "ann", "--team", "blog", "--expires", "1s")
    env = {**os.environ, "SHOAL_TOKEN": token}
    wait_until(
        lambda: b"expired" in shoal("-H", manager.url, "whoami", env=env).stderr, what="the token expires"
    )
    in_two_days = pytest.approx(time.time() + 2 * 86400, abs=3600)
    manager.shoal("user", "cert", "ann", "--expires", "2d", "--output", str(tmp_path))
    certificate = x509.load_pem_x509_certificate((tmp_path / "cert.pem").read_bytes())
    assert certificate.not_valid_after_utc.timestamp() == in_two_days
    manager.shoal("swarm", "update", "--console", "console.test")
    notice = shoal("-H", manager.url, "user", "invite", "ann", "--expires", "2d").stderr.decode()
    manager.shoal("swarm", "update", "--console", "")
    assert datetime.fromisoformat(re.search(r"\d{4}-\S+Z", notice)[0]).timestamp() == in_two_days


def test_stacks_and_receivers_are_removed(manager):
    manager.shoal("team", "create", "wiki", "--stack", "wiki", "--stack", "old")
    manager.shoal("team", "update", "--stack-rm", "old", "wiki")
    assert manager.get("/shoal/teams/wiki")["Stacks"] == ["wiki"]
    kept, removed = f"http://{manager.address}:9/", f"http://{SECOND_ADDRESS}:9/"
    for update in (("team", "update", "wiki"), ("swarm", "update")):
        manager.shoal(*update, "--notify", kept, "--notify", removed)
        manager.shoal(*update, "--notify-rm", removed)
        done = shoal("-H", manager.url, *update, "--notify-test")
        assert manager.address.encode() in done.stdout + done.stderr
        assert SECOND_ADDRESS.encode() not in done.stdout + done.stderr


def test_console_serves_the_given_certificate(manager, tmp_path):
    Authority(tmp_path).issue("console")
    tls = ("--cert", str(tmp_path / "console.pem"), "--key", str(tmp_path / "console-key.pem"))
    with start_client(manager, "console", "--no-browser", "--port=0", "--listen=127.0.0.1", *tls) as console:
        try:
            url = urlsplit(console.stdout.readline().split()[-1])
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # the default one needs key identifiers
            context.load_verify_locations(tmp_path / "ca.pem")
            connection = HTTPSConnection(url.netloc, context=context)
            connection.request("GET", f"/?{url.query}")
            assert "Secure" in connection.getresponse().getheader("Set-Cookie")
            connection.close()
        finally:
            console.kill()


def test_context_is_copied_and_variables_stay_unexpanded(manager, tmp_path):
    def run(*arguments):
        return output(shoal("--config", str(tmp_path), *arguments, cwd=tmp_path))

    run("context", "create", "first", "--docker", f"host={manager.url}")
    run("context", "create", "second", "--from", "first")
    assert run("--context", "second", "info", "--format", "{{.Swarm.NodeAddr}}") == SECOND_ADDRESS
    (tmp_path / "stack.yml").write_text("services: {web: {image: 'localhost/app:${TAG:-1}'}}")
    assert "app:${TAG:-1}" in run(
        "--context", "second", "stack", "config", "-c", "stack.yml", "--skip-interpolation"
    )


def test_cluster_is_backed_up_with_the_given_ssh_key(manager, tmp_path):
    with manager.host.inside(), serve_sftp(tmp_path) as store:
        (tmp_path / ".ssh").mkdir()
        (tmp_path / ".ssh/known_hosts").write_text(store.known_hosts)
        enable = ("cluster", "backup", "enable", store.url, "--recovery-file", "recovery")
        flags = ("--ssh-key", "user", "--verify-schedule", "7 7 7 * *", "--schedule", "off")
        output(
            shoal("-H", manager.url, *enable, *flags, cwd=tmp_path, env={**os.environ, "HOME": str(tmp_path)})
        )
    assert any(tmp_path.glob("far/**/snapshots/*"))
    assert manager.get("/shoal/cluster/backup")["VerifySchedule"] == "7 7 7 * *"


@pytest.mark.usefixtures("tidy")
def test_why_limits_its_lines_about_nodes(manager):
    create(manager, "huge", "--constraint=node.labels.rack==7", "--reserve-memory=900g")
    wait_until(lambda: manager.tasks("huge", "pending"), what="the task is pending")
    assert "--nodes 0" in manager.shoal("service", "why", "--nodes", "1", "huge")
    assert "--nodes 0" not in manager.shoal("service", "why", "--nodes", "0", "huge")


def test_doctor_requires_the_given_peer(manager):
    done = run_forked(
        ("doctor", "--socket", manager.url, "--peer", "absent"), namespace=manager.host.namespace
    )
    assert (done.returncode, b"no address for absent" in done.stdout) == (1, True), done


def test_only_the_newest_snapshots_are_kept(manager, tmp_path):
    manager.shoal("swarm", "update", "--snapshot-every=6h", "--snapshot-to", str(tmp_path / "first"))
    (first,) = wait_until(lambda: [*tmp_path.glob("first/shoal-*.snap")], what="a snapshot is saved")
    old = [tmp_path / re.sub(r"-20\d\d(?=-?\d\d-?\d\dT)", f"-{year}", first.name) for year in (2020, 2021)]
    for path in old:
        path.write_bytes(first.read_bytes())
    manager.shoal("swarm", "update", "--snapshot-keep=2", "--snapshot-to", str(tmp_path))
    wait_until(lambda: not old[0].exists(), what=f"{old[0].name} is deleted")
    assert old[1].exists()


def test_daemon_restarts_with_other_settings(manager, tmp_path, monkeypatch):
    def mount_socket():
        container = manager.shoal("create", "-v", "/var/run/docker.sock:/socket", IMAGE, "true")
        return manager.engine("inspect", "--format", "{{json .Mounts}}", container)

    assert str(manager.socket) in mount_socket()
    manager.stop()
    manager.offline("force-new-cluster", "--listen-addr", "0.0.0.0:2400", "--data-path-addr", manager.address)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd, monkeypatch.context() as patch:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(120)
        patch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        patch.setattr(manager, "forks", False)
        manager.start("--no-socket-rewrite", "--shutdown-timeout", "700")
        wait_until(lambda: ":2400" in manager.host.run("ss", "-ltn"), what="the manager listens")
        assert str(manager.socket) not in mount_socket()
        manager.stop()
        while not (state := systemd.recv(4096)).startswith(b"EXTEND_TIMEOUT_USEC="):
            pass
    assert 700e6 <= int(state.partition(b"=")[2]) < 800e6
    with closing(StateDirectory(manager.folder / "data")) as directory:
        assert directory.load_metadata().data_path_addr == manager.address
    manager.start()


def test_wireguard_endpoint_is_announced(manager):
    manager.shoal("swarm", "leave", "--force")
    flags = ("--wireguard", "--wireguard-endpoint", f"{manager.address}:4000")
    manager.enter("init", *flags, cli=manager.shoal)
    assert f"{manager.address}:4000" in manager.get("/nodes/m1")["Shoal"]["WireGuard"]["Endpoints"]
