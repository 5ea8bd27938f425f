"""A real proxy with an egress list follows its backend to a new address, and reaches nothing else."""

import http.client
import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed
from testkit.netlab import IMAGE
from testkit.servers.name_server import run_name_server
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
FIRST, MOVED, UNRELATED = (f"10.99.0.{number}" for number in (50, 51, 52))
SHOW_CAPABILITIES = "grep CapBnd /proc/self/status"
PROXY_CONFIG = f"""
global
  nbthread 1
  maxconn 50
resolvers docker
  nameserver embedded 127.0.0.11:53
  timeout resolve 200ms
defaults
  mode http
  retries 0
  timeout connect 5s
  timeout client 30s
  timeout server 30s
frontend site
  bind :80
  use_backend %[req.hdr(target)]
backend api
  server api api.example.com:80 resolvers docker init-addr libc
backend tracker
  server tracker tracker.example.net:80 resolvers docker init-addr none
backend address
  server address {UNRELATED}:80
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, archive):
    with Cluster("egress", tmp_path_factory.mktemp("egress")) as running:
        running.bring_up(managers=1, workers=1, archive=archive)
        yield running


@pytest.fixture(scope="module")
def world(cluster):
    """An outside host. On each of its further addresses, a web server answers with that address."""
    host = cluster.client("world")
    for address in (FIRST, MOVED, UNRELATED):
        root = cluster.folder / address
        root.mkdir()
        (root / "index.html").write_text(address)
        host.run("ip", "addr", "add", f"{address}/24", "dev", "eth0")
        host.start("busybox", "httpd", "-f", "-p", f"{address}:80", "-h", str(root), log=root / "log")
    return host


@pytest.fixture
def upstream(world):
    with run_name_server(world) as server:
        server.records = {"api.example.com": [FIRST], "tracker.example.net": [UNRELATED]}
        yield server


def has_raw_sockets(status):
    return int(status.split()[-1], 16) & 1 << 13  # CAP_NET_RAW


def ask_proxy(world, node, target, port=8080):
    """Return the backend's answer, or the proxy's status."""
    with world.inside(), closing(http.client.HTTPConnection(node.address, port, timeout=10)) as connection:
        try:
            connection.request("GET", "/", headers={"Target": target})
            response = connection.getresponse()
        except OSError:
            return None
        return response.read().decode() if response.status == 200 else response.status


def test_proxy_follows_its_one_host_to_a_new_address_even_without_the_daemon(
    cluster, world, upstream, tmp_path
):
    haproxy = shutil.which("haproxy") or pytest.skip("needs haproxy")
    manager, worker = cluster.daemons.values()
    (tmp_path / "haproxy.cfg").write_text(PROXY_CONFIG)
    fetch = f"wget -qO- http://api.example.com && ! wget -qO- http://{UNRELATED}"
    service = {
        "image": IMAGE,
        "command": [haproxy, "-db", "-f", "/haproxy.cfg"],
        "stop_signal": "SIGKILL",
        "dns": [world.address],
        "ports": ["8080:80", {"target": 80, "published": 8081, "mode": "host"}],
        "volumes": [f"{path}:{path}:ro" for path in ("/usr", "/lib", "/lib64") if Path(path).exists()],
        "configs": [{"source": "proxy", "target": "/haproxy.cfg"}],
        "deploy": {"placement": {"constraints": ["node.hostname==w1"]}},
        "x-shoal": {"egress": ["api.example.com:80"], "pre_start": fetch, "readiness": {"tcp": 80}},
    }
    cache = ["sh", "-c", "httpd -p 127.0.0.1:9000; exec httpd -f -p 6379"]
    services = {
        "proxy": service,
        "cache": {
            "image": IMAGE,
            "command": cache,
            "deploy": {"placement": {"constraints": ["node.hostname==m1"]}},
        },
        "db": {"image": IMAGE, "networks": ["back"], "deploy": {"replicas": 0}},
    }
    stack = {"services": services, "networks": {"back": {}}, "configs": {"proxy": {"file": "haproxy.cfg"}}}
    (tmp_path / "stack.yml").write_text(json.dumps(stack))
    manager.shoal("stack", "deploy", "--detach", "-c", str(tmp_path / "stack.yml"), "shop")

    def wait_for_backend(address):
        wait_until(lambda: ask_proxy(world, worker, "api") == address, what=f"the proxy reaches {address}")
        assert [ask_proxy(world, worker, target) for target in ("tracker", "address")] == [503, 503]

    wait_for_backend(FIRST)
    assert ask_proxy(world, worker, "api", port=8081) == FIRST
    worker.kill()
    upstream.records["api.example.com"] = [MOVED]
    wait_for_backend(MOVED)
    worker.start()
    wait_for_backend(MOVED)
    assert set(upstream.queries) == {"api.example.com"}
    assert mentions(manager.shoal("service", "why", "shop_proxy"), "tracker.example.net", f"{UNRELATED}:80")

    def explain(destination):
        report = json.loads(
            manager.shoal("service", "why", "shop_proxy", "--to", destination, "--format", "json")
        )
        assert report["Reachable"] is not bool(report["Causes"])
        return [cause["Code"] for cause in report["Causes"]]

    expected = {
        "api.example.com:80": [],
        "cache": [],
        "cache:80": ["port_closed"],
        "cache:9000": ["port_closed"],
        "db": ["no_common_network", "no_ready_task"],
        **{
            blocked: ["egress_blocked"]
            for blocked in ("api.example.com", "tracker.example.net:80", f"{UNRELATED}:80")
        },
    }
    assert {destination: explain(destination) for destination in expected} == expected
    assert mentions(manager.shoal("service", "why", "shop_proxy", "--to", "cache:80"), "shop_cache", 6379)
    assert mentions(manager.shoal("service", "why", "shop_proxy", "--to", "cache:9000"), "localhost")
    assert mentions(manager.shoal("service", "why", "shop_cache", "--to", f"{FIRST}:81"), "refuses")

    manager.shoal("service", "update", "--detach", "--egress", "any", "--pre-start", "", "shop_proxy")
    wait_until(lambda: ask_proxy(world, worker, "address") == UNRELATED, what="the limit is gone")


def test_label_limits_a_service_without_a_network_from_its_first_packet(cluster, world, upstream):
    manager = cluster.daemons["m1"]
    script = (
        f"for host in {UNRELATED} api.example.com; do wget -qO- http://$host || echo refused; echo; done; "
        f"{SHOW_CAPABILITIES}"
    )
    manager.docker(
        *("service", "create", "--name", "job", "--mode", "replicated-job", "--restart-condition", "none"),
        *("--no-resolve-image", "--dns", world.address, "--label", "io.shoal.egress=api.example.com"),
        *(IMAGE, "sh", "-c", f"exec 2>/dev/null; {script}"),
    )
    refused, answer, _, capabilities = manager.shoal("service", "logs", "--raw", "job").split()
    assert (refused, answer) == ("refused", FIRST)
    assert not has_raw_sockets(capabilities)
    assert mentions(manager.shoal("service", "why", "job"), f"{UNRELATED}:80")  # The task has exited.


def test_one_off_commands_and_debuggers_have_the_list_of_their_service(cluster, world, upstream):
    manager, sleep = cluster.daemons["m1"], ("--stop-grace-period", "0s", IMAGE, "sleep", "1d")
    create = ("service", "create", "--detach", "--no-resolve-image", "--name")
    manager.shoal(*create, "idle", "--dns", world.address, "--egress", "api.example.com", *sleep)
    manager.shoal(*create, "side", "--sidecar-of", "idle", *sleep)
    manager.wait_running("side", 1)
    script = (
        f"exec 2>/dev/null; for host in {UNRELATED} api.example.com; do wget -qO- http://$host || echo refused; "
        "echo; done; grep CapBnd /proc/self/status"
    )
    debug = ("exec", "--image", IMAGE)
    for command in (("service", "run", "idle"), (*debug, "idle"), (*debug, "side")):
        refused, answer, _, capabilities = manager.shoal(*command, "sh", "-c", script).split()
        assert (refused, answer) == ("refused", FIRST), command
        assert not has_raw_sockets(capabilities), command
    with pytest.raises(CommandFailed, match="egress"):
        manager.shoal(*debug, "--privileged", "idle", "true")
    manager.shoal("service", "rm", "idle", "side")
