"""The upgrade that CI runs: a manager and a worker of the previous release, with default settings.

`test_cluster_upgrade_previous.py` does the same for a larger cluster, through `shoal cluster upgrade`.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE, running
from shoal.client.upgrade_steps import OldCluster, find_upgrade_steps, parse_service
from shoal_common.api.features import FEATURE_LEVEL
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import run
from testkit.releases import (
    PREVIOUS_RELEASE,
    extract_release,
    level,
)
from testkit.traffic import HOST_NAME, Traffic
from testkit.waits import WAIT_TIMEOUT, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
COMPOSE_FILE = f"""\
name: shop
services:
  web:
    image: {IMAGE}
    init: true
    command: sh -c 'cat /run/secrets/page >/tmp/index.html; exec httpd -f -h /tmp'
    secrets: [page]
    ports: ["8000:80"]
    deploy: {{placement: {{constraints: [node.role==worker]}}}}
    x-shoal: {{web: [{HOST_NAME}=80]}}
  wiki:
    image: {IMAGE}
    init: true
    command: sh -c 'echo wiki >/tmp/index.html; exec httpd -f -h /tmp'
    ports: ["8001:80", {{mode: host, target: 80, published: 8002}}]
    deploy: {{placement: {{constraints: [node.role==worker]}}}}
    x-shoal: {{web: {{routes: [wiki.test=80], allow: [192.0.2.1]}}}}
secrets: {{page: {{file: page}}}}
"""


@pytest.fixture
def cluster(tmp_path_factory, archive):
    source = extract_release(PREVIOUS_RELEASE, tmp_path_factory.mktemp("previous"))
    with (
        tempfile.TemporaryDirectory(prefix="previous-") as name,
        Cluster("upgrade-previous", Path(name), source=source) as cluster,
    ):
        cluster.bring_up(managers=1, workers=1, archive=archive, image=IMAGE)
        yield cluster


def test_upgrade_fails_no_request_and_restarts_no_container(cluster, tmp_path):
    manager, worker = cluster.daemons.values()
    previous, visitor, addresses = manager.source, cluster.client(), [manager.address, worker.address]

    def shoal(source, *arguments):
        command = (sys.executable, "-P", "-m", "shoal.cli.main", "-H", manager.url, *arguments)
        env = {**os.environ, "PYTHONPATH": str(source), "PWD": str(tmp_path)}
        subprocess.run(command, cwd=tmp_path, env=env, check=True, timeout=2 * WAIT_TIMEOUT)

    def wait_for_page(text):
        request = ("curl", "-fsm", "10", "-H", f"Host: {HOST_NAME}", *addresses)
        wait_until(lambda: run(visitor.command(*request)) == text * 2, what=f"both nodes serve {text}")

    def count_open_ports():
        urls = " ".join(f"{worker.address}:{port}" for port in (8001, 8002))
        return visitor.run("sh", "-c", f"curl -sm 1 {urls}; true").count("wiki")

    (tmp_path / "compose.yaml").write_text(COMPOSE_FILE)
    (tmp_path / "page").write_text("one")
    shoal(previous, "up", "-d")
    wait_for_page("one")
    containers = running(cluster)
    assert level(manager) < FEATURE_LEVEL
    wait_until(lambda: count_open_ports() == 2, what="both ports bypass the address restriction")
    steps = find_upgrade_steps(OldCluster(services=[*map(parse_service, manager.get("/services"))]))
    (closing,) = (finding for findings in steps.values() for finding in findings if finding.closed_services)
    assert closing.objects == ["shop_wiki: port 8001 (wiki.test)", "shop_wiki: port 8002 (wiki.test)"]

    load = {"target": "/", "keep_alive_clients": 0, "one_shot_clients": 1, "pause": 0.2, "timeout": 30}
    with (
        Traffic(visitor, addresses, port=8000, **load) as published,
        Traffic(visitor, addresses, port=80, **load) as ingress,
    ):
        for daemon in (manager, worker):
            daemon.stop()
            daemon.source = REPOSITORY
            daemon.start()
        wait_until(lambda: level(manager) == FEATURE_LEVEL, what="the feature level has risen")
        for client in (REPOSITORY, previous):
            shoal(client, "up", "-d")
    for traffic in (published, ingress):
        assert traffic.failures == []
        assert {sample.via for sample in traffic.samples} == set(addresses)
    assert running(cluster) == containers
    wait_until(lambda: count_open_ports() == 0, what="the upgrade has closed both ports")

    (tmp_path / "page").write_text("two")
    shoal(REPOSITORY, "up", "-d")
    wait_for_page("two")
    shoal(REPOSITORY, "stack", "rollback", "--to", "1", "shop")
    wait_for_page("one")
