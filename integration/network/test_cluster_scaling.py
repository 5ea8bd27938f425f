"""While a service scales from 1 to 70 replicas and back, requests are spread evenly, and none reaches a stopped task.

Along the way, an upgrade from the previous release fails and is undone, the upgrade succeeds, and the daemons restart.
Each task responds with its name. After its stop signal, it responds with "stopped" for two more seconds.
"""

import os
import shutil
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE, create, running
from integration.upgrades.test_cluster_upgrade_traffic import pytestmark
from testkit.api_client import get
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.invariants import read_tracebacks
from testkit.netlab import Host
from testkit.releases import (
    PREVIOUS_RELEASE,
    extract_release,
)
from testkit.sampling import nightly_except
from testkit.spread import assert_even_spread
from testkit.traffic import Traffic
from testkit.waits import WAIT_TIMEOUT, wait_until

__all__ = ["pytestmark"]
PORT = 8000
SERVER = f"""
    echo $TASK >/name
    httpd -p {PORT} -h /
    trap 'echo stopped >/new; mv /new /name; sleep 2; exit' TERM
    sleep 100000 & wait
"""


@pytest.fixture(params=nightly_except(["installed", "nft-old", "nft-new"], ["installed"]))
def nftables(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Make the daemons run another version's `nft` command, by hiding the installed library from them.

    The newest library needs a newer C library.
    """
    if request.param != "installed":
        directory = REPOSITORY / ".engines" / request.param / "bin"
        if not directory.exists():
            pytest.skip(f"needs another nftables: packaging/engines.sh {request.param}")
        (tmp_path / "libnftables.so.1").touch()
        monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
        monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)
        monkeypatch.setattr(Daemon, "forks", False)  # The fork server has loaded the library.
    return str(request.param)


@pytest.fixture
def cluster(nftables: str, archive: Path) -> Iterator[Cluster]:
    """A manager and a worker that run the previous release."""
    directory = Path(tempfile.mkdtemp(prefix="shoal-scaling-"))
    source = extract_release(PREVIOUS_RELEASE, directory / "release")
    with Cluster("scaling", directory, network="10.91.2", source=source) as made:
        made.bring_up(managers=1, workers=1, archive=archive, image=IMAGE)
        yield made
    shutil.rmtree(directory, ignore_errors=True)


def fetch_name(address: str) -> str:
    with socket.create_connection((address, PORT), WAIT_TIMEOUT) as client, client.makefile("rb") as response:
        client.sendall(b"GET /name HTTP/1.0\r\n\r\n")
        return response.read().partition(b"\r\n\r\n")[2].decode().strip()


class Site:
    """The service, and the three ways to reach it: its VIP from a task on the worker, and each node's port."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.manager, self.worker = cluster, cluster.daemons["m1"], cluster.daemons["w1"]
        self.manager.docker("network", "create", "-d", "overlay", "app")
        create(self.manager, "client", "--network", "app", "--constraint", "node.role==worker")
        flags = ("--network", "app", "--publish", f"{PORT}:{PORT}", "--env", "TASK={{.Task.ID}}")
        create(self.manager, "web", *flags, "--stop-grace-period", "10s", command=("sh", "-c", SERVER))
        (client,) = self.manager.wait_running("client", 1)
        container = client["Status"]["ContainerStatus"]["ContainerID"]
        pid = get(self.worker.engine_socket, f"/containers/{container}/json")["State"]["Pid"]
        inside, outside = Host("client-task", ""), cluster.client()
        inside.namespace = Path(f"/proc/{pid}/ns/net")
        network = self.manager.get("/networks/app")["Id"]
        vips = self.manager.get("/services/web")["Endpoint"]["VirtualIPs"]
        (vip,) = (vip["Addr"].partition("/")[0] for vip in vips if vip["NetworkID"] == network)
        self.paths = {vip: inside, self.manager.address: outside, self.worker.address: outside}

    def scale(self, replicas: int) -> None:
        self.manager.docker("service", "scale", "--detach", f"web={replicas}")

    def check(self, replicas: int) -> None:
        """Wait until the surplus containers have exited and the new ones respond, then count the shares."""
        tasks = {task["ID"] for task in self.manager.wait_running("web", replicas)}
        wait_until(
            lambda: len(running(self.cluster)) == replicas + 1, what="the other containers exit", every=1
        )
        for address, host in self.paths.items():
            connect, silent = partial(fetch_name, address), set(tasks)

            def have_all_responded(connect: partial[str] = connect, silent: set[str] = silent) -> bool:
                silent.difference_update(connect() for _ in tasks)
                return not silent

            with host.inside():
                wait_until(have_all_responded, what=f"all {replicas} tasks respond through {address}")
                assert_even_spread(connect, tasks, what=f"{address}, {replicas} tasks")


def restart(daemon: Daemon, source: Path, *, kill: bool = False) -> None:
    """Wait for the new daemon's session. Until then, the managers would give it no tasks."""
    assert daemon.is_up, daemon.tail(100)
    sessions = daemon.log.read_text().count("established session")
    (daemon.kill if kill else daemon.stop)()
    daemon.source = source
    daemon.start()
    wait_until(lambda: daemon.log.read_text().count("established session") > sessions, what="a new session")


@pytest.mark.timeout(1800)
def test_requests_reach_the_running_tasks_evenly_across_upgrades_and_restarts(
    cluster: Cluster, nftables: str
) -> None:
    site = Site(cluster)
    manager, worker, release = site.manager, site.worker, site.worker.source
    site.check(1)
    with ExitStack() as stack:
        load = {"target": "/name", "keep_alive_clients": 0, "one_shot_clients": 1, "pause": 0.02}
        clients = [
            stack.enter_context(Traffic(host, [address], port=PORT, **load))
            for address, host in site.paths.items()
        ]

        def check(replicas: int) -> None:
            site.check(replicas)
            samples = [sample for client in clients for sample in client.samples]
            assert [sample for sample in samples if sample.failed or "stopped" in sample.body] == []

        site.scale(12)
        check(12)
        # The new version saves some changes and then crashes. The old one must not bring those tasks back.
        restart(worker, REPOSITORY)
        site.scale(7)
        check(7)
        restart(worker, release, kill=True)
        site.scale(17)
        check(17)

        restart(manager, REPOSITORY)
        site.scale(33)
        restart(worker, REPOSITORY)
        check(33)
        site.scale(70)
        check(70)
        site.scale(31)
        check(31)
        for daemon in (worker, manager):
            restart(daemon, REPOSITORY, kill=True)
        site.scale(9)
        check(9)
        site.scale(1)
        check(1)
    print("requests during the changes:", [len(client.samples) for client in clients])
    for daemon in (manager, worker):
        assert not read_tracebacks(daemon)
        assert ("libnftables" in Path(f"/proc/{daemon.pid}/maps").read_text()) is (nftables == "installed")
