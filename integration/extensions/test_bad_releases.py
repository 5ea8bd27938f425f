"""A release that does not accept connections never replaces one that does, as seen by a client."""

import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from subprocess import CompletedProcess

import pytest
import yaml

from integration.conftest import IMAGE
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.forked_cli import shoal
from testkit.netlab import Host
from testkit.traffic import HOST_NAME, Traffic
from testkit.waits import wait_until
from worker.data_plane.traffic_checks import USER_AGENT
from worker.tasks.port_watch import LISTEN_TIMEOUT

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
SUBNET = "10.77.70.0/24"
FIRST_ADDRESS = "$(grep -m1 $HOSTNAME /etc/hosts | cut -f1)"


def serve(version: str, address: str = "80") -> str:
    return f"mkdir /www; echo -n {version} >/www/index.html; exec httpd -f -p {address} -h /www"


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Host:
    return cluster.client("releases")


def wait_for_version(traffic: Traffic, version: str) -> None:
    """Wait for ten more responses in a row from the version."""
    start = len(traffic.samples)
    wait_until(
        lambda: [sample.body for sample in traffic.samples[start:][-10:]] == [version] * 10,
        what=f"version {version} responds",
    )


@contextmanager
def visit(client: Host, manager: Daemon, port: int) -> Iterator[Traffic]:
    """Send requests, and record them from the time that version `one` responds."""
    with Traffic(
        client, [manager.address], port=port, target="/", keep_alive_clients=0, pause=0.1
    ) as traffic:
        wait_for_version(traffic, "one")
        traffic.samples.clear()
        yield traffic


def wait_past_listen_timeout(manager: Daemon) -> None:
    """Nodes report a wrong port only after the wait for unused ports has expired."""
    wait_until(lambda: manager.problems("port_not_listening"), what="the closed port is reported")


def up(manager: Daemon, directory: Path, script: str, *flags: str, **keys: object) -> CompletedProcess[bytes]:
    """Deploy a project whose only service has a hostname and runs the script."""
    options = {"web": {"routes": [f"{HOST_NAME}=80"], "plain": True}}
    web = {
        "image": IMAGE,
        "pull_policy": "never",
        "init": True,
        "command": ["sh", "-c", script.replace("$", "$$")],
    }
    network = {"ipam": {"config": [{"subnet": SUBNET}]}}
    project = {
        "name": "releases",
        "services": {"web": {**web, "x-shoal": options, **keys}},
        "networks": {"default": network, "back": {}},
    }
    (directory / "compose.yaml").write_text(yaml.safe_dump(project))
    done = shoal("-H", manager.url, "up", "-d", *flags, cwd=directory, timeout=300)
    print(done.stdout.decode(), done.stderr.decode())
    return done


@pytest.fixture
def project(manager: Daemon, tmp_path: Path) -> Iterator[Path]:
    yield tmp_path
    manager.shoal("stack", "rm", "releases")
    # The leader frees the subnet in its next pass, and the next test's forked client can be faster.
    probe = ("-H", manager.url, "network", "create", "--driver=overlay", f"--subnet={SUBNET}", "probe")
    wait_until(lambda: shoal(*probe).returncode == 0, what="the project's subnet is free")
    manager.shoal("network", "rm", "probe")


def test_releases_that_fail_to_start_cause_no_failed_request(
    manager: Daemon, client: Host, project: Path
) -> None:
    assert up(manager, project, serve("one")).returncode == 0
    with visit(client, manager, 80) as traffic:
        # The first outlasts the wait for unused ports, and the monitor period.
        for script in (f"sleep {LISTEN_TIMEOUT + 2:.0f}; exit 7", "exit 7"):
            failed = up(manager, project, script)
            assert (failed.returncode, mentions(failed.stderr.decode(), 7)) == (2, True)
        assert up(manager, project, serve("two")).returncode == 0
        wait_for_version(traffic, "two")
        manager.shoal("stack", "rollback", "releases")
        wait_for_version(traffic, "one")
    assert traffic.failures == []


