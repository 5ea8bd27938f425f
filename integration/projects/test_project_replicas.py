"""Replicas of a project keep their data and names on real engines, also across an upgrade."""

import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import CommandFailed
from testkit.git_server import Repository, serve_repository
from testkit.releases import (
    PREVIOUS_RELEASE,
    extract_release,
    upgrade_stopped,
)
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
SHOP = """
name: shop
x-quick: &quick {image: localhost/store, init: true, stop_grace_period: 0s, command: sleep 10000}
services:
  db: {<<: *quick, restart: always, environment: {VERSION: one}, scale: 2}
  cache: {<<: *quick, volumes: [/cache]}
"""
REPLICAS = ("db-1", "db-2", "cache-1")
MARKED_STATE = [["shop-db-1", "db-1"], ["shop-db-2", "db-2"], ["shop-cache-1", "cache-1", "kept"]]


@pytest.fixture(scope="module")
def cluster(archive):
    """A manager and a worker."""
    with start_cluster(archive, REPOSITORY) as running:
        yield running


@pytest.fixture
def old_cluster(archive, tmp_path):
    """A manager and a worker that run the previous release."""
    source = extract_release(PREVIOUS_RELEASE, tmp_path / "previous")
    with start_cluster(archive, source) as running:
        yield running


def import_store_image(cluster, archive):
    for daemon in cluster.daemons.values():
        daemon.import_image("localhost/store", archive, "ENV PATH=/bin", "VOLUME /data")


@contextmanager
def start_cluster(archive, source):
    directory = Path(tempfile.mkdtemp(prefix="shoal-replicas-"))
    tag = "replicas" if source == REPOSITORY else "old-replicas"
    with Cluster(tag, directory, network="10.77.0", source=source) as cluster:
        cluster.bring_up(managers=1, workers=1, archive=archive)
        import_store_image(cluster, archive)
        yield cluster
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def nodes(cluster):
    return cluster.daemons["m1"], cluster.daemons["w1"]


class Project:
    def __init__(self, manager, file):
        self.manager, self.file = manager, file

    def __call__(self, *words):
        return self.manager.shoal("project", "--file", str(self.file), *words)

    def up(self, text):
        self.file.write_text(text)
        return self("up", "-d")

    def sh(self, replica, script):
        def attempt():
            try:
                return [self("exec", replica, "sh", "-c", script)]
            except CommandFailed:
                return None

        return wait_until(attempt, what=f"`{script}` succeeds in {replica}")[0]

    def containers(self):
        return set(self("ps", "-q").split())

    def write_markers(self):
        for replica in REPLICAS:
            self.sh(replica, f"echo {replica} > /data/marker; test ! -d /cache || echo kept > /cache/marker")

    def state(self):
        return [
            self.sh(one, "hostname; cat /data/marker /cache/marker 2>/dev/null; true").split()
            for one in REPLICAS
        ]


@pytest.fixture
def project(nodes, tmp_path):
    project = Project(nodes[0], tmp_path / "compose.yaml")
    yield project
    project("down", "--volumes", "--yes")
    assert nodes[0].get("/shoal/volumes") == []


def check_survival(project, expected):
    project.up(SHOP.replace("one", "two"))
    assert project.state() == expected
    project("restart")
    assert project.state() == expected
    project("stop")
    project("start")
    assert project.state() == expected
    before = project.containers()
    project("kill", "db")
    wait_until(lambda: len(project.containers() - before) == 2, what="both replicas were replaced")
    assert project.state() == expected
    volumes = project.manager.get("/shoal/volumes")
    (moved,) = (one for one in volumes if one.get("Owner", {}).get("Slot") == 2)
    project.manager.shoal("volume", "move", moved["Name"], "w1" if moved["Home"]["Node"] == "m1" else "m1")
    assert project.state() == expected


@pytest.mark.soak
def test_an_upgrade_keeps_the_data_and_hostnames_of_running_containers(old_cluster, tmp_path):
    nodes = tuple(old_cluster.daemons.values())
    project = Project(nodes[0], tmp_path / "compose.yaml")
    project.up(SHOP)
    project.write_markers()
    expected, containers = project.state(), project.containers()
    upgrade_stopped(*nodes)
    project.up(SHOP)
    assert project.containers() == containers
    check_survival(project, expected)
    project("down", "--volumes", "--yes")
    assert nodes[0].get("/shoal/volumes") == []


@pytest.mark.soak
def test_data_and_hostnames_survive_everything_but_down_with_volumes(nodes, project):
    project.up(SHOP)
    project.write_markers()
    expected = MARKED_STATE
    assert project.state() == expected
    check_survival(project, expected)
    assert project("run", "--rm", "--no-deps", "db", "ls", "/data") == ""
    project("down")
    project.up(SHOP)
    assert project.state() == expected
    project("scale", "cache=2")
    assert project.sh("cache-2", "ls /cache") == ""
    project("rm", "--force", "--stop", "--volumes", "cache")
    project.up(SHOP)
    assert project.state() == [*expected[:2], ["shop-cache-1"]]
    project("down", "--volumes", "--yes")
    assert not any(daemon.get("/volumes")["Volumes"] for daemon in nodes)
    project.up(SHOP)
    assert project.state() == [state[:1] for state in expected]


