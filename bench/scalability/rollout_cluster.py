"""Real managers with probes, and simulated workers, in network namespaces of their own."""

import json
import os
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from testkit.api_client import send_request
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from worker.data_plane.plan.published_ports import PROBE_PORT

TIMEOUT = 3600.0
_ANSWER_PROBES = f"""add table ip workers {{
    chain output {{ type filter hook output priority -300; tcp dport {PROBE_PORT} reject with tcp reset; }}
}}"""
"""Simulated workers have no overlay network. Unless their probes are answered, every service is degraded."""


def _build_program(name: str) -> tuple[str, ...]:
    """Return Python's arguments for a file in this directory, whose imports come from PYTHONPATH alone."""
    setup = "from shoal_common.rpc.environment import configure_grpc_environment as configure; configure()"
    return (
        "-P",
        "-c",
        f"{setup}; import runpy; runpy.run_path({str(Path(__file__).resolve().with_name(name))!r})['run']()",
    )


def probe(manager: Daemon, *command: object) -> Any:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT)
        connection.connect(str(manager.folder / "run/probe.sock"))
        connection.sendall(json.dumps(command).encode() + b"\n")
        with connection.makefile() as answer:
            return json.loads(answer.readline())


def wait_for(condition: Callable[[], object], *, interval: float = 0.2) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the cluster did not reach the expected state")
        time.sleep(interval)


class RolloutCluster:
    def __init__(self, cluster: Cluster, workers: subprocess.Popen[str]) -> None:
        self.managers, self.leader = [*cluster.daemons.values()], cluster.leader()
        self._workers, self._step_seconds = workers, 0.0
        self._cluster = cluster

    def find_leader(self) -> None:
        self.leader = self._cluster.leader()

    def read(self, counter: str) -> float:
        return float(probe(self.leader, "read")[counter])

    def read_workers(self) -> Counter[str]:
        assert self._workers.stdout is not None
        print(self._step_seconds, file=self._workers.stdin, flush=True)
        return Counter(json.loads(self._workers.stdout.readline()))

    def set_step(self, seconds: float) -> None:
        """Set how long each step of a task takes. Slow steps are not batched, as on real nodes."""
        self._step_seconds = seconds
        self.read_workers()

    @contextmanager
    def expecting(self, count: int, counter: str = "running") -> Iterator[None]:
        """After the block, wait until one of the workers' counters has grown by `count`."""
        goal = self.read_workers()[counter] + count
        yield
        wait_for(lambda: self.read_workers()[counter] >= goal, interval=0.05)

    def settle(self) -> None:
        version = 0.0
        while version != (version := self.read("version")):
            time.sleep(2)

    def call(self, method: str, path: str, body: Any = None) -> Any:
        deadline = time.monotonic() + 60  # outlasts an election
        while (response := send_request(self.leader, method, path, body, timeout=TIMEOUT)).status >= 500:
            if time.monotonic() > deadline:
                break
            time.sleep(1)
        assert response.status < 300, response.message
        return response.body

    def create(self, mode: object, *, is_attached: bool = False, **fields: object) -> None:
        template = {
            "ContainerSpec": {"Image": "localhost/app:1"},
            "Networks": [{"Target": "app"}] * is_attached,
        }
        self.call(
            "POST", "/services/create", {"Name": "web", "Mode": mode, "TaskTemplate": template, **fields}
        )

    def update(self, *, is_release: bool = False, query: str = "", **fields: object) -> None:
        service = self.call("GET", "/services/web")
        spec = service["Spec"] | fields
        if is_release:
            spec["TaskTemplate"]["ContainerSpec"]["Env"] = [f"RELEASE={time.time_ns()}"]
        self.call("POST", f"/services/web/update?version={service['Version']['Index']}{query}", spec)


@contextmanager
def rollout_cluster(source: Path, *, managers: int, nodes: int, heartbeat: str) -> Iterator[RolloutCluster]:
    """Run the managers from the checkout in `source`."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    tag = f"{'roll' if source == REPOSITORY else 'other'}{nodes}"  # so that both can run at once
    with (
        tempfile.TemporaryDirectory(prefix="rollouts-", ignore_cleanup_errors=True) as folder,
        Cluster(tag, Path(folder), program=_build_program("probed_daemon.py"), source=source) as cluster,
    ):
        first, identities = cluster.bring_up(managers=managers, workers=0), f"{folder}/identities"
        if heartbeat:
            first.docker("swarm", "update", "--dispatcher-heartbeat", heartbeat)
        for name, manager in cluster.daemons.items():
            first.docker("node", "update", "--availability", "drain", name)
            probe(manager, "read")
            # The workers' data addresses are behind a router that does not exist.
            manager.host.run(
                "ip", "neigh", "add", "10.99.0.254", "lladdr", "02:00:00:00:00:fe", "dev", "eth0"
            )
            manager.host.run("ip", "route", "add", "10.100.0.0/16", "via", "10.99.0.254")
            manager.host.run("nft", _ANSWER_PROBES)
        first.docker("network", "create", "-d", "overlay", "--subnet", "10.64.0.0/16", "app")
        probe(cluster.leader(), "add_nodes", nodes, identities)
        command = cluster.client().command(
            sys.executable, *_build_program("rollout_workers.py"), f"{first.address}:2377", identities
        )
        environment = {**os.environ, "PYTHONPATH": str(REPOSITORY)}
        with subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment,
            start_new_session=True,
        ) as workers:
            try:
                running = RolloutCluster(cluster, workers)
                wait_for(lambda: running.read_workers()["connected"] == nodes)
                running.settle()
                yield running
            finally:
                workers.kill()
