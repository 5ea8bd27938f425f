"""Benchmark a cluster of real daemons, each with its own containerd, containers and data plane.

    python -m bench.nodes [--nodes 50] [--idle 600] [--baseline-nodes 10] [--heartbeat 1s] [--no-save]

Three nodes are managers. One service runs three tasks per node on one overlay network. The cluster is measured
while idle at both sizes, and then goes through a rolling update, the loss of its leader's daemon, and the loss
of a tenth of its nodes. A worker's usage includes its helper processes, but not its engine or containers.

All nodes share one machine, so the managers get CPU priority. While the cluster grows or updates, every node
has work at the same time, and the heartbeat period is `BUSY_HEARTBEAT`.
"""

import argparse
import os
import re
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.processor_time import BenchmarkCgroup, temporary_cgroup
from bench.report import Measurement, print_results, save_results
from testkit import api_client, engine_choice
from testkit.cluster_rig import Cluster, Daemon
from testkit.images import busybox_archive
from testkit.netlab import run_parallel
from testkit.traffic import Traffic
from testkit.waits import wait_until

MANAGERS, TASKS_PER_NODE, PORT = 3, 3, 8080
MAX_NODES = 150
"""The lab has one /24, which also holds the client."""
BATCH_SIZE = 10
BUSY_HEARTBEAT = 15
MANAGER_NICENESS = -20
TIMEOUT = 1800.0
IMAGE = "localhost/web"
_ELECTION, _NODE_DOWN = r"became leader", r"node .* is down"


def _prioritize(pid: int) -> None:
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread.name), MANAGER_NICENESS)
    with suppress(FileNotFoundError):  # Some kernels divide CPU time among sessions first.
        Path(f"/proc/{pid}/autogroup").write_text(str(MANAGER_NICENESS))


