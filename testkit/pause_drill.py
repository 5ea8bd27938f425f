"""Places services of several kinds on one node, and observes what a fault of that node does to them.

spread   has a task on every node
web      has one start-first task, and may move
data     has one task with a volume that doesn't pin it, so it would come back empty on another node
pinned   has one task, and can't move
job      is a running job, which would start over on another node
"""

import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until

PORTS = {"spread": 8101, "web": 8102, "data": 8103, "pinned": 8104}
_SERVE = "mkdir -p /d; test -f /d/index.html || echo $NODE >/d/index.html; exec httpd -f -h /d"
_COMMON = ("--detach", "--no-resolve-image", "--stop-signal", "KILL", "--env", "NODE={{.Node.Hostname}}")


class Visit(NamedTuple):
    service: str
    at: float
    """Monotonic time at which the request began."""
    node: str
    """The node that answered, or an empty string if the request failed."""


class PauseDrill:
    def __init__(self, cluster: Cluster, manager: Daemon, victim: Daemon, image: str = "shoal-lab") -> None:
        """`manager` takes the commands and the requests, and is the node to which tasks can move."""
        self._cluster, self._manager, self._victim = cluster, manager, victim
        label = f"drill{time.monotonic_ns()}"
        movable = ("--constraint", f"node.labels.{label}==yes")
        manager.docker("node", "update", "--label-add", f"{label}=yes", victim.name)
        for name, flags in {
            "spread": ("--mode", "global"),
            "web": (*movable, "--update-order", "start-first"),
            "data": (*movable, "--mount", f"src={label},dst=/d"),
            "pinned": ("--constraint", f"node.hostname=={victim.name}"),
            "job": (*movable, "--mode", "replicated-job"),
        }.items():
            ports = ("--publish", f"{PORTS[name]}:80") if name in PORTS else ()
            manager.docker(
                "service", "create", "--name", name, *_COMMON, *flags, *ports, image, "sh", "-c", _SERVE
            )
        self._services = {manager.get(f"/services/{name}")["ID"] for name in (*PORTS, "job")}
        count = len(cluster.daemons) + 4
        wait_until(lambda: len(self._list_tasks("running")) == count, what="all tasks are running")
        self._initial = self._list_tasks()
        manager.docker("node", "update", "--label-add", f"{label}=yes", manager.name)
        for name in PORTS:
            self.wait_for_answer(name, victim)
        for daemon in cluster.daemons.values():
            self.wait_for_answer("spread", daemon)

    def _list_tasks(self, state: str = "") -> set[str]:
        return {
            task["ID"]
            for task in self._manager.get("/tasks")
            if task["ServiceID"] in self._services
            and task["DesiredState"] != "shutdown"
            and state in ("", task["Status"]["State"])
        }

    def visit(self, service: str, timeout: float = 2) -> Visit:
        start, address = time.monotonic(), (self._manager.address, PORTS[service])
        with (
            suppress(OSError),
            self._manager.host.inside(),
            socket.create_connection(address, timeout) as client,
        ):
            client.sendall(b"GET / HTTP/1.0\r\n\r\n")
            response = b"".join(iter(partial(client.recv, 1000), b""))
            return Visit(service, start, response.partition(b"\r\n\r\n")[2].decode().strip())
        return Visit(service, start, "")

    def wait_for_answer(self, service: str, node: Daemon) -> None:
        wait_until(lambda: self.visit(service).node == node.name, what=f"{service} answers from {node.name}")

    @contextmanager
    def visiting(self, timeout: float = 10) -> Iterator[list[Visit]]:
        """Keep sending requests to every service. The list fills while the block runs."""
        visits, stop = list[Visit](), threading.Event()

        def visit_repeatedly(service: str) -> None:
            while not stop.wait(0.1):
                visits.append(self.visit(service, timeout))

        with ThreadPoolExecutor(len(PORTS)) as pool:
            results = pool.map(visit_repeatedly, PORTS)
            try:
                yield visits
            finally:
                stop.set()
            list(results)

    @contextmanager
    def paused(self) -> Iterator[None]:
        self._victim.pause()
        try:
            yield
        finally:
            self._victim.resume()

    @contextmanager
    def unplugged(self) -> Iterator[None]:
        self._cluster.lab.unplug(self._victim.name)
        try:
            yield
        finally:
            self._cluster.lab.plug(self._victim.name)

    def wait_for_recovery(self) -> set[str]:
        """Wait until the node is back and any extra copy is gone. Return the tasks that were replaced."""
        path = f"/nodes/{self._victim.name}"
        wait_until(lambda: self._manager.get(path)["Status"]["State"] == "ready", what="the node is back")
        wait_until(lambda: len(self._list_tasks()) == len(self._initial), what="every slot has one task")
        return self._initial - self._list_tasks("running")

    def remove(self) -> None:
        self._manager.docker("service", "rm", *self._services)
        wait_until(lambda: not self._list_tasks(), what="the tasks are gone")
