"""The commands in docs/swarm.md print what the page shows, and its updates lose no order.

Only the addresses, the join token, the backups' directory, and the images and packages from the internet are
substituted. The test has its own cluster, so it can run alone.
"""

import os
import re
import subprocess
import sys
import threading
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from integration.apps.image_builder import build_images, read_tagged_name
from testkit.cluster_rig import Cluster, start_all
from testkit.commands import CommandFailed
from testkit.registry import REGISTRY, push, serve_registry
from testkit.transcripts import extract_page
from testkit.waits import is_listening, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]
NETWORK = "10.214.0"
SUBSTITUTIONS = {
    "10.0.0": NETWORK,
    "postgres:17": f"{REGISTRY}/{read_tagged_name('postgres')}",
    "python:3.15": f"{REGISTRY}/{read_tagged_name('python')}",
    "RUN pip install flask gunicorn psycopg2-binary\n": "",
}
REPEATABLE = re.compile(r"docker (\w+ ls|service (logs|inspect|ps))\b")
"""Commands that a reader would repeat until the output is there. All others run exactly once."""


@pytest.fixture
def cluster(tmp_path_factory):
    """Three daemons outside any swarm, and a registry with the images that the page gets from Docker Hub."""
    directory = tmp_path_factory.mktemp("swarm")
    with Cluster("swarm", directory, network=NETWORK) as cluster:
        nodes = [cluster.add(f"node{number}") for number in (1, 2, 3)]
        with serve_registry([node.host for node in nodes], directory / "registry"):
            for name, archive in build_images(["postgres", "python"]).items():
                push(nodes[0].host, archive, read_tagged_name(name))
            start_all(*nodes)
            yield cluster


class Reader:
    """Types the page's commands into a shell on the host that the prompt names."""

    def __init__(self, cluster, directory):
        self._cluster, self._directory = cluster, directory
        self._token = ""

    def run(self, host, command, status=0):
        node = self._cluster.daemons[host]
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        done = subprocess.run(
            node.host.command("sh", "-c", command),
            cwd=self._directory,
            env=os.environ | {"PATH": path, "SHOAL_HOST": node.url, "DOCKER_HOST": node.url},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=600,
            check=False,
        )
        print(f"root@{host}# {command}\n{done.stdout}", end="", flush=True)
        if done.returncode != status:
            raise CommandFailed([command], done.returncode, done.stdout)
        return done.stdout

    def follow(self, steps):
        for step in steps:
            if REPEATABLE.match(step.command):
                wait_until(partial(self._check, step), what=step.command, every=1)
            else:
                self._check(step)

    def _check(self, step):
        output = self.run(step.host, step.command.replace("TOKEN", self._token), step.status)
        if "join-token" in step.command:
            self._token = output.partition("--token")[2].split()[0]
        return step.check_output(output)


@contextmanager
def placing_orders(client, nodes):
    """Order through every node until the block ends, and fail if a request did. Yields the order numbers."""

    def repeat():
        while not stop.wait(0.2):
            for node in nodes:
                try:
                    response = client.run("curl", "-fsS", "-m", "30", "-X", "POST", f"{node.address}:8080")
                    orders.append(response.split()[1])
                except CommandFailed as error:
                    failures.append(error)

    orders, failures, stop, thread = [], [], threading.Event(), threading.Thread(target=repeat)
    thread.start()
    try:
        yield orders
        assert thread.is_alive()
    finally:
        stop.set()
        thread.join()
    print(f"{len(orders)} orders succeeded")
    assert orders
    assert failures == []


def test_swarm_page(cluster, tmp_path, tmp_path_factory):
    nodes, outside = list(cluster.daemons.values()), cluster.client()
    backups = {"/mnt/backups": str(tmp_path_factory.mktemp("backups"))}
    page, reader = extract_page("swarm.md", tmp_path, SUBSTITUTIONS | backups), Reader(cluster, tmp_path)
    for heading in ("Create a swarm", "Build the application", "Deploy a stack", "Run the scheduled job"):
        reader.follow(page.pop(heading))

    old_url = (tmp_path / "db_url").read_text().strip()
    (database,) = nodes[0].tasks("shop_db")
    with placing_orders(outside, nodes) as early_orders:
        reader.follow(page.pop("Update the application"))
        reader.follow(page.pop("Limit egress"))
    assert [task["ID"] for task in nodes[0].tasks("shop_db")] == [database["ID"]]

    # The database stops for the last changes, so an order may fail meanwhile.
    reader.follow(page.pop("Drain the database's node"))
    old_node, (database,) = database["NodeID"], nodes[0].tasks("shop_db")
    assert database["NodeID"] != old_node
    data_host = nodes[0].get(f"/nodes/{database['NodeID']}")["Description"]["Hostname"]

    with placing_orders(outside, nodes) as orders:
        reader.follow(page.pop("Try a migration on a copy"))
        reader.follow(page.pop("Rotate the password"))
        refusal = reader.run("node1", f"shoal exec shop_db psql {old_url} -c 'select 1'", status=2)
        assert "authentication failed" in refusal
        reader.run("node1", "docker service update --force shop_report")
    assert [task["ID"] for task in nodes[0].tasks("shop_db")] == [database["ID"]]
    reader.run("node1", "shoal stack status --wait shop")
    history = reader.run("node1", "shoal stack history --format '{{.Source}} {{.State}}' shop").splitlines()
    assert [line for line in history if not line.startswith("WARNING")] == [
        f"docker {state}" for state in ("successful", "successful", "failed", "successful", "successful")
    ]
    assert "Cluster is healthy" in reader.run("node1", "shoal status")

    # The name that the page gives to gRPC clients has the address of each replica.
    addresses = reader.run("node1", "shoal exec shop_db getent hosts tasks.web")
    assert len(addresses.splitlines()) == 2

    reader.follow(page.pop("Leave Shoal"))
    assert not page
    saved = re.findall(r"^(\d+)\t", (tmp_path / "shop.sql").read_text(), re.MULTILINE)
    assert {*early_orders, *orders} <= {*saved}
    assert [node.get("/info")["Swarm"]["LocalNodeState"] for node in nodes] == ["inactive"] * 3
    wait_until(lambda: not any(list(node.task_containers()) for node in nodes), what="no containers remain")
    assert "shop_data" in cluster.daemons[data_host].engine("volume", "ls", "-q").split()
    with outside.inside():
        wait_until(
            lambda: not any(is_listening((node.address, 8080)) for node in nodes), what="8080 is closed"
        )