@pytest.mark.soak
def test_data_survives_a_commit_in_the_repository_of_a_project(cluster, nodes, project, tmp_path):
    project.file.write_text(SHOP)
    (tmp_path / "git").mkdir()
    repository = Repository(tmp_path / "git")
    repository.push("First", compose__yaml=SHOP)
    with serve_repository(repository, host=cluster.client("git")):
        nodes[0].shoal("up", "--git", f"{repository.url}#main:compose.yaml", "--project-name", "shop")
        project.write_markers()
        expected = project.state()
        repository.push("Second", compose__yaml=SHOP.replace("one", "two"))
        nodes[0].shoal("stack", "sync", "shop")
        for replica in ("db-1", "db-2"):
            project.sh(replica, "test $VERSION = two")
        assert project.state() == expected


HEALTH = """
name: shop
x-server: &server {image: shoal-lab, init: true, stop_grace_period: 0s, command: httpd -f -p 80 -h /etc}
services:
  db: {<<: *server, scale: 2, healthcheck: {test: [CMD, wget, -qO-, "http://db/hostname"], interval: 1h}}
  app: {<<: *server, hostname: app.example.test, depends_on: {db: {condition: service_healthy}}}
"""


@pytest.mark.soak
def test_a_service_reaches_itself_before_it_is_healthy_and_all_names_resolve(nodes, project):
    project.up(HEALTH)
    for name in ("shop-db-1", "shop-db-2"):
        assert project.sh("app", f"wget -qO- http://{name}.shop_default/hostname") == name
    for name in ("shop-app-1", "app.example.test"):
        assert project.sh("db-2", f"wget -qO- http://{name}/hostname") == "app.example.test"

    broken = HEALTH.replace("hostname: app", "healthcheck: {test: 'false', interval: 1s}, hostname: app")
    with pytest.raises(CommandFailed, match="unhealthy container"):
        project.up(broken)
    assert project.sh("db-1", "wget -qO- http://app/hostname") == "app.example.test"
    assert "unhealthy container" in str(nodes[0].get("/shoal/status"))

    peer = ("service", "create", "-d", "--name", "peer", "--network", "shop_default", "--replicas", "2")
    nodes[0].shoal(
        *peer, "--hostname", "peer-{{.Task.Slot}}", "--init", "shoal-lab", "httpd", "-f", "-h", "/etc"
    )
    assert project.sh("app", "wget -qO- http://peer-2/hostname") == "peer-2"
    nodes[0].shoal("service", "rm", "peer")


SLOW_STARTER = """
name: shop
services:
  slow: &slow
    image: shoal-lab
    init: true
    command: sh -c 'sleep 3; touch /ready; exec sleep 600'
    healthcheck: {test: "test -e /ready || kill 1", interval: 12s}
  graceful:
    <<: *slow
    init: false
    restart: always
    command: sh -c 'trap "sleep 2; exit 0" TERM; sleep 3 & wait; touch /ready; sleep 600 & wait'
"""


@pytest.mark.soak
def test_a_check_that_kills_a_slow_starter_does_so_only_once(nodes, project):
    project.up(SLOW_STARTER)
    for service in ("shop_slow", "shop_graceful"):
        tasks = nodes[0].get(f'/tasks?filters={{"service":["{service}"]}}')
        errors = [task["Status"].get("Err", "") for task in tasks]
        assert len(nodes[0].tasks(service, "running")) == 1
        assert all("early health check" in error for error in errors if error)
        # Each node learns this once.
        assert 1 <= len(tasks) - 1 <= len(nodes)
        assert "ago (desired" in nodes[0].shoal("service", "why", service)


@pytest.mark.soak
def test_a_stack_waits_for_the_interval_and_names_start_interval(nodes, tmp_path):
    file = tmp_path / "stack.yml"
    check = "{test: 'true', interval: 20m}"
    file.write_text(
        f"services:\n  web: {{image: shoal-lab, init: true, command: sleep 600, healthcheck: {check}}}"
    )
    deploy = ("stack", "deploy", "--detach=false", "--wait-timeout", "15s", "-c", str(file), "late")
    with fails_with("late_web", "20m0s", "start_interval"):
        nodes[0].shoal(*deploy)
    assert mentions(nodes[0].shoal("service", "why", "late_web"), "20m0s", "start_interval")
    nodes[0].shoal("stack", "rm", "late")


@pytest.mark.soak
def test_removing_one_service_deletes_only_its_anonymous_volumes(nodes, project):
    text = SHOP.replace("[/cache]", "[/cache, cache.dumps:/dumps]") + "volumes: {cache.dumps: {}}"
    project.up(text)
    project.sh("cache-1", "touch /dumps/kept")

    def check_after(*words):
        output = project(*words, "cache")
        project.up(text)
        assert project.sh("cache-1", "find /data /cache /dumps -type f") == "/dumps/kept"
        assert project.sh("db-1", "cat /data/marker") == "db-1"
        return output

    project.write_markers()
    assert mentions(check_after("down", "--volumes", "--yes"), "shop_cache.dumps", "anonymous")
    project.write_markers()
    project("kill", "cache")
    wait_until(
        lambda: mentions(nodes[0].shoal("service", "why", "shop_cache"), "restart condition"), what="it exits"
    )
    check_after("rm", "--force", "--volumes")
