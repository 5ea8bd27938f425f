"""A Compose project on one node with default settings: `up`, a good and a broken release, and a restore.

With containers, visitors come through HTTP ingress. With plain processes, they use a published port.
"""

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit import loopback
from testkit.cluster_rig import Cluster
from testkit.commands import output
from testkit.forked_cli import shoal
from testkit.images import FOREVER, busybox_archive
from testkit.loopback.cluster import LoopbackCluster
from testkit.netlab import engine_skip_reason
from testkit.ports import free_port
from testkit.traffic import Traffic
from testkit.waits import wait_until

IMAGE = "localhost/smoke:1"
HOSTNAME = "shop.test"
ROLLED_BACK = 2
SHELL_SERVER = "test $RELEASE != broken && echo $RELEASE > /tmp/index.html && exec httpd -f -h /tmp"
PYTHON_SERVER = f"""
import http.server, os, pathlib, socketserver, sys
release, port = sys.argv[1:]
assert release != "broken"
pathlib.Path("index.html").write_text(release)
handler, server = http.server.SimpleHTTPRequestHandler, socketserver.ThreadingTCPServer
handler.protocol_version, server.allow_reuse_address = "HTTP/1.1", True
server((os.environ["{loopback.ADDRESS_VARIABLE}"], int(port)), handler).serve_forever()
"""


class Site:
    """A single-node cluster, and a visitor's machine."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.node = cluster.add("m1").start()
        self.visitor = cluster.client()
        cluster.init_by_cli(self.node)
        self.web: dict[str, object]
        if isinstance(cluster, LoopbackCluster):
            self.port, script = free_port(), cluster.folder / "server.py"
            script.write_text(PYTHON_SERVER)
            self.web = {
                "image": loopback.IMAGE,
                "command": [str(script), "$RELEASE", str(self.port)],
                "network_mode": "bridge",
                "ports": [f"{self.port}:{self.port}"],
                "x-shoal": {"readiness": {"tcp": self.port}},
                "deploy": {"update_config": {"order": "start-first", "failure_action": "rollback"}},
            }
        else:
            self.node.import_image(IMAGE, busybox_archive(cluster.folder), "ENV PATH=/bin")
            self.port = 80
            self.web = {
                "image": IMAGE,
                "command": ["sh", "-c", SHELL_SERVER],
                "stop_grace_period": "1s",
                "x-shoal": {"web": [f"{HOSTNAME}=80"]},
            }

    def write_project(self, name: str, **sections: object) -> Path:
        directory = self.cluster.folder / name
        directory.mkdir()
        (directory / "compose.yaml").write_text(json.dumps(sections))
        return directory

    def run(self, project: Path, *arguments: str, release: str = "") -> subprocess.CompletedProcess[bytes]:
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.cluster.folder), "RELEASE": release}
        return shoal("-H", self.node.url, *arguments, cwd=project, env=environment)

    def visit(self) -> Traffic:
        return Traffic(
            self.visitor,
            [self.node.address],
            port=self.port,
            host_name=HOSTNAME,
            keep_alive_clients=0,
            pause=0.05,
        )


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    rig = LoopbackCluster if engine_skip_reason() else Cluster
    with tempfile.TemporaryDirectory(prefix="shoal-smoke-") as folder, rig("smoke", Path(folder)) as cluster:
        yield Site(cluster)


def read_next_pages(visits: Traffic) -> set[str]:
    """Wait for ten more answers, and return the releases that gave them."""
    begun = time.monotonic()

    def get_pages() -> list[str]:
        return [sample.body.strip() for sample in visits.answered if sample.at >= begun]

    wait_until(lambda: len(get_pages()) >= 10, what="the site answers")
    return set(get_pages())


def test_good_and_broken_releases_lose_no_request(site: Site) -> None:
    project = site.write_project("shop", services={"web": site.web})
    output(site.run(project, "up", "-d", release="one"))
    with site.visit() as visits:
        assert read_next_pages(visits) == {"one"}

    with site.visit() as visits:
        output(site.run(project, "up", "-d", release="two"))
        assert read_next_pages(visits) == {"two"}

        broken = site.run(project, "up", "-d", release="broken")
        assert broken.returncode == ROLLED_BACK, broken
        assert read_next_pages(visits) == {"two"}
    assert not visits.failures


@pytest.mark.engine
def test_restore_brings_back_deleted_data(site: Site) -> None:
    database = {"image": IMAGE, "command": FOREVER, "volumes": ["data:/data"]}
    project = site.write_project("ledger", services={"db": database}, volumes={"data": {}})
    repository, recovery_file = site.cluster.folder / "backups", site.cluster.folder / "recovery"
    repository.mkdir()

    def run(*arguments: str) -> str:
        return output(site.run(project, *arguments))

    run("up", "-d")
    run("exec", "db", "sh", "-c", "echo paid > /data/order")
    run("cluster", "backup", "enable", str(repository), "--recovery-file", str(recovery_file))
    run("exec", "db", "rm", "/data/order")
    run("service", "restore", "--yes", "db")
    assert run("exec", "db", "cat", "/data/order") == "paid"
