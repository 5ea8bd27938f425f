"""`shoal cluster upgrade` takes a cluster that the previous release's client set up to this version.

The tests run in order, each on the previous result. They judge by what a visitor of the application sees.
"""

import json
import shutil
from functools import partial

import pytest

from integration.installation.test_provision import pytestmark
from integration.upgrades.test_cluster_upgrade_from import extract_commit
from shoal_common.version import VERSION
from testkit.cloud_lab import Cloud
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.netlab import Lab
from testkit.traffic import HOST_NAME, Traffic
from testkit.waits import wait_until

__all__ = ["pytestmark"]
RELEASE = "caf11fb"
DOCKERFILE = """\
FROM scratch
ADD root.tar /
COPY index.html /www/
CMD ["/bin/httpd", "-f", "-h", "/www"]
"""
COMPOSE_FILE = f"""\
services:
  web:
    build: .
    init: true
    ports: ["8000:80"]
    deploy: {{mode: global}}
    x-shoal: {{web: [{HOST_NAME}=80]}}
"""


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    with Lab("release") as lab:
        # The ingress network of 1.0.0 takes the subnet of the second zone.
        cloud = Cloud(lab, tmp_path_factory.mktemp("release"), zones=1)
        try:
            yield cloud
        finally:
            cloud.destroy_servers()


@pytest.fixture(scope="module")
def old_client(cloud):
    source, venv = extract_commit(RELEASE, cloud.directory / "old-source"), cloud.directory / "old-venv"
    run(("/usr/bin/python3", "-m", "venv", str(venv)), timeout=600)
    options = ("--no-compile", "-c", str(source / "constraints.txt"), "-f", str(cloud.directory / "wheels"))
    run((str(venv / "bin/pip"), "install", *options, str(source)), timeout=900)
    return partial(cloud.shoal, program=str(venv / "bin/shoal"))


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
    script = "shoal inspect -f '{{.Id}} {{.State.StartedAt}}' $(shoal ps -q) | sort"
    return [server.run(script) for server in cloud.servers.values()]


def test_the_previous_release_sets_up_a_cluster(cloud, old_client):
    shutil.copy(busybox_archive(cloud.directory), cloud.directory / "app/root.tar")
    (cloud.directory / "app/Dockerfile").write_text(DOCKERFILE)
    (cloud.directory / "app/compose.yaml").write_text(COMPOSE_FILE)
    cloud.open_port(8000)
    old_client("cluster", "create", f"root@{cloud.rent('m1').address}")
    old_client("swarm", "update", "--dispatcher-heartbeat", "20s")  # the test machine may be busy
    for name, *flags in (("m2", "--manager"), ("m3", "--manager"), ("w1",)):
        old_client("node", "add", f"root@{cloud.rent(name).address}", *flags)
    for text in ("one", "two"):
        release(cloud, old_client, text)
    wait_until(lambda: visit(cloud) == {"two"}, what="every node serves the release", every=1)


def test_the_upgrade_loses_no_request_and_restarts_no_container(cloud):
    containers, addresses = list_containers(cloud), [server.address for server in cloud.servers.values()]
    load = {"target": "/", "keep_alive_clients": 1, "one_shot_clients": 1, "pause": 0.1}
    with (
        Traffic(cloud.shoal.host, addresses, port=8000, **load) as published,
        Traffic(cloud.shoal.host, addresses, port=80, **load) as ingress,
    ):
        cloud.shoal("cluster", "upgrade")
    for traffic in (published, ingress):
        print(f"{len(traffic.samples)} requests")
        assert traffic.failures == []
        assert {(sample.via, sample.body) for sample in traffic.samples} == {
            (via, "two") for via in addresses
        }
    assert list_containers(cloud) == containers
    for server in cloud.servers.values():
        version = server.run("curl -sS --unix-socket /run/shoal/shoal.sock http://shoal/version")
        assert VERSION in {component["Version"] for component in json.loads(version)["Components"]}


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
