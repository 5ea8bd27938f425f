"""`service run SERVICE COMMAND` and `exec --image` on a real cluster."""

import json
import os
import pty
import subprocess
import sys

import pytest

from testkit.commands import CommandFailed, run
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
IMAGE = "shoal-lab"
SERVE = "mkdir -p /www; hostname > /www/index.html; hostname > /data/owner; exec httpd -f -p 80 -h /www"


@pytest.fixture(scope="module")
def admin(cluster, tmp_path_factory):
    """A manager with the stack `once`, which belongs to a team."""
    manager, directory = cluster.daemons["m1"], tmp_path_factory.mktemp("once")
    base = {"image": IMAGE, "stop_grace_period": "0s", "x-shoal": {"drain_timeout": "0s"}}
    on_workers = {"constraints": ["node.role==worker"], "max_replicas_per_node": 1}
    api = {
        "command": ["sh", "-c", SERVE],
        "hostname": "front",
        "environment": {"ME": "{{.Service.Name}}"},
        "secrets": ["key"],
        "volumes": ["uploads:/data"],
        "deploy": {"replicas": 2, "placement": on_workers},
    }
    services = {
        "api": {**base, **api},
        "db": {
            **base,
            "command": ["sh", "-c", "echo rows > /data/table; exec sleep 1d"],
            "volumes": ["db:/data"],
            "x-shoal": {"stateful": True, "drain_timeout": "0s"},
        },
        "bare": {
            **base,
            "command": ["sh", "-c", "echo $$HOSTNAME > /dev/shm/name; exec sleep 1d"],
            "user": "65532",
            "deploy": {"mode": "global", "placement": {"constraints": ["node.role==worker"]}},
        },
    }
    (directory / "key").write_text("first")
    stack = {
        "services": services,
        "secrets": {"key": {"file": str(directory / "key")}},
        "volumes": {"uploads": {}, "db": {}},
    }
    (directory / "stack.yml").write_text(json.dumps(stack))
    manager.shoal("team", "create", "once", "--stack", "once")
    manager.shoal(
        "stack", "deploy", "-d", "--resolve-image=never", "-c", str(directory / "stack.yml"), "once"
    )
    for name, count in (("api", 2), ("db", 1), ("bare", 2)):
        manager.wait_running(f"once_{name}", count)
    yield manager
    manager.shoal("stack", "rm", "once")
    manager.remove_services()
    manager.shoal("team", "rm", "once")
    for node in cluster.daemons.values():
        if names := node.engine("volume", "ls", "-q", "-f", "name=once_").split():
            manager.remove_volumes(*names, node=node.name)


@pytest.fixture(scope="module")
def member(admin):
    """The command line of a team member with the deploy role."""
    token = admin.shoal("user", "token", "once-ci", "--team", "once", "--role", "deploy")
    yield ("env", f"SHOAL_TOKEN={token}", *build_command(admin))
    admin.shoal("user", "rm", "once-ci")


def build_command(manager):
    return (sys.executable, "-m", "shoal.cli.main", "-H", manager.url)


def list_services(manager):
    return sorted(service["Spec"]["Name"] for service in manager.get("/services"))


def list_pins(manager):
    return {volume["Name"]: volume.get("Home") for volume in manager.get("/shoal/volumes")}


def test_command_has_the_secrets_networks_and_data_of_the_service(admin, member):
    services, pins = list_services(admin), list_pins(admin)
    admin.shoal("exec", "once_api.1", "touch", "/data/of-first-replica")
    script = "echo $ME; cat /run/secrets/key; echo; ls /data; wget -qO- api; cat; exit 7"
    with pytest.raises(CommandFailed) as failure:
        run((*member, "service", "run", "once_api", "sh", "-c", script), stdin=b"input")
    assert failure.value.status == 7
    assert failure.value.output.split()[-6:] == [
        "once_api",
        "first",
        "of-first-replica",
        "owner",
        "front",
        "input",
    ]
    assert admin.shoal("service", "run", "once_db", "cat", "/data/table") == "rows"
    assert (list_services(admin), list_pins(admin)) == (services, pins)


def test_command_has_a_terminal_and_no_traffic(admin):
    script = (
        "tty; echo own=$(hostname -i); "
        "for name in tasks.api tasks.once_api front; do nslookup -type=a $name | grep '^Address: '; done"
    )
    outer, inner = pty.openpty()
    command = (*build_command(admin), "service", "run", "once_api", "sh", "-c", script)
    try:
        subprocess.run(command, stdin=inner, stdout=inner, stderr=inner, timeout=120, check=True)
        lines = os.read(outer, 1 << 16).decode().splitlines()
    finally:
        os.close(outer)
        os.close(inner)
    assert "/dev/pts/0" in lines
    own = next(line for line in lines if line.startswith("own=")).removeprefix("own=").split()
    resolved = {line.split()[1] for line in lines if line.startswith("Address: ")}
    assert len(resolved) == 2
    assert resolved.isdisjoint(own)


def test_debugger_joins_one_task_even_on_a_paused_node(cluster, admin, member):
    services = list_services(admin)
    namespaces = "readlink /proc/self/ns/net; readlink /proc/self/ns/pid; cat {}/dev/shm/name"
    expected = admin.shoal("exec", "once_bare.w2", "sh", "-c", namespaces.format(""))
    debug = ("exec", "--image", IMAGE, "once_bare.w2")
    admin.shoal("node", "update", "--availability", "pause", "w2")
    try:
        assert admin.shoal(*debug, "sh", "-c", namespaces.format("/proc/1/root")) == expected
    finally:
        admin.shoal("node", "update", "--availability", "active", "w2")
    with pytest.raises(CommandFailed, match="administrator"):
        run((*member, *debug, "true"))
    assert list_services(admin) == services
    node = cluster.daemons["w2"]
    wait_until(lambda: not node.engine("ps", "-aq", "-f", "name=debug-"), what="its container is removed")


def start_and_kill_debugger(manager):
    command = (*build_command(manager), "exec", "--image", IMAGE, "once_api.2", "sh", "-c")
    with subprocess.Popen((*command, "echo started; exec sleep 4321"), stdout=subprocess.PIPE) as client:
        assert client.stdout.readline() == b"started\n"
        assert "4321" in manager.shoal("exec", "once_api.2", "ps")
        client.kill()


def test_debugger_ends_with_a_client_that_is_killed(admin):
    start_and_kill_debugger(admin)
    wait_until(lambda: "4321" not in admin.shoal("exec", "once_api.2", "ps"), what="the debugger is killed")


@pytest.mark.soak
def test_leader_removes_the_job_of_a_client_that_is_killed(admin):
    start_and_kill_debugger(admin)
    wait_until(
        lambda: not any(name.startswith("debug-") for name in list_services(admin)),
        what="the job is removed",
        seconds=90,
    )
