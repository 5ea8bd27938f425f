"""Commands over real SSH servers behind `ufw limit ssh`: one login, and failover to other managers."""

import itertools
import json
import os
import re
import socket
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from testkit import forked_cli
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import run
from testkit.netlab import engine_skip_reason, run_parallel, terminate_process
from testkit.sshd import MEMBER, SshClient, Sshd, limit_ssh, reset_ssh_limit
from testkit.waits import wait_until

_SKIP = engine_skip_reason() or ("" if os.path.exists("/usr/sbin/sshd") else "needs sshd")
pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.skipif(bool(_SKIP), reason=_SKIP or "never")]
SERVERS = {"forwarding": (), "no_forwarding": ("DisableForwarding=yes",)}
_ports = itertools.count(2200)


@pytest.fixture(scope="module")
def lab(archive):
    with tempfile.TemporaryDirectory(prefix="ssh-") as name, Cluster("sshc", Path(name)) as cluster:
        first = cluster.add("m1")
        first.flags = ("--team-host", f"unix://{first.socket.parent}/teams.sock")
        first.start().import_image("localhost/lab", archive, "ENV PATH=/bin")
        first.enter_by_api("init", AdvertiseAddr=first.address)
        # The number of -l flags is the listen backlog, which must hold 50 simultaneous connections.
        echo = ("localhost/lab", "sh", "-c", f"echo started; exec nc -{'l' * 64} -p 7 -e cat")
        first.shoal("service", "create", "-d", "--name=echo", "--no-resolve-image", *echo)
        first.wait_running("echo", 1)
        yield cluster, cluster.client()


@pytest.fixture
def site(lab, tmp_path):
    cluster, host = lab
    laptop, port = SshClient(host, tmp_path / "laptop"), next(_ports)

    def serve(*options, name="m1"):
        daemon = cluster.daemons[name]
        limit_ssh(daemon.host, port)
        reset_ssh_limit(daemon.host)
        return Sshd(daemon, laptop, *options, port=port)

    def shoal(*args, status=0, stdin=b""):
        result = forked_cli.shoal(*args, env=laptop.env, cwd=tmp_path, stdin=stdin, timeout=120)
        output = (result.stdout + result.stderr).decode()
        assert result.returncode == status, output
        return output

    def use(server):
        shoal("context", "create", "prod", "--docker", f"host={server.url}")
        shoal("context", "use", "prod")
        return server

    def count_connections():
        return len(host.run("ss", "-Htn", "state", "established", "dport", f":{port}").splitlines())

    return SimpleNamespace(
        cluster=cluster, laptop=laptop, serve=serve, shoal=shoal, use=use, count_connections=count_connections
    )


@contextmanager
def running(site, *args):
    with site.laptop.start(*args) as process:
        try:
            yield process
        finally:
            terminate_process(process)


@pytest.mark.parametrize("kind", SERVERS)
def test_commands_and_streams_share_one_login(site, kind):
    server = site.use(site.serve(*SERVERS[kind]))
    (server.home / ".bashrc").write_text("echo Welcome; printf unfinished\n")
    site.laptop.configure("RemoteCommand tmux attach", "RequestTTY force")
    count = 12 if kind == "forwarding" else 7  # sshd allows ten sessions
    assert all(
        "echo" in output for output in run_parallel(lambda _: site.shoal("service", "ls"), range(count))
    )
    text = os.urandom(3 << 20).hex()
    assert site.shoal("exec", "-i", "echo", "cat", stdin=text.encode()) == text
    with running(site, "port-forward", "echo", ":7") as forward, ExitStack() as stack:
        port = int(re.search(r"127.0.0.1:(\d+)", forward.stdout.readline())[1])
        with site.laptop.host.inside():
            sockets = [
                stack.enter_context(socket.create_connection(("127.0.0.1", port), 60)) for _ in range(50)
            ]
        for number, sock in enumerate(sockets):
            sock.sendall(bytes([number]))
        assert b"".join(sock.recv(1) for sock in sockets) == bytes(range(50))
    assert server.count_logins() == 1


@pytest.mark.soak
@pytest.mark.parametrize(("kind", "has_buildx"), [("forwarding", False), ("no_forwarding", True)])
def test_up_with_builds_logs_in_once(site, kind, has_buildx, tmp_path):
    server = site.use(site.serve(*SERVERS[kind]))
    if has_buildx:
        (site.laptop.directory / ".docker/cli-plugins").symlink_to(REPOSITORY / ".engines/buildx/bin")
    (tmp_path / "Dockerfile").write_text(
        "FROM localhost/lab\nARG N\nRUN echo built-$N >/n\nCMD cat /n; sleep 999\n"
    )
    services = {name: {"build": {"args": {"N": name}}, "stop_signal": "SIGKILL"} for name in "ab"}
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": services}))
    site.shoal("up", "-d")
    assert sorted(re.findall("built-(.)", site.shoal("project", "logs"))) == ["a", "b"]
    site.shoal("down")
    assert server.count_logins() == 1