def respond(status: int) -> str:
    """Return a script that responds to `/` with the status, and logs each visitor's agent."""
    page = rf"#!/bin/sh\necho $HTTP_USER_AGENT >>/agents\nprintf 'HTTP/1.1 {status} Done\\r\\n\\r\\n'\n"
    return (
        f"mkdir -p /www/cgi-bin; cd /www/cgi-bin; printf %b {shlex.quote(page)} >index.cgi; chmod +x index.cgi; "
        "touch /agents; tail -f /agents & exec httpd -f -p 80 -h /www"
    )


def test_quiet_site_is_visited_before_and_after_a_release(manager: Daemon, project: Path) -> None:
    assert up(manager, project, respond(404)).returncode == 0
    with ThreadPoolExecutor() as pool:
        broken = pool.submit(up, manager, project, respond(500))
        wait_until(
            lambda: manager.get("/shoal/stacks/releases/deployments/current")["Code"] == "visit_failed",
            what="the visit fails",
        )
        assert up(manager, project, respond(200)).returncode == 0
    assert broken.result().returncode == 2
    assert USER_AGENT in manager.shoal("service", "logs", "releases_web")


@pytest.mark.soak
def test_release_that_breaks_a_quiet_site_is_undone_only_on_request(
    manager: Daemon, client: Host, project: Path
) -> None:
    def fetch_status() -> str:
        options = (
            "-s",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            "--noproxy",
            "*",
            "-H",
            f"Host: {HOST_NAME}",
        )
        return client.run("curl", *options, f"http://{manager.address}/")

    assert up(manager, project, respond(200)).returncode == 0
    assert (up(manager, project, respond(500), "--rollback-on-failure").returncode, fetch_status()) == (
        2,
        "200",
    )
    assert (up(manager, project, respond(501)).returncode, fetch_status()) == (2, "501")
    assert shoal("-H", manager.url, "stack", "status", "--wait", "releases").returncode == 2
    assert manager.problems("deployment_failed")
    manager.shoal("stack", "rollback", "releases")
    assert fetch_status() == "200"


@pytest.mark.soak
def test_site_recovers_from_a_crashing_release_and_from_a_crash(
    manager: Daemon, client: Host, project: Path
) -> None:
    address = {"default": {"ipv4_address": "10.77.70.9"}}
    assert up(manager, project, serve("one"), networks=address).returncode == 0
    with visit(client, manager, 80) as traffic:
        up(manager, project, f"sleep 6; ({serve('crashing')}) & sleep 3; exit 7", networks=address)
        wait_until(lambda: any(sample.body == "crashing" for sample in traffic.answered), what="it responds")
        wait_for_version(traffic, "one")
        assert up(manager, project, serve("one"), networks=address).returncode == 0
        manager.shoal("project", "-p", "releases", "kill")
        wait_for_version(traffic, "one")


@pytest.mark.soak
def test_existing_cluster_opts_in_without_a_failed_request(
    manager: Daemon, client: Host, project: Path
) -> None:
    manager.shoal("swarm", "update", "--web-defaults=false")
    try:
        assert b"start-first" not in up(manager, project, serve("one")).stdout
    finally:
        manager.shoal("swarm", "update", "--web-defaults")
    with visit(client, manager, 80) as traffic:
        assert b"start-first" in up(manager, project, serve("one")).stdout
        assert manager.shoal("project", "-f", str(project / "compose.yaml"), "run", "web", "echo", "a") == "a"
        assert up(manager, project, "exit 7").returncode == 2
        wait_for_version(traffic, "one")
    assert traffic.failures == []


@pytest.mark.soak
def test_manual_order_is_written_to_the_stored_file(manager: Daemon, project: Path) -> None:
    assert up(manager, project, serve("one")).returncode == 0
    assert manager.get("/shoal/stacks/releases/file")["Differences"] == []
    manager.shoal("service", "update", "--detach", "--update-order=stop-first", "releases_web")
    stored = yaml.safe_load(manager.get("/shoal/stacks/releases/file")["Text"])
    assert stored["services"]["web"]["deploy"]["update_config"]["order"] == "stop-first"


@pytest.mark.soak
def test_route_to_a_wrong_port_fails_until_it_is_corrected(manager: Daemon, project: Path) -> None:
    assert up(manager, project, serve("one")).returncode == 0
    failed = shoal("-H", manager.url, "service", "update", "--web", f"{HOST_NAME}=3000", "releases_web")
    assert (failed.returncode, mentions(failed.stderr.decode(), 3000, "refused")) == (2, True)
    assert up(manager, project, serve("one")).returncode == 0
    assert up(manager, project, serve("one"), **{"x-shoal": {"web": [f"{HOST_NAME}=3000"]}}).returncode == 2


