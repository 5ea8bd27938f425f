"""A project that was written for Docker Compose on one host behaves the same on two nodes."""

import json
import sys
import tempfile
import time
from pathlib import Path

import pytest

from integration.projects import test_project_replicas as replicas
from node_agent.inventory import REFRESH_INTERVAL
from testkit.assertions import fails_with
from testkit.cluster_rig import Cluster
from testkit.forked_cli import shoal
from testkit.images import saved_image
from testkit.registry import push, serve_registry
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
TCP = "tcp://127.0.0.1:2375"
SERVICE = {"image": "shoal-lab", "command": "httpd -f -h /etc", "stop_grace_period": "0s"}
NAME = "compat" + "x" * 54


@pytest.fixture(scope="module")
def cluster(archive):
    with (
        tempfile.TemporaryDirectory(prefix="pc-") as directory,
        Cluster("pcompat", Path(directory), network="10.76.9") as cluster,
    ):
        cluster.bring_up("-H", TCP, managers=1, workers=1, archive=archive)
        yield cluster


class Project:
    def __init__(self, manager, directory):
        self.manager, self.file = manager, directory / "compose.yaml"

    def write(self, services, **sections):
        services = {key: SERVICE | service for key, service in services.items()}
        self.file.write_text(json.dumps({"name": NAME, "services": services, **sections}))

    def __call__(self, line):
        done = shoal("-H", self.manager.url, "project", "-f", str(self.file), *line.split(), timeout=120)
        output = (done.stdout + done.stderr).decode()
        assert done.returncode == 0, output
        return output.strip()

    def node_of(self, key):
        return self.manager.wait_running(f"{NAME}_{key}", 1)[0]["NodeID"]


@pytest.fixture
def project(cluster, tmp_path):
    project = Project(cluster.daemons["m1"], tmp_path)
    yield project
    project("down -v -y --remove-orphans")


def test_client_connects_over_plain_tcp(cluster):
    host = cluster.daemons["m1"].host
    assert "w1" in host.run(sys.executable, "-m", "shoal.cli.main", "-H", TCP, "node", "ls")


def test_names_labels_and_ports_match_compose(cluster, project):
    index = {
        "container_name": "my-index",
        "networks": {"meet.example": {"ipv4_address": "172.29.1.248"}},
        "configs": ["settings"],
        "deploy": {"placement": {"constraints": ["node.hostname == w1"]}},
    }
    project.write(
        {
            "search.index": index,
            "tool": {"network_mode": "service:search.index", "profiles": ["tools"]},
            "bridged": {"network_mode": "bridge", "ports": ["18181:80"]},
        },
        networks={"meet.example": {"ipam": {"config": [{"subnet": "172.29.1.0/24"}]}}},
        configs={"settings": {"content": "level=1"}},
    )
    assert "ipv4_address" in project("up -d")
    assert project("exec search.index cat /settings") == "level=1"
    assert "root" in project("run -q search.index wget -qO- search.index/passwd")
    assert "root" in project("run -q tool wget -qO- 127.0.0.1/passwd")

    for node in cluster.daemons.values():
        fetch = ("busybox", "wget", "-qO-", f"{node.address}:18181/passwd")
        assert "root" in wait_until(lambda: node.host.run(*fetch), what="the port is open")  # noqa: B023
        labels = node.get("/containers/my-index/json")["Config"]["Labels"]
        assert labels["com.docker.compose.service"] == "search.index"
    worker = cluster.daemons["w1"]
    assert worker.docker("ps", "--filter", "name=^my-index$", "--format", "{{.Names}}").split() == [
        "my-index"
    ]
    assert worker.docker("exec", "my-index", "cat", "/settings").strip() == "level=1"


def test_data_and_hostnames_survive_an_update_and_down(cluster, archive, tmp_path):
    replicas.import_store_image(cluster, archive)
    project = replicas.Project(cluster.daemons["m1"], tmp_path / "compose.yaml")
    try:
        project.up(replicas.SHOP)
        project.write_markers()
        project.up(replicas.SHOP.replace("one", "two"))
        project("down")
        project.up(replicas.SHOP)
        assert project.state() == replicas.MARKED_STATE
    finally:
        project("down", "--volumes", "--yes")
    assert project.manager.get("/shoal/volumes") == []


@pytest.mark.soak
def test_services_that_share_the_host_run_and_move_together(project):
    host, memory = {"network_mode": "host"}, {"volumes": ["memory:/memory"]}
    project.write(
        {"server": host, "client": host | {"command": "sleep 1000"}, "writer": memory, "reader": memory},
        volumes={"memory": {"driver_opts": {"type": "tmpfs", "device": "tmpfs"}}},
    )
    assert "host network" in project("up -d")
    assert "root" in project("exec client wget -qO- 127.0.0.1/passwd")
    project("exec writer touch /memory/note")
    assert project("exec reader ls /memory") == "note"

    first = project.node_of("server")
    project.manager.shoal("node", "update", "--availability", "drain", first)
    wait_until(lambda: first not in map(project.node_of, ("server", "client")), what="both have moved")
    project.manager.shoal("node", "update", "--availability", "active", first)
    project("restart client")
    assert "root" in project("exec client wget -qO- 127.0.0.1/passwd")