def test_login_expires_after_its_streams_are_killed(site):
    server = site.use(site.serve())
    site.laptop.configure("ControlPersist 1")
    with ExitStack() as stack:
        for _ in range(2):
            logs = stack.enter_context(running(site, "service", "logs", "-f", "echo"))
            assert "started" in logs.stdout.readline()
            stack.callback(logs.kill)
    wait_until(lambda: site.count_connections() == 0, what="the login ends")
    site.shoal("service", "ls")
    assert server.count_logins() == 2


def test_forced_command_works(site):
    server = site.use(site.serve("ForceCommand=shoal system dial-stdio"))
    assert "started" in site.shoal("service", "logs", "echo")
    assert server.count_logins() == 1


def test_users_own_control_master_is_reused(site):
    server = site.use(site.serve())
    site.laptop.configure(f"ControlPath {site.cluster.folder}/%p", "ControlMaster auto", "ControlPersist 30")
    run(("ssh", server.url, "true"), env=site.laptop.env)
    assert "echo" in site.shoal("service", "ls")
    assert server.count_logins() == 1


def test_team_member_reaches_only_the_team_socket(site):
    url, first = site.serve().url.replace("root", MEMBER), site.cluster.daemons["m1"]
    first.shoal("team", "create", "shop", "--stack", "shop")
    first.shoal("user", "token", MEMBER, "--team", "shop", "--role", "deploy")
    assert "shop" in site.shoal("-H", url, "whoami")
    assert site.shoal("-H", url, "service", "ls", "-q") == ""
    assert "permission denied" in site.shoal("-H", f"{url}/run/shoal/shoal.sock", "service", "ls", status=1)


def test_errors_tell_ssh_from_the_daemon(site):
    url = site.serve().url
    assert "Is shoald running" in site.shoal("-H", f"{url}/run/absent.sock", "node", "ls", status=1)
    site.shoal("-H", url, "node", "ls")
    site.laptop.configure("UserKnownHostsFile /dev/null")
    output = site.shoal("-H", url, "node", "ls", status=1)
    assert "Host key verification failed" in output
    assert "shoald" not in output


def test_context_fails_over_to_a_manager_of_its_own_cluster(site):
    cluster, shoal = site.cluster, site.shoal
    first, others = cluster.daemons["m1"], [cluster.add(name) for name in ("m2", "m3")]
    run_parallel(lambda daemon: daemon.start(), others)
    cluster.join(others[0], first, "manager")
    cluster.join(others[1], first, "worker")
    wait_until(lambda: "Reachable" in first.shoal("node", "ls"), what="m2 has joined Raft")
    servers = [site.serve(name=name) for name in cluster.daemons]
    site.laptop.configure("ServerAliveInterval 2", "ConnectTimeout 4")
    site.use(servers[0])
    shoal("node", "promote", "m3")
    assert json.loads(shoal("context", "inspect"))[0]["Managers"] == [server.url for server in servers]
    wait_until(lambda: first.shoal("node", "ls").count("Reachable") == 2, what="m3 has joined Raft")
    # A new member votes once it has caught up. A later write shows that this change is committed.
    for daemon in others:
        wait_until(lambda daemon=daemon: daemon.shoal("node", "ls"), what=f"{daemon.name} has caught up")
    first.docker("swarm", "update", "--task-history-limit", "6")

    with running(site, "service", "logs", "-f", "echo") as logs:
        assert "started" in logs.stdout.readline()
        cluster.lab.unplug("m1")
        output = shoal("config", "create", "once", "-", stdin=b"1")
        assert logs.wait(60) == 1
    assert [config["Spec"]["Name"] for config in others[0].get("/configs")] == ["once"]
    assert "does not fail over" in shoal("swarm", "leave", "--force", status=1)

    # The same addresses, as if other nodes had taken them over.
    file = next(site.laptop.directory.glob(".docker/contexts/meta/*/managers.json"))
    known = file.read_text()
    file.write_text(re.sub(r'"(\w{20,})"', r'"former\1"', known))
    assert "not a working manager" in shoal("config", "rm", "once", status=1)
    file.write_text(known)

    shoal(
        "context",
        "update",
        "prod",
        "--docker",
        re.search("`shoal context update prod --docker (.*)`", output)[1],
    )
    assert "WARNING" not in shoal("node", "ls")
    # A stopped daemon behind a working sshd.
    cluster.lab.plug("m1")
    stopped = cluster.daemons[shoal("info", "--format", "{{.Name}}").strip()]
    stopped.kill()
    assert "Using the manager" in shoal("version")
