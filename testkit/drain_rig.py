"""Shared rig for the drain test and benchmark. Sends requests through every node while tasks are replaced,
and counts failures.

    with Drill(directory, tag="drain") as drill:
        drill.deploy("polite")
        print(drill.phase("rolling update", drill.update))
"""

import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from testkit.cluster_rig import Cluster, Daemon
from testkit.images import python_archive
from testkit.traffic import HOST_NAME, REQUEST_INTERVAL, REQUEST_TIMEOUT, Sample, Traffic
from testkit.waits import wait_until
from testkit.wrk import Wrk

SERVER = Path(__file__).with_name("graceful_server.py")
IMAGE = "shoal-server"
SERVICE = "web"
PORT = 8080
NODES = 3
MIN_REQUESTS_PER_PHASE = 100
"""A phase is extended until it has this many requests, which takes longer on a loaded machine."""


class Phase(NamedTuple):
    """Request results for one time interval."""

    name: str
    begun: float
    ended: float
    samples: list[Sample]

    @property
    def failures(self) -> list[Sample]:
        return [sample for sample in self.samples if sample.failed]

    def failed(self, *, kept: bool) -> int:
        return sum(sample.keep_alive is kept for sample in self.failures)

    def __str__(self) -> str:
        kinds = {True: "kept", False: "new"}
        failure_counts = Counter(
            (f"{sample.failed} by {sample.via}", kinds[sample.keep_alive]) for sample in self.failures
        )
        slowest = max((sample.seconds for sample in self.samples), default=0.0)
        summary = (
            f"{self.name}: {len(self.samples)} requests in {self.ended - self.begun:.1f} s, "
            f"{len(self.failures)} failed"
        )
        return f"{summary}, slowest {slowest:.2f} s" + "".join(
            f"\n    {count} x {kind}: {cause}" for (cause, kind), count in failure_counts.items()
        )


def measure_phase(traffic: Traffic, name: str, change: Callable[[], None], *, after: float = 1.0) -> Phase:
    """Apply `change` under load and return the requests sampled meanwhile.

    Sampling continues for `after` seconds, and until there are at least MIN_REQUESTS_PER_PHASE samples.
    """
    start_time = time.monotonic()
    change()
    time.sleep(after)
    wait_until(
        lambda: len(traffic.between(start_time, time.monotonic())) >= MIN_REQUESTS_PER_PHASE,
        what=f"{name}: {MIN_REQUESTS_PER_PHASE} requests",
    )
    end_time = time.monotonic()
    return Phase(name, start_time, end_time, traffic.between(start_time, end_time))