class Run:
    def __init__(self, cluster: Cluster, worker_cgroup: BenchmarkCgroup, heartbeat: str) -> None:
        self.cluster, self.worker_cgroup = cluster, worker_cgroup
        self.archive = busybox_archive(cluster.folder)
        self.manager = cluster.bring_up(managers=MANAGERS, workers=0, archive=self.archive, image=IMAGE)
        self.managers, self.workers = [*cluster.daemons.values()], list[Daemon]()
        self.heartbeat, self.replicas = heartbeat, 0
        for pid in (os.getpid(), *(manager.pid for manager in self.managers)):
            _prioritize(pid)
        self.manager.shoal("network", "create", "--driver", "overlay", "--subnet", "10.64.0.0/22", "app")
        self.manager.shoal(
            *("service", "create", "--name", "web", "--detach", "--replicas", "0", "--no-resolve-image"),
            *("--network", "app", "--publish", f"{PORT}:80", "--stop-signal", "SIGKILL"),
            *(IMAGE, "httpd", "-f", "-h", "/etc"),
        )

    @contextmanager
    def _busy(self) -> Iterator[None]:
        self.manager.set_heartbeat(f"{BUSY_HEARTBEAT}s")
        yield
        time.sleep(BUSY_HEARTBEAT)  # The nodes are still applying the last changes.
        self.manager.set_heartbeat(self.heartbeat)
        time.sleep(1.2 * BUSY_HEARTBEAT)  # Each node learns the period from its next heartbeat.

    def grow(self, nodes: int) -> None:
        """Add nodes, and then their tasks, in batches."""
        with self._busy():
            while missing := min(BATCH_SIZE, nodes - len(self.cluster.daemons)):
                batch = [self.cluster.add(f"w{len(self.workers) + number + 1}") for number in range(missing)]
                run_parallel(self._start_worker, batch)
                run_parallel(lambda worker: self.cluster.join(worker, self.manager, "worker"), batch)
                self.workers += batch
                print(f"{time.strftime('%X')} {len(self.cluster.daemons)} nodes", flush=True)
            while self.replicas < TASKS_PER_NODE * nodes:
                self.replicas = min(self.replicas + TASKS_PER_NODE * BATCH_SIZE, TASKS_PER_NODE * nodes)
                self.manager.shoal("service", "scale", "--detach", f"web={self.replicas}")
                self.wait_for_tasks()
                print(f"{time.strftime('%X')} {self.replicas} tasks", flush=True)

    def _start_worker(self, worker: Daemon) -> None:
        os.setpriority(os.PRIO_PROCESS, 0, 0)  # The worker inherits the priority of this thread.
        worker.start(wait=False)
        self.worker_cgroup.add_processes([worker.pid])
        worker.wait_ready()
        worker.import_image(IMAGE, self.archive, "ENV PATH=/bin")

    def wait_for_tasks(self, excluded_nodes: frozenset[str] = frozenset()) -> None:
        wait_until(
            lambda: (
                sum(task["NodeID"] not in excluded_nodes for task in self.manager.tasks("web"))
                == self.replicas
            ),
            what=f"{self.replicas} tasks run",
            seconds=TIMEOUT,
            every=0.5,
        )
        for worker in () if excluded_nodes else self.workers:
            assert worker.is_up, f"{worker.name} exited:\n{worker.log.read_text()}"

    def count_events(self, pattern: str) -> int:
        return sum(len(re.findall(pattern, manager.log.read_text())) for manager in self.managers)

    def measure_worker(self, seconds: float) -> tuple[float, float]:
        """Return the average idle worker's percentage of a core, and its memory in MiB."""
        before = self.worker_cgroup.read_cpu_seconds()
        time.sleep(seconds)
        cpu = 100 * (self.worker_cgroup.read_cpu_seconds() - before) / seconds
        # The proportional size would fall as more daemons share the same libraries.
        return cpu / len(self.workers), self.worker_cgroup.read_memory_mib("Rss") / len(self.workers)

    def idle(self, seconds: float, baseline: tuple[float, float]) -> Iterator[Measurement]:
        elections, downs = self.count_events(_ELECTION), self.count_events(_NODE_DOWN)
        assert elections, "the log no longer shows elections"
        cpu, memory = self.measure_worker(seconds)
        yield Measurement("nodes.idle_elections", "", [self.count_events(_ELECTION) - elections], target="0")
        yield Measurement("nodes.idle_marked_down", "", [self.count_events(_NODE_DOWN) - downs], target="0")
        yield Measurement("nodes.worker_cpu", "%", [cpu], [baseline[0]], target="ratio <= 1.3")
        yield Measurement("nodes.worker_memory", "MiB", [memory], [baseline[1]], target="ratio <= 1.3")

    def update(self) -> Iterator[Measurement]:
        addresses = [self.manager.address, self.workers[0].address, self.workers[-1].address]
        flags = ("--force", "--quiet", "--update-parallelism", str(max(2, self.replicas // 10)))
        start = time.monotonic()
        with (
            self._busy(),
            Traffic(
                self.cluster.client(),
                addresses,
                port=PORT,
                target="/hostname",
                keep_alive_clients=0,
                pause=0.1,
            ) as traffic,
        ):
            self.manager.shoal("service", "update", *flags, "web", timeout=TIMEOUT)
            duration = time.monotonic() - start
        yield Measurement("nodes.update", "s", [duration])
        yield Measurement("nodes.update_requests", "", [len(traffic.samples)])
        yield Measurement("nodes.update_failed_requests", "", [len(traffic.failures)], target="0")

    def kill_leader(self) -> Iterator[Measurement]:
        """Like systemd, start the daemon again."""
        leader, before = self.cluster.leader(), self._list_containers()
        self.manager = next(manager for manager in self.managers if manager is not leader)

        def write() -> bool:
            config = {"Name": f"probe-{time.monotonic_ns()}", "Data": "eA=="}
            return api_client.send_request(self.manager, "POST", "/configs/create", config).status == 201

        start = time.monotonic()
        leader.kill()
        wait_until(write, what="a write succeeds", every=0.01)
        yield Measurement("nodes.writes_resume", "s", [time.monotonic() - start], target="<= 1")
        leader.start()
        _prioritize(leader.pid)
        time.sleep(15)  # a node that failed to reconnect loses its tasks only after a grace period
        yield Measurement("nodes.failover_restarts", "", [len(before - self._list_containers())], target="0")

    def _list_containers(self) -> set[str]:
        daemons = self.cluster.daemons.values()
        return {" ".join(line.split()) for daemon in daemons for line in daemon.running().splitlines()}

    def lose_nodes(self) -> Iterator[Measurement]:
        lost = self.workers[: max(1, len(self.cluster.daemons) // 10)]
        node_ids = frozenset(self.manager.get(f"/nodes/{worker.name}")["ID"] for worker in lost)
        start = time.monotonic()
        for worker in lost:
            self.cluster.lab.unplug(worker.name)
            worker.kill()
        self.wait_for_tasks(node_ids)
        assert self.count_events(_NODE_DOWN), "the log no longer shows lost nodes"
        yield Measurement("nodes.recovery_from_loss", "s", [time.monotonic() - start])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=50)
    parser.add_argument("--baseline-nodes", type=int, default=10)
    parser.add_argument("--idle", type=float, default=600, help="seconds; at most 60 for the baseline")
    parser.add_argument("--heartbeat", default="1s")
    parser.add_argument("--no-save", action="store_true")
    options = parser.parse_args()
    baseline_nodes = min(options.baseline_nodes, options.nodes)
    if not MANAGERS < baseline_nodes <= options.nodes <= MAX_NODES or options.idle <= 0:
        parser.error(f"both sizes must be from {MANAGERS + 1} to {MAX_NODES}, and --idle must be positive")
    # All namespaces share the kernel's neighbor table.
    needed = 2 * options.nodes**2
    if int(Path("/proc/sys/net/ipv4/neigh/default/gc_thresh3").read_text()) < needed:
        parser.error(f"first run: sysctl net.ipv4.neigh.default.gc_thresh3={needed}")
    os.environ[engine_choice.VARIABLE] = "containerd"
    directory = Path(tempfile.mkdtemp(prefix="shoal-nodes-"))
    results = [
        Measurement("nodes.count", "", [options.nodes], [baseline_nodes]),
        Measurement("nodes.idle", "s", [options.idle]),
    ]
    try:
        with temporary_cgroup("workers") as cgroup, Cluster("nodes", directory) as cluster:
            run = Run(cluster, cgroup, options.heartbeat)
            run.grow(baseline_nodes)
            baseline = run.measure_worker(min(options.idle, 60))
            run.grow(options.nodes)
            for phase in (
                run.idle(options.idle, baseline),
                run.update(),
                run.kill_leader(),
                run.lose_nodes(),
            ):
                for result in phase:
                    results.append(result)
                    print(time.strftime("%X"), result.metric, *result.ours, *result.peer, flush=True)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        print_results("nodes", results)
    if not options.no_save:
        save_results("nodes", results)


if __name__ == "__main__":
    main()
