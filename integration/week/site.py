"""The cluster, registry and client that all weeks share, and the faults that interrupt a delivery of files.

Tasks run on m1 and w1. The other two managers only vote and lead. A fault reaches every project, so it waits
until the other weeks are between two steps.
"""

import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from integration.chaos.machines import MachineCluster
from integration.week.probe import build_release_image, install_image
from integration.week.steps import Fault
from testkit.api_client import filtered, get
from testkit.certificates import Authority
from testkit.cluster_rig import Daemon
from testkit.engine_choice import skip_without_dockerd
from testkit.exfat import skip_without_exfat
from testkit.netlab import run_parallel
from testkit.registry import push, serve_registry
from testkit.remote_checkout import issue_tls_flags
from testkit.restic_repository import make_repository
from testkit.waits import wait_until

RECOVERY_TIMEOUT = 300


class Turns:
    """A readers-writer lock that prefers the writer."""

    def __init__(self) -> None:
        self._entry, self._changed, self._count = threading.Lock(), threading.Condition(), 0

    @contextmanager
    def together(self) -> Iterator[None]:
        with self._entry, self._changed:
            self._count += 1
        try:
            yield
        finally:
            with self._changed:
                self._count -= 1
                self._changed.notify_all()

    @contextmanager
    def alone(self) -> Iterator[None]:
        with self._entry:
            with self._changed:
                self._changed.wait_for(lambda: not self._count)
            yield


class Site:
    def __init__(self, cluster: MachineCluster, registry: ExitStack) -> None:
        self._cluster, self._registry, self._root = cluster, registry, cluster.folder
        self.manager, self.worker, *self._voters = map(cluster.add, ("m1", "w1", "m2", "m3"))
        self.nodes = (self.manager, self.worker)
        self.client = cluster.client()
        self.home = cluster.host_path
        """A directory that the nodes cannot see."""
        self.tokens = self._root / "registry" / "tokens"
        self.turns = Turns()
        self.evictions = 0
        """How many faults have replaced the containers of all projects."""
        authority = Authority(self._root, self.manager.address)
        self.manager.flags = (*self.manager.flags, *issue_tls_flags(authority, self.manager, "server"))
        self.connection = issue_tls_flags(authority, self.manager, "client")

    def start(self) -> None:
        manager, daemons, backups = self.manager, self._cluster.daemons.values(), self._root / "backups"
        self.tokens.mkdir(parents=True)
        self._serve_registry()
        run_parallel(Daemon.start, daemons)
        install_image(daemons, self._root)
        manager.enter_by_api("init", AdvertiseAddr=manager.address)
        self._cluster.join(self.worker, manager, "worker")
        for voter in self._voters:
            self._cluster.join(voter, manager, "manager")
        self._wait_for_nodes()
        for voter in self._voters:
            manager.shoal("node", "update", "--availability", "drain", voter.name)
        make_repository(backups, "week")
        manager.shoal("secret", "create", "week-backups", "-", stdin=b"RESTIC_PASSWORD=week\n")
        manager.shoal("swarm", "update", "--backup-repository", str(backups), "--backup-keys", "week-backups")

    def publish(self, name: str) -> None:
        """Push an image that no node has."""
        with tempfile.TemporaryDirectory() as directory:
            push(self.client, build_release_image(self._root, Path(directory), name), name, platforms=())

    def locate_on_worker(self, volume: str) -> Path:
        mount_point = get(self.worker.engine_socket, f"/volumes/{volume}")["Mountpoint"]
        return Path(f"/proc/{self.worker.pid}/root{mount_point}")

    def inflict(self, fault: Fault) -> None:
        """Cause a fault while the worker's daemon is paused, and bring all nodes back."""
        {"leader change": self._kill_leader, "drain": self._drain, "reboot": self._reboot}[fault]()
        self._wait_for_nodes()

    def _kill_leader(self) -> None:
        leader = self._cluster.leader()
        leader.kill()
        self.worker.resume()
        wait_until(lambda: self._cluster.leader() is not leader, what="another manager leads", every=0.3)
        leader.start()

    def _drain(self) -> None:
        def is_empty() -> bool:
            homes = {(row.get("Home") or {}).get("Node") for row in self.manager.get("/shoal/volumes")}
            tasks = self.manager.get(filtered("/tasks", node=["w1"]))
            return "w1" not in homes and all(task["Status"]["State"] != "running" for task in tasks)

        self.evictions += 1
        try:
            self.manager.shoal("node", "update", "--detach", "--availability=drain", "--move-volumes", "w1")
            self.worker.resume()
            wait_until(is_empty, what="w1 is drained", seconds=RECOVERY_TIMEOUT, every=1)
        finally:
            self.manager.shoal("node", "update", "--availability=active", "w1")

    def _reboot(self) -> None:
        self.evictions += 1
        self._registry.close()  # it listens in the network namespace that ends
        self._cluster.machines["w1"].power_off()
        self._cluster.machines["w1"].power_on()
        self._serve_registry()
        self.worker.start()

    def _serve_registry(self) -> None:
        hosts = [self.client, *(daemon.host for daemon in self._cluster.daemons.values())]
        self._registry.enter_context(serve_registry(hosts, self._root / "registry"))

    def _wait_for_nodes(self) -> None:
        wait_until(
            lambda: all(node["Status"]["State"] == "ready" for node in self.manager.get("/nodes")),
            what="all nodes are ready",
            every=0.3,
        )


@contextmanager
def start_site() -> Iterator[Site]:
    skip_without_dockerd()  # for the builds
    skip_without_exfat()
    with (
        tempfile.TemporaryDirectory(prefix="week-") as directory,
        MachineCluster(Path(directory)) as cluster,
        ExitStack() as registry,
    ):
        site = Site(cluster, registry)
        site.start()
        yield site