@pytest.mark.soak
def test_docker_socket_shows_the_whole_project(cluster, project):
    services = {"proxy": {"volumes": ["/var/run/docker.sock:/docker.sock"], "container_name": "proxy"}}
    for added in (("db", "web"), ("cache",)):
        services |= {key: {"volumes": [f"{key}:/data"]} for key in added}
        project.write(services, volumes=dict.fromkeys(services))
        project("up -d")
    assert len({project.node_of(key) for key in services}) == 1

    (node,) = (node for node in cluster.daemons.values() if "proxy" in node.docker("ps"))
    node.docker("network", "create", "children")
    node.docker("network", "connect", "children", "proxy")
    assert "root" in node.docker(
        "run", "--rm", "--network=children", "shoal-lab", "wget", "-qO-", "proxy/passwd"
    )
    with fails_with("missing"):
        node.docker("cp", "proxy:/missing", "-")


@pytest.mark.soak
def test_sidecar_shares_the_ipc_namespace_of_another_sidecar(project):
    inner = {"network_mode": "service:vpn", "ipc": "shareable", "command": "sleep 1000"}
    outer = inner | {"network_mode": "service:inner", "ipc": "service:inner"}
    project.write({"vpn": {}, "inner": inner, "outer": outer})
    project("up -d")
    project("exec inner touch /dev/shm/note")
    assert project("exec outer ls /dev/shm") == "note"
    assert "root" in project("exec outer wget -qO- 127.0.0.1/passwd")


def test_external_network_is_converted_only_whole_and_for_a_valid_plan(project):
    manager, networks = project.manager, {"lan": {"external": True}}
    subnet = ("--subnet", "10.231.7.0/24", "--gateway", "10.231.7.2")
    for flags, address, error in (
        (("--driver", "macvlan", "--opt", "parent=eth0"), "10.231.7.2", "gateway"),
        (("--internal", "--label", "owner=me"), "10.231.8.53", "outside"),
    ):
        before = manager.docker("network", "create", *flags, *subnet, "lan").strip()
        project.write({"dns": {"networks": {"lan": {"ipv4_address": address}}}}, networks=networks)
        with pytest.raises(AssertionError, match=error):
            project("up -d -y")
        assert manager.get("/networks/lan")["Id"] == before
        if error == "gateway":
            manager.docker("network", "rm", "lan")

    project.write({"dns": {"networks": {"lan": {"ipv4_address": "10.231.7.53"}}}}, networks=networks)
    project("up -d -y")
    network = manager.get("/networks/lan")
    assert (network["Scope"], network["Internal"], network["Labels"]) == ("swarm", True, {"owner": "me"})
    assert network["IPAM"]["Config"] == [{"Subnet": "10.231.7.0/24", "Gateway": "10.231.7.2"}]
    assert "root" in project("exec dns wget -qO- 10.231.7.53/passwd")


@pytest.mark.soak
def test_plain_bridge_becomes_an_overlay(cluster, project):
    # Both engines choose the same subnet.
    for node in cluster.daemons.values():
        node.docker("network", "create", f"proxy-{node.name}")
    project.write({"web": {"networks": ["proxy-m1"]}}, networks={"proxy-m1": {"external": True}})
    project("up -d -y")
    assert "root" in project("exec web wget -qO- web/passwd")


@pytest.mark.soak
def test_bridge_whose_subnet_another_node_uses_is_put_back(cluster, project):
    for node in cluster.daemons.values():
        node.docker("network", "create", "--subnet", "10.231.9.0/24", f"taken-{node.name}")
    time.sleep(REFRESH_INTERVAL + 5)  # the API doesn't show when a node has reported its routes
    project.write({"web": {"networks": ["taken-m1"]}}, networks={"taken-m1": {"external": True}})
    with pytest.raises(AssertionError, match="overlaps"):
        project("up -d -y")
    network = project.manager.get("/networks/taken-m1")
    assert (network["Driver"], network["IPAM"]["Config"][0]["Subnet"]) == ("bridge", "10.231.9.0/24")


@pytest.mark.soak
def test_dry_run_accepts_a_missing_external_network(project):
    project.write({"web": {"networks": ["edge.net"]}}, networks={"edge.net": {"external": True}})
    assert "edge.net" in project("up --dry-run")
    assert "edge.net" not in project.manager.shoal("network", "ls")
    project("up -d -y")


@pytest.mark.soak
def test_image_is_pulled_or_built_as_in_compose(cluster, project, tmp_path):
    def publish(version):
        push(hosts[0], saved_image(tmp_path, version, {"Env": ["PATH=/bin", f"V={version}"]}), "app:latest")

    def deploy(flags="", **keys):
        project.write({"app": {"image": f"{registry}/app", "build": "app", **keys}})
        project(f"up -d {flags}")
        return next(line[2:] for line in project("exec app env").split() if line.startswith("V="))

    (tmp_path / "app").mkdir()
    (tmp_path / "app/Dockerfile").write_text("FROM shoal-lab\nENV V=built")
    hosts = [node.host for node in cluster.daemons.values()]
    with serve_registry(hosts, tmp_path / "registry") as registry:
        publish("one")
        assert deploy("--no-build") == "one"
        publish("two")
        assert deploy() == "one"
        assert deploy(pull_policy="always") == "two"
        assert deploy("--build") == deploy() == "built"
        project("pull")
        assert deploy() == "built"
        assert deploy("--pull always") == deploy() == "two"
        assert deploy(pull_policy="build") == "built"
        project("down")
        assert deploy(image=f"{registry}/unpublished") == "built"


@pytest.mark.soak
def test_pull_never_uses_an_image_that_only_the_task_node_has(project):
    project.manager.docker("tag", "shoal-lab", "localhost/only-here")
    placement = {"placement": {"constraints": ["node.hostname == m1"]}}
    project.write({"app": {"image": "localhost/only-here", "deploy": placement}})
    project("up -d --pull never")
    assert "root" in project("exec app cat /etc/passwd")
