"""A rolling upgrade from the previous release loses no request and restarts no container.

Each host runs its own copy of the code. As with the installers, the files are replaced while the old daemon
is still running.
"""

import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE, create, reachable, running, states
from shoal_common.api.features import FEATURE_LEVEL
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.commands import run
from testkit.releases import PREVIOUS_RELEASE, extract_release, level
from testkit.traffic import HOST_NAME, Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.root, pytest.mark.engine]
SERVER = ("sh", "-c", "hostname >/index.html; exec httpd -f -p 8000 -h /")
CLIENT = (
    "sh",
    "-c",
    r"while sleep 0.05; do printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 5 web 8000 | grep ^HTTP || echo lost; done",
)
"""Resolves the service name for each request, and prints one line for each response."""


def replace_files(daemon: Daemon) -> None:
    for package in (path.parent for path in daemon.source.glob("*/__init__.py")):
        shutil.rmtree(package)
    for package in (path.parent for path in REPOSITORY.glob("*/__init__.py")):
        shutil.copytree(package, daemon.source / package.name, dirs_exist_ok=True)


def client_output(daemon: Daemon) -> list[str]:
    container = daemon.engine("ps", "-q", "--filter", "name=client")
    command = ("docker", "-H", daemon.engine_url, "logs", container)
    logs = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True)
    return ["ok" if line.startswith("HTTP/1.1 200") else line for line in logs.stdout.splitlines()]


def wait_for_requests(daemon: Daemon) -> None:
    count = len(client_output(daemon))
    wait_until(lambda: len(client_output(daemon)) > count + 30, what=f"more requests on {daemon.name}")


@pytest.fixture
def cluster(archive):
    """Three managers and a worker that run the old version."""
    directory = Path(tempfile.mkdtemp(prefix="shoal-upgrade-traffic-"))
    with Cluster("upgrade-traffic", directory, network="10.91.1") as cluster:
        for name in ("m1", "m2", "m3", "w1"):
            daemon = cluster.add(name)
            daemon.source = extract_release(PREVIOUS_RELEASE, directory / f"{name}-code")
            daemon.start().import_image(IMAGE, archive, "ENV PATH=/bin")
        first, *others = cluster.daemons.values()
        first.enter_by_api("init", AdvertiseAddr=first.address)
        for daemon in others:
            cluster.join(daemon, first, "worker" if daemon.name == "w1" else "manager")
        wait_until(lambda: len(reachable(first)) == 3, what="three managers are reachable")
        first.set_heartbeat("10s")
        yield cluster
    shutil.rmtree(directory, ignore_errors=True)


def test_rolling_upgrade_loses_no_request_and_restarts_no_container(cluster):
    first = cluster.daemons["m1"]
    daemons = list(cluster.daemons.values())
    addresses = [daemon.address for daemon in daemons]
    first.docker("network", "create", "-d", "overlay", "app")
    create(first, "web", "--mode", "global", "--network", "app", "--publish", "8000:8000", command=SERVER)
    first.shoal("service", "update", "-d", "--web", f"{HOST_NAME}=8000", "web")
    first.wait_running("web", 4)
    outside = cluster.client()
    for address in addresses:
        for port in (80, 8000):
            request = ("busybox", "wget", "-qO-", "--header", f"Host: {HOST_NAME}", f"{address}:{port}")
            wait_until(
                lambda request=request: run(outside.command(*request)), what=f"{address}:{port} responds"
            )
    create(first, "client", "--mode", "global", "--network", "app", command=CLIENT)
    first.wait_running("client", 4)
    for daemon in daemons:
        wait_until(lambda daemon=daemon: "ok" in client_output(daemon), what="the client reaches web")
    skipped = {daemon.name: len(client_output(daemon)) for daemon in daemons}
    containers = running(cluster)
    leader = cluster.leader()
    load = {"target": "/", "keep_alive_clients": 1, "one_shot_clients": 1, "pause": 0.05}
    with (
        Traffic(outside, addresses, port=8000, **load) as published,
        Traffic(outside, addresses, port=80, **load) as ingress,
    ):
        for daemon in sorted(daemons, key=lambda daemon: (daemon.name == "w1", daemon is leader)):
            replace_files(daemon)
            create(first, f"on-{daemon.name}", "--constraint", f"node.hostname=={daemon.name}")
            first.wait_running(f"on-{daemon.name}", 1)
            wait_for_requests(daemon)
            daemon.stop()
            daemon.start()
            wait_until(lambda: len(reachable(first)) == 3, what="three managers are reachable")
            # The new daemon starts a task on the overlay only after it has taken over the data plane.
            first.docker("service", "update", "-d", "--network-add", "app", f"on-{daemon.name}")
            wait_until(
                lambda daemon=daemon: any(
                    task.get("NetworksAttachments") for task in first.tasks(f"on-{daemon.name}")
                ),
                what=f"the new daemon on {daemon.name} starts a task",
            )
            wait_for_requests(daemon)
    inside = [
        (daemon.name, line) for daemon in daemons for line in client_output(daemon)[skipped[daemon.name] :]
    ]
    print(
        f"requests: {len(published.samples)} published, {len(ingress.samples)} ingress, {len(inside)} by name"
    )
    assert published.failures == []
    assert ingress.failures == []
    assert [(name, line) for name, line in inside if line != "ok"] == []
    for traffic in (published, ingress):
        assert {sample.via for sample in traffic.answered} == set(addresses)
    assert containers <= running(cluster)
    assert set(states(first).values()) == {"ready"}
    assert level(first) == FEATURE_LEVEL