@pytest.mark.soak
def test_update_without_room_for_a_second_task_names_the_fix(
    manager: Daemon, client: Host, project: Path
) -> None:
    memory = manager.get("/nodes/m1")["Description"]["Resources"]["MemoryBytes"]
    deploy = {
        "placement": {"constraints": ["node.hostname==m1"]},
        "resources": {"reservations": {"memory": str(memory * 2 // 3)}},
    }
    assert up(manager, project, serve("one"), deploy=deploy).returncode == 0
    with visit(client, manager, 80) as traffic:
        failed = up(manager, project, serve("two"), deploy=deploy)
        assert (failed.returncode, traffic.failures) == (2, [])
        assert b"order: stop-first" in failed.stderr
        deploy["update_config"] = {"order": "stop-first"}
        assert up(manager, project, serve("two"), deploy=deploy).returncode == 0
        wait_for_version(traffic, "two")


@pytest.mark.soak
@pytest.mark.parametrize(
    ("port", "flags"),
    [(80, ("--web", f"{HOST_NAME}=80", "--web-plain")), (8071, ("--publish=8071:80", "--publish=8072:443"))],
    ids=["route", "published"],
)
def test_update_waits_until_the_new_task_listens(
    manager: Daemon, client: Host, port: int, flags: tuple[str, ...]
) -> None:
    common = ("--no-resolve-image", "--init", "--replicas=2", "--update-order=start-first", "--name=site")
    manager.shoal("service", "create", *common, *flags, IMAGE, "sh", "-c", serve("one"))
    update = ("service", "update", "--detach", "--no-resolve-image", "site", "--args")
    with visit(client, manager, port) as traffic:
        manager.shoal(*update, f"sh -c '{serve('wrong', '3000')}'")
        wait_past_listen_timeout(manager)
        manager.shoal(*update, f"sh -c 'sleep 15; {serve('two')}'")
        wait_until(lambda: traffic.samples[-1].body == "two", what="the first new task responds")
        wait_for_version(traffic, "two")
    assert traffic.failures == []


@pytest.mark.soak
def test_task_is_ready_only_while_it_listens(manager: Daemon, client: Host, project: Path) -> None:
    script = (
        "mkdir /www; echo -n one >/www/index.html; "
        "while true; do test -e /closed || httpd -f -vv -p 80 -h /www; sleep 0.1; done"
    )
    assert up(manager, project, script).returncode == 0
    (task,) = manager.tasks("releases_web")
    run = ("project", "-p", "releases", "exec", "-T", "web", "sh", "-c")

    def is_ready() -> bool:
        return bool(manager.get(f"/tasks/{task['ID']}")["Shoal"]["Ready"])

    log = manager.shoal("service", "logs", "releases_web")
    manager.shoal(*run, "touch /closed; killall httpd; sleep 4; rm /closed; sleep 7")
    assert manager.get(f"/tasks/{task['ID']}")["Status"] == task["Status"]
    assert manager.shoal("service", "logs", "releases_web").count("response") == log.count("response")

    manager.shoal(*run, "touch /closed; killall httpd")
    wait_until(lambda: not is_ready(), what="the task is unready")
    assert mentions(manager.get(f"/tasks/{task['ID']}")["Status"]["Err"], 80, "refused")
    manager.shoal(*run, "rm /closed")
    wait_until(is_ready, what="the same task is ready again")
    with visit(client, manager, 80):
        pass


@pytest.mark.soak
def test_release_that_listens_on_another_address_gets_no_traffic(
    manager: Daemon, client: Host, project: Path
) -> None:
    keys = {"networks": ["default", "back"]}
    options = {"web": {"routes": [f"{HOST_NAME}=80"], "plain": True}, "update_progress_deadline": "10s"}
    assert up(manager, project, serve("one", f"{FIRST_ADDRESS}:80"), **keys).returncode == 0
    wait_until(
        lambda: mentions(manager.shoal("service", "why", "releases_web"), "other networks", "0.0.0.0"),
        what="the other network is explained",
    )
    with visit(client, manager, 80) as traffic:
        other = f"$(grep $HOSTNAME /etc/hosts | cut -f1 | grep -vx {FIRST_ADDRESS}):80"
        failed = up(manager, project, serve("two", other), **keys, **{"x-shoal": options})
        assert (failed.returncode, mentions(failed.stderr.decode(), "HOSTNAME=0.0.0.0")) == (2, True)
        wait_for_version(traffic, "one")
    assert traffic.failures == []


@pytest.mark.soak
def test_generated_hostname_resolves_to_the_address_that_gets_the_traffic(
    manager: Daemon, client: Host
) -> None:
    for network in ("left", "right"):
        manager.shoal("network", "create", "--driver=overlay", network)
    manager.shoal(
        *("service", "create", "--no-resolve-image", "--init", "--name=site", "--replicas=6"),
        *("--network=right", "--network=left", "--publish=8073:80"),
        *(IMAGE, "sh", "-c", serve("one", f"{FIRST_ADDRESS}:80")),
    )
    with visit(client, manager, 8073) as traffic:
        wait_for_version(traffic, "one")
    assert traffic.failures == []
    manager.remove_services()
    manager.shoal("network", "rm", "left", "right")


@pytest.mark.soak
def test_memory_kills_are_named_as_the_cause(manager: Daemon, project: Path) -> None:
    script = "while true; do dd if=/dev/zero of=/dev/null bs=64M count=1; sleep 1; done"
    options = {"web": [f"{HOST_NAME}=80"], "update_progress_deadline": "10s"}
    failed = up(manager, project, script, mem_limit="16m", memswap_limit="16m", **{"x-shoal": options})
    assert (failed.returncode, mentions(failed.stderr.decode(), "16MiB", "mem_limit")) == (2, True)


@pytest.mark.soak
def test_first_deployment_fails_if_it_opens_no_published_port(manager: Daemon, project: Path) -> None:
    keys = {"ports": ["8076:80"], "x-shoal": {}}
    failed = up(manager, project, "exec sleep 9999", **keys)
    assert (failed.returncode, mentions(failed.stderr.decode(), 80, "health check")) == (2, True)
    assert shoal("-H", manager.url, "stack", "status", "releases").returncode == 2
    assert up(manager, project, "exec sleep 9999", healthcheck={"test": "true"}, **keys).returncode == 0


@pytest.mark.soak
@pytest.mark.parametrize(
    ("mode", "template", "hostnames"),
    [({"replicas": 2}, "Task.Slot", "es-1 es-2"), ({"mode": "global"}, "Node.Hostname", "es-w1 es-w2")],
    ids=["replicated", "global"],
)
def test_tasks_that_wait_for_each_other_converge_with_the_suggested_hostnames(
    manager: Daemon, tmp_path: Path, mode: dict[str, object], template: str, hostnames: str
) -> None:
    def deploy(peers: str, retries: int, **options: str) -> CompletedProcess[bytes]:
        check = f"for peer in {peers}; do wget -qO- $$peer || exit 1; done"
        service = {
            "image": IMAGE,
            "command": ["sh", "-c", serve("one")],
            "stop_grace_period": "0s",
            "healthcheck": {"test": check, "interval": "500ms", "timeout": "1s", "retries": retries},
            "deploy": {**mode, "restart_policy": {"delay": "0s"}},
        }
        (tmp_path / "stack.yml").write_text(yaml.safe_dump({"services": {"es": service | options}}))
        flags = (
            "--detach=false",
            "--resolve-image=never",
            "--wait-timeout=2m",
            "-c",
            str(tmp_path / "stack.yml"),
        )
        return shoal("-H", manager.url, "stack", "deploy", *flags, "peers")

    way_out, failed = f'hostname: "es-{{{{.{template}}}}}"', deploy("tasks.es", 1)
    assert failed.returncode == 2
    for result in (
        failed,
        *(shoal("-H", manager.url, *line.split()) for line in ("status", "service why peers_es")),
    ):
        assert way_out in (result.stdout + result.stderr).decode()
    corrected = deploy(hostnames, 1000, **yaml.safe_load(way_out))
    assert corrected.returncode == 0, (corrected.stdout + corrected.stderr).decode()