class Drill:
    """A cluster of managers with an external client, running one service at a time."""

    def __init__(
        self,
        directory: Path,
        *,
        tag: str = "drain",
        network: str = "10.93.0",
        nodes: int = NODES,
        replicas: int = 6,
        drain_timeout: str = "5s",
        without: str = "",
        pause: float = REQUEST_INTERVAL,
        by_name: bool = False,
    ) -> None:
        """Configure the rig.

        - `by_name`: clients request the hostname `test`, so traffic passes through a node's HTTP ingress
          proxy.
        - `without`: a capability to drop from the daemons. Without net_admin, load balancing runs in
          userspace and the service has no overlay network.
        - `pause`: seconds between a client's requests; see `Traffic`.
        """
        self.cluster = Cluster(tag, directory, network=network)
        self._directory = directory
        self._nodes = nodes
        self._replicas = replicas
        self._drain_timeout = drain_timeout
        self._dropped_capability = without
        self._pause = pause
        self._by_name = by_name
        self._port = 80 if by_name else PORT
        self._traffic: Traffic | None = None
        self._update_count = 0
        self.dead: set[str] = set()

    def __enter__(self) -> Drill:
        self.cluster.__enter__()
        try:
            archive = python_archive(self._directory, SERVER)
            self.cluster.bring_up(
                managers=self._nodes,
                workers=0,
                archive=archive,
                image=IMAGE,
                without=self._dropped_capability,
            )
            self.client = self.cluster.client()
        except BaseException:
            self.cluster.destroy()
            raise
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.cluster.destroy()

    @property
    def manager(self) -> Daemon:
        return next(daemon for daemon in self.cluster.daemons.values() if daemon.name not in self.dead)

    def deploy(self, sigterm_mode: str) -> None:
        """Create the service. `sigterm_mode` selects how the server handles SIGTERM; see `graceful_server`."""
        flags: tuple[str, ...] = (
            "--replicas",
            str(self._replicas),
            "-p",
            f"{PORT}:8000",
            "--stop-grace-period",
            "10s",
        )
        flags += ("--label", f"io.shoal.drain-timeout={self._drain_timeout}")
        update_flags = (
            "--update-parallelism",
            "2",
            "--update-delay",
            "0s",
            "--update-monitor",
            "500ms",
            "--detach",
        )
        if not self._dropped_capability:
            flags += ("--network", "front")
        if (
            not self._dropped_capability
            and "front" not in self.manager.docker("network", "ls", "--format", "{{.Name}}").split()
        ):
            self.manager.docker("network", "create", "--driver", "overlay", "front")
        command = (IMAGE, "/bin/python", "-I", "-S", "/server.py", "8000", sigterm_mode)
        self.manager.docker("service", "create", "--name", SERVICE, *flags, *update_flags, *command)
        self.manager.wait_running(SERVICE, self._replicas)
        if self._by_name:
            self.name(HOST_NAME)
        wait_until(self._all_nodes_reach_all_tasks, what="every node answers for every task", every=0.2)

    def name(self, host: str) -> None:
        """Add an HTTP ingress hostname to the service."""
        self.manager.shoal("service", "update", "--detach", "--web", f"{host}=8000", "--web-plain", SERVICE)

    def _all_nodes_reach_all_tasks(self) -> bool:
        return all(
            len({self._fetch_task_name(address) for _ in range(8 * self._replicas)}) == self._replicas
            for address in self.addresses
        )

    def _fetch_task_name(self, address: str) -> bytes:
        """Return the name of the task that serves a new connection to `address`."""
        connection = HTTPConnection(address, self._port, timeout=REQUEST_TIMEOUT)
        with self.client.inside(), closing(connection):
            connection.request("GET", "/", headers={"Host": HOST_NAME})
            return connection.getresponse().read()

    def remove(self) -> None:
        self.manager.docker("service", "rm", SERVICE)

    # -- traffic ---------------------------------------------------------------------------------------------
    def traffic(self) -> Traffic:
        """Return a load generator that sends external requests to every live node."""
        self._traffic = Traffic(self.client, self.addresses, port=self._port, pause=self._pause)
        return self._traffic

    def wrk(self, seconds: int) -> Wrk:
        """Return a load generator that sends requests to every live node at the maximum rate."""
        return Wrk(self.client, self.addresses, port=self._port, seconds=seconds)

    @property
    def addresses(self) -> list[str]:
        """Addresses of the live nodes."""
        return [daemon.address for daemon in self.cluster.daemons.values() if daemon.name not in self.dead]

    def phase(self, name: str, change: Callable[[], None], *, after: float = 1.0) -> Phase:
        """See `measure_phase`."""
        assert self._traffic is not None
        return measure_phase(self._traffic, name, change, after=after)

    # -- cluster operations ----------------------------------------------------------------------------------
    def update(self, order: str = "stop-first") -> None:
        """Run a rolling update that replaces every task, and wait for it to complete."""
        self.begin_update(order)
        self.wait_updated()

    def begin_update(self, order: str = "stop-first") -> None:
        self._update_count += 1
        self._docker(
            "service",
            "update",
            "--detach",
            "--update-order",
            order,
            "--env-add",
            f"CHANGE={self._update_count}",
            SERVICE,
        )

    def wait_updated(self) -> None:
        def done() -> bool:
            status = self.manager.get(f"/services/{SERVICE}").get("UpdateStatus", {})
            return status.get("State") == "completed" and not self._has_stopping_tasks()

        wait_until(done, what="the update completes", every=0.2)

    def drain(self, name: str) -> None:
        self.manager.docker("node", "update", "--availability", "drain", name)
        drained = self.node_id(name)
        self._wait_replaced(lambda task: task["NodeID"] != drained)

    def activate(self, name: str) -> None:
        self.manager.docker("node", "update", "--availability", "active", name)

    def scale(self, replicas: int) -> None:
        self._docker("service", "scale", "--detach", f"{SERVICE}={replicas}")
        self._replicas = replicas
        self._wait_replaced(lambda _: True)

    def kill_leader(self) -> None:
        """Kill the leader's daemon with SIGKILL and direct clients to the remaining nodes."""
        leader = self.cluster.leader([self.manager])
        self.dead.add(leader.name)
        if self._traffic is not None:
            self._traffic.avoid(leader.address)
        leader.kill()

    def node_id(self, name: str) -> str:
        return str(self.manager.get(f"/nodes/{name}")["ID"])

    def _wait_replaced(self, predicate: Callable[[dict[str, object]], bool]) -> None:
        def done() -> bool:
            tasks = self.manager.tasks(SERVICE)
            return (
                len(tasks) == self._replicas and all(map(predicate, tasks)) and not self._has_stopping_tasks()
            )

        wait_until(done, what=f"{self._replicas} tasks run where they should", every=0.2)

    def _has_stopping_tasks(self) -> bool:
        """Return True if a task on a live node is still running although its desired state is shutdown or
        remove.
        """
        dead = {self.node_id(name) for name in self.dead}
        return any(
            task["DesiredState"] in ("shutdown", "remove") and task["Status"]["State"] == "running"
            for task in self.manager.get("/tasks")
            if task["NodeID"] not in dead
        )

    def _docker(self, *arguments: str) -> str:
        return self.manager.docker(*arguments)
