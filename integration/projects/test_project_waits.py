"""Releases and `down` wait for the application, and not for the proxy's idle connections or a late probe."""

import json
import time
from itertools import pairwise
from pathlib import Path
from statistics import median

import pytest

from testkit import graceful_server
from testkit.cluster_rig import Cluster, Daemon
from testkit.images import python_archive
from testkit.traffic import Traffic
from testkit.versioned_site import VersionedSite
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
IMAGE = "localhost/keep-alive:1"
PROMPT_SECONDS = 15
"""HAProxy takes about twice as long to drop the idle connections of `visit` by itself."""


def test_stopping_task_does_not_wait_for_idle_connections(cluster: Cluster, manager: Daemon, tmp_path: Path):
    worker = cluster.daemons["w1"]
    worker.import_image(IMAGE, python_archive(tmp_path, Path(graceful_server.__file__)))
    client = cluster.lab.host("waits", "10.98.0.71/24")
    site = VersionedSite(manager, client, tmp_path, "waits")

    def release(version: int) -> tuple[int, str]:
        web = {
            "image": IMAGE,
            "command": ["/bin/python", "-S", "/server.py", "80"],
            "environment": {"VERSION": str(version)},
            "volumes": ["data:/data"],
            "deploy": {
                "placement": {"constraints": [f"node.hostname=={worker.name}"]},
                "update_config": {"monitor": "500ms"},
            },
            "x-shoal": {"web": [f"{site.host}=80"], "drain_timeout": "1m", "web_error_threshold": "off"},
        }
        file = {"name": site.name, "services": {"web": web}, "volumes": {"data": {}}}
        (tmp_path / "compose.yaml").write_text(json.dumps(file))
        return site.run("up", "-d")

    def visit() -> None:
        """Leave idle connections in the proxies of the task's node and of another one."""
        addresses = [manager.address, worker.address]
        with Traffic(
            client,
            addresses,
            port=80,
            target="/?ms=500",
            host_name=site.host,
            keep_alive_clients=48,
            timeout=30,
        ) as visits:
            wait_until(lambda: len(visits.samples) >= 200, what="the site answers")
        assert not visits.failures

    # Without another hostname, `down` would stop the proxies.
    manager.shoal(
        "service", "create", "--detach", "--replicas=0", "--web=other.test=80", "--name=other", IMAGE
    )
    assert release(0)[0] == 0
    for operation in (lambda: release(1), lambda: release(2), lambda: site.run("down", "--volumes", "--yes")):
        visit()
        started_at = time.monotonic()
        assert operation()[0] == 0
        assert time.monotonic() - started_at < PROMPT_SECONDS


def test_health_check_of_a_new_container_runs_every_second(cluster: Cluster, manager: Daemon, tmp_path: Path):
    site = VersionedSite(manager, manager.host, tmp_path, "probes")
    check = "cut -d' ' -f1 /proc/uptime >> /tmp/probes; test $(wc -l < /tmp/probes) -ge 4"
    app = {
        "image": "shoal-lab",
        "command": ["sleep", "600"],
        "init": True,
        "healthcheck": {"test": check.replace("$", "$$")},
    }
    assert site.up("--wait", app=app)[0] == 0
    times = [float(line) for line in site.run("exec", "-T", "app", "cat", "/tmp/probes")[1].split()]
    assert median(later - earlier for earlier, later in pairwise(times[:4])) < 3
